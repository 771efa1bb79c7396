//! Retains the log that replicas need, and slows writers that a replica cannot keep up with.
//!
//! Replication is asynchronous, so a replica may lag freely at first. As its lag nears half of
//! `retention-bytes-max`, the store's writers are throttled to the replica's speed.
//!
//! A replica that lags by more than `retention-bytes-max` gets a full sync. The log keeps growing
//! during that transfer, and trimming it would force another one. Until the replica has caught up,
//! these limits therefore apply instead:
//!
//! ```text
//! allowance = 2 * retention-bytes-max + size of the checkpoint
//! ```
//!
//! - Once the log exceeds the allowance, writers may write only one byte for every two that the
//!   replica receives, so that it catches up.
//! - Writers do not wait for a replica that has received nothing for five seconds.
//! - Once the log exceeds `2 * allowance`, it is trimmed, and the replica needs another full sync.
//!
//! For example, with a setting of 1 GiB and a checkpoint of 10 GiB, writers are slowed from 12 GiB
//! of log, and the log is trimmed at 24 GiB.

use std::collections::BTreeMap;
use std::time::Duration;

use strandline_engine::Index;
use strandline_node::platform::clock::Instant;
use strandline_replication::group::LagControl;
use strandline_wal::Space;

use super::StandaloneStore;
use super::replicas::{LogEnd, ReplicaInfo, Replicas};

/// Writers wait for a replica until it has received nothing for this long.
const STALLED_AFTER: Duration = Duration::from_secs(5);

/// The least interval between two measurements of the replicas' speeds.
const MEASURE_INTERVAL: Duration = Duration::from_millis(100);

/// Decides how much of a primary's log to keep.
#[derive(Debug, Default)]
pub struct Retention {
    /// Whether the warning about a replica that loses its log has been logged.
    is_short: bool,
    throttle: Option<Throttle>,
    /// The durable index and the speed of each connected replica, and when they were measured.
    speeds: BTreeMap<u128, (Index, LagControl)>,
    measured: Option<Instant>,
    /// The limit that the store has been given, in bytes per second.
    rate: Option<u64>,
}

/// The account of the writers while a replica catches up.
#[derive(Clone, Copy, Debug)]
struct Throttle {
    node: u128,
    /// The balance up to which they may write.
    balance_min: i128,
    /// The replica's durable index and the bytes of its checkpoint, and when they last changed.
    progress: (Index, u64),
    progressed: Instant,
}

impl Retention {
    /// Retains the log up to its limit, and only while the disk has space. `kept_max` is
    /// `retention-bytes-max`. Returns whether writers must wait until the next call.
    pub fn tick(&mut self, store: &StandaloneStore, kept_max: u64) -> bool {
        let replicas = store.replicas();
        let db = store.engine();
        let end = LogEnd::of(db);
        replicas.sample(end);
        self.limit_write_rate(store, end, (kept_max / 2).max(LagControl::TARGET_MIN));

        let log = db.log().stats();
        let before = self.throttle.take();
        let mut len_max = kept_max;
        let mut must_wait = false;
        if let Some(replica) = replicas.oldest_in_full_sync(db.flushed()) {
            let checkpoint_len = replica.full_sync.map_or(0, |sync| sync.len);
            let allowance = kept_max.saturating_mul(2).saturating_add(checkpoint_len);
            len_max = allowance.saturating_mul(2);

            // A throttle lasts until the replica has caught up. Otherwise the log would only stay
            // at the allowance. Entries that are not flushed are kept in any case.
            let before = before.filter(|before| before.node == replica.node);
            if before.is_some() || log.live_bytes > allowance && replica.durable < db.flushed() {
                must_wait = self.must_wait_for(&replica, before, replicas, end);
            }
        }

        let needed = replicas.needed();
        let is_long = needed.is_some() && log.live_bytes > len_max;
        let lacks_room =
            log.space == Space::Full && needed.is_some_and(|needed| needed <= db.flushed());
        if !is_long && !lacks_room {
            self.is_short = false;
            db.keep_from(needed);
            return must_wait;
        }

        if !std::mem::replace(&mut self.is_short, true) {
            tracing::warn!(
                needed = needed.map(|index| index.0),
                lacks_room,
                "a replica lags by more log than can be retained and will need a full sync; if this \
                 keeps happening, raise retention-bytes-max or free disk space"
            );
        }
        replicas.forget_absent();
        // Other replicas may need less. A full disk drops only disconnected replicas.
        db.keep_from(replicas.needed().filter(|left| !is_long || Some(*left) > needed));
        false
    }

    /// Limits the store's writers so that no connected replica lags by much more than `target` bytes.
    fn limit_write_rate(&mut self, store: &StandaloneStore, end: LogEnd, target: u64) {
        let elapsed = end.at.duration_since(*self.measured.get_or_insert(end.at));
        if elapsed < MEASURE_INTERVAL {
            return;
        }
        self.measured = Some(end.at);
        let elapsed_us = u64::try_from(elapsed.as_micros()).unwrap_or(u64::MAX);

        let before = std::mem::take(&mut self.speeds);
        let mut rates = Vec::new();
        for ReplicaInfo { node, durable, .. } in store.replicas().online() {
            let (earlier, mut control) = before.get(&node).copied().unwrap_or_default();
            let lag = store.replicas().lag(durable, end);
            let progress = durable.0.saturating_sub(earlier.0) * (lag.bytes / lag.entries.max(1));

            rates.extend(control.update(progress, elapsed_us, lag.bytes, target));
            self.speeds.insert(node, (durable, control));
        }

        let rate = rates.into_iter().min();
        if std::mem::replace(&mut self.rate, rate) != rate {
            store.engine().limit_write_rate(rate);
        }
    }

    /// Continues the throttle `before`, or starts one. Returns whether writers have had their share.
    fn must_wait_for(
        &mut self,
        replica: &ReplicaInfo,
        before: Option<Throttle>,
        replicas: &Replicas,
        end: LogEnd,
    ) -> bool {
        let sent = replica.full_sync.map_or(0, |sync| sync.sent);
        let lag = replicas.lag(replica.durable, end).bytes;
        let received = i128::from(sent) + i128::from(end.bytes) - i128::from(lag);
        let balance = received / 2 - i128::from(end.bytes);

        let progress = (replica.durable, sent);
        let fresh =
            Throttle { node: replica.node, balance_min: balance, progress, progressed: end.at };
        let mut throttle = before.unwrap_or(fresh);
        let was_stalled = end.at.duration_since(throttle.progressed) > STALLED_AFTER;
        if was_stalled {
            // Writes during a stall are not charged.
            throttle.balance_min = balance;
        }
        if throttle.progress != progress {
            throttle = Throttle { balance_min: throttle.balance_min, ..fresh };
        }

        self.throttle = Some(throttle);
        balance < throttle.balance_min
    }
}

#[cfg(test)]
mod tests {
    use strandline_disk::SimulatedDisk;
    use strandline_engine::{Durability, Engine, Result};
    use strandline_redis::encoding::{DATA, key};

    use super::*;
    use crate::fixture::{put, standalone_store};

    const VALUE_LEN: u64 = 10 << 10;

    fn write(db: &Engine) -> Result<Index> {
        let data_key = [&key::epoch_prefix(0)[..], b"hash, slot: key"].concat();
        let batch = put(DATA, &data_key, &[0; VALUE_LEN as usize]);

        // Unlike `Engine::write`, this does not pause.
        let index = db.append(&[batch.as_entry()], Durability::Disk)?;
        db.wait(index).map(|()| index)
    }

    /// Regression: the log after the checkpoint was trimmed, and the replica needed one full sync
    /// after another.
    #[test]
    fn writers_that_outrun_a_full_sync_are_slowed_until_the_replica_has_caught_up() {
        let store = standalone_store(SimulatedDisk::new(1));
        let db = store.engine();
        let replicas = store.replicas();
        let mut retention = Retention::default();
        let mut durable = write(db).unwrap();
        replicas.expect(1, durable, 50 * VALUE_LEN);

        // In each tick, the replica receives one value and the writers want to write four.
        let mut throttled_writes = 0;
        for tick in 0..1000 {
            if !retention.tick(&store, 512 << 10) {
                for _ in 0..4 {
                    write(db).unwrap();
                }
                db.flush().unwrap();
                throttled_writes += usize::from(retention.throttle.is_some());
            }
            assert!(db.log().first().0 <= durable.0 + 1, "the log was trimmed in tick {tick}");

            match tick {
                ..50 => replicas.count_sent(1, VALUE_LEN),
                50 => replicas.begin(1, 1, "h".into(), 1, durable, db.durable()),
                _ => durable.0 += 1,
            }
            replicas.heard(1, durable);
            if replicas.oldest_in_full_sync(db.flushed()).is_none() {
                break;
            }
        }

        assert!(durable == db.durable() && throttled_writes > 10, "{durable}, {throttled_writes}");
        assert!(!retention.tick(&store, 512 << 10) && retention.throttle.is_none());
        store.close().unwrap();
    }

    #[test]
    fn writers_are_limited_to_the_speed_of_a_slow_replica_while_it_is_connected() {
        let store = standalone_store(SimulatedDisk::new(1));
        let (db, replicas) = (store.engine(), store.replicas());
        let mut retention = Retention::default();
        let mut durable = write(db).unwrap();
        replicas.begin(1, 1, "h".into(), 1, durable, durable);

        let start = Instant::now();
        let mut rate_at = |tick: u32| {
            let mut end = LogEnd::of(db);
            end.at = start + tick * MEASURE_INTERVAL;
            replicas.sample(end);
            retention.limit_write_rate(&store, end, 80 * VALUE_LEN);
            db.stats().0.throttle.rate.map(|rate| rate / VALUE_LEN)
        };
        assert_eq!(rate_at(0), None);

        // In each tick, the replica receives 20 values and the writers add 40.
        let mut rates = Vec::new();
        for tick in 1..=4 {
            for _ in 0..40 {
                write(db).unwrap();
            }
            durable.0 += 20;
            replicas.heard(1, durable);
            rates.push(rate_at(tick));
        }
        assert!(matches!(rates[..], [None, None, _, Some(190..=210)]), "{rates:?}");

        replicas.end(1);
        assert_eq!(rate_at(5), None);
        store.close().unwrap();
    }

    #[test]
    fn writers_do_not_wait_for_a_replica_that_has_stalled() {
        let store = standalone_store(SimulatedDisk::new(1));
        let replicas = store.replicas();
        let mut retention = Retention::default();
        replicas.expect(1, Index(0), 1);
        let start = Instant::now();

        // The columns are the second, the bytes that the replica receives, and the result.
        for (second, sent, must_wait) in
            [(0, 0, false), (1, 0, true), (9, 0, false), (10, 1, false), (11, 1, true)]
        {
            write(store.engine()).unwrap();
            replicas.count_sent(1, sent);
            let mut end = LogEnd::of(store.engine());
            end.at = start + Duration::from_secs(second);
            replicas.sample(end);

            let replica = replicas.all().remove(0);
            let found = retention.must_wait_for(&replica, retention.throttle, replicas, end);
            assert_eq!(found, must_wait, "second {second}");
        }
        store.close().unwrap();
    }

    /// Log retained for a disconnected replica must not block writes on a full disk. Releasing it
    /// must not affect a connected replica that is catching up.
    #[test]
    fn full_disk_releases_the_log_of_disconnected_replicas() {
        let disk = SimulatedDisk::new(2);
        let store = standalone_store(disk.clone());
        let (db, replicas) = (store.engine(), store.replicas());
        replicas.expect(1, Index(1), 0);
        let mut retention = Retention::default();
        retention.tick(&store, u64::MAX);
        for _ in 0..100 {
            write(db).unwrap();
        }

        let there = db.applied();
        replicas.begin(1, 2, "h".into(), 1, there, Index(0));
        for _ in 0..100 {
            write(db).unwrap();
        }
        db.flush().unwrap();
        retention.tick(&store, u64::MAX);
        assert!(!retention.is_short && db.log().first().0 <= 2);

        disk.set_full(true);
        while write(db).is_ok() {}
        retention.tick(&store, u64::MAX);
        assert_eq!((retention.is_short, replicas.needed()), (true, Some(Index(there.0 + 1))));
        while write(db).is_err() {
            std::thread::sleep(Duration::from_millis(1));
        }
        assert!(db.log().first().0 > 2 && db.log().first().0 <= there.0 + 1);
        store.close().unwrap();
    }
}
