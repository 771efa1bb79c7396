//! The model: sorted maps, and the versions of them that a crash may leave behind.
//!
//! Each commit makes a new [`Version`], whose *position* is the number of that commit. A recovered
//! store must equal exactly one of the versions, and report its position. Which versions are
//! allowed depends on the crash:
//!
//! - After a kill, the store must have every acknowledged commit.
//! - After a power cut, it must have every commit that is known to be durable.
//!
//! If a write failed with an unknown outcome, the store may also recover with that write applied.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeBounds;
use std::rc::Rc;
use std::time::{Duration, SystemTime};

use strandline::{Change, Db};

use crate::handle::{Handle, encode_key, is_typed, with};
use crate::outcome::{Failure, FailureKind};
use crate::program::{DEFAULT, EXPIRING, Edit, Filler, IDLE_TIME, Write, quoted};

/// The contents of a keyspace.
pub(crate) type Pairs = BTreeMap<Vec<u8>, Rc<[u8]>>;

/// The contents of all keyspaces, and the time that each expiring key has left to live.
#[derive(Clone, Debug, Default)]
pub(crate) struct State {
    keyspaces: BTreeMap<String, Rc<Pairs>>,
    ttls: BTreeMap<Vec<u8>, Duration>,
}

impl PartialEq for State {
    fn eq(&self, other: &Self) -> bool {
        // A state that was read from a store has no times to live.
        self.keyspaces == other.keyspaces
    }
}

impl State {
    /// Reads everything in a store.
    pub(crate) fn of(db: &Db, has_types: bool) -> strandline::Result<State> {
        let mut state = State::default();
        for name in db.keyspace_names()? {
            let pairs: strandline::Result<Pairs> =
                with!(Handle::open(db, &name, has_types)?, |keyspace| {
                    keyspace
                        .iter()
                        .map(|pair| pair.map(|(key, value)| (key, value[..].into())))
                        .collect()
                });
            state.keyspaces.insert(name, Rc::new(pairs?));
        }
        Ok(state)
    }

    pub(crate) fn has_ttl(&self, keyspace: &str, key: &[u8]) -> bool {
        keyspace == EXPIRING && self.get(keyspace, key).is_some() && self.ttls.contains_key(key)
    }

    /// Returns the edit of a compare-and-swap that sets `key`, which keeps its time to live.
    pub(crate) fn swap_of(&self, keyspace: &str, key: &[u8], value: Filler) -> Edit {
        match self.ttls.get(key).filter(|_| self.has_ttl(keyspace, key)) {
            Some(ttl) => Edit::PutWithTtl(key.to_vec(), value, *ttl),
            None => Edit::Put(key.to_vec(), value),
        }
    }

    /// Iterates over the keys that have had a time to live and are gone, but exist in `later`.
    pub(crate) fn renewed_in<'a>(&'a self, later: &'a State) -> impl Iterator<Item = &'a Vec<u8>> {
        let is_renewed =
            |key: &[u8]| self.get(EXPIRING, key).is_none() && later.get(EXPIRING, key).is_some();
        self.ttls.keys().filter(move |key| is_renewed(key))
    }

    /// Returns this state with `keyspace` replaced, or without it.
    pub(crate) fn with(&self, keyspace: &str, pairs: Option<Pairs>) -> State {
        let mut next = self.clone();
        next.keyspaces.remove(keyspace);
        next.keyspaces.extend(pairs.map(|pairs| (keyspace.to_owned(), Rc::new(pairs))));
        next
    }

    /// Returns this state with two names exchanged, of which one may be unused.
    pub(crate) fn swapped(&self, a: &str, b: &str) -> State {
        self.with(a, self.pairs(b).cloned()).with(b, self.pairs(a).cloned())
    }

    /// Iterates over the keyspaces that have keys.
    fn filled(&self) -> impl Iterator<Item = (&String, &Rc<Pairs>)> {
        self.keyspaces.iter().filter(|(_, pairs)| !pairs.is_empty())
    }

    pub(crate) fn pairs(&self, keyspace: &str) -> Option<&Pairs> {
        self.keyspaces.get(keyspace).map(Rc::as_ref)
    }

    pub(crate) fn get(&self, keyspace: &str, key: &[u8]) -> Option<&[u8]> {
        self.pairs(keyspace)?.get(key).map(Rc::as_ref)
    }

    pub(crate) fn values(&self) -> impl Iterator<Item = &[u8]> {
        self.keyspaces.values().flat_map(|pairs| pairs.values()).map(Rc::as_ref)
    }

    fn pairs_mut(&mut self, keyspace: &str) -> &mut Pairs {
        Rc::make_mut(self.keyspaces.entry(keyspace.to_owned()).or_default())
    }

    /// Returns the state that these writes lead to.
    pub(crate) fn after(&self, writes: &[Write]) -> State {
        let mut next = self.clone();
        for Write { keyspace, edit } in writes {
            match edit {
                Edit::PutWithTtl(key, _, ttl) => drop(next.ttls.insert(key.clone(), *ttl)),
                Edit::Put(key, _) if *keyspace == EXPIRING => drop(next.ttls.remove(key)),
                _ => {}
            }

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

    /// Applies [decoded](crate::handle::decode) changes from the feed. For an ingestion, the feed
    /// reports only the range, so the pairs in it are taken from the expected state `store`.
    pub(crate) fn after_changes(
        &self,
        changes: &[Change],
        store: &State,
        has_types: bool,
        now: SystemTime,
    ) -> State {
        let mut next = self.clone();

        for change in changes {
            match change {
                Change::Put { keyspace, key, expires_at: Some(time), .. } if *time <= now => {
                    next.pairs_mut(keyspace).remove(key);
                }
                Change::Put { keyspace, key, value, .. } => {
                    next.pairs_mut(keyspace).insert(key.clone(), value[..].into());
                }
                Change::Delete { keyspace, key } => drop(next.pairs_mut(keyspace).remove(key)),
                Change::DeleteRange { keyspace, start, end } => {
                    next.pairs_mut(keyspace).retain(|key, _| {
                        let key =
                            if is_typed(keyspace, has_types) { &encode_key(key) } else { key };
                        key < start || end.as_ref().is_some_and(|end| key >= end)
                    })
                }
                Change::CreateKeyspace(name) => {
                    drop(next.keyspaces.insert(name.clone(), Rc::default()))
                }
                Change::DropKeyspace(name) => drop(next.keyspaces.remove(name)),
                Change::RenameKeyspace { from, to } => {
                    next = next.with(to, next.pairs(from).cloned()).with(from, None);
                }
                Change::SwapKeyspaces(a, b) => next = next.swapped(a, b),
                Change::Ingest { keyspace, start, end } => {
                    let is_inside = |key: &Vec<u8>| {
                        let key =
                            if is_typed(keyspace, has_types) { &encode_key(key) } else { key };
                        key >= start && end.as_ref().is_none_or(|end| key < end)
                    };
                    let stored = store.pairs(keyspace).cloned().unwrap_or_default();
                    let pairs = next.pairs_mut(keyspace);
                    pairs.retain(|key, _| !is_inside(key));
                    pairs.extend(stored.into_iter().filter(|(key, _)| is_inside(key)));
                }
            }
        }
        next
    }

    /// Describes the first way in which `found` differs from this state.
    pub(crate) fn difference(&self, found: &State) -> String {
        let names: BTreeSet<_> = self.keyspaces.keys().chain(found.keyspaces.keys()).collect();
        for name in names {
            let (Some(expected), Some(pairs)) = (self.pairs(name), found.pairs(name)) else {
                let fate = if self.keyspaces.contains_key(name) {
                    "is missing"
                } else {
                    "should not exist"
                };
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
    /// The position of the extra commit with which the library reserves its internal keyspace,
    /// before it creates the first named one. That commit changes nothing that can be read. `None`
    /// until then.
    pub reservation: Option<u64>,
    previous: Option<Rc<Version>>,
}

impl Version {
    /// Returns this version and its history as they read once [`IDLE_TIME`] has passed.
    pub(crate) fn aged(&self) -> Rc<Version> {
        let mut state = self.state.clone();
        for (key, ttl) in &self.state.ttls {
            if *ttl < IDLE_TIME && state.has_ttl(EXPIRING, key) {
                state.pairs_mut(EXPIRING).remove(key);
            }
            state.ttls.insert(key.clone(), ttl.saturating_sub(IDLE_TIME));
        }
        Rc::new(Version { state, previous: self.previous.as_deref().map(Version::aged), ..*self })
    }
}

#[derive(Clone, Debug)]
pub(crate) struct Model {
    /// The version that reads must see.
    current: Rc<Version>,
    /// The position up to which commits must survive a power cut.
    durable: u64,
    /// The possible results of a write that failed in a way that leaves its outcome open.
    uncertain: Vec<Rc<Version>>,
}

impl Model {
    pub(crate) fn new() -> Model {
        let state = State::default().with(DEFAULT, Some(Pairs::new()));
        let current = Rc::new(Version { position: 0, state, reservation: None, previous: None });
        Model { current, durable: 0, uncertain: Vec::new() }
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

    /// Returns a model in which no commit after `position` has to survive a power cut.
    pub(crate) fn durable_to(&self, position: u64) -> Model {
        Model { durable: self.durable.min(position), ..self.clone() }
    }

    /// Iterates over the current version and all that led to it, newest first.
    pub(crate) fn history(&self) -> impl Iterator<Item = &Rc<Version>> {
        std::iter::successors(Some(&self.current), |version| version.previous.as_ref())
    }

    /// Returns whether only reopening the store can tell if the last write took effect.
    pub(crate) fn is_uncertain(&self) -> bool {
        !self.uncertain.is_empty()
    }

    /// Records a commit that the store has acknowledged, and that leads to `state`.
    pub(crate) fn acknowledge(&mut self, state: State) {
        self.current = self.successor(state);
    }

    /// Records a write that has failed but may still have been committed, and would lead to
    /// `state`.
    pub(crate) fn attempt(&mut self, state: State) {
        self.uncertain.push(self.successor(state));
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
            self.uncertain.push(version);
        }
    }

    /// Records that [`IDLE_TIME`] has passed.
    pub(crate) fn age(&mut self) {
        self.current = self.current.aged();
    }

    /// Records that all acknowledged commits are durable.
    pub(crate) fn sync(&mut self) {
        self.sync_to(self.current.position);
    }

    pub(crate) fn sync_to(&mut self, position: u64) {
        assert!(position <= self.current.position, "only an acknowledged commit must survive");
        self.durable = self.durable.max(position);
    }

    /// Checks a store that was just opened at `position` with the contents `found`, and continues
    /// from that version. With `may_lose_unsynced`, only the durable commits are required.
    ///
    /// The recovered version counts as durable from now on, because a later power cut must not take
    /// back what a program has read.
    pub(crate) fn recover(
        &mut self,
        position: u64,
        found: &State,
        may_lose_unsynced: bool,
    ) -> Result<(), Failure> {
        assert!(self.durable <= self.current.position, "the model has lost a durable commit");
        let required = if may_lose_unsynced { self.durable } else { self.current.position };
        // A failed call can have several possible results at one position. Prefer the one that
        // matches.
        let uncertain = || self.uncertain.iter().filter(|known| known.state == *found);
        let at = |position| {
            let mut known = uncertain().chain(&self.uncertain).chain(self.history());
            known.find(|known| known.position == position)
        };
        let recovered = format!("the store recovered to commit {position}");

        if position < required {
            let state = &at(required).expect("it was acknowledged").state;
            let missing = state.difference(found);
            let message = format!("{recovered}, but had acknowledged commit {required}: {missing}");

            // A lost commit that changed no key is a separate kind of failure. Otherwise shrinking
            // could turn a program that loses a key into one that only loses an empty keyspace.
            let has_same_keys = state.filled().eq(found.filled());
            let kind = if has_same_keys { FailureKind::LostCommit } else { FailureKind::LostWrite };
            return Err(Failure::new(kind, message));
        }
        let Some(version) = at(position).filter(|version| version.state == *found) else {
            let unknown = || "that commit was refused, or was gone at an earlier opening".into();
            let reason = at(position).map_or_else(unknown, |known| known.state.difference(found));
            let message = format!("{recovered}, but {reason}");
            return Err(Failure::new(FailureKind::WrongAnswer, message));
        };

        // Forget the later versions. A commit that was missing once must never come back.
        *self = Model { current: Rc::clone(version), durable: position, uncertain: Vec::new() };
        Ok(())
    }
}
