//! Executes a program, which is a list of calls and faults, against the store and the *model*. The
//! model keeps the expected contents after each commit in memory.
//!
//! The runner behaves like a careful application. It continues after a refused write or a failed
//! read. It reopens the store after a crash, and after a write whose outcome is unknown. Each error
//! must be explained by a fault, and without corruption the store must open once the faults end.
//!
//! For *aimed crashes*, a `Recorder` copies the disk during the calls. Each copy gets a *promise*,
//! which is the check that it must pass when `aim` crashes it after the last step.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::{Bound, Deref, RangeBounds};
use std::pin::pin;
use std::rc::Rc;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use strandline::testing::RECOVERS_WITHIN;
use strandline::{
    AsKey, AsValue, Batch, Change, Db, Durability, Error, Holder, KeyType, Position, Problem,
    ProblemKind, Readable, Snapshot, Transaction, ValueType,
};
use strandline_disk::simulated::{Fault, Survival};

use crate::aim::{self, ExpectedStore, Recorder};
use crate::cursor::check_cursor;
use crate::handle::{Handle, decode, with};
use crate::machine::{Machine, STORE};
use crate::model::{Model, Pairs, State, Version, mismatch};
use crate::outcome::{Failure, FailureKind, Result, Stop, Tally, ensure};
use crate::planted::Marks;
use crate::program::{
    Corruption, DEFAULT, EXPIRING, Edit, Filler, Place, Planned, Program, Range, Setup, Step,
    TWINS, Write, bounds, quoted,
};
use crate::target::{Aim, AimedCrash};

/// The most snapshots that are open at once.
const SNAPSHOTS_MAX: usize = 3;
/// The free space of a volume that is to be filled, and the length of the values that fill it.
const VOLUME_ROOM: u64 = 3 << 20;
const BULK_VALUE_LEN: usize = 24 << 10;
/// The writes of a burst and the length of their values. With tiny files, each fills a WAL group.
const BURST_LEN: usize = 4;
const BURST_VALUE_LEN: usize = 7 << 10;
/// An async call yields once for each job that it waits for, and a few times at most.
const POLLS_MAX: usize = 100;
/// After this time, the health of a store that takes no writes must say so.
const OUTAGE_TIME: Duration = Duration::from_secs(10);
const EVERYTHING: Range = (Bound::Unbounded, Bound::Unbounded);

/// Runs a program on the calling thread, and adds what it did to `tally`.
///
/// # Errors
///
/// The first promise that the store breaks.
pub fn run_here(program: &Program, tally: &mut Tally) -> std::result::Result<(), Failure> {
    execute(program, tally, &|_| {})
}

/// Like [`run_here`], and calls `announce` before each aimed crash.
pub(crate) fn execute(
    program: &Program,
    tally: &mut Tally,
    announce: &dyn Fn(AimedCrash),
) -> std::result::Result<(), Failure> {
    tally.without_hard_links += u64::from(!program.setup.has_hard_links);
    tally.paced += u64::from(program.setup.compaction_rate > 0);
    let machine = Machine::new(&program.setup);
    let is_aimed = !matches!(program.aim, Aim::Off);
    let recorder = is_aimed.then(|| Recorder::of_sample(machine.disk(), "these steps"));

    let mut runner = Runner {
        setup: program.setup,
        machine,
        recorder,
        promise_before_call: ExpectedStore::new(program.setup, Model::new(), false),
        faults_before_call: 0,
        model: Model::new(),
        db: None,
        snapshots: Vec::new(),
        reader: None,
        internal_commits: BTreeSet::new(),
        checkpoints: Vec::new(),
        erased: Marks::default(),
        interrupted_erasure: None,
        had_power_cut: false,
        has_reported_corruption: false,
        tally,
    };
    let outcome = runner.run(program).and_then(|()| runner.aim(&program.aim, announce));
    runner.machine.finish(runner.tally);
    runner.tally.corruptions_reported += u64::from(runner.has_reported_corruption);

    match outcome {
        Ok(()) => Ok(()),
        Err(Stop::Failure(failure)) => Err(failure),
        Err(Stop::Error(error)) => Err(unexpected(&error)),
    }
}

/// Handles of keyspaces, by name.
type Handles = BTreeMap<String, Handle>;

struct Runner<'a> {
    setup: Setup,
    machine: Machine,
    /// `None` in a program without aimed crashes.
    recorder: Option<Recorder>,
    /// The promise and the number of injected faults when the running call began.
    promise_before_call: ExpectedStore,
    faults_before_call: u64,
    model: Model,
    /// `None` once corruption keeps the store from opening.
    db: Option<Db>,
    snapshots: Vec<(Snapshot, Handles, Rc<Version>)>,
    /// A read-only store, and the version up to which it has caught up.
    reader: Option<(Db, Rc<Version>)>,
    /// The positions of internal commits, such as those of a keyspace copy or of the deletion of
    /// expired keys. The change feed may omit them.
    internal_commits: BTreeSet<u64>,
    /// The expected contents of each checkpoint, and whether it was completed.
    checkpoints: Vec<(Rc<Version>, bool)>,
    /// The values that the last successful erasure has covered.
    erased: Marks,
    /// The number of planted values, if a crash has interrupted their erasure.
    interrupted_erasure: Option<u64>,
    /// Whether the power was cut since the store was last compared with the model.
    had_power_cut: bool,
    has_reported_corruption: bool,
    tally: &'a mut Tally,
}

/// The course of a program.
impl Runner<'_> {
    fn run(&mut self, program: &Program) -> Result {
        // A `first_fault` comes from a test that tries a fault at each operation in turn. At every
        // second operation, let a power cut lose everything that is not synced.
        if program.first_fault.is_some_and(|planned| planned.after % 2 == 1) {
            self.machine.disk().set_survival(Survival::NOTHING);
        }
        self.recover(program.first_fault.as_slice())?;
        // Start to ignore syncs only after the store has been created. A power cut then loses
        // writes, instead of the store itself.
        self.machine.disk().set_lying(self.setup.ignores_fsync);

        for step in &program.steps {
            let Some(db) = self.db.clone() else { break };
            self.tally.steps += 1;
            let outcome = self.step(db, step);
            self.tolerate(outcome)?;
            self.end_call(None);
            if self.machine.disk().is_down() || self.model.is_uncertain() {
                self.recover(&[])?;
            }

            // Like a careful application, repeat an erasure that a crash has interrupted.
            if let Some((planted, db)) = self.interrupted_erasure.take().zip(self.db.clone()) {
                self.machine.disk().clear_faults();
                let outcome = self.erase(&db, planted);
                drop(db);
                self.tolerate(outcome)?;
                self.end_call(None);
                self.interrupted_erasure = None;
                if self.model.is_uncertain() {
                    self.recover(&[])?;
                }
            }
        }

        // End with a power cut, so that the durability of the last steps is checked too.
        self.machine.heal();
        let survival = self.machine.disk().survival();
        self.had_power_cut |= self.machine.crash(Fault::PowerCut, survival, self.tally);
        self.recover(&[])?;
        if program.first_fault.is_some() {
            self.machine.verify()?;
        }
        // A recovered store must also accept writes.
        if let Some(db) = self.db.clone() {
            let outcome = self.write_marker(&db);
            self.tolerate(outcome)?;
            if !self.machine.is_corrupt() && !self.setup.ignores_fsync {
                self.pause(&db, RECOVERS_WITHIN)?;
            }
        }
        for number in 0..self.checkpoints.len() {
            self.check_checkpoint(number)?;
        }
        Ok(())
    }

    /// Returns the check that the store must pass after a crash at this moment.
    fn promise(&self) -> ExpectedStore {
        ExpectedStore::new(self.setup, self.model.clone(), self.had_power_cut)
            .without(self.erased.clone())
    }

    /// Ends a call to the store, and gives the recorder the checks for crashes during it and after
    /// it.
    ///
    /// A recovery removes from the model the versions that it did not find. A crash during that
    /// recovery may still leave one of them, so `recover` passes the promise from `before` it.
    fn end_call(&mut self, before: Option<ExpectedStore>) {
        let after = self.promise();
        let Some(recorder) = &mut self.recorder else { return };
        let disk = self.machine.disk();
        let faults = disk.counters().faults;

        // Aim no crashes at a call that met a fault. Such a call may make a change and undo it
        // again. A crash in between would keep the change, which the model never sees.
        if faults > self.faults_before_call || self.machine.is_corrupt() || disk.is_down() {
            recorder.discard_call();
        } else {
            let during = before.unwrap_or_else(|| after.or_as_old_as(&self.promise_before_call));
            recorder.end_call(during, after.clone());
        }

        self.faults_before_call = faults;
        self.promise_before_call = after;
    }

    /// After the last step, records a checkpoint, backup or repair too, and tries the aimed
    /// crashes.
    fn aim(&mut self, aim: &Aim, announce: &dyn Fn(AimedCrash)) -> Result {
        let Some(mut moments) = self.recorder.take().map(Recorder::finish) else { return Ok(()) };
        if !self.machine.is_corrupt() {
            moments.extend(aim::maintain(self.promise(), self.machine.disk(), self.tally)?);
        }
        aim::try_crashes(&moments, aim, self.setup.disk_seed, self.tally, announce)
    }

    fn step(&mut self, db: Db, step: &Step) -> Result {
        match step {
            Step::Write { write, is_async } => self.write(&db, write, *is_async)?,
            Step::Batch { writes, durability } => self.batch(&db, writes, *durability)?,
            Step::Transaction { read, rival, writes, savepoint, is_retried } => {
                self.transaction(&db, read, rival.as_ref(), writes, *savepoint, *is_retried)?;
            }
            Step::CompareAndSwap { place, is_match, new } => {
                self.compare_and_swap(&db, place, *is_match, *new)?;
            }
            Step::DropKeyspace(name) => self.drop_keyspace(&db, name)?,
            Step::Rename => self.rename(&db)?,
            Step::Read { place, range } => self.read(&db, place, range)?,
            Step::Snapshot => self.take_snapshot(&db)?,
            Step::Reader => self.read_beside()?,
            Step::Ingest { writes, is_cancelled } => self.ingest(&db, writes, *is_cancelled)?,
            Step::Copy => self.copy(&db)?,
            Step::Burst(planned) => self.burst(&db, *planned)?,
            Step::Changes(count) => self.follow_changes(&db, *count)?,
            Step::Sync => db.sync().map(|()| self.model.sync())?,
            Step::Compact { keyspace, range } => self.compact(&db, keyspace, range)?,
            Step::Checkpoint => self.checkpoint(&db)?,
            Step::Erase { planted } => self.erase(&db, *planted)?,
            Step::Reopen => {
                self.close(db)?;
                self.recover(&[])?;
            }
            Step::Idle => self.idle(&db)?,
            Step::Pause { duration, is_target_failing } => {
                self.machine.set_target_failing(*is_target_failing);
                self.pause(&db, *duration)?;
            }
            Step::Outage => self.outage(db)?,
            Step::Crash { crash, survival, in_recovery } => {
                // Crash before dropping the store, which would otherwise close cleanly.
                self.had_power_cut |= self.machine.crash(*crash, *survival, self.tally);
                drop(db);
                self.recover(in_recovery)?;
            }
            Step::Plan(planned) => self.machine.plan(*planned),
            Step::FailSyncs { after, count } => self.machine.fail_syncs(*after, *count),
            Step::SetFull(is_full) => self.machine.set_full(*is_full),
            Step::FillVolume { has_rival } => self.fill_volume(db, *has_rival)?,
            Step::Corrupt(corruption) => self.corrupt(db, *corruption)?,
        }

        Ok(())
    }

    fn state_of(&self, db: &Db) -> strandline::Result<State> {
        State::of(db, self.setup.has_types)
    }

    /// Accepts an error of the store if a fault explains it.
    fn tolerate(&mut self, outcome: Result) -> Result {
        let Err(Stop::Error(error)) = &outcome else { return outcome };
        if !self.machine.explains(error) {
            return Err(unexpected(error).into());
        }

        self.tally.refused_when_full += u64::from(matches!(error, Error::DiskFull(_)));
        self.has_reported_corruption |= self.machine.is_corrupt() && !self.machine.had_faults();
        Ok(())
    }
}

/// Crashes and recovery.
impl Runner<'_> {
    fn close(&mut self, db: Db) -> Result {
        let outcome = db.close().map(|()| self.model.sync());
        self.tolerate(outcome.map_err(Stop::from))
    }

    /// Reopens the store until that succeeds, and compares it with the model. Each of `faults`
    /// interrupts one attempt.
    fn recover(&mut self, faults: &[Planned]) -> Result {
        // Unless the process has crashed, this closes the store.
        self.snapshots.clear();
        self.reader = None;
        self.db = None;
        self.end_call(None);

        let mut faults = faults.iter();
        loop {
            self.had_power_cut |= self.machine.restart(self.tally);
            if let Some(planned) = faults.next() {
                self.machine.plan(*planned);
            }

            let before = self.promise();
            let outcome = self.open_and_compare();
            self.end_call(Some(before));

            let has_failed = outcome.is_err();
            self.tolerate(outcome)?;
            if self.machine.disk().is_down() {
                self.tally.crashes_in_recovery += 1;
                self.db = None;
            } else if has_failed && self.machine.had_faults() {
                // Only corruption can excuse a failure once the faults have ended.
                self.machine.heal();
            } else {
                return Ok(());
            }
        }
    }

    fn open_and_compare(&mut self) -> Result {
        assert!(self.db.is_none(), "the previous store would still hold the directory");
        self.erased.check_absent(self.machine.disk())?;
        let db = self.machine.open(STORE)?;
        // Corruption in the journal of unsynced writes looks like the effect of a power cut.
        let may_lose_unsynced = self.had_power_cut || self.machine.is_corrupt();
        self.model.recover(commits(&db), &self.state_of(&db)?, may_lose_unsynced)?;
        self.had_power_cut = false;
        self.tally.recoveries += 1;
        self.db = Some(db);
        Ok(())
    }

    /// Damages a file, in a way that the store promises to detect.
    ///
    /// Damage to the last group of the WAL is excluded unless the store was closed, because after a
    /// crash it cannot be told from a torn write. A durable write therefore follows the damage.
    fn corrupt(&mut self, db: Db, corruption: Corruption) -> Result {
        self.machine.heal();
        self.write_marker(&db)?;

        // The store must not trust bytes only because it has verified them before.
        let outcome = self.read_everything(&db);
        self.tolerate(outcome)?;

        self.tally.corruptions += 1;
        if corruption.is_closed {
            db.close()?;
            self.machine.corrupt(corruption);
            return self.recover(&[]);
        }
        self.machine.corrupt(corruption);
        let outcome = self.write_marker(&db);
        if outcome.is_ok() {
            return self.read_everything(&db);
        }
        drop(db);
        self.recover(&[])?;
        outcome
    }

    /// Fills a small volume, on which the store must still be able to delete data and resume. With
    /// `has_rival`, another program takes the remaining free space first.
    fn fill_volume(&mut self, db: Db, has_rival: bool) -> Result {
        if self.machine.is_corrupt() {
            return Ok(());
        }
        self.machine.heal();
        self.close(db)?;
        let disk = self.machine.disk();
        disk.set_capacity(Some(disk.used() + VOLUME_ROOM));
        self.recover(&[])?;
        let db = self.db.clone().expect("a store without corruption opens");

        let bulk = |seed: u64| {
            // An odd seed gives a value that does not compress.
            let value = Filler { len: BULK_VALUE_LEN, seed: 2 * seed + 1 };
            [Write { keyspace: DEFAULT, edit: Edit::Put(format!("bulk {seed}").into(), value) }]
        };
        for seed in 0.. {
            match self.batch(&db, &bulk(seed), Durability::Disk) {
                Err(Stop::Error(Error::DiskFull(_))) => break,
                outcome => outcome?,
            }
        }
        self.tally.refused_when_full += 1;
        if has_rival {
            self.machine.disk().set_capacity(Some(self.machine.disk().used()));
        }

        // The commits that are retained for the change feed keep their space until as many newer
        // ones have replaced them.
        let deletion = [Write { keyspace: DEFAULT, edit: Edit::DeletePrefix(b"bulk".into()) }];
        for _ in 0..=self.setup.retained_commits {
            self.batch(&db, &deletion, Durability::Disk)?;
        }
        db.compact_range(..)?;
        self.idle(&db)?;
        self.write_marker(&db)?;

        self.machine.disk().set_capacity(None);
        self.close(db)?;
        self.recover(&[])
    }

    /// Erases the deleted values. They must then be gone, also after a power cut.
    fn erase(&mut self, db: &Db, planted: u64) -> Result {
        let began = self.machine.disk().operations();
        let mut outcome = db.erase_deleted();
        if matches!(outcome, Err(Error::NotErased(Holder::Snapshot))) && !self.snapshots.is_empty()
        {
            self.snapshots.clear();
            outcome = db.erase_deleted();
        }
        self.interrupted_erasure = self.machine.disk().is_down().then_some(planted);

        let is_explained = match &outcome {
            Err(Error::NotErased(Holder::ChangeFeed { .. })) => self.setup.retained_commits > 0,
            // A failed removal or sync leaves a file until the store is reopened.
            Err(Error::NotErased(Holder::File(_) | Holder::Backup)) => {
                self.machine.had_faults() || self.machine.is_corrupt()
            }
            _ => false,
        };
        self.record_commits(db, None, if is_explained { Ok(()) } else { outcome.clone() })?;

        self.erased = match outcome {
            Ok(()) => Marks::deleted(planted, self.model.state()),
            Err(Error::NotErased(Holder::ChangeFeed { erased_through })) => {
                let commits = db.index_of(erased_through).unwrap_or(0);
                self.erased.and_deleted_through(planted, &self.model, commits)
            }
            Err(_) => return Ok(()),
        };
        self.model.sync();
        self.erased.check_absent(self.machine.disk())?;
        // The second power cut keeps the unsynced writes from before the call.
        for first_lost in [0, began + 1] {
            let copy = self.machine.disk().fork(began);
            copy.power_cut_losing(first_lost..u64::MAX);
            self.erased.check_absent(&copy)?;
        }
        Ok(())
    }

    fn checkpoint(&mut self, db: &Db) -> Result {
        let number = self.checkpoints.len();
        let version = Rc::clone(self.model.current());
        let expected = version.position;
        // Record the checkpoint first, so that the remains of a failed one are checked too.
        self.checkpoints.push((version, false));

        let position = commits_until(db, db.checkpoint(checkpoint_path(number))?);
        self.checkpoints[number].1 = true;
        ensure(position == expected, || format!("a checkpoint at {expected} reports {position}"))
    }

    /// A complete checkpoint must open. An incomplete one may also be refused or be empty.
    fn check_checkpoint(&mut self, number: usize) -> Result {
        let (version, is_complete) = self.checkpoints[number].clone();
        let opened = self.machine.open(&checkpoint_path(number));
        let (position, found) = match opened.and_then(|db| Ok((commits(&db), self.state_of(&db)?)))
        {
            Ok((0, _)) | Err(_) if !is_complete => return Ok(()),
            Ok(contents) => contents,
            // A checkpoint shares its tables with the store, and so their corruption.
            Err(error) => return self.tolerate(Err(error.into())),
        };

        self.tally.recoveries += 1;
        let describe = || {
            let expected = version.position;
            let difference = version.state.difference(&found);
            format!("the checkpoint of commit {expected} opens at commit {position}: {difference}")
        };
        ensure(found == version.state, describe)?;
        if position != version.position {
            return Err(Failure::new(FailureKind::LostCommit, describe()).into());
        }
        Ok(())
    }
}

/// Writes.
impl Runner<'_> {
    /// Updates the model with the outcome of a write that should lead to the state `next`.
    ///
    /// After `Error::Storage`, the write may or may not have been committed. After any other error,
    /// it must have had no effect.
    fn record_write(
        &mut self,
        db: &Db,
        next: State,
        durability: Durability,
        outcome: strandline::Result<()>,
    ) -> Result {
        if let Err(error) = outcome {
            if matches!(error, Error::Storage(_)) {
                self.model.attempt(next);
            }
            return Err(error.into());
        }

        // A write that only deletes empty ranges is not a commit.
        let position = commits(db);
        let before = self.model.current().position;
        if position == before && next == *self.model.state() {
            return Ok(());
        }
        ensure(position == before + 1, || format!("commit {position} follows commit {before}"))?;

        self.tally.commits += 1;
        self.model.acknowledge(next);
        if durability == Durability::Disk {
            self.model.sync();
        }
        Ok(())
    }

    /// Returns a keyspace, and creates it if necessary.
    fn keyspace(&mut self, db: &Db, name: &str) -> Result<Handle> {
        if self.model.state().pairs(name).is_none() {
            let next = self.model.state().with(name, Some(Pairs::new()));
            let created = Handle::open(db, name, self.setup.has_types);

            let current = self.model.current();
            // The first named keyspace takes two commits, and a fault can come between them. The
            // first commit reserves the library's internal keyspace. It is certain if the position
            // has advanced, and of unknown outcome after a storage error.
            if current.reservation.is_none() {
                if commits(db) > current.position {
                    self.model.reserve(true);
                } else if let Err(error @ Error::Storage(_)) = created {
                    self.model.reserve(false);
                    return Err(error.into());
                }
            }
            self.record_write(db, next, Durability::Disk, created.map(drop))?;
        }

        let is_refused = matches!(db.typed_keyspace::<u8, u8>(name), Err(Error::WrongType { .. }));
        let handle = Handle::open(db, name, self.setup.has_types)?;
        ensure(is_refused, || format!("{name} can be opened with other types")).map(|()| handle)
    }

    fn keyspaces(&mut self, db: &Db, writes: &[Write]) -> Result<Vec<Handle>> {
        writes.iter().map(|write| self.keyspace(db, write.keyspace)).collect()
    }

    fn drop_keyspace(&mut self, db: &Db, name: &str) -> Result {
        let keyspace = self.keyspace(db, name)?;
        let next = self.model.state().with(name, None);
        self.record_write(
            db,
            next,
            Durability::Disk,
            with!(keyspace, |keyspace| db.drop_keyspace(keyspace)),
        )?;

        let put = with!(keyspace, |keyspace| keyspace.put(Vec::new(), Vec::new()));
        let is_refused = matches!(put, Err(Error::KeyspaceDropped { .. }));
        ensure(is_refused, || format!("the dropped keyspace {name} does not refuse a write"))
    }

    fn rename(&mut self, db: &Db) -> Result {
        let [a, b] = TWINS;
        self.keyspace(db, a)?;
        let exists = self.model.state().pairs(b).is_some();
        let is_found = db.raw_keyspace(b)?.is_some();
        ensure(is_found == exists, || format!("the keyspace {b} is found: {is_found}"))?;

        let outcome = if exists { db.swap_keyspaces(a, b) } else { db.rename_keyspace(a, b) };
        self.record_write(db, self.model.state().swapped(a, b), Durability::Disk, outcome)
    }

    fn write(&mut self, db: &Db, write: &Write, is_async: bool) -> Result {
        let keyspace = self.keyspace(db, write.keyspace)?;
        let outcome = commit_edit(&keyspace, &write.edit, is_async);
        let next = self.model.state().after(std::slice::from_ref(write));
        self.record_write(db, next, self.setup.durability, outcome)
    }

    /// Makes a plain write, which the thread of a transaction's closure may not. Only one of the
    /// two threads runs at a time, so the order of the I/O stays the same in every run.
    fn write_on_other_thread(&mut self, db: &Db, write: &Write) -> Result {
        let keyspace = self.keyspace(db, write.keyspace)?;
        let commit = || commit_edit(&keyspace, &write.edit, false);
        let outcome = std::thread::scope(|scope| scope.spawn(commit).join());
        let outcome = outcome.unwrap_or_else(|panic| std::panic::resume_unwind(panic));
        let next = self.model.state().after(std::slice::from_ref(write));
        self.record_write(db, next, self.setup.durability, outcome)
    }

    fn batch(&mut self, db: &Db, writes: &[Write], durability: Durability) -> Result {
        let mut batch = db.batch();
        for (keyspace, write) in self.keyspaces(db, writes)?.iter().zip(writes) {
            add_to_batch(&mut batch, keyspace, &write.edit)?;
        }
        batch.set_durability(durability);

        let outcome =
            if self.setup.commits_async { complete(batch.commit_async()) } else { batch.commit() };
        self.record_write(db, self.model.state().after(writes), durability, outcome.map(drop))
    }

    /// Queues several WAL groups without a sync, so that the `planned` fault can hit the sync while
    /// they are all in flight.
    fn burst(&mut self, db: &Db, planned: Planned) -> Result {
        for _ in 0..BURST_LEN {
            let value = Filler { len: BURST_VALUE_LEN, seed: self.model.current().position };
            let write = Write { keyspace: DEFAULT, edit: Edit::Put(b"burst".into(), value) };
            self.batch(db, &[write], Durability::Memory)?;
        }
        self.machine.plan(planned);
        Ok(db.sync().map(|()| self.model.sync())?)
    }

    /// Lets time pass. Deleting the keys that have expired then changes nothing that can be read.
    fn idle(&mut self, db: &Db) -> Result {
        // End the call before the clock advances. The copies of the disk taken so far have the
        // earlier time, so they must be checked against the model in which the keys have not
        // expired yet.
        self.end_call(None);
        self.machine.idle();
        self.model.age();
        let readers = self.reader.iter_mut().map(|(_, version)| version);
        for version in self.checkpoints.iter_mut().map(|(version, _)| version).chain(readers) {
            *version = version.aged();
        }

        self.pause(db, Duration::ZERO)
    }

    /// Lets the background jobs run. Their commits change nothing that can be read.
    fn pause(&mut self, db: &Db, duration: Duration) -> Result {
        self.record_commits(db, None, self.machine.run_jobs(duration))
    }

    /// Fails a write, keeps the disks broken for a while, and expects the store to resume by itself.
    fn outage(&mut self, db: Db) -> Result {
        if self.machine.is_corrupt() || self.setup.ignores_fsync {
            return Ok(());
        }

        // An earlier fault may have left a failed write or a report of corruption.
        self.machine.heal();
        self.close(db)?;
        self.recover(&[])?;
        let db = self.db.clone().expect("a store without corruption opens");

        self.machine.fail_syncs(0, u64::MAX);
        self.machine.set_target_failing(true);
        let value = Filler { len: 8, seed: self.model.current().position };
        let write = Write { keyspace: DEFAULT, edit: Edit::Put(b"outage".into(), value) };
        let mut batch = db.batch();
        batch.put(&db, "outage", value.bytes())?;
        batch.set_durability(Durability::Disk);
        let outcome = complete(batch.commit_async());
        ensure(outcome.is_err(), || "a write succeeds although the disk fails".into())?;

        // A write that has to wait for a flush fails with it, before it reaches the log. That does
        // not stop the store, and the write must have no effect.
        let is_stop = |problem: &Problem| problem.kind == ProblemKind::StorageFailed;
        let has_stopped = db.health().problems.iter().any(is_stop);
        let is_running = self.machine.run_jobs(OUTAGE_TIME).is_ok();
        ensure(!(has_stopped && is_running), || {
            "the store resumes although the disk fails".into()
        })?;

        // The failed write takes effect before those of the jobs.
        self.machine.heal();
        let resumed = self.machine.run_jobs(RECOVERS_WITHIN);
        ensure(resumed.is_ok(), || format!("the store does not resume: {resumed:?}"))?;
        if has_stopped {
            self.model.acknowledge(self.model.state().after(&[write]));
            self.model.sync();
        }
        self.record_commits(&db, None, Ok(()))?;
        self.read_everything(&db)
    }

    /// Compacts a range. For a whole expiring keyspace, the store may first make a commit that
    /// removes rows of its expiry index.
    fn compact(&mut self, db: &Db, name: &str, range: &Range) -> Result {
        let outcome = with!(self.keyspace(db, name)?, |it| it.compact_range(range.clone()));
        let next = self.model.current().position + 1;
        let has_committed = commits(db) == next;

        if name == EXPIRING && (has_committed || matches!(outcome, Err(Error::Storage(_)))) {
            self.internal_commits.insert(next);
            let written = if has_committed { Ok(()) } else { outcome.clone() };
            self.record_write(db, self.model.state().clone(), Durability::Disk, written)?;
        }
        Ok(outcome?)
    }

    fn ingest(&mut self, db: &Db, writes: &[Write], is_cancelled: bool) -> Result {
        let mut writes = writes.to_vec();

        // Move the range deletions to the front. The sort is stable.
        writes.sort_by_key(|write| {
            !matches!(write.edit, Edit::DeleteRange(_) | Edit::DeletePrefix(_))
        });
        let keyspaces = self.keyspaces(db, &writes)?;

        // With backups, the data is staged in a keyspace, which must not be the store's first.
        let is_staged = self.setup.has_backups();
        if is_staged {
            self.keyspace(db, TWINS[0])?;
        }

        let mut ingestion = db.ingest();
        let filled = keyspaces.iter().zip(&writes).try_for_each(|(keyspace, write)| {
            with!(keyspace, |keyspace| match &write.edit {
                Edit::Put(key, value) => ingestion.put(keyspace, key, value.bytes()),
                Edit::PutWithTtl(key, value, ttl) =>
                    ingestion.put_with_ttl(keyspace, key, value.bytes(), *ttl),
                Edit::Delete(key) => ingestion.delete(keyspace, key),
                Edit::DeleteRange(range) => ingestion.delete_range(keyspace, range.clone()),
                Edit::DeletePrefix(prefix) => ingestion.delete_range(keyspace, with_prefix(prefix)),
            })
        });

        // An ingestion makes commits of its own: it stages its data and discards that again, and
        // discards what a failed keyspace copy has left behind.
        if is_cancelled || filled.is_err() {
            drop(ingestion);
            self.record_commits(db, None, filled)?;
            // Discarding reports no error, but may have stopped the store.
            return if is_staged { self.pause(db, Duration::ZERO) } else { Ok(()) };
        }
        self.record_commits(db, None, Ok(()))?;

        let next = self.model.state().after(&writes);
        let outcome = ingestion.commit().map(drop);
        if is_staged {
            return self.record_commits(db, Some(next), outcome);
        }
        self.record_write(db, next, Durability::Disk, outcome)
    }

    fn copy(&mut self, db: &Db) -> Result {
        let [from, to] = TWINS;
        self.keyspace(db, from)?;
        if self.model.state().pairs(to).is_some() {
            self.drop_keyspace(db, to)?;
        }

        let next = self.model.state().with(to, self.model.state().pairs(from).cloned());
        self.record_commits(db, Some(next), db.copy_keyspace(from, to))?;
        self.read_everything(db)
    }

    /// Like [`record_write`](Self::record_write), for a call that makes any number of commits.
    /// Only the last may change what can be read, to `next`.
    fn record_commits(
        &mut self,
        db: &Db,
        next: Option<State>,
        outcome: strandline::Result<()>,
    ) -> Result {
        let before = self.model.state().clone();
        let last = commits(db);
        for position in self.model.current().position + 1..=last {
            let visible = next.as_ref().filter(|_| position == last && outcome.is_ok());
            self.model.acknowledge(visible.unwrap_or(&before).clone());
            self.model.sync();
            self.internal_commits.insert(position);
        }

        // A call that fails tries to clean up with another commit, and does not report whether that
        // succeeded. The store may therefore recover with one more commit.
        if outcome.is_err() && (self.machine.had_faults() || self.machine.is_corrupt()) {
            self.internal_commits.insert(last + 1);
            self.model.attempt(before);
            if let (Err(Error::Storage(_)), Some(next)) = (&outcome, next) {
                self.model.attempt(next);
            }
        }
        Ok(outcome?)
    }

    /// Makes one small, durable commit.
    fn write_marker(&mut self, db: &Db) -> Result {
        let value = Filler { len: 8, seed: self.model.current().position };
        let write = Write { keyspace: DEFAULT, edit: Edit::Put(b"marker".into(), value) };
        self.batch(db, &[write], Durability::Disk)
    }

    fn compare_and_swap(
        &mut self,
        db: &Db,
        place: &Place,
        is_match: bool,
        new: Option<Filler>,
    ) -> Result {
        let keyspace = self.keyspace(db, place.keyspace)?;
        let key = place.key.clone();
        let state = self.model.state();
        let expected = if is_match { state.get(place.keyspace, &key) } else { Some(&b"none"[..]) };
        let edit = match new {
            Some(value) if self.setup.commits_async => Edit::Put(key.clone(), value),
            Some(value) => state.swap_of(place.keyspace, &key, value),
            None => Edit::Delete(key.clone()),
        };
        let outcome = match &keyspace {
            Handle::Bytes(keyspace) if !self.setup.commits_async => {
                keyspace.compare_and_swap(&key, expected, new.map(Filler::bytes).as_deref())
            }
            Handle::Typed(keyspace) if !self.setup.commits_async => {
                let expected = expected.map(<[u8]>::to_vec);
                let new = new.map(Filler::bytes);
                keyspace.compare_and_swap(&key[..], expected.as_ref(), new.as_ref())
            }
            _ => {
                let expected = expected.map(<[u8]>::to_vec);
                let edit = edit.clone();
                complete(db.transact_async(move |tx| {
                    let is_equal = with!(keyspace, |keyspace| {
                        tx.get(keyspace, &key)?.as_deref() == expected.as_deref()
                    });
                    if is_equal {
                        add_to_transaction(tx, &keyspace, &edit)?;
                    }
                    Ok(is_equal)
                }))
            }
        };

        if let Ok(is_swapped) = outcome {
            ensure(is_swapped == is_match, || format!("swapping {place} returns {is_swapped}"))?;
        }
        let write = is_match.then_some(Write { keyspace: place.keyspace, edit });
        self.record_write(
            db,
            state.after(write.as_slice()),
            self.setup.durability,
            outcome.map(drop),
        )
    }

    /// Runs a transaction while `rival` commits between its read and its commit. It must conflict
    /// if the rival has changed what it read, and must not without a rival.
    fn transaction(
        &mut self,
        db: &Db,
        read: &Place,
        mut rival: Option<&Write>,
        writes: &[Write],
        savepoint: Option<usize>,
        is_retried: bool,
    ) -> Result {
        let source = self.keyspace(db, read.keyspace)?;
        let targets = self.keyspaces(db, writes)?;
        if let Some(rival) = rival {
            self.keyspace(db, rival.keyspace)?;
        }
        let (writes, undone) = writes.split_at(savepoint.unwrap_or(writes.len()));

        // The version that the last attempt has read, if it got as far as its commit.
        let mut seen = None;
        let is_async = self.setup.commits_async;
        let mut body = |tx: &mut Transaction| -> Result {
            seen = None;
            let version = Rc::clone(self.model.current());
            with!(source, |source| check_value(&version.state, read, tx.get(source, &read.key)?))?;
            if let Some(rival) = rival.take() {
                self.write_on_other_thread(db, rival)?;
            }

            for (keyspace, write) in targets.iter().zip(writes) {
                add_to_transaction(tx, keyspace, &write.edit)?;
            }
            let own = version.state.after(writes);
            if savepoint.is_some() {
                tx.set_savepoint();
                for (keyspace, write) in targets[writes.len()..].iter().zip(undone) {
                    add_to_transaction(tx, keyspace, &write.edit)?;
                }
                let undone = own.after(undone);
                check_prefix(&undone, read, &source, |source| tx.prefix(source, &read.key))?;
                tx.rollback_to_savepoint()?;
            }
            check_prefix(&own, read, &source, |source| tx.prefix(source, &read.key))?;
            with!(source, |source| {
                check_range(&own, read.keyspace, &with_prefix(&read.key), &tx.view(source))?;
                check_point_reads(&own, read, &tx.view(source))
            })?;

            if is_retried {
                let is_refused = matches!(db.transact(|_| Ok(())), Err(Error::NestedTransaction));
                ensure(is_refused, || "a nested transaction is not refused".into())?;
            }
            seen = Some(version);
            Ok(())
        };
        let outcome = if is_retried {
            db.transact(body)
        } else {
            let mut tx = if is_async { complete(db.transaction_async()) } else { db.transaction() };
            body(&mut tx).and_then(|()| {
                let outcome = if is_async { complete(tx.commit_async()) } else { tx.commit() };
                Ok(outcome.map(drop)?)
            })
        };

        let Some(seen) = seen else { return outcome };
        self.tally.reads += 2;
        let current = Rc::clone(self.model.current());
        let outcome = match outcome {
            Ok(()) => Ok(()),
            // A conflict is acceptable only if another commit came after the transaction's read.
            Err(Stop::Error(Error::Conflict)) if !is_retried && !Rc::ptr_eq(&seen, &current) => {
                return Ok(());
            }
            Err(Stop::Error(error)) => Err(error),
            Err(failure) => return Err(failure),
        };

        let [then, now] = [&seen, &current].map(|at| at.state.get(read.keyspace, &read.key));
        let has_committed = outcome.is_ok() && commits(db) > current.position;
        ensure(!has_committed || then == now, || {
            format!("a transaction missed a write of {read}")
        })?;
        self.record_write(db, current.state.after(writes), self.setup.durability, outcome)
    }
}

/// Reads.
impl Runner<'_> {
    fn read(&mut self, db: &Db, place: &Place, range: &Range) -> Result {
        let name = place.keyspace;
        let key = &place.key;
        let keyspace = self.keyspace(db, name)?;
        let state = self.model.state();
        let keys: Vec<_> =
            state.pairs(name).into_iter().flat_map(|pairs| pairs.keys().cloned()).collect();
        self.tally.reads += 4 + keys.len() as u64;

        check_prefix(state, place, &keyspace, |keyspace| keyspace.prefix(key))?;
        with!(keyspace, |keyspace| {
            for (key, value) in keys.iter().zip(keyspace.multi_get(&keys)?) {
                check_value(state, &Place { keyspace: name, key: key.clone() }, value)?;
            }
            check_value(state, place, complete(keyspace.get_async(key))?)?;
            check_range(state, name, range, keyspace)?;
            check_point_reads(state, place, keyspace)?;
            check_listing(state, name, keyspace)?;

            // The estimate must be 0 for an empty range, except in the expiring keyspace, where
            // expired keys count until they are deleted.
            let is_empty = name != EXPIRING && !keys.iter().any(|key| range.contains(key));
            let count = keyspace.estimate_count(range.clone())?;
            ensure(!is_empty || count == 0, || {
                format!("{count} keys are estimated in an empty range")
            })?;

            // The model cannot predict this answer, but it must not fail without a fault.
            keyspace.estimate_size(range.clone())?
        });
        db.statistics()?;

        for (snapshot, handles, version) in &self.snapshots {
            let Some(keyspace) = handles.get(name) else { continue };
            let state = &version.state;
            check_prefix(state, place, keyspace, |keyspace| snapshot.prefix(keyspace, key))?;
            with!(keyspace, |keyspace| {
                let view = snapshot.view(keyspace);
                check_range(state, name, range, &view)?;
                check_range(state, name, &EVERYTHING, &view)?;
                check_point_reads(state, place, &view)?;
                check_listing(state, name, &view)?;
            });
            self.tally.reads += 5;
        }
        db.corruption().into_iter().next().map_or(Ok(()), |finding| Err(finding.into()))
    }

    fn read_everything(&mut self, db: &Db) -> Result {
        let expected = self.model.state();
        let found = self.state_of(db)?;
        self.tally.reads += 1;
        ensure(found == *expected, || expected.difference(&found))
    }

    /// Checks a read-only store that is open beside the writer. It must keep its state until it
    /// catches up, and must then have every acknowledged write.
    fn read_beside(&mut self) -> Result {
        let reader = match self.reader.take() {
            Some((reader, version)) => {
                self.check_reader_behind(&reader, &version)?;
                reader.catch_up().map(|_| reader)?
            }
            None => self.machine.open_reader()?,
        };

        // Corruption in the journal of unsynced writes looks like the effect of a power cut.
        let position = commits(&reader);
        let current = self.model.current().position;
        let oldest = if self.machine.is_corrupt() { self.model.durable() } else { current };
        let version = self.model.history().find(|version| version.position == position);
        let Some(version) = version.filter(|_| position >= oldest) else {
            return ensure(false, || format!("a reader is at commit {position}, not at {current}"));
        };

        let found = self.state_of(&reader)?;
        ensure(found == version.state, || version.state.difference(&found))?;
        self.reader = Some((reader, Rc::clone(version)));
        self.tally.reads += 1;
        Ok(())
    }

    /// A reader that is behind keeps its state, except for the keys that have lapsed in it and that
    /// the writer has put again. It shows those, or asks to catch up.
    fn check_reader_behind(&self, reader: &Db, version: &Version) -> Result {
        let renewed: Vec<_> = version.state.renewed_in(self.model.state()).collect();
        let mut found = match self.state_of(reader) {
            Err(Error::Unavailable(_)) if !renewed.is_empty() => return Ok(()),
            found => found?,
        };

        if let Some(mut pairs) = found.pairs(EXPIRING).cloned() {
            pairs.retain(|key, _| !renewed.contains(&key));
            found = found.with(EXPIRING, Some(pairs));
        }
        ensure(found == version.state, || version.state.difference(&found))
    }

    fn take_snapshot(&mut self, db: &Db) -> Result {
        let mut handles = Handles::new();
        for name in db.keyspace_names()? {
            handles.insert(name.clone(), Handle::open(db, &name, self.setup.has_types)?);
        }
        if self.snapshots.len() == SNAPSHOTS_MAX {
            self.snapshots.remove(0);
        }
        self.snapshots.push((db.snapshot(), handles, Rc::clone(self.model.current())));
        Ok(())
    }

    /// Each commit in the feed must lead from one version to the next. It must also be durable,
    /// which a later power cut checks.
    fn follow_changes(&mut self, db: &Db, count: u64) -> Result {
        // The history is newest first, so `pop` yields the versions in the order of the feed.
        let mut versions: Vec<_> = self.model.history().take(count as usize + 1).cloned().collect();
        let mut version = versions.pop().expect("there is a current version");

        // The feed omits the reservation of the internal keyspace.
        let reservation = self.model.current().reservation;
        versions.retain(|later| Some(later.position) != reservation);
        let mut feed = match db.changes(db.position_of(version.position)) {
            // Recovery drops the older segments if one that only the feed needs is damaged.
            Err(Error::ChangesTrimmed { .. })
                if count > self.setup.retained_commits || self.machine.is_corrupt() =>
            {
                return Ok(());
            }
            feed => feed?,
        };

        let has_types = self.setup.has_types;
        let internal_commits = &self.internal_commits;
        let is_internal = |next: &Version, last: &Version| {
            internal_commits.contains(&next.position) && next.state == last.state
        };

        while let Some(commit) = feed.try_next()? {
            let position = commits_until(db, commit.position);

            // Skip the internal commits that the feed has omitted.
            while versions
                .pop_if(|next| next.position < position && is_internal(next, &version))
                .is_some()
            {}

            let changes = commit.changes.into_iter().map(|change| decode(change, has_types));
            let changes = changes.collect::<strandline::Result<Vec<Change>>>()?;
            let next = versions.pop().filter(|next| next.position == position);
            let is_right = next.as_ref().is_some_and(|next| {
                let now = self.machine.now();
                next.state == version.state.after_changes(&changes, &next.state, has_types, now)
            });
            ensure(is_right, || format!("commit {position} of the change feed was never made"))?;

            version = next.expect("it was just compared");
            self.model.sync_to(position);
            self.tally.reads += 1;
        }

        let durable = self.model.durable();
        let is_missing =
            |next: &&Rc<Version>| next.position <= durable && !is_internal(next, &version);
        let missing = versions.iter().rev().find(is_missing).map(|next| next.position);
        ensure(missing.is_none(), || {
            format!("the feed ends before commit {}", missing.unwrap_or(0))
        })
    }
}

/// Returns the number of a store's commits, by which the model knows its versions.
fn commits(db: &Db) -> u64 {
    commits_until(db, db.position())
}

fn commits_until(db: &Db, position: Position) -> u64 {
    db.index_of(position).expect("a store knows the positions that it reports")
}

fn unexpected(error: &Error) -> Failure {
    Failure::new(FailureKind::UnexpectedError, error.to_string())
}

fn checkpoint_path(number: usize) -> String {
    format!("/checkpoint-{number}")
}

/// Runs an async call. The store has no threads, so its jobs run when the future is polled.
fn complete<T>(future: impl Future<Output = T>) -> T {
    let mut future = pin!(future);
    for _ in 0..POLLS_MAX {
        if let Poll::Ready(output) = future.as_mut().poll(&mut Context::from_waker(Waker::noop())) {
            return output;
        }
    }
    panic!("an async call never completes");
}

/// Returns the range of the keys that start with `prefix`. No key of a program lies beyond it.
fn with_prefix(prefix: &[u8]) -> Range {
    (Bound::Included(prefix.to_vec()), Bound::Excluded([prefix, &[0xff; 8]].concat()))
}

fn add_to_batch(batch: &mut Batch, keyspace: &Handle, edit: &Edit) -> strandline::Result<()> {
    if let (Handle::Bytes(keyspace), Edit::DeletePrefix(prefix)) = (keyspace, edit) {
        return batch.delete_prefix(keyspace, prefix);
    }
    with!(keyspace, |keyspace| match edit {
        Edit::Put(key, value) => batch.put(keyspace, key, value.bytes()),
        Edit::PutWithTtl(key, value, ttl) => batch.put_with_ttl(keyspace, key, value.bytes(), *ttl),
        Edit::Delete(key) => batch.delete(keyspace, key),
        Edit::DeleteRange(range) => batch.delete_range(keyspace, range.clone()),
        Edit::DeletePrefix(prefix) => batch.delete_range(keyspace, with_prefix(prefix)),
    })
}

fn commit_edit(keyspace: &Handle, edit: &Edit, is_async: bool) -> strandline::Result<()> {
    match (keyspace, edit) {
        (Handle::Bytes(keyspace), Edit::DeletePrefix(prefix)) => keyspace.delete_prefix(prefix),
        _ => with!(keyspace, |keyspace| match edit {
            Edit::Put(key, value) if is_async => complete(keyspace.put_async(key, value.bytes())),
            Edit::Put(key, value) => keyspace.put(key, value.bytes()),
            Edit::PutWithTtl(key, value, ttl) => keyspace.put_with_ttl(key, value.bytes(), *ttl),
            Edit::Delete(key) if is_async => complete(keyspace.delete_async(key)),
            Edit::Delete(key) => keyspace.delete(key),
            Edit::DeleteRange(range) => keyspace.delete_range(range.clone()),
            Edit::DeletePrefix(prefix) => keyspace.delete_range(with_prefix(prefix)),
        }),
    }
}

fn add_to_transaction(
    tx: &mut Transaction,
    keyspace: &Handle,
    edit: &Edit,
) -> strandline::Result<()> {
    with!(keyspace, |keyspace| match edit {
        Edit::Put(key, value) => tx.put_without_ttl(keyspace, key, value.bytes()),
        Edit::PutWithTtl(key, value, ttl) => tx.put_with_ttl(keyspace, key, value.bytes(), *ttl),
        Edit::Delete(key) => tx.delete(keyspace, key),
        Edit::DeleteRange(range) => tx.delete_range(keyspace, range.clone()),
        Edit::DeletePrefix(prefix) => tx.delete_range(keyspace, with_prefix(prefix)),
    })
}

/// The type of the keys and values in a [`Handle`].
trait Stored: KeyType<Owned = Vec<u8>> + ValueType<Owned: Deref<Target = [u8]>> {}

impl<T: KeyType<Owned = Vec<u8>> + ValueType<Owned: Deref<Target = [u8]>>> Stored for T {}

fn check_value(state: &State, place: &Place, found: Option<impl Deref<Target = [u8]>>) -> Result {
    let fate = mismatch(state.get(place.keyspace, &place.key), found.as_deref());
    ensure(fate.is_none(), || format!("{place} {}", fate.unwrap_or_default()))
}

fn check_point_reads<T: Stored>(
    state: &State,
    place: &Place,
    source: &impl Readable<T, T>,
) -> Result
where
    Vec<u8>: AsKey<T>,
{
    let Place { keyspace, key } = place;
    check_value(state, place, source.get(key.clone())?)?;
    check_value(state, place, source.multi_get(std::slice::from_ref(key))?.remove(0))?;

    let found = [source.contains_key(key.clone())?, source.expires_at(key.clone())?.is_some()];
    let is_right = found == [state.get(keyspace, key).is_some(), state.has_ttl(keyspace, key)];
    ensure(is_right, || format!("{place} exists, and expires: {found:?}"))
}

/// Compares the keys, their sizes and the two ends of a keyspace.
fn check_listing<T: Stored>(state: &State, keyspace: &str, source: &impl Readable<T, T>) -> Result
where
    Vec<u8>: AsValue<T>,
{
    let sized = |key: &[u8], value: &[u8]| {
        (key.to_vec(), AsValue::<T>::to_value(&value.to_vec()).map_or(0, |stored| stored.len()))
    };
    let pairs = state.pairs(keyspace).into_iter().flatten();
    let expected: Vec<_> = pairs.map(|(key, value)| sized(key, value)).collect();
    let found = source.iter().sizes().collect::<strandline::Result<Vec<_>>>()?;
    ensure(found == expected, || format!("the keys or sizes in {keyspace} are wrong"))?;

    let ends =
        [source.first()?, source.last()?].map(|end| end.map(|(key, value)| sized(&key, &value)));
    let is_right = ends == [expected.first().cloned(), expected.last().cloned()];
    ensure(is_right, || format!("the first or last pair in {keyspace} is wrong"))
}

fn check_range<T: Stored>(
    state: &State,
    keyspace: &str,
    range: &Range,
    source: &impl Readable<T, T>,
) -> Result
where
    Vec<u8>: AsKey<T>,
{
    let all = state.pairs(keyspace).into_iter().flatten();
    let targets: Vec<_> = all.clone().map(|(key, _)| &key[..]).collect();
    let pairs = all.filter(|(key, _)| range.contains(*key));
    let pairs: Vec<_> = pairs.map(|(key, value)| (&key[..], &value[..])).collect();
    check_cursor(source.cursor(range.clone()), &pairs, &targets)?;

    check_scan(
        state,
        keyspace,
        |key| range.contains(key),
        source.range(range.clone()),
        &bounds(range),
    )
}

/// Checks a scan of the prefix `place`, unless the keyspace is typed and so has no prefixes.
fn check_prefix(
    state: &State,
    place: &Place,
    keyspace: &Handle,
    scan: impl FnOnce(&strandline::Keyspace) -> strandline::Iter,
) -> Result {
    let Handle::Bytes(keyspace) = keyspace else { return Ok(()) };
    check_scan(state, place.keyspace, |key| key.starts_with(&place.key), scan(keyspace), "a prefix")
}

/// Consumes a scan from both ends, and compares it with the pairs whose keys are `selected`.
fn check_scan(
    state: &State,
    keyspace: &str,
    selected: impl Fn(&Vec<u8>) -> bool,
    mut scan: impl DoubleEndedIterator<Item = strandline::Result<(Vec<u8>, impl Deref<Target = [u8]>)>>,
    description: &str,
) -> Result {
    let pairs = state.pairs(keyspace).into_iter().flatten();
    let mut expected = pairs.filter(|(key, _)| selected(key));
    let mut is_forward = true;
    loop {
        let (found, expected) = if is_forward {
            (scan.next().transpose()?, expected.next())
        } else {
            (scan.next_back().transpose()?, expected.next_back())
        };
        let found = found.as_ref().map(|(key, value)| (&key[..], &value[..]));
        let expected = expected.map(|(key, value)| (&key[..], &value[..]));
        ensure(found == expected, || {
            let [found, expected] = [found, expected].map(|pair| match pair {
                Some((key, value)) => format!("{} with {} bytes", quoted(key), value.len()),
                None => "its end".into(),
            });
            format!("a scan of {description} in {keyspace} returns {found} instead of {expected}")
        })?;

        // The lengths of the values are random, and so is the order of the directions.
        let Some((_, value)) = expected else { return Ok(()) };
        is_forward = value.len() % 3 != 1;
    }
}
