//! Whether this node is fit to lead: its disk answers, its disk has room, its system has memory.
//!
//! The driver looks at every tick while it leads. What it finds makes it hand over to a peer that is fit
//! as far as can be seen: of a disk that stalls that is one whose disk has more than ours, so that a
//! machine on which all stall keeps its leader. If the other is not fit either it hands on; so there is
//! a pause between attempts.
//!
//! A leader that cannot run at all (a stopped process, a cut cable) is found by the others.

use std::time::{Duration, Instant};

use strandline_replication::{RejectReason, Replica, Role, Status};
use strandline_wal::{Space, Stats};

use super::driver::Driver;
use crate::config::Config;
use strandline_node::memory;

/// How long to wait before handing over again.
const PAUSE: Duration = Duration::from_secs(5);
/// How often to look at the system's memory.
const MEMORY_EVERY: Duration = Duration::from_millis(500);

/// When a node is not fit to lead.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Limits {
    /// How long a write to its disk may take; zero: for ever.
    pub stall_max: Duration,
    /// How many bytes of memory the system, or the group of processes, must have left.
    pub memory_left_min: u64,
}

impl Limits {
    /// Those of the settings.
    pub fn of(config: &Config) -> Limits {
        let ms = u64::try_from(config.number("stall-max-ms")).unwrap_or(0);
        let left = u64::try_from(config.size("memory-left-min")).unwrap_or(u64::MAX);
        Limits { stall_max: Duration::from_millis(ms), memory_left_min: left }
    }
}

/// Why a node is not fit to lead.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Unfit {
    /// A write to its disk takes too long.
    Stalled,
    /// Its disk is full.
    Full,
    /// Its disk takes no writes.
    Failing,
    /// There is little memory left.
    Memory,
}

/// What was seen of this node.
#[derive(Debug)]
pub struct Health {
    limits: Limits,
    /// The durable index, and since when it is that while more waits.
    durable: (u64, Instant),
    /// What was found wrong with the disk since the last look: a write was refused, or soon would be.
    disk: Option<Unfit>,
    /// When memory was looked at.
    looked: Option<Instant>,
    has_memory: bool,
    /// When it handed over last.
    handed_over: Option<Instant>,
    /// Whether corruption of the state has been reported.
    is_corruption_known: bool,
    /// Whether it has been reported that there is no room for the leader's state.
    is_lack_known: bool,
    /// Whether it has been reported that the leader's state cannot be taken over.
    is_unusable_known: bool,
}

impl Health {
    /// Of a node of which nothing is known.
    pub fn new(limits: Limits) -> Health {
        Health {
            limits,
            durable: (0, Instant::now()),
            disk: None,
            looked: None,
            has_memory: true,
            handed_over: None,
            is_corruption_known: false,
            is_lack_known: false,
            is_unusable_known: false,
        }
    }

    /// A proposal was refused.
    pub(super) fn refused(&mut self, reason: &RejectReason) {
        if *reason == RejectReason::Full {
            self.disk = Some(Unfit::Full);
        }
    }

    /// The log says so as soon as it cannot prepare room, mostly before a write has to be refused. If the disk
    /// fails while nobody writes, nothing else does: the log is whole, and every write is told to wait. Once a write
    /// has failed for good it takes none at all, and reads its peers' messages as before.
    fn note_log(&mut self, log: &Stats) {
        if log.is_full {
            self.disk = Some(Unfit::Full);
        } else if log.is_failing || log.space == Space::Poisoned {
            self.disk = Some(Unfit::Failing);
        }
    }

    /// Says what is corrupt of the state, and when it has been replaced.
    pub(super) fn note_state(&mut self, status: &Status) {
        match &status.state_corruption {
            Some(corruption) if !self.is_corruption_known => tracing::error!(
                corruption,
                "the state is corrupt: this node answers no reads, does not lead, and asks the leader for \
                 another one; its log is sound, so it goes on acknowledging and voting; what is corrupt is \
                 kept as *.aside-1"
            ),
            None if self.is_corruption_known => tracing::warn!(
                applied = status.applied.0,
                "the corrupt state has been replaced by the leader's; check the disk"
            ),
            _ => {}
        }
        self.is_corruption_known = status.state_corruption.is_some();
        if status.lacks_room && !self.is_lack_known {
            tracing::error!(
                "the leader's state does not fit on this disk beside the node's own, both of which are needed until it is whole: \
                 make room; what has come is kept, and the rest is fetched as soon as there is room"
            );
        }
        self.is_lack_known = status.lacks_room;
        if let Some(reason) = &status.unusable_snapshot
            && !self.is_unusable_known
        {
            tracing::error!(
                reason,
                "the leader's state cannot be taken over, and is asked for again: if its format is newer, give this node the \
                 leader's version of the program; if it is corrupt or cannot be read, check this node's disk and the leader's"
            );
        }
        self.is_unusable_known = status.unusable_snapshot.is_some();
    }

    /// Takes a look; what is wrong, if anything is.
    fn look(
        &mut self,
        now: Instant,
        status: &Status,
        memory_left: impl FnOnce() -> Option<u64>,
    ) -> Option<Unfit> {
        let durable = status.durable.0;
        if durable != self.durable.0 || status.last.0 <= durable {
            self.durable = (durable, now);
        }
        let limit = self.limits.memory_left_min;
        if limit > 0 && self.looked.is_none_or(|at| now.duration_since(at) >= MEMORY_EVERY) {
            self.looked = Some(now);
            self.has_memory = memory_left().is_none_or(|left| left >= limit);
        }
        let disk = self.disk.take();
        let stall_max = self.limits.stall_max;
        let waited = now.duration_since(self.durable.1);
        if !stall_max.is_zero() && waited > stall_max {
            // Only where another disk is known to have gone on.
            return status
                .successor()
                .is_some_and(|peer| peer.matched.0 > durable)
                .then_some(Unfit::Stalled);
        }
        disk.or((!self.has_memory).then_some(Unfit::Memory))
    }

    /// Whether it is time to hand over; then it has been.
    fn may_hand_over(&mut self, now: Instant) -> bool {
        if self.handed_over.is_some_and(|at| now.duration_since(at) < PAUSE) {
            return false;
        }
        self.handed_over = Some(now);
        true
    }
}

/// Says what opening has found and needs nobody else for.
pub(super) fn note_opening(replica: &Replica) {
    if let Some(corruption) = replica.db().rebuilt() {
        tracing::error!(
            %corruption,
            "the state is corrupt; the log has everything, and it is applied again from the beginning"
        );
    }
}

impl Driver {
    /// A leader looks whether it is fit to lead.
    pub(super) fn watch(&mut self, now: Instant) {
        if self.role != Role::Leader {
            return;
        }
        let status = self.replica.status();
        self.health.note_log(&self.replica.db().log().stats());
        let Some(unfit) = self.health.look(now, &status, memory::left) else { return };
        if status.successor().is_none() || !self.health.may_hand_over(now) {
            return;
        }
        let reason = match unfit {
            Unfit::Stalled => "a write to its disk takes too long",
            Unfit::Full => "its disk is full",
            Unfit::Failing => "its disk takes no writes",
            Unfit::Memory => "the system has little memory left",
        };
        tracing::warn!(reason, "this node hands the lead over");
        self.transfer_to_successor();
    }
}

#[cfg(test)]
mod tests {
    use strandline_engine::Index;

    use super::*;
    use crate::cluster::members::tests::status;

    const SECOND: Duration = Duration::from_secs(1);
    const PLENTY: Option<u64> = Some(1 << 40);

    fn health() -> (Health, Instant) {
        let limits = Limits { stall_max: SECOND, memory_left_min: 100 };
        (Health::new(limits), Instant::now())
    }

    fn at(durable: u64, last: u64, matched: u64) -> Status {
        let mut status = status(&[1, 2, 3], &[2, 3]);
        (status.durable, status.last) = (Index(durable), Index(last));
        status.peers[0].matched = Index(matched);
        status
    }

    #[test]
    fn a_disk_that_stalls_is_found_where_another_goes_on() {
        let (mut health, now) = health();
        let mut look =
            |after: u32, status: &Status| health.look(now + SECOND / 10 * after, status, || PLENTY);
        assert_eq!(look(0, &at(5, 9, 5)), None);
        assert_eq!(look(9, &at(5, 20, 9)), None, "not long enough");
        assert_eq!(look(11, &at(5, 30, 9)), Some(Unfit::Stalled));
        assert_eq!(look(12, &at(5, 30, 5)), None, "all of them stall");
        assert_eq!(look(13, &at(6, 30, 9)), None, "it goes on");
        assert_eq!(look(30, &at(6, 6, 6)), None, "there is nothing to write");
        assert_eq!(look(31, &at(6, 7, 7)), None, "it has only just begun");
    }

    #[test]
    fn a_full_disk_and_little_memory_are_found_and_there_is_a_pause() {
        let (mut health, now) = health();
        health.refused(&RejectReason::Overloaded);
        assert_eq!(health.look(now, &at(5, 5, 5), || PLENTY), None);
        health.refused(&RejectReason::Full);
        assert_eq!(health.look(now, &at(5, 5, 5), || PLENTY), Some(Unfit::Full));
        assert_eq!(health.look(now, &at(5, 5, 5), || PLENTY), None, "it was not refused again");
        let later = now + SECOND;
        assert_eq!(health.look(later, &at(5, 5, 5), || Some(99)), Some(Unfit::Memory));
        assert_eq!(health.look(later + SECOND, &at(5, 5, 5), || None), None, "nobody says");
        assert!(health.may_hand_over(now) && !health.may_hand_over(now + SECOND));
        assert!(health.may_hand_over(now + PAUSE));
    }

    /// A leader whose disk died while nothing was written led on, and told every write to wait.
    #[test]
    fn a_disk_that_takes_no_writes_is_found_while_the_log_is_idle() {
        let (mut health, now) = health();
        let mut log = Stats::default();
        health.note_log(&log);
        assert_eq!(health.look(now, &at(5, 5, 5), || PLENTY), None);
        log.is_failing = true;
        health.note_log(&log);
        assert_eq!(health.look(now, &at(5, 5, 5), || PLENTY), Some(Unfit::Failing));
        assert_eq!(health.look(now, &at(5, 5, 5), || PLENTY), None, "it was not seen again");
    }

    /// It was found by its stalling alone, and never where `stall-max-ms` is 0.
    #[test]
    fn a_log_that_has_stopped_is_found_whatever_may_stall() {
        let limits = Limits { stall_max: Duration::ZERO, memory_left_min: 0 };
        let (mut health, now) = (Health::new(limits), Instant::now());
        let mut log = Stats::default();
        log.space = Space::Poisoned;
        health.note_log(&log);
        assert_eq!(health.look(now, &at(5, 9, 5), || PLENTY), Some(Unfit::Failing));
    }

    #[test]
    fn this_system_has_memory_left() {
        assert!(memory::left().is_some_and(|left| left > 1 << 20));
    }
}
