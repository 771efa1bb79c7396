//! The faults `bit-rot` and `failing-sync`, after which any request may fail but none may get a
//! wrong answer.
//!
//! The history's checkers accept only the errors of healthy storage, so the clients pause. These
//! faults write numbered keys of their own, whose values follow from their numbers. A standalone
//! server cannot repair itself, so each of its cases uses a [`SPARE`] server with a new directory.

use std::io;
use std::time::{Duration, Instant};

use strandline_cli_common::error::Error;
use strandline_cli_common::interrupt;
use strandline_client::{Connection, Reply};
use strandline_disk::SyncMethod;
use strandline_disk::simulated::Random;

use super::scenarios::require;
use super::{Fault, Nemesis, POLL_INTERVAL, Step, Stop};
use crate::check::serving::Impact;
use crate::check::{self, Anomaly};
use crate::name;
use crate::nodes::{Damage, SPARE, SyncFailure};

/// The keys of `bit-rot`, which have 15 MB of values.
const KEYS: u64 = 20_000;
const PIPELINE_LEN: usize = 200;
const TABLES: &str = "state/*.table";
const SEGMENTS: &str = "log/*.segment";
/// The kinds of file that every node has.
const FILES: [&str; 4] = [TABLES, SEGMENTS, "state/MANIFEST-*", "state/CURRENT"];

/// The first syncs belong to the start-up, and the later ones to writes.
const START_SYNCS: u64 = 20;
const WRITE_SYNCS: u64 = 100;
/// Enough writes for some thread to reach the sync that fails.
const WRITES_MAX: u64 = 4000;
const REFUSALS_MAX: usize = 20;
/// The WAL can recover from a failed sync by writing elsewhere, but not from more than this many.
const FAILED_SYNCS_MAX: usize = 8;
/// With this many segments, one is preallocated.
const SEGMENTS_PREALLOCATED: usize = 3;
/// The time to wait for preallocation, which the failure may itself have hit.
const PREALLOCATION_MAX: Duration = Duration::from_secs(3);
/// The time in which a server must exit after it has dropped a connection.
const EXIT_MAX: Duration = Duration::from_secs(5);

impl Nemesis<'_> {
    /// Puts `work` on the timeline, and keeps the clients idle during it.
    pub(super) fn with_clients_paused(
        &mut self,
        fault: Fault,
        work: fn(&mut Self) -> Step,
    ) -> Step {
        let history = self.history;
        self.wait(Anomaly::NotHealed, |_| {
            // The final reads need some earlier data to check.
            let operations = history.operations();
            history.set_paused(check::has_acknowledged_write(&operations));
            let is_idle = history.is_paused() && !operations.iter().any(|one| one.is_in_flight());
            is_idle.then_some(()).ok_or("the clients' requests do not complete".into())
        })?;

        self.record(fault, name(&fault), Impact::Several, work)?;
        history.set_paused(false);
        Ok(())
    }

    /// Damages each kind of file, on the leader and a follower in turn. The node must serve all
    /// values again without an operator, both before and after a restart.
    pub(super) fn rot_cluster(&mut self) -> Step {
        let keys = Vec::from_iter(0..KEYS);
        let leader = self.await_leader(None)?;
        require(self.write_keys(leader, &keys)?, "an intact cluster refuses writes")?;

        for (turn, files) in FILES.into_iter().chain(["hard-state"]).enumerate() {
            self.wait(Anomaly::NotHealed, |nodes| nodes.check_health())?;
            let leader = self.await_leader(None)?;
            let follower = self.nodes.ids().into_iter().find(|id| *id != leader);
            let id = follower.filter(|_| turn % 2 == 1).unwrap_or(leader);
            self.await_repair(id, &keys)?;

            self.damage(id, files, Damage::FlippedBit)?;
            self.await_repair(id, &keys)?;
            self.terminate(id)?;
            self.nodes.start(id)?;
            self.await_repair(id, &keys)?;
        }

        for id in self.nodes.ids() {
            self.await_repair(id, &keys)?;
        }
        Ok(())
    }

    fn await_repair(&mut self, id: u64, keys: &[u64]) -> Step {
        let began = Instant::now();
        while self.failed_reads(id, keys)? > 0 {
            require(began.elapsed() < self.pace.patience, &format!("node {id} is not repaired"))?;
            self.sleep(POLL_INTERVAL)?;
        }
        Ok(())
    }

    /// Damages each kind of file under a standalone server, which must keep running.
    pub(super) fn rot_single_servers(&mut self) -> Step {
        let keys = Vec::from_iter(0..KEYS);
        let flips = FILES.into_iter().chain([TABLES]).map(|files| (files, Damage::FlippedBit));
        let mut failed = 0;

        for (turn, (files, damage)) in flips.chain([(TABLES, Damage::CutInHalf)]).enumerate() {
            failed += self.on_spare(&format!("{damage:?} in {files}"), |this| {
                this.nodes.start(SPARE)?;
                require(this.write_keys(SPARE, &keys)?, "an intact server refuses writes")?;
                // A block that was intact at its first read must be verified again.
                if turn % 2 == 0 {
                    require(this.failed_reads(SPARE, &keys)? == 0, "an intact server fails reads")?;
                }

                this.damage(SPARE, files, damage)?;
                this.use_damaged_server(&keys)
            })?;
        }
        require(failed > 0, "no read has noticed any damage")
    }

    /// Reads, compacts, takes a backup and restarts. Returns the number of reads that have failed.
    fn use_damaged_server(&mut self, keys: &[u64]) -> Step<usize> {
        let mut failed = self.failed_reads(SPARE, keys)?;

        // Writing the same values again makes compaction read the damaged tables.
        let rewritten: Vec<_> = (0..KEYS / 2).map(|_| self.random.below(KEYS)).collect();
        self.write_keys(SPARE, &rewritten)?;
        failed += self.failed_reads(SPARE, keys)?;

        let mut backup = self.nodes.back_up(SPARE)?;
        let has_backup = self.await_exit(Anomaly::BackupFailed, &mut backup)?;
        self.terminate(SPARE)?;
        failed += self.failed_reads_after_start(keys)?;

        if has_backup {
            let mut restore = self.nodes.restore_node(SPARE)?;
            let is_restored = self.await_exit(Anomaly::BackupFailed, &mut restore)?;
            if !is_restored || self.failed_reads_after_start(keys)? > 0 {
                let text = "a backup has succeeded, but is not complete".into();
                return Err(Stop::Found(Anomaly::BackupFailed, text));
            }
        }
        Ok(failed)
    }

    /// Starts the spare server, reads and kills it. If it refuses to start, all reads have failed.
    fn failed_reads_after_start(&mut self, keys: &[u64]) -> Step<usize> {
        if !has_started(self.nodes.start(SPARE))? {
            return Ok(keys.len());
        }
        let failed = self.failed_reads(SPARE, keys)?;
        self.nodes.kill(SPARE)?;
        Ok(failed)
    }

    fn damage(&mut self, id: u64, files: &str, damage: Damage) -> Step {
        self.wait(Anomaly::NotHandled, |nodes| {
            nodes.files(id, files).pop().ok_or_else(|| format!("node {id} has no {files}"))
        })?;
        Ok(self.nodes.damage(id, files, damage, &mut self.random)?)
    }

    /// Fails syncs during start-up and during writes, once and for good. The first time, the server
    /// chooses its sync method, with and without io_uring. Each later time uses a random method.
    pub(super) fn fail_syncs(&mut self) -> Step {
        use SyncMethod::{BufferedFdatasync, DirectFdatasync, IoUring, PortableFsync, Pwritev2};

        if self.events.iter().filter(|event| event.fault == Fault::FailingSync).count() == 1 {
            for forbids_io_uring in [false, true] {
                self.fail_syncs_of(None, forbids_io_uring)?;
            }
            return Ok(());
        }

        let methods = [IoUring, Pwritev2, DirectFdatasync, BufferedFdatasync, PortableFsync];
        let method = methods[self.random.index(methods.len())];
        self.fail_syncs_of(self.nodes.supports(method).then_some(method), false)
    }

    fn fail_syncs_of(&mut self, method: Option<SyncMethod>, forbids_io_uring: bool) -> Step {
        let mut acknowledged = 0;
        for (turn, is_lasting) in [false, true, false, true].into_iter().enumerate() {
            let call = match turn {
                0 => 1 + self.random.below(START_SYNCS - 1),
                _ => START_SYNCS + self.random.below(WRITE_SYNCS),
            };
            let failure = SyncFailure { call, is_lasting, method, forbids_io_uring };
            acknowledged += self.on_spare(&format!("{failure:?}"), |this| this.survive(failure))?;
        }
        require(acknowledged > 0, "no server with failing syncs has acknowledged a write")
    }

    /// Writes while syncs fail, and checks the data after a kill and a restart without failures.
    /// Returns the number of acknowledged writes.
    fn survive(&mut self, failure: SyncFailure) -> Step<usize> {
        if !has_started(self.nodes.start_failing(SPARE, failure))? {
            return Ok(0);
        }
        if !failure.is_lasting {
            // Only with a preallocated segment can the WAL retry a write elsewhere.
            poll(PREALLOCATION_MAX, || {
                self.nodes.files(SPARE, SEGMENTS).len() >= SEGMENTS_PREALLOCATED
            });
        }

        // Refusals end the writes early, but a single failure may cause none.
        let writes = if failure.is_lasting { WRITES_MAX } else { WRITES_MAX / 4 };
        let mut written = Vec::new();
        let mut refusals = 0;
        let mut connection = self.connect(SPARE)?;
        let mut write_and_read = || {
            for key in 0..writes {
                if set(&mut connection, &[key])? {
                    written.push(key);
                } else {
                    refusals += 1;
                }
                if refusals == REFUSALS_MAX || interrupt::check().is_err() {
                    break;
                }
            }
            get(&mut connection, &written)
        };

        let replies = write_and_read();
        interrupt::check()?;
        if let Ok(replies) = replies {
            require(count_errors(SPARE, &written, &replies)? == 0, "reads fail too")?;
            self.nodes.kill(SPARE)?;
        } else {
            let has_exited = poll(EXIT_MAX, || self.nodes.reap(SPARE).is_some());
            require(has_exited, "the server runs, but does not answer")?;
            require(self.nodes.has_newest_logged(), "the server has exited without a message")?;
        }

        // The page cache survives a kill, so the data alone would not show an ignored failure.
        let failed = self.nodes.failed_syncs()?;
        let is_ignored = failure.is_lasting && refusals == 0 && failed > FAILED_SYNCS_MAX;
        require(!is_ignored, &format!("{failed} syncs have failed, but no write was refused"))?;
        require(failed > 0 || !failure.is_lasting, "the writes have caused too few syncs")?;

        self.nodes.start(SPARE)?;
        require(self.failed_reads(SPARE, &written)? == 0, "reads fail after the restart")?;
        require(self.write_keys(SPARE, &[WRITES_MAX])?, "a write is refused after the restart")?;
        Ok(written.len())
    }

    /// Runs a case on a new spare server, and names the case in its finding.
    fn on_spare<T>(&mut self, case: &str, work: impl FnOnce(&mut Self) -> Step<T>) -> Step<T> {
        self.nodes.create_spare()?;
        // After a finding, the server stays, so that the report has its log.
        let result = work(self).map_err(|stop| match stop {
            Stop::Found(anomaly, text) => Stop::Found(anomaly, format!("{case}: {text}")),
            failed => failed,
        })?;
        self.nodes.discard(SPARE)?;
        Ok(result)
    }

    /// Writes keys until one is refused, and returns whether all were acknowledged.
    fn write_keys(&self, id: u64, keys: &[u64]) -> Step<bool> {
        set(&mut self.connect(id)?, keys).map_err(|error| self.no_answer(id, &error))
    }

    /// Reads keys, and counts the errors. A missing or wrong value is a finding.
    fn failed_reads(&self, id: u64, keys: &[u64]) -> Step<usize> {
        interrupt::check()?;
        let replies = get(&mut self.connect(id)?, keys);
        count_errors(id, keys, &replies.map_err(|error| self.no_answer(id, &error))?)
    }

    fn no_answer(&self, id: u64, error: &io::Error) -> Stop {
        self.node_failed(id, &format!("does not answer: {error}"))
    }
}

/// A server with faulty storage may exit at start-up with a message, but must not hang.
fn has_started(start: Result<(), Error>) -> Step<bool> {
    match start {
        Ok(()) => Ok(true),
        Err(Error::NotReady { reason, log }) if reason.contains("exited") && !log.is_empty() => {
            Ok(false)
        }
        Err(error) => Err(error.into()),
    }
}

/// Returns whether a condition comes to hold in time. Unlike `Nemesis::wait`, it lets nodes exit.
fn poll(timeout: Duration, mut condition: impl FnMut() -> bool) -> bool {
    let began = Instant::now();
    while !condition() {
        if began.elapsed() > timeout {
            return false;
        }
        std::thread::sleep(POLL_INTERVAL);
    }
    true
}

fn set(connection: &mut Connection, keys: &[u64]) -> io::Result<bool> {
    for keys in keys.chunks(PIPELINE_LEN) {
        for key in keys {
            connection.queue(&[b"SET", key_name(*key).as_bytes(), &value(*key)]);
        }
        if !exchange(connection, keys.len())?.iter().all(Reply::is_ok) {
            return Ok(false);
        }
    }
    Ok(true)
}

fn get(connection: &mut Connection, keys: &[u64]) -> io::Result<Vec<Reply>> {
    let mut replies = Vec::new();
    for keys in keys.chunks(PIPELINE_LEN) {
        for key in keys {
            connection.queue(&[b"GET", key_name(*key).as_bytes()]);
        }
        replies.extend(exchange(connection, keys.len())?);
    }
    Ok(replies)
}

fn exchange(connection: &mut Connection, count: usize) -> io::Result<Vec<Reply>> {
    connection.send()?;
    (0..count).map(|_| connection.reply()).collect()
}

/// Counts the errors among a node's replies to `GET`. Every other reply must be the key's value.
fn count_errors(id: u64, keys: &[u64], replies: &[Reply]) -> Step<usize> {
    let mut errors = 0;
    for (&key, reply) in keys.iter().zip(replies) {
        let found =
            |anomaly, what| Stop::Found(anomaly, format!("{} {what} on node {id}", key_name(key)));
        match reply {
            Reply::Error(_) => errors += 1,
            Reply::Bulk(bytes) if *bytes == value(key) => {}
            Reply::Null => return Err(found(Anomaly::LostWrite, "is missing")),
            _ => return Err(found(Anomaly::WrongAnswer, "has a wrong value")),
        }
    }
    Ok(errors)
}

fn key_name(key: u64) -> String {
    format!("stored:{key}")
}

/// Returns incompressible bytes. Every tenth value is large enough for a value file.
fn value(key: u64) -> Vec<u8> {
    let mut value = vec![0; if key.is_multiple_of(10) { 3000 } else { 500 }];
    Random::new(key).fill(&mut value);
    value
}
