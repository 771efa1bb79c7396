//! Keeps the time of a group, so that a minority of wrong clocks changes nothing.
//!
//! The *group's time* stamps entries and decides which keys have expired. Each member keeps it as
//! an offset from its own steady clock, so a jump of a wall clock does not move it.
//!
//! 1. Twice a second, the leader sends a [`ClockReport`] to all members, and each answers with its
//!    own. A report has the sender's wall clock and its value of the group's time.
//! 2. The recipient does not know for how long a report has travelled. But the report was made
//!    after the recipient's own last one, so each of its times gives an interval. A slow link or a
//!    pause makes that interval wider, and never wrong.
//! 3. The leader moves the group's time only as far as a majority of the voters demands. With the
//!    clocks of all voters, the result is their median. With fewer, it keeps the time that it has.
//! 4. A follower does the same with the leader's time. When it is elected, it continues from there
//!    without waiting for anyone.
//!
//! ```text
//! earliest = the latest time that a majority of the clocks has certainly reached
//! latest   = the earliest time that a majority of the clocks has certainly not passed
//! time     = min(max(time, earliest), latest)
//! ```
//!
//! For example, if one of three nodes is down, and the other two show 12:00 and 12:02, then any
//! time between those stays as it is. Every majority has a right clock, so the time never moves
//! past the right one.
//!
//! A member that has just started has no time, and takes that of any member which has an agreed
//! one. After a restart of all, the leader refuses writes until a majority of the clocks agree. If
//! they do not within `GUESS_AFTER_US`, it *guesses* `earliest`, which deletes no key early. If the
//! log proves that to be in the past, it takes the earliest clock that is not. Either can be wrong,
//! so a guess comes with a [`TimeUncertainty`].
//!
//! This assumes that the steady clocks run at about the right rate, and that no majority of the
//! wall clocks is wrong within one `READING_US_MAX`.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicI64, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};

use strandline_disk::canary;
use strandline_disk::sync::lock;

use super::interface::{Standing, other_hosts};
use super::message::WRONG_CLOCKS_MAX;
use super::{ClockReport, Effects, NodeId, PeerMessage, WrongClock};
use crate::RaftReplica;

/// The interval at which a leader, or a member with a guessed time, asks for the others' clocks.
const ASK_INTERVAL_US: u64 = 500_000;
/// The same for a member that has no time, and whose clients may be waiting.
const UNKNOWN_ASK_INTERVAL_US: u64 = 200_000;

/// A reading of another node's clock counts for this long, which outlasts two lost answers.
const READING_US_MAX: u64 = 1_600_000;

/// Clocks that differ by at most this much agree. A clock that is further off is reported.
const TOLERANCE_US: i64 = 1_000_000;

/// A member uses its own wall clock if that lies within enough intervals of at most this width.
/// Synchronized clocks are more exact than any time that has crossed the network.
const CONFIRMING_US_MAX: i64 = 250_000;

/// A leader without a time waits this long for a majority of the clocks to agree.
const GUESS_AFTER_US: u64 = 3_000_000;

/// After a correction backward by less than this, the time runs at half speed until it is right,
/// and so does not run backward. A larger correction applies at once.
const SLEW_US_MAX: i64 = 10_000_000;

/// The offset of a [`GroupTime`] that is not known.
const UNKNOWN: i64 = i64::MIN;

/// The driver's clocks, read after the input arrived. It reads the wall clock first, so that a
/// pause between the two cannot make that clock seem ahead.
#[derive(Clone, Copy, Debug, Default)]
pub struct Now {
    /// Microseconds on a clock that is never set and keeps running while the system sleeps.
    pub steady_us: u64,
    /// Milliseconds since the Unix epoch, by this node's own clock.
    pub wall_ms: u64,
}

/// How far from the right time the group's time may be. Both spans are 0 if a majority of the
/// clocks has confirmed it to within about a second.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct TimeUncertainty {
    /// The most by which it is ahead. Keys that have expired within this span must not be deleted.
    pub ahead_ms: u64,
    /// The most by which it is behind. A key that is put now can expire early by this span.
    pub behind_ms: u64,
}

impl TimeUncertainty {
    /// Returns by how much to extend a new time to live. The key would otherwise expire early once
    /// a majority of the clocks agrees.
    ///
    /// # Errors
    ///
    /// If that would more than double it.
    pub fn lengthening_ms(self, ttl_ms: u64) -> Result<u64, TimeUnknown> {
        if self.behind_ms <= ttl_ms { Ok(self.behind_ms) } else { Err(TimeUnknown(self.behind_ms)) }
    }
}

/// The reason why a time to live cannot be set: the clocks differ by this many milliseconds.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "no majority of the nodes agrees on the time, and their clocks differ by {} s, which is more \
     than the time to live; correct the wrong clock, or start the missing node",
    .0 / 1000
)]
pub struct TimeUnknown(u64);

/// The group's time on this node, which any thread can read.
#[derive(Debug)]
pub struct GroupTime {
    /// The group's time minus the steady clock, or `UNKNOWN`.
    offset_us: AtomicI64,
    /// The time that had been reached when the offset was last lowered a little.
    floor_ms: AtomicU64,
    /// The fields of the [`TimeUncertainty`].
    ahead_ms: AtomicU64,
    behind_ms: AtomicU64,
    wrong_clocks: Mutex<Vec<WrongClock>>,
}

impl Default for GroupTime {
    fn default() -> Self {
        Self {
            offset_us: UNKNOWN.into(),
            floor_ms: 0.into(),
            ahead_ms: 0.into(),
            behind_ms: 0.into(),
            wrong_clocks: Mutex::default(),
        }
    }
}

impl GroupTime {
    /// Returns the time in milliseconds since the Unix epoch at this reading of the steady clock.
    /// It is `None` in a group that is not replicated, and until a replica has learned the time.
    pub fn at(&self, steady_us: u64) -> Option<u64> {
        let offset_us = self.offset_us.load(Ordering::Acquire);
        (offset_us != UNKNOWN)
            .then(|| time_ms(steady_us, offset_us).max(self.floor_ms.load(Ordering::Relaxed)))
    }

    /// Whether [`at`](Self::at) returns a time. That does not change back.
    pub fn is_known(&self) -> bool {
        self.offset_us.load(Ordering::Acquire) != UNKNOWN
    }

    /// Returns how wrong the time may be. Call it before [`at`](Self::at), because a correction of
    /// the time in between also ends the uncertainty.
    pub fn uncertainty(&self) -> TimeUncertainty {
        TimeUncertainty {
            ahead_ms: self.ahead_ms.load(Ordering::Acquire),
            behind_ms: self.behind_ms.load(Ordering::Acquire),
        }
    }

    /// Sets the uncertainty to what the offset `offset_us` has if the right one is in `possible`.
    fn set_uncertainty(&self, offset_us: i64, possible: Interval) {
        let to_ms =
            |span_us: i64| if span_us > TOLERANCE_US { span_us.cast_unsigned() / 1000 } else { 0 };
        self.ahead_ms.store(to_ms(offset_us.saturating_sub(possible.low_us)), Ordering::Release);
        self.behind_ms.store(to_ms(possible.high_us.saturating_sub(offset_us)), Ordering::Release);
    }

    /// Returns the wrong clocks that the leader has last found, in the order of their nodes.
    pub fn wrong_clocks(&self) -> Vec<WrongClock> {
        lock(&self.wrong_clocks).clone()
    }

    /// Returns the time for an entry or a round. A replica makes neither before it knows the time,
    /// so only a group that is not replicated uses its wall clock.
    pub(super) fn stamp_ms(&self, now: Now) -> u64 {
        let time_ms = self.at(now.steady_us).filter(|_| !canary!("group/own-clock-stamps-entries"));
        time_ms.unwrap_or(now.wall_ms)
    }

    /// Moves the offset toward `target_us`. The last call was `elapsed_us` ago.
    fn approach(&self, target_us: i64, steady_us: u64, elapsed_us: u64) {
        let old_us = self.offset_us.load(Ordering::Relaxed);
        let new_us = match old_us.saturating_sub(target_us) {
            0 => return,
            ..0 => target_us,
            1..SLEW_US_MAX => {
                self.floor_ms.fetch_max(time_ms(steady_us, old_us), Ordering::Relaxed);
                target_us.max(old_us - bounded(elapsed_us / 2))
            }
            _ => {
                self.floor_ms.store(0, Ordering::Relaxed);
                target_us
            }
        };
        self.offset_us.store(new_us, Ordering::Release);
    }
}

fn time_ms(steady_us: u64, offset_us: i64) -> u64 {
    steady_us.saturating_add_signed(offset_us) / 1000
}

/// Limits a time to 36,000 years, so that no sum overflows whatever a peer has sent.
fn bounded(time_us: u64) -> i64 {
    time_us.min(1 << 60).cast_signed()
}

/// The offsets from this node's steady clock that another clock may have. Both ends are included.
#[derive(Clone, Copy, Debug)]
struct Interval {
    low_us: i64,
    high_us: i64,
}

impl Interval {
    /// For a clock that has shown `time_ms` between two times of the steady clock.
    fn of(time_ms: u64, after_us: Option<u64>, before_us: u64) -> Self {
        let time_us = bounded(time_ms.saturating_mul(1000));
        let high_us = |after_us: u64| time_us + 999 - bounded(after_us.min(before_us));
        Self { low_us: time_us - bounded(before_us), high_us: after_us.map_or(i64::MAX, high_us) }
    }

    fn of_own_clock(now: Now) -> Self {
        Self::of(now.wall_ms, Some(now.steady_us), now.steady_us)
    }

    /// Returns the interval between the `count`th highest of the low ends and the `count`th lowest
    /// of the high ends. `count` must be a majority of at least as many clocks as are given.
    fn of_majority(clocks: &[Interval], count: usize) -> Option<Self> {
        let mut lows: Vec<_> = clocks.iter().map(|clock| clock.low_us).collect();
        let mut highs: Vec<_> = clocks.iter().map(|clock| clock.high_us).collect();
        lows.sort_unstable();
        highs.sort_unstable();
        Some(Self { low_us: lows[clocks.len().checked_sub(count)?], high_us: highs[count - 1] })
    }

    fn width_us(self) -> i64 {
        self.high_us.saturating_sub(self.low_us)
    }

    fn confirms(self, own: Interval) -> bool {
        self.width_us() <= CONFIRMING_US_MAX
            && self.low_us <= own.high_us
            && own.low_us <= self.high_us
    }

    /// Returns the offset in this interval that is nearest to `offset_us`, or else the earliest.
    fn nearest(self, offset_us: Option<i64>) -> i64 {
        offset_us.map_or(self.low_us, |offset_us| offset_us.clamp(self.low_us, self.high_us))
    }
}

/// The last report of another member.
#[derive(Debug)]
struct Reading {
    wall: Interval,
    sent_us: u64,
    arrived_us: u64,
}

/// One member's part in keeping the group's time.
#[derive(Debug, Default)]
pub(super) struct GroupClock {
    published: Arc<GroupTime>,
    published_us: u64,
    /// The group's time minus the steady clock, which the published time approaches.
    offset_us: Option<i64>,
    is_agreed: bool,
    /// While the time is guessed, the offsets between the slowest and the fastest clock so far.
    spread: Option<Interval>,
    readings: BTreeMap<NodeId, Reading>,
    asked_us: Option<u64>,
    /// When this member first led without a time.
    undecided_since_us: Option<u64>,
}

impl GroupClock {
    pub(super) fn new(published: Arc<GroupTime>) -> Self {
        Self { published, ..Self::default() }
    }

    pub(super) fn is_guessed(&self) -> bool {
        self.offset_us.is_some() && !self.is_agreed
    }

    /// Makes the next request for the others' clocks due at once.
    pub(super) fn role_changed(&mut self) {
        self.asked_us = None;
    }

    /// Asks the other members for their clocks if that is due, and publishes the group's time.
    pub(super) fn advance(
        &mut self,
        replica: &RaftReplica,
        standing: Standing,
        now: Now,
        effects: &mut Effects,
    ) {
        if self.take_due(standing.is_leader(), now.steady_us) {
            self.decide_as_leader(replica, standing, now);
            let status = replica.status();
            let members = status.membership.members.iter().map(|member| member.id);
            let peers = status.peers.iter().map(|peer| peer.id);
            for node in other_hosts(status.id, members.chain(peers)) {
                let report = self.report(node, standing.is_leader(), now);
                let report = ClockReport { wants_answer: true, ..report };
                effects.messages.push((node, PeerMessage::Time(report)));
            }
        }
        self.publish(now);
    }

    /// Takes a peer's report, and returns the answer if it wants one.
    pub(super) fn answer(
        &mut self,
        (from, report): (NodeId, ClockReport),
        replica: &RaftReplica,
        standing: Standing,
        now: Now,
    ) -> Option<ClockReport> {
        let wants_answer = report.wants_answer;
        self.receive(from, report, standing.leader == Some(from), now);
        self.decide_as_leader(replica, standing, now);
        wants_answer.then(|| self.report(from, standing.is_leader(), now))
    }

    fn decide_as_leader(&mut self, replica: &RaftReplica, standing: Standing, now: Now) {
        if standing.is_leader() {
            let voters = replica.status().membership.voters();
            let nodes = voters.into_iter().map(NodeId::hosting).collect();
            self.decide(NodeId::hosting(replica.id()), &nodes, replica.last_time_ms(), now);
        }
    }

    /// Returns whether this member must ask the others now, and then assumes that it does.
    fn take_due(&mut self, is_leader: bool, now_us: u64) -> bool {
        let interval_us =
            if self.offset_us.is_some() { ASK_INTERVAL_US } else { UNKNOWN_ASK_INTERVAL_US };
        let is_due = (is_leader || !self.is_agreed)
            && self.asked_us.is_none_or(|asked_us| now_us.saturating_sub(asked_us) >= interval_us);
        if is_due {
            self.asked_us = Some(now_us);
            self.forget_old_readings(now_us);
        }
        is_due
    }

    fn forget_old_readings(&mut self, now_us: u64) {
        self.readings.retain(|_, one| now_us.saturating_sub(one.arrived_us) < READING_US_MAX);
    }

    /// Returns a report for the member on the node `to`.
    fn report(&self, to: NodeId, is_leader: bool, now: Now) -> ClockReport {
        let held_us = |reading: &Reading| now.steady_us.saturating_sub(reading.arrived_us);
        ClockReport {
            sent_us: now.steady_us,
            echo_us: self.readings.get(&to).map(|one| one.sent_us.saturating_add(held_us(one))),
            wall_ms: now.wall_ms,
            group_ms: self.offset_us.map(|offset_us| time_ms(now.steady_us, offset_us)),
            is_agreed: self.is_agreed,
            wants_answer: false,
            wrong_clocks: if is_leader { self.published.wrong_clocks() } else { Vec::new() },
        }
    }

    /// Records a report, and takes the group's time from it if that is better than this member's.
    fn receive(&mut self, from: NodeId, report: ClockReport, leads: bool, now: Now) {
        self.forget_old_readings(now.steady_us);
        let sent_us = report.sent_us;
        if self.readings.get(&from).is_some_and(|newer| newer.sent_us > sent_us) {
            return;
        }
        let interval = |time_ms| Interval::of(time_ms, report.echo_us, now.steady_us);
        let wall = interval(report.wall_ms);
        self.readings.insert(from, Reading { wall, sent_us, arrived_us: now.steady_us });

        let Some(theirs) = report.group_ms.map(interval) else { return };
        // A time that may have travelled for long is no better than a guess.
        let is_reliable = report.is_agreed && theirs.width_us() <= TOLERANCE_US;
        let is_better =
            if self.is_agreed { leads && report.is_agreed } else { leads || is_reliable };
        if is_better {
            let own = Interval::of_own_clock(now);
            let source = if theirs.confirms(own) { own } else { theirs };
            if is_reliable {
                self.agree(source, own);
            }
            self.offset_us = Some(source.nearest(self.offset_us));
        }
        if leads {
            *lock(&self.published.wrong_clocks) = report.wrong_clocks;
        }
    }

    /// Corrects the time by the clocks of the voters. Only a leader may call this, because another
    /// member's list of voters can be outdated. `logged_ms` is the time of its last entry, or 0.
    fn decide(&mut self, own_node: NodeId, voters: &BTreeSet<NodeId>, logged_ms: u64, now: Now) {
        let own = Interval::of_own_clock(now);
        let mut all: BTreeMap<_, _> =
            self.readings.iter().map(|(node, reading)| (*node, reading.wall)).collect();
        all.insert(own_node, own);
        let clocks: Vec<_> = voters.iter().filter_map(|node| all.get(node).copied()).collect();
        let count = voters.len() / 2 + 1;

        let is_confirmed = clocks.iter().filter(|clock| clock.confirms(own)).count() >= count
            || canary!("group/leader-trusts-own-clock")
            || self.offset_us.is_none() && canary!("group/first-time-not-checked");
        let allowed = if is_confirmed { Some(own) } else { Interval::of_majority(&clocks, count) };
        let waited_us =
            now.steady_us.saturating_sub(*self.undecided_since_us.get_or_insert(now.steady_us));
        if let Some(allowed) = allowed {
            if allowed.width_us() <= TOLERANCE_US {
                self.agree(allowed, own);
            }
            if self.is_agreed || self.offset_us.is_some() {
                self.offset_us = Some(allowed.nearest(self.offset_us));
            } else if waited_us >= GUESS_AFTER_US {
                let logged_us = Interval::of(logged_ms, None, now.steady_us).low_us;
                let possible = clocks.iter().filter(|one| one.high_us >= logged_us - TOLERANCE_US);
                self.offset_us = Some(allowed.nearest(possible.map(|one| one.low_us).min()));
            }
        }
        self.find_wrong_clocks(&all);
    }

    /// Notes that the agreed time lies in `agreed`. A member that has had no such time starts as near
    /// to its own clock as that allows, unless the clock is wrong. If each restarted member took the
    /// earliest time, the delays of their messages would add up.
    fn agree(&mut self, agreed: Interval, own: Interval) {
        let nearest_us = agreed.nearest(Some(own.low_us));
        if !self.is_agreed && (nearest_us - own.low_us).abs() <= TOLERANCE_US {
            self.offset_us = Some(nearest_us);
        }
        self.is_agreed = true;
    }

    fn find_wrong_clocks(&self, clocks: &BTreeMap<NodeId, Interval>) {
        let Some(offset_us) = self.offset_us else { return };
        let mut listed = lock(&self.published.wrong_clocks);
        let wrong = clocks.iter().filter_map(|(&node, clock)| {
            // A clock near the limit would otherwise be reported again and again.
            let is_listed = listed.iter().any(|wrong| wrong.node == node);
            let limit_us = if is_listed { TOLERANCE_US / 2 } else { TOLERANCE_US };
            let ahead_of = |other_us: i64| clock.nearest(Some(other_us)) - other_us;

            // The clock that a guess has followed may be the wrong one, so it is listed as well,
            // with its distance from another.
            let others = clocks
                .values()
                .filter(|_| !self.is_agreed)
                .map(|other| other.nearest(Some(offset_us)));
            let mut errors = [offset_us].into_iter().chain(others).map(ahead_of);
            let ahead_us = errors.find(|ahead_us| ahead_us.abs() > limit_us)?;
            Some(WrongClock { node, ahead_ms: ahead_us / 1000 })
        });
        *listed = wrong.take(WRONG_CLOCKS_MAX).collect();
    }

    /// Shows the time to the other threads. It must be called regularly.
    fn publish(&mut self, now: Now) {
        let now_us = now.steady_us;
        let elapsed_us = now_us.saturating_sub(std::mem::replace(&mut self.published_us, now_us));
        let Some(offset_us) = self.offset_us else { return };
        let exact = Interval { low_us: offset_us, high_us: offset_us };

        // The uncertainty is raised before a guess is shown, and lowered only after its correction.
        if self.is_agreed {
            self.published.approach(offset_us, now_us, elapsed_us);
            self.published.set_uncertainty(offset_us, exact);
            return;
        }

        // A clock that no longer answers may still be the right one, so the spread never shrinks.
        // Only a certain difference counts, and not the delay of a report.
        let walls = self.readings.values().map(|reading| reading.wall);
        let widen = |spread: Interval, wall: Interval| Interval {
            low_us: spread.low_us.min(wall.high_us),
            high_us: spread.high_us.max(wall.low_us),
        };
        let spread =
            walls.chain([Interval::of_own_clock(now)]).fold(self.spread.unwrap_or(exact), widen);
        self.published.set_uncertainty(offset_us, *self.spread.insert(spread));
        self.published.approach(offset_us, now_us, elapsed_us);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const EPOCH_MS: i64 = 1_750_000_000_000;
    const YEAR_MS: i64 = 365 * 86_400_000;
    const TICK_US: u64 = 10_000;

    /// Members whose messages take `delay_us`. All of them vote.
    struct Members {
        /// The clock of each member that runs.
        clocks: Vec<Option<GroupClock>>,
        ahead_ms: Vec<i64>,
        leader: usize,
        now_us: u64,
        delay_us: u64,
        logged_ms: u64,
        /// The arrival, the sender and the recipient of each report in flight.
        reports: Vec<(u64, usize, usize, ClockReport)>,
    }

    fn node(index: usize) -> NodeId {
        NodeId(index as u64)
    }

    impl Members {
        fn start(ahead_ms: &[i64]) -> Self {
            Self {
                clocks: ahead_ms.iter().map(|_| Some(GroupClock::new(Arc::default()))).collect(),
                ahead_ms: ahead_ms.into(),
                leader: 0,
                now_us: 0,
                delay_us: 30_000,
                logged_ms: 0,
                reports: Vec::new(),
            }
        }

        fn now(&self, index: usize) -> Now {
            let wall_ms = EPOCH_MS + bounded(self.now_us) / 1000 + self.ahead_ms[index];
            Now {
                steady_us: self.now_us + 7_000_000 * index as u64,
                wall_ms: wall_ms.cast_unsigned(),
            }
        }

        fn tick(&mut self, index: usize) {
            let now = self.now(index);
            let all = 0..self.clocks.len();
            let voters = all.clone().map(node).collect();
            let is_leader = index == self.leader;
            let is_here = |one: &mut (u64, usize, usize, _)| one.0 <= self.now_us && one.2 == index;
            let arrived: Vec<_> = self.reports.extract_if(.., is_here).collect();
            let Some(clock) = &mut self.clocks[index] else { return };

            let mut recipients = Vec::new();
            for (_, from, _, report) in arrived {
                recipients.extend(report.wants_answer.then_some((from, false)));
                clock.receive(node(from), report, from == self.leader, now);
            }
            if clock.take_due(is_leader, now.steady_us) {
                recipients.extend(all.filter(|to| *to != index).map(|to| (to, true)));
            }
            if is_leader {
                clock.decide(node(index), &voters, self.logged_ms, now);
            }
            clock.publish(now);

            for (to, wants_answer) in recipients {
                let report = ClockReport { wants_answer, ..clock.report(node(to), is_leader, now) };
                self.reports.push((self.now_us + self.delay_us, index, to, report));
            }
        }

        /// Lets time pass, and returns each error that the leader's time has had.
        fn run(&mut self, duration_ms: u64) -> Vec<i64> {
            let mut errors = Vec::new();
            for _ in 0..duration_ms * 1000 / TICK_US {
                self.now_us += TICK_US;
                for index in 0..self.clocks.len() {
                    self.tick(index);
                }
                errors.extend(self.error_ms(self.leader));
            }
            errors
        }

        /// Asserts that the leader's time is right throughout, up to the delay of one message.
        fn stays_right(&mut self, duration_ms: u64) {
            let errors = self.run(duration_ms);
            assert!(!errors.is_empty() && errors.iter().all(|ms| ms.abs() <= 30), "{errors:?}");
        }

        fn time(&self, index: usize) -> &GroupTime {
            &self.clocks[index].as_ref().unwrap().published
        }

        fn error_ms(&self, index: usize) -> Option<i64> {
            let time_ms = self.clocks[index].as_ref()?.published.at(self.now(index).steady_us)?;
            Some(time_ms.cast_signed() - EPOCH_MS - bounded(self.now_us) / 1000)
        }
    }

    #[test]
    fn right_clocks_are_used_exactly() {
        let mut members = Members::start(&[0, 0, 0]);
        members.run(1000);
        assert_eq!([0, 1, 2].map(|index| members.error_ms(index)), [Some(0); 3]);
        assert_eq!(members.time(0).wrong_clocks(), []);
    }

    #[test]
    fn a_wrong_leader_changes_nothing_and_is_named_on_all_nodes_until_it_is_corrected() {
        for ahead_ms in [YEAR_MS, 2000, -2000, -YEAR_MS] {
            for first_ms in [0, ahead_ms] {
                let mut members = Members::start(&[first_ms, 0, 0]);
                members.stays_right(1000);
                members.ahead_ms[0] = ahead_ms;
                members.stays_right(2000);
                for index in 0..3 {
                    let [wrong] = members.time(index).wrong_clocks()[..] else { panic!() };
                    assert!(wrong.node == node(0) && (wrong.ahead_ms - ahead_ms).abs() <= 31);
                }

                members.ahead_ms[0] = 0;
                members.stays_right(2000);
                assert_eq!(members.time(1).wrong_clocks(), []);
            }
        }
    }

    #[test]
    fn a_wrong_node_continues_the_agreed_time_when_only_one_other_is_left() {
        for (ahead_ms, restarts) in [(YEAR_MS, false), (YEAR_MS, true), (-YEAR_MS, true)] {
            let mut members = Members::start(&[0, ahead_ms, 0]);
            members.run(2000);
            members.clocks[0] = None;
            members.reports.clear();
            members.leader = 1;
            if restarts {
                members.clocks[1] = Some(GroupClock::new(Arc::default()));
            }
            assert_eq!(members.error_ms(1).is_some(), !restarts);
            members.stays_right(100);
            members.stays_right(10_000);
        }
    }

    #[test]
    fn two_clocks_that_disagree_after_a_restart_of_all_give_the_earlier_time_after_a_wait() {
        let mut members = Members::start(&[YEAR_MS, 0, 0]);
        members.clocks[2] = None;
        assert_eq!(members.run(GUESS_AFTER_US / 1000), []);
        members.stays_right(2000);

        let mut members = Members::start(&[0, -YEAR_MS, 0]);
        members.clocks[2] = None;
        assert!(members.run(5000).iter().all(|error_ms| *error_ms < 0));
        members.clocks[2] = Some(GroupClock::new(Arc::default()));
        members.run(1000);
        members.stays_right(1000);
    }

    #[test]
    fn a_guess_passes_over_a_clock_that_is_behind_the_log_and_names_both_nodes() {
        for ahead_ms in [[0, -120_000, 0], [-120_000, 0, 0], [120_000, 0, 0]] {
            let mut members = Members::start(&ahead_ms);
            members.clocks[2] = None;
            members.logged_ms = EPOCH_MS.cast_unsigned() - 60_000;
            members.run(GUESS_AFTER_US / 1000 + 1000);
            members.stays_right(2000);
            assert_eq!(members.time(0).wrong_clocks().len(), 2);
        }
    }

    #[test]
    fn the_uncertainty_of_a_guess_covers_its_error_on_all_members_until_a_majority_agrees() {
        // The last clock is right, and its node is down. The log ends a minute ago.
        for ahead_ms in [[0, -30_000, 0], [YEAR_MS, 0, 0], [YEAR_MS, -YEAR_MS, 0]] {
            let mut members = Members::start(&ahead_ms);
            members.clocks[2] = None;
            members.logged_ms = EPOCH_MS.cast_unsigned() - 60_000;
            members.run(GUESS_AFTER_US / 1000 + 1000);
            for index in [0, 1] {
                let TimeUncertainty { ahead_ms, behind_ms } = members.time(index).uncertainty();
                let covered = -behind_ms.cast_signed() - 100..=ahead_ms.cast_signed() + 100;
                assert!(covered.contains(&members.error_ms(index).unwrap()), "{covered:?}");
                assert!(ahead_ms == 0 || behind_ms == 0);
            }

            members.ahead_ms[1] = 0;
            members.clocks[2] = Some(GroupClock::new(Arc::default()));
            members.run(2000);
            members.stays_right(1000);
            assert!(
                (0..3).all(|index| members.time(index).uncertainty() == TimeUncertainty::default())
            );
        }
    }

    #[test]
    fn a_majority_is_followed_and_a_small_step_back_only_slows_the_time() {
        for count in [1, 2, 3] {
            for step_ms in [YEAR_MS, -YEAR_MS, -2000] {
                let mut members = Members::start(&vec![0; count]);
                let mut errors = members.run(1000);
                members.ahead_ms[..count / 2 + 1].fill(step_ms);
                errors.extend(members.run(6000));
                assert_eq!(errors.last(), Some(&step_ms));
                assert!((members.error_ms(count - 1).unwrap() - step_ms).abs() <= 30);

                let runs_backward = errors.windows(2).any(|pair| pair[1] < pair[0] - 10);
                assert_eq!(runs_backward, step_ms == -YEAR_MS);
            }
        }
    }

    #[test]
    fn members_that_restart_in_turn_without_a_leader_do_not_add_up_their_delays() {
        let mut members = Members::start(&[0, 0, 0]);
        members.run(2000);
        members.clocks[0] = None;
        members.delay_us = 400_000;

        for index in [1, 2, 1, 2, 1, 2] {
            members.clocks[index] = Some(GroupClock::new(Arc::default()));
            members.run(2000);
            assert!(members.error_ms(index).is_some_and(|error_ms| error_ms.abs() < 100));
        }
    }

    #[test]
    fn late_reports_do_not_set_the_time_back() {
        let mut members = Members::start(&[YEAR_MS, 0, 0]);
        members.run(1000);
        members.delay_us = 20_000_000;
        members.stays_right(60_000);
        assert_eq!(members.error_ms(1), Some(0));
        assert_eq!(members.time(0).wrong_clocks().len(), 1);
    }
}
