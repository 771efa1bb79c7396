//! Checks that a minority of wrong clocks changes neither the time of a replica nor that of an
//! entry.
//!
//! The *error* of a time is its distance from the true time. A group may have any error that a
//! majority of its voters' clocks has had, at any point of the run. A leader that has had to guess
//! may also be as far behind as any clock. It passes over the clocks that are behind its log, so it
//! may be as far ahead too, but only if most clocks have been wrong: those of its voters, or those
//! of earlier voters that have put the log ahead. While one clock of three is wrong, no error is
//! therefore allowed beyond the slack for delays and for the rates of the clocks.

use std::collections::BTreeSet;

use strandline_disk::canary;
use strandline_engine::{Entry, Index};
use strandline_replication::group::PeerMessage;
use strandline_replication::{Body, ReplicaId};

use super::node::host;
use super::{Address, Scenario, World};
use crate::world::swarm::FaultClass;
use crate::world::time::{Clock, MILLISECOND, Time};
use crate::world::violation::{CheckResult, ensure};

/// Clocks that differ by a second agree, and a replica prefers its own within a quarter of that.
const SLACK_MS: i64 = 1500;

/// The least and the greatest error that a group's time may have, without the slack.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct AllowedErrors {
    least_ms: i64,
    greatest_ms: i64,
}

impl<S: Scenario> World<S> {
    /// Returns the only host whose clock may jump in this run, if there is one. Half of the runs
    /// have one, because the check allows more errors once a majority of the clocks has jumped.
    pub fn only_wrong_clock(&self) -> Option<ReplicaId> {
        let mut random = self.swarm.stream("wrong clock");
        let is_limited = random.chance(500);
        is_limited.then(|| ReplicaId(1 + random.below(self.swarm.shape.replicas.min(3))))
    }

    /// Allows the errors that a leader may have taken over in its last step.
    pub(super) fn note_voters_clocks(&mut self, id: S::Address) {
        let has_jumps = self.swarm.has(FaultClass::ClockJumps);
        let leader = self.process(id).filter(|process| has_jumps && process.group.is_leader());
        let Some(leader) = leader else { return };
        let is_guessed = leader.group.is_time_guessed();
        let voters = leader.group.replica().status().membership.voters();
        let hosts: BTreeSet<_> = voters.into_iter().map(host).collect();

        let node = |host| self.nodes.get(&S::Address::new(id.group(), host));
        let extremes = |host| node(host).map_or((0, 0), |node| node.clock.extreme_errors_ms());
        let wrong_count = hosts.iter().filter(|host| extremes(**host) != (0, 0)).count();
        let (mut least, mut greatest): (Vec<_>, Vec<_>) = hosts.into_iter().map(extremes).unzip();
        least.sort_unstable();
        greatest.sort_unstable_by(|one, other| other.cmp(one));

        let majority = least.len() / 2;
        let allowed = self.allowed_errors.entry(id.group()).or_default();
        let least_ms = least.get(if is_guessed { 0 } else { majority });
        allowed.least_ms = allowed.least_ms.min(least_ms.copied().unwrap_or(0));
        let were_most_wrong = wrong_count > majority || allowed.greatest_ms > 0;
        let greatest_ms = greatest.get(if is_guessed && were_most_wrong { 0 } else { majority });
        allowed.greatest_ms = allowed.greatest_ms.max(greatest_ms.copied().unwrap_or(0));
    }

    /// Checks the time by which a replica's readers judge expiry.
    pub(super) fn check_time(&self, id: S::Address) -> CheckResult {
        let Some(process) = self.process(id) else { return Ok(()) };
        let now = self.queue.now();
        let steady_us = self.nodes[&id].now(now).steady_us;
        let Some(time_ms) = process.group.shared().time().at(steady_us) else { return Ok(()) };

        // A time that is not agreed yet may come from a message that was long under way.
        let since = if process.group.is_time_guessed() { Time(0) } else { now };
        self.check_error(id, "the time", time_ms, since)
    }

    /// Checks the times of the entries in a message.
    pub(super) fn check_logged_times(&self, id: S::Address, message: &PeerMessage) -> CheckResult {
        let PeerMessage::Raft(envelope) = message else { return Ok(()) };
        let Body::Append { entries, .. } = &envelope.message.body else { return Ok(()) };
        for entry in entries.iter().filter_map(|bytes| Entry::decode(Index(0), bytes).ok()) {
            // The entries of Raft itself have no time.
            if entry.header.time_ms != 0 {
                self.check_error(id, "the time of an entry", entry.header.time_ms, Time(0))?;
            }
        }
        Ok(())
    }

    /// Checks that `time_ms` was the right time at some point from `since` until now.
    fn check_error(&self, id: S::Address, what: &str, time_ms: u64, since: Time) -> CheckResult {
        // This canary makes the steady clocks jump, and must be caught by its effect on leases.
        if canary!("simulation/lease-by-wall-clock") {
            return Ok(());
        }

        let now = self.queue.now();
        let allowed = self.allowed_errors.get(&id.group()).copied().unwrap_or_default();
        let drift_ms = now.0 / MILLISECOND * self.swarm.clock_spread() / 1000;
        let slack_ms = SLACK_MS + drift_ms.cast_signed();
        let error_at = |time| time_ms.cast_signed() - Clock::true_ms(time).cast_signed();
        ensure!(
            error_at(now) <= allowed.greatest_ms + slack_ms
                && error_at(since) >= allowed.least_ms - slack_ms,
            Time,
            "{what} on {id} is off by {:+} ms, which no majority of the clocks explains",
            error_at(now)
        );
        Ok(())
    }
}
