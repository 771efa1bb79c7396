//! Executes a program against the store and the model.
//!
//! The runner behaves like a careful application. It continues after a refused write or a failed
//! read. It reopens the store after a crash, and after a write whose outcome is unknown. Each error
//! must be explained by a fault, and without corruption the store must open once the faults end.

use std::collections::BTreeMap;
use std::ops::{Bound, RangeBounds};
use std::pin::pin;
use std::rc::Rc;
use std::task::{Context, Poll, Waker};

use strandline::{
    Batch, Change, Db, Durability, Error, Iter, Keyspace, Position, Readable, Snapshot,
    Transaction, Value,
};
use strandline_wal::disk::simulated::Fault;

use crate::machine::{Machine, STORE};
use crate::model::{Model, State, Version, mismatch};
use crate::outcome::{Failure, FailureKind, Result, Stop, Tally, ensure};
use crate::program::{
    Corruption, DEFAULT, EXPIRING, Edit, Filler, Place, Planned, Program, Range, Setup, Step,
    Write, bounds, quoted,
};

/// The most snapshots that are open at once.
const SNAPSHOTS_MAX: usize = 3;
/// The free space of a volume that is to be filled, and the length of the values that fill it.
const VOLUME_ROOM: u64 = 3 << 20;
const BULK_VALUE_LEN: usize = 24 << 10;
const EVERYTHING: Range = (Bound::Unbounded, Bound::Unbounded);

/// Runs a program on the calling thread, and adds what it did to `tally`.
///
/// # Errors
///
/// The first promise that the store breaks.
pub fn run_here(program: &Program, tally: &mut Tally) -> std::result::Result<(), Failure> {
    let mut runner = Runner {
        setup: program.setup,
        machine: Machine::new(&program.setup),
        model: Model::new(),
        db: None,
        snapshots: Vec::new(),
        checkpoints: Vec::new(),
        had_power_cut: false,
        has_reported_corruption: false,
        tally,
    };
    let outcome = runner.run(&program.steps);
    runner.machine.finish(runner.tally);
    runner.tally.corruptions_reported += u64::from(runner.has_reported_corruption);

    match outcome {
        Ok(()) => Ok(()),
        Err(Stop::Failure(failure)) => Err(failure),
        Err(Stop::Error(error)) => Err(unexpected(&error)),
    }
}

/// Handles of keyspaces, by name.
type Handles = BTreeMap<String, Keyspace>;

struct Runner<'a> {
    setup: Setup,
    machine: Machine,
    model: Model,
    /// `None` once corruption keeps the store from opening.
    db: Option<Db>,
    snapshots: Vec<(Snapshot, Handles, Rc<Version>)>,
    /// The expected contents of each checkpoint, and whether it was completed.
    checkpoints: Vec<(Rc<Version>, bool)>,
    /// Whether the power was cut since the store was last compared with the model.
    had_power_cut: bool,
    has_reported_corruption: bool,
    tally: &'a mut Tally,
}

/// The course of a program.
impl Runner<'_> {
    fn run(&mut self, steps: &[Step]) -> Result {
        self.recover(&[])?;
        // The store is created honestly, so that it is the writes that get lost.
        self.machine.disk().set_lying(self.setup.ignores_fsync);

        for step in steps {
            let Some(db) = self.db.clone() else { break };
            self.tally.steps += 1;
            let outcome = self.step(db, step);
            self.tolerate(outcome)?;
            if self.machine.disk().is_down() || self.model.is_uncertain() {
                self.recover(&[])?;
            }
        }

        self.machine.heal();
        let survival = self.machine.disk().survival();
        self.had_power_cut |= self.machine.crash(Fault::PowerCut, survival, self.tally);
        self.recover(&[])?;
        if let Some(db) = self.db.clone() {
            let outcome = self.write_marker(&db);
            self.tolerate(outcome)?;
        }
        (0..self.checkpoints.len()).try_for_each(|number| self.check_checkpoint(number))
    }

    fn step(&mut self, db: Db, step: &Step) -> Result {
        match step {
            Step::Write { write, is_async } => self.write(&db, write, *is_async)?,
            Step::Batch { writes, durability } => self.batch(&db, writes, *durability)?,
            Step::Transaction { read, rival, writes, is_retried } => {
                self.transaction(&db, read, rival.as_ref(), writes, *is_retried)?;
            }
            Step::CompareAndSwap { place, is_match, new } => {
                self.compare_and_swap(&db, place, *is_match, *new)?;
            }
            Step::DropKeyspace(name) => self.drop_keyspace(&db, name)?,
            Step::Read { place, range } => self.read(&db, place, range)?,
            Step::Snapshot => self.take_snapshot(&db)?,
            Step::Changes(count) => self.follow_changes(&db, *count)?,
            Step::Sync => db.sync().map(|()| self.model.sync())?,
            Step::Compact { keyspace, range } => {
                self.keyspace(&db, keyspace)?.compact_range(range.clone())?;
            }
            Step::Checkpoint => self.checkpoint(&db)?,
            Step::Reopen => {
                self.close(db)?;
                self.recover(&[])?;
            }
            Step::Idle => self.machine.idle(),
            Step::Crash { crash, survival, in_recovery } => {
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
        self.db = None;

        let mut faults = faults.iter();
        loop {
            self.had_power_cut |= self.machine.restart(self.tally);
            faults.next().into_iter().for_each(|planned| self.machine.plan(*planned));

            let outcome = self.open_and_compare();
            let has_failed = outcome.is_err();
            self.tolerate(outcome)?;
            if self.machine.disk().is_down() {
                self.tally.crashes_in_recovery += 1;
                self.db = None;
            } else if has_failed && self.machine.had_faults() {
                self.machine.heal();
            } else {
                return Ok(());
            }
        }
    }

    fn open_and_compare(&mut self) -> Result {
        let db = self.machine.open(STORE)?;
        // Corruption in the journal of unsynced writes looks like the effect of a power cut.
        let may_lose_unsynced = self.had_power_cut || self.machine.is_corrupt();
        self.model.recover(db.position().0, &State::of(&db)?, may_lose_unsynced)?;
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

    /// Fills a small volume, on which the store must still be able to delete data and resume.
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

        // Retained commits keep their space until newer ones have replaced them.
        let deletion = [Write { keyspace: DEFAULT, edit: Edit::DeletePrefix(b"bulk".into()) }];
        for _ in 0..=self.setup.retained_commits {
            self.batch(&db, &deletion, Durability::Disk)?;
        }
        db.compact_range(..)?;
        self.machine.idle();
        self.write_marker(&db)?;

        self.machine.disk().set_capacity(None);
        self.close(db)?;
        self.recover(&[])
    }

    fn checkpoint(&mut self, db: &Db) -> Result {
        let (number, version) = (self.checkpoints.len(), Rc::clone(self.model.current()));
        let expected = version.position;
        self.checkpoints.push((version, false));

        let Position(position) = db.checkpoint(checkpoint_path(number))?;
        self.checkpoints[number].1 = true;
        ensure(position == expected, || format!("a checkpoint at {expected} reports {position}"))
    }

    /// A complete checkpoint must open. An incomplete one may also be refused or be empty.
    fn check_checkpoint(&mut self, number: usize) -> Result {
        let (version, is_complete) = self.checkpoints[number].clone();
        let opened = self.machine.open(&checkpoint_path(number));
        let (position, found) = match opened.and_then(|db| Ok((db.position().0, State::of(&db)?))) {
            Ok((0, _)) | Err(_) if !is_complete => return Ok(()),
            Ok(contents) => contents,
            // A checkpoint shares its tables with the store, and so their corruption.
            Err(error) => return self.tolerate(Err(error.into())),
        };

        self.tally.recoveries += 1;
        let describe = || {
            let (expected, difference) = (version.position, version.state.difference(&found));
            format!("the checkpoint of commit {expected} opens at commit {position}: {difference}")
        };
        ensure(found == version.state, describe)?;
        if position != version.position {
            return Err(Failure { kind: FailureKind::LostCommit, message: describe() }.into());
        }
        Ok(())
    }
}

/// Writes.
impl Runner<'_> {
    /// Updates the model with the outcome of a write that should lead to the state `next`.
    fn settle(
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
        let (position, before) = (db.position().0, self.model.current().position);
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
    fn keyspace(&mut self, db: &Db, name: &str) -> Result<Keyspace> {
        if self.model.state().pairs(name).is_none() {
            let next = self.model.state().after_changes(&[Change::CreateKeyspace(name.into())]);
            let created =
                if name == EXPIRING { db.expiring_keyspace(name) } else { db.keyspace(name) };

            let current = self.model.current();
            if current.reservation.is_none() {
                if db.position().0 > current.position {
                    self.model.reserve(true);
                } else if let Err(error @ Error::Storage(_)) = created {
                    self.model.reserve(false);
                    return Err(error.into());
                }
            }
            self.settle(db, next, Durability::Disk, created.map(drop))?;
        }
        Ok(db.keyspace(name)?)
    }

    fn keyspaces(&mut self, db: &Db, writes: &[Write]) -> Result<Vec<Keyspace>> {
        writes.iter().map(|write| self.keyspace(db, write.keyspace)).collect()
    }

    fn drop_keyspace(&mut self, db: &Db, name: &str) -> Result {
        let keyspace = self.keyspace(db, name)?;
        let next = self.model.state().after_changes(&[Change::DropKeyspace(name.into())]);
        self.settle(db, next, Durability::Disk, db.drop_keyspace(&keyspace))?;

        let is_refused = matches!(keyspace.put("a", ""), Err(Error::KeyspaceDropped { .. }));
        ensure(is_refused, || format!("the dropped keyspace {name} does not refuse a write"))
    }

    fn write(&mut self, db: &Db, write: &Write, is_async: bool) -> Result {
        let keyspace = self.keyspace(db, write.keyspace)?;
        let outcome = match &write.edit {
            Edit::Put(key, value) if is_async => complete(keyspace.put_async(key, value.bytes())),
            Edit::Put(key, value) => keyspace.put(key, value.bytes()),
            Edit::PutWithTtl(key, value, ttl) => keyspace.put_with_ttl(key, value.bytes(), *ttl),
            Edit::Delete(key) if is_async => complete(keyspace.delete_async(key)),
            Edit::Delete(key) => keyspace.delete(key),
            Edit::DeleteRange(range) => keyspace.delete_range(range.clone()),
            Edit::DeletePrefix(prefix) => keyspace.delete_prefix(prefix),
        };
        let next = self.model.state().after(std::slice::from_ref(write));
        self.settle(db, next, self.setup.durability, outcome)
    }

    fn batch(&mut self, db: &Db, writes: &[Write], durability: Durability) -> Result {
        let mut batch = db.batch();
        for (keyspace, write) in self.keyspaces(db, writes)?.iter().zip(writes) {
            add_to_batch(&mut batch, keyspace, &write.edit)?;
        }
        batch.set_durability(durability);

        let outcome =
            if self.setup.commits_async { complete(batch.commit_async()) } else { batch.commit() };
        self.settle(db, self.model.state().after(writes), durability, outcome.map(drop))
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
        let (keyspace, key) = (self.keyspace(db, place.keyspace)?, place.key.clone());
        let state = self.model.state();
        let expected = if is_match { state.get(place.keyspace, &key) } else { Some(&b"none"[..]) };
        let outcome = keyspace.compare_and_swap(&key, expected, new.map(Filler::bytes).as_deref());

        if let Ok(is_swapped) = outcome {
            ensure(is_swapped == is_match, || format!("swapping {place} returns {is_swapped}"))?;
        }
        let edit = new.map_or(Edit::Delete(key.clone()), |value| Edit::Put(key, value));
        let write = is_match.then_some(Write { keyspace: place.keyspace, edit });
        self.settle(db, state.after(write.as_slice()), self.setup.durability, outcome.map(drop))
    }

    /// Runs a transaction while `rival` commits between its read and its commit. It must conflict
    /// if the rival has changed what it read, and must not without a rival.
    fn transaction(
        &mut self,
        db: &Db,
        read: &Place,
        mut rival: Option<&Write>,
        writes: &[Write],
        is_retried: bool,
    ) -> Result {
        let (source, targets) = (self.keyspace(db, read.keyspace)?, self.keyspaces(db, writes)?);
        rival.map(|rival| self.keyspace(db, rival.keyspace)).transpose()?;

        // The version that the last attempt has read, if it got as far as its commit.
        let (mut seen, is_async) = (None, self.setup.commits_async);
        let mut body = |tx: &mut Transaction| -> Result {
            seen = None;
            let version = Rc::clone(self.model.current());
            check_value(&version.state, read, tx.get(&source, &read.key)?)?;
            rival.take().map_or(Ok(()), |rival| self.write(db, rival, false))?;

            for (keyspace, write) in targets.iter().zip(writes) {
                add_to_transaction(tx, keyspace, &write.edit)?;
            }
            let has_prefix = |key: &Vec<u8>| key.starts_with(&read.key);
            let own = version.state.after(writes);
            check_scan(&own, read.keyspace, has_prefix, tx.prefix(&source, &read.key), "a prefix")?;
            check_point_reads(&own, read, &tx.view(&source))?;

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
            Err(Stop::Error(Error::Conflict)) if !is_retried && !Rc::ptr_eq(&seen, &current) => {
                return Ok(());
            }
            Err(Stop::Error(error)) => Err(error),
            Err(failure) => return Err(failure),
        };

        let [then, now] = [&seen, &current].map(|at| at.state.get(read.keyspace, &read.key));
        let has_committed = outcome.is_ok() && db.position().0 > current.position;
        ensure(!has_committed || then == now, || {
            format!("a transaction missed a write of {read}")
        })?;
        self.settle(db, current.state.after(writes), self.setup.durability, outcome)
    }
}

/// Reads.
impl Runner<'_> {
    fn read(&mut self, db: &Db, place: &Place, range: &Range) -> Result {
        let (name, key) = (place.keyspace, &place.key);
        let keyspace = self.keyspace(db, name)?;
        let (in_range, text) = (|key: &Vec<u8>| range.contains(key), bounds(range));
        let has_prefix = |other: &Vec<u8>| other.starts_with(key);

        let state = self.model.state();
        check_value(state, place, keyspace.get(key)?)?;
        check_scan(state, name, in_range, keyspace.range(range.clone()), &text)?;
        check_scan(state, name, has_prefix, keyspace.prefix(key), "a prefix")?;
        let keys: Vec<_> = state.pairs(name).into_iter().flat_map(|pairs| pairs.keys()).collect();
        for (key, value) in keys.iter().zip(keyspace.multi_get(&keys)?) {
            check_value(state, &Place { keyspace: name, key: key.to_vec() }, value)?;
        }
        check_value(state, place, complete(keyspace.get_async(key))?)?;
        check_point_reads(state, place, &keyspace)?;
        check_listing(state, name, &keyspace)?;
        self.tally.reads += 4 + keys.len() as u64;

        // The model cannot predict these answers, but they must not fail without a fault.
        keyspace.estimate_size(range.clone())?;
        db.statistics()?;

        for (snapshot, handles, version) in &self.snapshots {
            let Some(keyspace) = handles.get(name) else { continue };
            let state = &version.state;
            check_value(state, place, snapshot.get(keyspace, key)?)?;
            check_scan(state, name, in_range, snapshot.range(keyspace, range.clone()), &text)?;
            check_scan(state, name, has_prefix, snapshot.prefix(keyspace, key), "a prefix")?;
            check_scan(state, name, |_| true, snapshot.iter(keyspace), &bounds(&EVERYTHING))?;
            check_point_reads(state, place, &snapshot.view(keyspace))?;
            check_listing(state, name, &snapshot.view(keyspace))?;
            self.tally.reads += 5;
        }
        db.corruption().into_iter().next().map_or(Ok(()), |finding| Err(finding.into()))
    }

    fn read_everything(&mut self, db: &Db) -> Result {
        let (expected, found) = (self.model.state(), State::of(db)?);
        self.tally.reads += 1;
        ensure(found == *expected, || expected.difference(&found))
    }

    fn take_snapshot(&mut self, db: &Db) -> Result {
        let mut handles = Handles::new();
        for name in db.keyspace_names()? {
            handles.insert(name.clone(), db.keyspace(&name)?);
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
        let mut versions: Vec<_> = self.model.history().take(count as usize + 1).cloned().collect();
        let mut version = versions.pop().expect("there is a current version");

        // The feed omits the reservation of the internal keyspace.
        let reservation = self.model.current().reservation;
        versions.retain(|later| Some(later.position) != reservation);
        let mut feed = match db.changes(Position(version.position)) {
            Err(Error::ChangesTrimmed { .. }) if count > self.setup.retained_commits => {
                return Ok(());
            }
            feed => feed?,
        };

        while let Some(commit) = feed.try_next()? {
            let (position, found) =
                (commit.position.0, version.state.after_changes(&commit.changes));
            let next = versions.pop().filter(|next| next.position == position);
            let is_right = next.as_ref().is_some_and(|next| next.state == found);
            ensure(is_right, || format!("commit {position} of the change feed was never made"))?;

            version = next.expect("it was just compared");
            self.model.sync_to(position);
            self.tally.reads += 1;
        }
        let last = reservation.filter(|at| *at == version.position + 1).unwrap_or(version.position);
        let durable = self.model.durable();
        ensure(last >= durable, || format!("the feed ends at {last}, before commit {durable}"))
    }
}

fn unexpected(error: &Error) -> Failure {
    Failure { kind: FailureKind::UnexpectedError, message: error.to_string() }
}

fn checkpoint_path(number: usize) -> String {
    format!("/checkpoint-{number}")
}

/// Runs an async write. A store without threads finishes it in the first poll.
fn complete<T>(future: impl Future<Output = T>) -> T {
    match pin!(future).poll(&mut Context::from_waker(Waker::noop())) {
        Poll::Ready(output) => output,
        Poll::Pending => panic!("an async write waits although the store has no threads"),
    }
}

fn add_to_batch(batch: &mut Batch, keyspace: &Keyspace, edit: &Edit) -> strandline::Result<()> {
    match edit {
        Edit::Put(key, value) => batch.put(keyspace, key, value.bytes()),
        Edit::PutWithTtl(key, value, ttl) => batch.put_with_ttl(keyspace, key, value.bytes(), *ttl),
        Edit::Delete(key) => batch.delete(keyspace, key),
        Edit::DeleteRange(range) => batch.delete_range(keyspace, range.clone()),
        Edit::DeletePrefix(prefix) => batch.delete_prefix(keyspace, prefix),
    }
}

fn add_to_transaction(
    tx: &mut Transaction,
    keyspace: &Keyspace,
    edit: &Edit,
) -> strandline::Result<()> {
    match edit {
        Edit::Put(key, value) => tx.put(keyspace, key, value.bytes()),
        Edit::PutWithTtl(key, value, ttl) => tx.put_with_ttl(keyspace, key, value.bytes(), *ttl),
        Edit::Delete(key) => tx.delete(keyspace, key),
        Edit::DeleteRange(range) => tx.delete_range(keyspace, range.clone()),
        // No key of a program is long enough to lie beyond this end.
        Edit::DeletePrefix(prefix) => {
            tx.delete_range(keyspace, prefix.clone()..[prefix, &[0xff; 8][..]].concat())
        }
    }
}

fn check_value(state: &State, place: &Place, found: Option<Value>) -> Result {
    let fate = mismatch(state.get(place.keyspace, &place.key), found.as_deref());
    ensure(fate.is_none(), || format!("{place} {}", fate.unwrap_or_default()))
}

fn check_point_reads(state: &State, place: &Place, source: &impl Readable) -> Result {
    check_value(state, place, source.multi_get(&[&place.key])?.remove(0))?;
    let exists = source.contains_key(&place.key)?;
    let is_right = exists == state.get(place.keyspace, &place.key).is_some();
    ensure(is_right, || format!("{place} exists: {exists}"))
}

/// Compares the keys, their sizes and the two ends of a keyspace.
fn check_listing(state: &State, keyspace: &str, source: &impl Readable) -> Result {
    let pairs = state.pairs(keyspace).into_iter().flatten();
    let expected: Vec<_> = pairs.map(|(key, value)| (key.clone(), value.len())).collect();
    let found = source.iter().sizes().collect::<strandline::Result<Vec<_>>>()?;
    ensure(found == expected, || format!("the keys or sizes in {keyspace} are wrong"))?;

    let ends =
        [source.first()?, source.last()?].map(|end| end.map(|(key, value)| (key, value.len())));
    let is_right = ends == [expected.first().cloned(), expected.last().cloned()];
    ensure(is_right, || format!("the first or last pair in {keyspace} is wrong"))
}

/// Consumes a scan from both ends, and compares it with the pairs whose keys are `selected`.
fn check_scan(
    state: &State,
    keyspace: &str,
    selected: impl Fn(&Vec<u8>) -> bool,
    mut scan: Iter,
    description: &str,
) -> Result {
    let pairs = state.pairs(keyspace).into_iter().flatten();
    let mut expected = pairs.filter(|(key, _)| selected(key));
    let mut is_forward = true;
    loop {
        let (found, expected) = match is_forward {
            true => (scan.next().transpose()?, expected.next()),
            false => (scan.next_back().transpose()?, expected.next_back()),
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
