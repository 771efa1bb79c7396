//! The wait queue that keeps a contended transaction from starving.
//!
//! After a conflict, `Db::transact` waits here before it runs its closure again. The `Writer`
//! checks other writes with `blocks`, and makes them wait here too if they would disturb that
//! closure.
//!
//! The queue is called the *line*, and an entry in it a *place*. Each place has a [`Claim`]: the
//! keys that its owner expects to read and to write. Two claims conflict if one reads what the
//! other writes. The *turn* of a place begins when no earlier claim conflicts with it, so turns on
//! unrelated keys run at the same time:
//!
//! ```text
//! place 1: reads a, writes a    has its turn
//! place 2: reads b, writes b    has its turn
//! place 3: writes a             waits for place 1
//! ```
//!
//! In a replicated store, the line also has the claims that any node has announced in the log.
//!
//! A command cannot claim its keys, because they are not known before it runs. Instead, once a
//! command has changed a key that a place has claimed to read, that place is *contested*, and all
//! later commands wait for it.
//!
//! The owner of a turn runs a program's closure, which may wait for a thread that is in the line.
//! The owner may also be on a node that has died. Every turn therefore has a time limit, and safety
//! must never depend on a turn.

use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::sync::{Mutex, MutexGuard};
use std::thread::Thread;
use std::time::{Duration, Instant};

use super::history::{Footprint, ReadSet};
use super::{lock, waiting};

/// The shortest time limit of a turn. It is far more than a short transaction or a write needs.
pub(crate) const TURN_MIN: Duration = Duration::from_millis(100);

/// A larger set of keys in a claim is replaced by one range for each keyspace.
const CLAIM_SIZE_MAX: usize = 1 << 20;

/// The claims of other nodes are ignored while the line has this many places.
#[cfg(feature = "replicated")]
const PLACES_MAX: usize = 256;

/// The keys that a write expects to read and to change.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Claim {
    pub reads: ReadSet,
    pub writes: ReadSet,
}

impl Claim {
    /// Adds keys to the claim.
    pub(crate) fn extend(&mut self, reads: &ReadSet, writes: &ReadSet) {
        for (own, more) in [(&mut self.reads, reads), (&mut self.writes, writes)] {
            let all = ReadSet::new(own.ranges().iter().chain(more.ranges()).cloned());
            *own = if all.size() > CLAIM_SIZE_MAX { all.hull() } else { all };
        }
    }

    fn conflicts_with(&self, other: &Claim) -> bool {
        self.reads.overlaps(&other.writes) || self.writes.overlaps(&other.reads)
    }
}

/// Identifies a place on all nodes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct PlaceId {
    /// The random number of the open store that owns the place.
    pub origin: u64,
    pub ticket: u64,
}

pub(crate) struct Turns {
    origin: u64,
    last_ticket: AtomicU64,
    line: Mutex<Vec<Place>>,
    /// The length of `line`. It is usually 0, and writes then do not take the lock.
    len: AtomicUsize,
}

struct Place {
    id: PlaceId,
    /// The owner, if it is in this process.
    thread: Option<Thread>,
    claim: Claim,
    length: Duration,
    /// The time limit of the turn, or `None` while the place is still waiting.
    until: Option<Instant>,
    is_contested: bool,
}

impl Place {
    fn is_of_this_thread(&self) -> bool {
        self.thread.as_ref().is_some_and(|thread| thread.id() == std::thread::current().id())
    }
}

impl Turns {
    pub(crate) fn new() -> Self {
        let origin = waiting::random();
        Self { origin, last_ticket: 0.into(), line: Mutex::default(), len: 0.into() }
    }

    pub(crate) fn new_id(&self) -> PlaceId {
        PlaceId { origin: self.origin, ticket: self.last_ticket.fetch_add(1, Ordering::Relaxed) }
    }

    /// Waits for a turn of at most `length`. A place that is in the line keeps its position.
    pub(crate) fn take(&self, id: PlaceId, claim: &Claim, length: Duration) {
        assert_eq!(id.origin, self.origin, "a thread waits only for a place of its own store");
        assert!(length >= TURN_MIN, "no turn can begin and end while a waiter sleeps");

        let thread = Some(std::thread::current());
        let place =
            Place { id, thread, claim: claim.clone(), length, until: None, is_contested: false };
        let is_waiting = |place: &Place| place.id == id && place.until.is_none();

        let mut line = self.update(|line| put(line, place));
        while line.iter().any(is_waiting) {
            // No thread is woken when a turn reaches its time limit, so sleep only until the next
            // limit. A turn that begins during the sleep lasts for at least `TURN_MIN`, so its end
            // is not missed either.
            let ends = line.iter().filter_map(|place| place.until);
            let left = ends.map(|end| end.saturating_duration_since(waiting::now()));
            let pause = left.fold(TURN_MIN, Duration::min);

            drop(line);
            waiting::park_timeout(pause);
            line = self.update(|_| ());
        }
    }

    /// Adds or renews a claim from the replicated log.
    #[cfg(feature = "replicated")]
    pub(crate) fn announce(&self, id: PlaceId, claim: Claim, length: Duration) {
        drop(self.update(|line| {
            let known = line.iter().find(|place| place.id == id);
            if known.is_some() || line.len() < PLACES_MAX {
                let thread = known.and_then(|place| place.thread.clone());
                put(line, Place { id, thread, claim, length, until: None, is_contested: false });
            }
        }));
    }

    /// Removes a place. This does nothing if its turn has already reached its time limit.
    pub(crate) fn leave(&self, id: PlaceId) {
        drop(self.update(|line| line.retain(|place| place.id != id)));
    }

    /// Returns whether a write would change a key that an earlier place has claimed to read. If
    /// this thread has no place, all places count as earlier.
    pub(crate) fn blocks(&self, footprint: &Footprint) -> bool {
        if self.len.load(Ordering::Acquire) == 0 {
            return false;
        }
        let line = self.update(|_| ());
        let mut earlier = line.iter().take_while(|place| !place.is_of_this_thread());
        earlier.any(|place| place.claim.reads.intersects(footprint))
    }

    /// Marks as contested the places that have claimed to read a key that a command has written.
    pub(crate) fn contest(&self, footprint: &Footprint) {
        if self.len.load(Ordering::Acquire) > 0 {
            for place in lock(&self.line).iter_mut() {
                place.is_contested |= place.claim.reads.intersects(footprint);
            }
        }
    }

    /// Returns a claim that conflicts with all contested places, if there are any.
    pub(crate) fn claim_of_command(&self) -> Option<Claim> {
        if self.len.load(Ordering::Acquire) == 0 {
            return None;
        }

        let mut claim: Option<Claim> = None;
        for place in self.update(|_| ()).iter().filter(|place| place.is_contested) {
            claim.get_or_insert_default().extend(&ReadSet::default(), &place.claim.reads);
        }
        claim
    }

    /// Returns whether this thread has a place.
    pub(crate) fn has_turn(&self) -> bool {
        self.len.load(Ordering::Acquire) > 0
            && lock(&self.line).iter().any(Place::is_of_this_thread)
    }

    /// Ends the turns that have run out, changes the line, and begins the turns that are due.
    fn update(&self, change: impl FnOnce(&mut Vec<Place>)) -> MutexGuard<'_, Vec<Place>> {
        let mut line = lock(&self.line);
        let now = waiting::now();
        while let Some(late) = line.iter().find(|place| place.until.is_some_and(|end| end <= now)) {
            // If the late place belongs to another node, that node has probably died. All its
            // places are removed, because each would otherwise block the line until its own time
            // limit.
            let late = late.id;
            let is_foreign = late.origin != self.origin;
            line.retain(|place| {
                place.id != late && !(is_foreign && place.id.origin == late.origin)
            });
        }
        change(&mut line);

        for position in 0..line.len() {
            let (earlier, rest) = line.split_at_mut(position);
            let place = &mut rest[0];

            // Earlier places count even while they wait. Otherwise a stream of small claims could
            // starve a large one.
            let conflicts = |other: &Place| other.claim.conflicts_with(&place.claim);
            if place.until.is_none() && !earlier.iter().rev().any(conflicts) {
                place.until = Some(now + place.length);
                if !place.is_of_this_thread()
                    && let Some(thread) = &place.thread
                {
                    thread.unpark();
                }
            }
        }
        self.len.store(line.len(), Ordering::Release);
        line
    }
}

/// Adds a place at the end of the line, or replaces the one with the same id in its position.
fn put(line: &mut Vec<Place>, new: Place) {
    match line.iter_mut().find(|place| place.id == new.id) {
        Some(place) => *place = Place { is_contested: place.is_contested, ..new },
        None => line.push(new),
    }
}
