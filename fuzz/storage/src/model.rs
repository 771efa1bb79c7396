//! The model: sorted maps, and the versions of them that a crash may leave behind.
//!
//! Each commit makes a new [`Version`]. A recovered store must be exactly one of the versions, with
//! that version's position. It may not be older than the last acknowledged version after a kill, or
//! than the last durable one after a power cut.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeBounds;
use std::rc::Rc;
use std::time::SystemTime;

use strandline::{Change, Db};

use crate::outcome::{Failure, FailureKind};
use crate::program::{DEFAULT, Edit, LONG_TTL, Write, quoted};

/// The contents of a keyspace.
pub(crate) type Pairs = BTreeMap<Vec<u8>, Rc<[u8]>>;

/// The contents of all keyspaces.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct State(BTreeMap<String, Rc<Pairs>>);

impl State {
    /// Reads everything in a store.
    pub(crate) fn of(db: &Db) -> strandline::Result<State> {
        let mut state = BTreeMap::new();
        for name in db.keyspace_names()? {
            let pairs = db.keyspace(&name)?.iter();
            let pairs = pairs.map(|pair| pair.map(|(key, value)| (key, Rc::from(&value[..]))));
            state.insert(name, Rc::new(pairs.collect::<strandline::Result<Pairs>>()?));
        }
        Ok(State(state))
    }

    pub(crate) fn pairs(&self, keyspace: &str) -> Option<&Pairs> {
        self.0.get(keyspace).map(Rc::as_ref)
    }

    pub(crate) fn get(&self, keyspace: &str, key: &[u8]) -> Option<&[u8]> {
        self.pairs(keyspace)?.get(key).map(Rc::as_ref)
    }

    fn pairs_mut(&mut self, keyspace: &str) -> &mut Pairs {
        Rc::make_mut(self.0.entry(keyspace.to_owned()).or_default())
    }

    pub(crate) fn after(&self, writes: &[Write]) -> State {
        let mut next = self.clone();
        for Write { keyspace, edit } in writes {
            let pairs = next.pairs_mut(keyspace);
            match edit {
                Edit::PutWithTtl(key, _, ttl) if ttl.is_zero() => drop(pairs.remove(key)),
                Edit::Put(key, value) | Edit::PutWithTtl(key, value, _) => {
                    drop(pairs.insert(key.clone(), value.bytes().into()))
                }
                Edit::Delete(key) => drop(pairs.remove(key)),
                Edit::DeleteRange(range) => pairs.retain(|key, _| !range.contains(key)),
                Edit::DeletePrefix(prefix) => pairs.retain(|key, _| !key.starts_with(prefix)),
            }
        }
        next
    }

    pub(crate) fn after_changes(&self, changes: &[Change]) -> State {
        let mut next = self.clone();
        for change in changes {
            match change {
                // The clock of the simulated disk starts at the epoch.
                Change::Put { keyspace, key, expires_at: Some(time), .. }
                    if *time < SystemTime::UNIX_EPOCH + LONG_TTL =>
                {
                    next.pairs_mut(keyspace).remove(key);
                }
                Change::Put { keyspace, key, value, .. } => {
                    next.pairs_mut(keyspace).insert(key.clone(), value[..].into());
                }
                Change::Delete { keyspace, key } => drop(next.pairs_mut(keyspace).remove(key)),
                Change::DeleteRange { keyspace, start, end } => next
                    .pairs_mut(keyspace)
                    .retain(|key, _| key < start || end.as_ref().is_some_and(|end| key >= end)),
                Change::CreateKeyspace(name) => drop(next.0.insert(name.clone(), Rc::default())),
                Change::DropKeyspace(name) => drop(next.0.remove(name)),
            }
        }
        next
    }

    /// Describes the first way in which `found` differs from this state.
    pub(crate) fn difference(&self, found: &State) -> String {
        let names: BTreeSet<_> = self.0.keys().chain(found.0.keys()).collect();
        for name in names {
            let (Some(expected), Some(pairs)) = (self.pairs(name), found.pairs(name)) else {
                let fate =
                    if self.0.contains_key(name) { "is missing" } else { "should not exist" };
                return format!("the keyspace {name} {fate}");
            };
            for key in expected.keys().chain(pairs.keys()) {
                if let Some(fate) = mismatch(self.get(name, key), found.get(name, key)) {
                    return format!("{} in {name} {fate}", quoted(key));
                }
            }
        }
        "the contents are equal".into()
    }
}

/// Describes how a value differs from the expected one, if it does.
pub(crate) fn mismatch(expected: Option<&[u8]>, found: Option<&[u8]>) -> Option<&'static str> {
    match (expected, found) {
        _ if expected == found => None,
        (_, None) => Some("is missing"),
        (None, _) => Some("should not exist"),
        _ => Some("has another value"),
    }
}

/// The contents of the store after one commit.
#[derive(Debug)]
pub(crate) struct Version {
    pub position: u64,
    pub state: State,
    /// The position of the commit that has reserved the internal keyspace, which changes no state.
    pub reservation: Option<u64>,
    previous: Option<Rc<Version>>,
}

#[derive(Debug)]
pub(crate) struct Model {
    /// The version that reads must see.
    current: Rc<Version>,
    /// The position up to which commits must survive a power cut.
    durable: u64,
    /// The result of a write that failed in a way that leaves its outcome open.
    uncertain: Option<Rc<Version>>,
}

impl Model {
    pub(crate) fn new() -> Model {
        let state = State([(DEFAULT.to_owned(), Rc::default())].into());
        let current = Rc::new(Version { position: 0, state, reservation: None, previous: None });
        Model { current, durable: 0, uncertain: None }
    }

    pub(crate) fn current(&self) -> &Rc<Version> {
        &self.current
    }

    pub(crate) fn state(&self) -> &State {
        &self.current.state
    }

    pub(crate) fn durable(&self) -> u64 {
        self.durable
    }

    /// Iterates over the current version and all that led to it, newest first.
    pub(crate) fn history(&self) -> impl Iterator<Item = &Rc<Version>> {
        std::iter::successors(Some(&self.current), |version| version.previous.as_ref())
    }

    /// Returns whether only reopening the store can tell if the last write took effect.
    pub(crate) fn is_uncertain(&self) -> bool {
        self.uncertain.is_some()
    }

    pub(crate) fn acknowledge(&mut self, state: State) {
        self.current = self.successor(state);
    }

    pub(crate) fn attempt(&mut self, state: State) {
        self.uncertain = Some(self.successor(state));
    }

    fn successor(&self, state: State) -> Rc<Version> {
        let previous = Some(Rc::clone(&self.current));
        let reservation = self.current.reservation;
        Rc::new(Version { position: self.current.position + 1, state, reservation, previous })
    }

    /// Records the durable commit that precedes a store's first named keyspace. Unless it
    /// `is_acknowledged`, its outcome is open.
    pub(crate) fn reserve(&mut self, is_acknowledged: bool) {
        let position = self.current.position + 1;
        let state = self.state().clone();
        let previous = Some(Rc::clone(&self.current));
        let version = Rc::new(Version { position, state, reservation: Some(position), previous });

        if is_acknowledged {
            self.current = version;
            self.sync();
        } else {
            self.uncertain = Some(version);
        }
    }

    /// Records that all acknowledged commits are durable.
    pub(crate) fn sync(&mut self) {
        self.sync_to(self.current.position);
    }

    pub(crate) fn sync_to(&mut self, position: u64) {
        self.durable = self.durable.max(position);
    }

    /// Checks a store that was just opened, and continues from its version. The recovered state
    /// must be durable, or a later power cut could take back what a program has read.
    pub(crate) fn recover(
        &mut self,
        position: u64,
        found: &State,
        may_lose_unsynced: bool,
    ) -> Result<(), Failure> {
        let required = if may_lose_unsynced { self.durable } else { self.current.position };
        let at = |position| {
            self.uncertain.iter().chain(self.history()).find(|known| known.position == position)
        };
        let recovered = format!("the store recovered to commit {position}");

        if position < required {
            let state = &at(required).expect("it was acknowledged").state;
            let missing = state.difference(found);
            let message = format!("{recovered}, but had acknowledged commit {required}: {missing}");

            // With a kind of its own, shrinking cannot turn a lost key into this.
            let kind =
                if state == found { FailureKind::LostCommit } else { FailureKind::LostWrite };
            return Err(Failure { kind, message });
        }
        let Some(version) = at(position).filter(|version| version.state == *found) else {
            let unknown = || "that commit was refused, or was gone at an earlier opening".into();
            let reason = at(position).map_or_else(unknown, |known| known.state.difference(found));
            let message = format!("{recovered}, but {reason}");
            return Err(Failure { kind: FailureKind::WrongAnswer, message });
        };

        *self = Model { current: Rc::clone(version), durable: position, uncertain: None };
        Ok(())
    }
}
