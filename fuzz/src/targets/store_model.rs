//! Compares a store on a simulated disk with a model made of sorted maps.
//!
//! An input is a sequence of batches with range deletions at both durability levels, keyspace
//! changes, views, flushes, compactions, I/O faults, kills and power cuts. Point reads and scans in
//! both directions must always match the model, and a view must match the model at the time it was
//! taken. After a crash the store must hold the state after the last acknowledged write or after a
//! later one, and never part of a batch.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;
use std::sync::Arc;

use strandline_engine::{
    Batch, Db, Durability, Error, KeyspaceId, Range, Read, Result, View, Worked,
};
use strandline_wal::disk::SimulatedDisk;
use strandline_wal::disk::simulated::{Fault, Survival};

use crate::{Choices, store};

/// The limit on steps per input.
const STEPS_MAX: usize = 120;
/// The limit on views held at once.
const VIEWS_MAX: usize = 3;
/// The keyspace that always exists.
const DEFAULT: &str = "default";
/// The keyspaces that are created and dropped.
const NAMES: [&str; 3] = ["moons", "tides", "winds"];
/// The bytes that keys are made of: both extremes and two adjacent values.
const LETTERS: [u8; 4] = [0, 1, b'a', 0xff];
/// The key of the write that overwrites any failed write left on the disk.
const FENCE: &[u8] = b"fence";

/// The pairs of a keyspace.
type Pairs = BTreeMap<Vec<u8>, Vec<u8>>;

/// The pairs of each keyspace, by its name.
type State = BTreeMap<&'static str, Pairs>;

/// The expected contents of the store.
struct Model {
    /// The state after the last acknowledged write, followed by the state after each later write.
    states: Vec<State>,
    /// The keyspace IDs used so far.
    numbers: BTreeSet<KeyspaceId>,
}

/// The state of one fuzz run.
struct Run<'a> {
    choices: Choices<'a>,
    disk: Arc<SimulatedDisk>,
    /// True if the WAL is compressed.
    compress: bool,
    db: Db,
    model: Model,
    /// The open views and their expected contents.
    views: Vec<(View, State)>,
    /// True if a write may have failed since the last power cut, so the disk may hold data that
    /// reads do not show.
    may_hide: bool,
}

/// Runs the `store_model` target on one input.
pub(crate) fn run(input: &[u8]) {
    let mut choices = Choices::new(input);
    let seed = choices.any::<u8>();
    let disk = SimulatedDisk::new(seed.into());
    let compress = seed % 4 == 3;
    disk.set_stepped(choices.any());
    let db = store::open_as(&disk, compress).expect("a new store opens");
    let states = vec![State::from([(DEFAULT, Pairs::new())])];
    let model = Model { states, numbers: BTreeSet::from([KeyspaceId::DEFAULT]) };
    let mut run = Run { choices, disk, compress, db, model, views: Vec::new(), may_hide: false };
    for _ in 0..STEPS_MAX {
        if run.choices.is_empty() {
            break;
        }
        if let Err(error) = run.step() {
            run.recover(&error);
        }
    }
    run.crash();
    run.disk.power_cut();
    run.compare();
    run.db.verify().expect("the store verifies");
}

impl Model {
    fn current(&self) -> &State {
        self.states.last().expect("there is a current state")
    }

    /// Marks the current state as durable, so that a crash cannot expose an earlier one.
    fn acknowledge(&mut self) {
        self.states.drain(..self.states.len() - 1);
    }
}

impl Run<'_> {
    fn step(&mut self) -> Result<()> {
        match self.choices.below(20) {
            0..=6 => self.write(),
            7 => self.create(),
            8 => self.drop_keyspace(),
            9 => tolerate(self.db.flush()),
            10 | 11 => self.work(),
            12 => self.hold(),
            13 => self.read_held(),
            14 => self.reopen(),
            15 => {
                let operation =
                    self.disk.operations() + 1 + u64::from(self.choices.any::<u8>() % 60);
                let fault = self.choices.pick(&Fault::ALL);
                self.may_hide |= !fault.is_crash();
                self.disk.fail_at(operation, fault);
                Ok(())
            }
            16 => {
                self.disk.set_full(self.choices.once_in(3));
                Ok(())
            }
            17 => {
                let chances = [0, 100, 500, 900, 1000];
                self.disk.set_survival(Survival::of(self.choices.pick(&chances)));
                Ok(())
            }
            18 => {
                self.crash();
                Ok(())
            }
            _ => self.read_current(),
        }
    }

    fn key(&mut self) -> Vec<u8> {
        let len = 1 + self.choices.below(3);
        (0..len).map(|_| self.choices.pick(&LETTERS)).collect()
    }

    /// Picks an existing keyspace and returns its name and ID.
    fn keyspace(&mut self) -> (&'static str, KeyspaceId) {
        let names: Vec<_> = self.model.current().keys().copied().collect();
        let name = self.choices.pick(&names);
        (name, number(&self.db.view(), name))
    }

    fn write(&mut self) -> Result<()> {
        let mut batch = Batch::new();
        let mut next = self.model.current().clone();
        for _ in 0..1 + self.choices.below(4) {
            let (name, keyspace) = self.keyspace();
            let key = self.key();
            let pairs = next.get_mut(name).expect("it is there now");
            if !self.choices.once_in(3) {
                let len = self.choices.below(2500);
                let value: Vec<u8> =
                    batch.len().to_le_bytes().into_iter().cycle().take(len).collect();
                batch.put(keyspace, &key, &value)?;
                pairs.insert(key, value);
            } else if self.choices.once_in(2) {
                batch.delete(keyspace, &key)?;
                pairs.remove(&key);
            } else {
                let range = match self.choices.below(3) {
                    0 => Range::prefix(&key),
                    1 => Range::half_open(&key, None),
                    _ => Range { end: Bound::Included(key), ..Range::all() },
                };
                batch.delete_range(keyspace, &range)?;
                pairs.retain(|key, _| !range.contains(key));
            }
        }
        let level = if self.choices.once_in(4) { Durability::Memory } else { Durability::Disk };
        let appended = self.db.append(&[batch.as_entry()], level);
        if appended.as_ref().is_err_and(is_refusal) {
            return Ok(());
        }
        self.model.states.push(next);
        let index = appended?;
        if level == Durability::Disk {
            self.db.wait(index)?;
            assert!(self.db.durable() >= index && self.db.applied() >= index);
            self.model.acknowledge();
        }
        Ok(())
    }

    fn create(&mut self) -> Result<()> {
        let name = self.choices.pick(&NAMES);
        let is_new = !self.model.current().contains_key(name);
        let created = self.db.create_keyspace(name);
        if created.as_ref().is_err_and(is_refusal) {
            return Ok(());
        }
        if is_new {
            let mut next = self.model.current().clone();
            next.insert(name, Pairs::new());
            self.model.states.push(next);
        }
        let keyspace = created?;
        if is_new {
            self.model.acknowledge();
            assert!(self.model.numbers.insert(keyspace), "a keyspace ID was reused");
        }
        Ok(())
    }

    fn drop_keyspace(&mut self) -> Result<()> {
        let (name, keyspace) = self.keyspace();
        if name == DEFAULT {
            return Ok(());
        }
        let dropped = self.db.drop_keyspace(keyspace);
        if dropped.as_ref().is_err_and(is_refusal) {
            return Ok(());
        }
        let mut next = self.model.current().clone();
        next.remove(name);
        self.model.states.push(next);
        dropped?;
        self.model.acknowledge();
        Ok(())
    }

    fn work(&mut self) -> Result<()> {
        for _ in 0..self.choices.below(30) {
            match self.db.work() {
                Ok(Worked::Done) => {}
                Ok(Worked::Idle) => break,
                Err(error) => return tolerate(Err(error)),
            }
        }
        Ok(())
    }

    fn hold(&mut self) -> Result<()> {
        if self.views.len() == VIEWS_MAX {
            self.views.remove(self.choices.below(VIEWS_MAX));
        }
        // A write is not visible until it is durable.
        let last = self.db.log().last();
        self.db.wait(strandline_engine::Index(last.0))?;
        self.model.acknowledge();
        self.views.push((self.db.view(), self.model.current().clone()));
        Ok(())
    }

    fn read_held(&mut self) -> Result<()> {
        for (view, state) in &self.views {
            check(view, state, &mut self.choices)?;
        }
        Ok(())
    }

    fn read_current(&mut self) -> Result<()> {
        self.hold()?;
        let (view, state) = self.views.last().expect("it is held");
        check(view, state, &mut self.choices)
    }

    fn reopen(&mut self) -> Result<()> {
        self.views.clear();
        self.db.close()?;
        self.model.acknowledge();
        self.db = store::open_as(&self.disk, self.compress)?;
        self.read_current()
    }

    /// Recovers from an error, either by crashing or by reopening the store in the same process.
    fn recover(&mut self, error: &Error) {
        assert!(!is_corruption(error), "an I/O fault was reported as corruption: {error}");
        self.views.clear();
        if self.choices.any() {
            let _ = self.db.close();
            return self.compare();
        }
        self.crash();
    }

    fn crash(&mut self) {
        self.views.clear();
        let crash = self.disk.restart().unwrap_or_else(|| match self.choices.once_in(2) {
            true => {
                self.disk.kill();
                Fault::Kill
            }
            false => {
                self.disk.power_cut();
                Fault::PowerCut
            }
        });
        self.may_hide &= crash != Fault::PowerCut;
        self.compare();
    }

    /// Reopens the store, checks that it holds one of the allowed states, and makes that state
    /// current.
    fn compare(&mut self) {
        // The crash may have happened while closing.
        self.disk.restart();
        self.disk.clear_faults();
        self.disk.set_full(false);
        let db = store::open_as(&self.disk, self.compress);
        self.db = db.expect("a store without corruption opens");
        let view = self.db.view();
        let found = read(&view).expect("a store without corruption can be read");
        let is_known = self.model.states.contains(&found);
        assert!(is_known, "the recovered state matches no allowed state: {:?}", summary(&found));
        check(&view, &found, &mut self.choices).expect("a store without corruption can be read");
        self.model.numbers.extend(view.keyspaces().into_iter().map(|(number, _)| number));
        drop(view);
        self.model.states = vec![found];
        if self.may_hide {
            self.fence();
        }
    }

    /// Makes one durable write, so that an earlier failed write cannot reappear after a power cut.
    fn fence(&mut self) {
        let put = self.db.put(KeyspaceId::DEFAULT, FENCE, b"");
        put.expect("a disk without faults takes a write");
        let mut next = self.model.current().clone();
        let pairs = next.get_mut(DEFAULT).expect("it is always there");
        pairs.insert(FENCE.to_vec(), Vec::new());
        self.model.states = vec![next];
        self.may_hide = false;
    }
}

/// Returns the ID of an existing keyspace.
fn number(view: &View, name: &str) -> KeyspaceId {
    match name {
        DEFAULT => KeyspaceId::DEFAULT,
        name => view.keyspace(name).expect("the keyspace exists"),
    }
}

/// Reads the entire contents of a view.
fn read(view: &View) -> Result<State> {
    let mut state = State::new();
    for name in NAMES.into_iter().chain([DEFAULT]) {
        if name == DEFAULT || view.keyspace(name).is_some() {
            let pairs = view.range(number(view, name), Range::all());
            let pairs = pairs.map(|pair| pair.map(|(key, value)| (key, value.to_vec())));
            state.insert(name, pairs.collect::<Result<_>>()?);
        }
    }
    Ok(state)
}

/// Compares a view with a state, using full scans, range scans in both directions and point reads.
fn check(view: &View, state: &State, choices: &mut Choices<'_>) -> Result<()> {
    let found = read(view)?;
    assert!(found == *state, "{:?} for {:?}", summary(&found), summary(state));
    let mut key = || -> Vec<u8> {
        let len = 1 + choices.below(3);
        (0..len).map(|_| choices.pick(&LETTERS)).collect()
    };
    for (name, pairs) in state {
        let keyspace = number(view, name);
        let one = key();
        let value = view.get(keyspace, &one)?;
        assert_eq!(value.as_deref(), pairs.get(&one).map(Vec::as_slice), "{name} {one:?}");
        let ranges = [
            Range::prefix(&one),
            Range { start: Bound::Excluded(key()), end: Bound::Included(key()), ..Range::all() },
            Range { start: Bound::Included(key()), end: Bound::Excluded(key()), ..Range::all() },
        ];
        for range in ranges {
            let expected: Vec<_> = pairs.iter().filter(|(key, _)| range.contains(key)).collect();
            let forward = collect(view, keyspace, range.clone())?;
            assert!(forward.iter().map(|(key, value)| (key, value)).eq(expected), "{range:?}");
            let mut backward = collect(view, keyspace, range.clone().backward())?;
            backward.reverse();
            assert!(forward == backward, "{range:?} both ways");
        }
    }
    Ok(())
}

fn collect(view: &View, keyspace: KeyspaceId, range: Range) -> Result<Vec<(Vec<u8>, Vec<u8>)>> {
    let pairs = view.range(keyspace, range);
    pairs.map(|pair| pair.map(|(key, value)| (key, value.to_vec()))).collect()
}

/// A keyspace, and its keys with the lengths of their values.
type Summary = (&'static str, Vec<(Vec<u8>, usize)>);

/// Summarizes a state for assertion messages.
fn summary(state: &State) -> Vec<Summary> {
    let lens = |(key, value): (&'_ Vec<u8>, &Vec<u8>)| (key.clone(), value.len());
    state.iter().map(|(name, pairs)| (*name, pairs.iter().map(lens).collect())).collect()
}

/// Returns true if the write was rejected without effect and the store is still usable.
fn is_refusal(error: &Error) -> bool {
    error.is_full() || matches!(error, Error::Stalled { .. })
}

/// Returns true if the error reports corruption.
fn is_corruption(error: &Error) -> bool {
    matches!(error, Error::Wal(strandline_wal::Error::Corruption { .. }) | Error::Malformed { .. })
}

/// Ignores a full-disk or write-stall error.
fn tolerate(result: Result<()>) -> Result<()> {
    match result {
        Err(error) if is_refusal(&error) => Ok(()),
        result => result,
    }
}
