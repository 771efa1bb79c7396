//! What is deleted in the background, by entries of its own: expired keys, and the keys of databases
//! that were emptied.
//!
//! One thread looks, several times a second, whether there is anything to delete, and proposes a slice if
//! there is. The next look comes sooner then, but clients have their turn in between, and so has all else that
//! the thread does. What a slice deletes is decided when it is applied (see [`crate::runtime::machine`]).
//!
//! A backup and a follower leave it to who leads, and a primary begins when a client has written since it was
//! started (see [`Store::keep_house`](crate::runtime::store::Store::keep_house)).
//!
//! Left out: expiry by sampling. Keys are found in the order of their expiry, so that nothing that has
//! expired stays for long, however many keys there are.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use strandline_engine::{Db, Index, Result};
use strandline_redis::state::expiry::ActiveExpiry;
use strandline_wal::Space;

use crate::runtime::server::Server;
use crate::runtime::watch::Watch;
use strandline_node::clock;

/// How often to look: expired keys are hidden at once, this is about their memory.
const PERIOD: Duration = Duration::from_millis(100);
/// How often expired keys are looked for from the beginning: a clock that was set back may have left
/// some before the place where the last slice began.
const FULL_PERIOD: Duration = Duration::from_secs(60);
/// How often writes that were acknowledged from memory are made durable.
const SYNC_PERIOD: Duration = Duration::from_secs(1);

/// What was written goes into tables when nothing has been written for so long, if it is as much: deleted data keeps its
/// space until then, and the log its own.
const IDLE_FLUSH_AFTER: Duration = Duration::from_secs(60);
const IDLE_FLUSH_BYTES_MIN: u64 = 1 << 20;

/// What is in memory goes into tables also when the log has grown by so many bytes since the last flush: writes that come to
/// nothing, such as `SET NX` of a key that is there, take room in the log only.
const FLUSHED_WITHIN: u64 = 1 << 30;

/// How much was written, since when and since what.
struct Writes {
    applied: Index,
    /// When that was seen first.
    since: Instant,
    flushed: Index,
    /// Bytes that the log had written when that was seen first.
    log_bytes: u64,
}

impl Writes {
    fn check(&mut self, db: &Db, log_bytes: u64) {
        let (applied, flushed) = (db.applied(), db.flushed());
        if applied != self.applied {
            (self.applied, self.since) = (applied, Instant::now());
        } else if self.since.elapsed() > IDLE_FLUSH_AFTER {
            self.since = Instant::now();
            if db.stats().0.active_bytes >= IDLE_FLUSH_BYTES_MIN {
                db.request_flush();
            }
        }
        let is_long = log_bytes - self.log_bytes > FLUSHED_WITHIN;
        if flushed != self.flushed || is_long {
            (self.flushed, self.log_bytes) = (flushed, log_bytes);
        }
        if is_long && flushed < applied {
            db.request_flush();
        }
    }
}

/// Tells in the server's log when there is no room for writes any more, and when there is again.
fn log_space_change(space: Space, before: &mut Space) {
    if std::mem::replace(before, space) == space {
        return;
    }
    match space {
        Space::Normal => tracing::info!("there is room for the log again: writes are taken"),
        Space::Full => tracing::warn!(
            "the disk is full: writes are refused once the log's spare files are used up, and reads go on; free space on it, \
             and writes resume by themselves"
        ),
        _ => tracing::warn!("the log takes no writes now: {space:?}"),
    }
}

/// Keeps house until the server is asked to stop.
pub fn run(server: &Arc<Server>) {
    let mut cleanup = Cleanup::default();
    let (mut is_log_short, mut watch) = (false, Watch::default());
    let (mut full, mut synced) = (Instant::now(), Instant::now());
    let mut asked = Index(u64::MAX);
    let mut space = Space::default();
    let mut writes =
        Writes { applied: Index(0), since: Instant::now(), flushed: Index(0), log_bytes: 0 };
    let mut rate = Rate { since: Instant::now(), calls: 0 };
    let mut rest = PERIOD;
    while !server.shutdown.is_asked() {
        std::thread::sleep(rest);
        server.refresh_admission();
        if let Err(error) = server.store.replication().settle() {
            tracing::debug!(%error, "what this node goes by could not be written down again");
        }
        match server.store.group().status().cluster {
            Some(cluster) => watch.check(server, &cluster),
            None => retain_log(server, &mut is_log_short),
        }
        rate.check(server);
        let db = server.store.db();
        let log = db.log().stats();
        writes.check(db, log.device_bytes);
        log_space_change(log.space, &mut space);
        if full.elapsed() > FULL_PERIOD {
            full = Instant::now();
            cleanup.expiry.rewind();
        }
        // Whatever the level is now: what was acknowledged from memory before it changed waits as well.
        if synced.elapsed() > SYNC_PERIOD && db.durable() < db.applied() {
            if db.durable() == asked {
                server.store.group().report_timeout();
            }
            (synced, asked) = (Instant::now(), db.durable());
            server.store.group().drive();
        }
        let begun = Instant::now();
        rest = match cleanup.work(server) {
            // Clients have the log and the processor for as long as the slice had them.
            Ok(true) => begun.elapsed().min(PERIOD),
            Ok(false) => PERIOD,
            // A full disk or a stopped log: deletes will be possible later, or never again.
            Err(error) => {
                tracing::debug!(%error, "housekeeping was put off");
                PERIOD
            }
        };
    }
}

/// While a backup is sent a copy, which takes the longer the more there is, and until it has what was written meanwhile, so
/// many times as much log is kept: else the next copy would be in vain, too.
const FULL_SYNC_RETENTION_FACTOR: u64 = 4;

/// Keeps the part of the log that backups still need, within bounds: the disk must not fill because one is gone, which gets
/// a copy of the whole state then, and on a full one nobody is kept from writing for its sake. `is_short` is whether they need
/// more, which is told once.
fn retain_log(server: &Server, is_short: &mut bool) {
    let (replicas, db) = (server.store.replicas(), server.store.db());
    let Some(needed) = replicas.needed() else { return db.keep_from(None) };
    let stats = db.log().stats();
    let times = if replicas.is_syncing() { FULL_SYNC_RETENTION_FACTOR } else { 1 };
    let kept_max = server.live.retention_bytes_max.load(Ordering::Relaxed).saturating_mul(times);
    let is_long = stats.live_bytes > kept_max;
    let lacks_room = matches!(stats.space, Space::Full | Space::Capped) && needed <= db.flushed();
    if !is_long && !lacks_room {
        *is_short = false;
        return db.keep_from(Some(needed));
    }
    if !std::mem::replace(is_short, true) {
        tracing::warn!(
            %needed,
            lacks_room,
            "a backup lags by more log than is kept, or than the disk has room for: it will get a copy; if that comes to nothing \
             again and again, raise retention-bytes-max, or make room"
        );
    }
    replicas.forget_absent();
    // Those that are there may need less. For want of room only those are given up that are gone.
    db.keep_from(replicas.needed().filter(|left| !is_long || *left > needed));
}

/// Where the last slices began: nothing is left before.
#[derive(Default)]
struct Cleanup {
    expiry: ActiveExpiry,
    /// How many keys had been swept when that was counted last, and whether this node has it done.
    swept: u64,
    sweeps: bool,
}

impl Cleanup {
    /// Deletes a slice of what has expired, and one of what is dead; false if there is neither.
    fn work(&mut self, server: &Server) -> Result<bool> {
        let expires = server.live.active_expire.load(Ordering::Relaxed);
        let swept = expires && self.sweep(server)?;
        Ok(self.reclaim(server)? || swept)
    }

    /// Deletes a slice of the expired keys; false if there are none, or it is not for this node to do so.
    fn sweep(&mut self, server: &Server) -> Result<bool> {
        self.count(server);
        let store = &server.store;
        let entry = self.expiry.next_sweep(store.db(), store.redis(), clock::now_ms())?;
        let Some(entry) = entry else { return Ok(false) };
        self.sweeps = store.propose_housekeeping(&entry);
        self.count(server);
        Ok(self.sweeps)
    }

    /// Counts what was swept since the last time, if it was for this node: in a cluster that may end after it was waited for.
    fn count(&mut self, server: &Server) {
        let swept = server.store.redis().swept.load(Ordering::Relaxed);
        let new = swept - std::mem::replace(&mut self.swept, swept);
        if self.sweeps {
            server.stats.expired_keys.fetch_add(new, Ordering::Relaxed);
        }
    }

    /// Deletes a slice of what lies in dead spaces; false as for [`sweep`](Places::sweep).
    fn reclaim(&mut self, server: &Server) -> Result<bool> {
        let store = &server.store;
        let entry = self.expiry.next_reclaim(store.db(), store.redis(), clock::now_ms())?;
        Ok(entry.is_some_and(|entry| store.propose_housekeeping(&entry)))
    }
}

/// How many commands are called in a second.
struct Rate {
    since: Instant,
    /// Until then.
    calls: u64,
}

impl Rate {
    fn check(&mut self, server: &Server) {
        let elapsed = self.since.elapsed();
        if elapsed < Duration::from_secs(1) {
            return;
        }
        let calls = server.stats.calls();
        let lately = u128::from(calls.saturating_sub(self.calls)) * 1000 / elapsed.as_millis();
        let rate = u64::try_from(lately).unwrap_or(u64::MAX);
        server.stats.calls_per_second.store(rate, Ordering::Relaxed);
        *self = Self { since: Instant::now(), calls };
    }
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use strandline_engine::{Batch, DbOptions, Durability, Range, Read};
    use strandline_wal::disk::SimulatedDisk;

    use super::*;
    use crate::config::Config;
    use crate::runtime::store::Store;
    use strandline_redis::encoding::DATA;
    use strandline_redis::encoding::head::{Kind, header};
    use strandline_redis::encoding::key;
    use strandline_redis::state::expiry::SLICE_KEYS_MAX;

    /// A primary on a full disk took no writes any more, because of a log that was in tables and kept for a backup that was gone.
    /// And when that one was given up, another that was catching up lost what it needed.
    #[test]
    fn on_a_full_disk_no_log_is_kept_for_who_is_gone() {
        let disk = SimulatedDisk::new(2);
        let mut options = DbOptions::default();
        options.wal.segment_size = 256 << 10;
        options.wal.group_size_max = 16 << 10;
        let store = Store::open_on(disk.clone(), Path::new("/node"), options).unwrap();
        let server = Server::new(store, Config::default());
        let (db, replicas) = (server.store.db(), server.store.replicas());
        let write = || {
            let mut batch = Batch::new();
            let data_key = [&key::epoch_prefix(0)[..], b"hash, slot: key"].concat();
            batch.put(DATA, &data_key, &[0; 10 << 10]).unwrap();
            db.write(&batch, Durability::Disk)
        };
        replicas.expect(1, Index(1));
        let mut is_short = false;
        retain_log(&server, &mut is_short);
        for _ in 0..100 {
            write().unwrap();
        }
        let there = db.applied();
        replicas.begin(1, 2, "h".into(), 1, there, Index(0));
        for _ in 0..100 {
            write().unwrap();
        }
        db.flush().unwrap();
        retain_log(&server, &mut is_short);
        assert!(!is_short && db.log().first().0 <= 2);
        disk.set_full(true);
        while write().is_ok() {}
        retain_log(&server, &mut is_short);
        assert_eq!((is_short, replicas.needed()), (true, Some(Index(there.0 + 1))));
        while write().is_err() {
            std::thread::sleep(Duration::from_millis(1));
        }
        assert!(db.log().first().0 > 2 && db.log().first().0 <= there.0 + 1);
        server.store.close().unwrap();
    }

    /// While there was something to delete nothing else was done: no gate was shut, no log trimmed, nothing synced.
    #[test]
    fn a_turn_deletes_one_slice() {
        let disk = SimulatedDisk::new(1);
        let store = Store::open_on(disk, Path::new("/node"), DbOptions::default()).unwrap();
        let mut batch = Batch::new();
        let count = 2 * SLICE_KEYS_MAX + 10;
        for number in 0..count {
            // A space that belongs to no database.
            let mut data_key = key::epoch_prefix(u32::MAX);
            data_key.extend_from_slice(format!("hash, slot: {number:05}").as_bytes());
            batch.put(DATA, &data_key, &header(Kind::String, None)).unwrap();
        }
        store.db().write(&batch, Durability::Disk).unwrap();
        let server = Server::new(store, Config::default());
        let mut cleanup = Cleanup::default();
        let left = || server.store.view().range(DATA, Range::all()).count();
        for slice in 1..=3 {
            assert!(cleanup.work(&server).unwrap());
            assert_eq!(left(), count.saturating_sub(slice * SLICE_KEYS_MAX));
        }
        assert!(!cleanup.work(&server).unwrap());
        server.store.close().unwrap();
    }
}
