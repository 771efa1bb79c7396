//! Keeps time for a replica whose Raft takes no input, because it waits for its disk.
//!
//! The replica is *stalled* while its log has no room for entries, and while it *waits* for an
//! exclusive disk task, such as the save of a vote. On a slow disk, that lasts for seconds.
//!
//! | Role | During a stall it | Unless |
//! |---|---|---|
//! | leader | sends heartbeats | its disk is full, or has hung; it then steps down |
//! | follower | answers heartbeats | they stop; it then forgets its leader |
//! | candidate | keeps its candidacy | |
//!
//! These heartbeats and their answers carry no commit index, so they promise nothing that is not on
//! the disk. The election timer does not run, because the replica could not save a vote anyway.
//!
//! During an exclusive task, other messages are *deferred* until it has ended, which to Raft is a
//! delay in the network. While the log has no room they are dropped, because they would be of no use
//! afterwards.

use std::collections::VecDeque;

use bytes::Bytes;
use strandline_disk::canary;
use strandline_engine::Index;

use super::space;
use crate::raft::core::Core;
use crate::raft::read::lease::Lease;
use crate::{Body, Event, HUNG_AFTER_US, Message, Output, ReplicaId, Role, VoteKind};

/// The most deferred events, and the most bytes of entries in them. Further ones are dropped.
const DEFERRED_MAX: usize = 1024;
const DEFERRED_LEN_MAX: usize = 64 << 20;

/// The state of the present stall.
#[derive(Debug, Default)]
pub(super) struct Stall {
    /// The events that wait for the end of an exclusive task, each with the tick of its arrival.
    deferred: VecDeque<(Event, u64)>,
    deferred_len: usize,
    /// Counts the ticks of all stalls.
    ticks: u64,
    /// The disk's progress, and since when it has had that value during this stall.
    progress: Option<(u64, u64)>,
}

/// Whether an event must wait for the end of an exclusive task.
pub(super) fn must_wait(event: &Event) -> bool {
    match event {
        Event::Received(envelope) => !matches!(envelope.message.body, Body::Heartbeat { .. }),
        Event::Campaign | Event::Lost(_) => true,
        _ => false,
    }
}

fn body_of(event: &Event) -> Option<&Body> {
    if let Event::Received(envelope) = event { Some(&envelope.message.body) } else { None }
}

fn entries_len(event: &Event) -> usize {
    match body_of(event) {
        Some(Body::Append { entries, .. }) => entries.iter().map(Bytes::len).sum(),
        _ => 0,
    }
}

impl Stall {
    pub(super) fn defer(&mut self, event: Event) {
        // A leader gets these all the time, and they would crowd out the acknowledgements.
        let is_routine = matches!(
            body_of(&event),
            Some(Body::HeartbeatAnswer { context, .. }) if context.is_empty()
        );
        if !is_routine && self.deferred.len() < DEFERRED_MAX && self.deferred_len < DEFERRED_LEN_MAX
        {
            self.deferred_len += entries_len(&event);
            self.deferred.push_back((event, self.ticks));
        }
    }

    /// Returns the next deferred event, unless the replica is still waiting.
    pub(super) fn take_deferred(&mut self, core: &Core) -> Option<Event> {
        while !core.is_waiting() {
            let (event, tick) = self.deferred.pop_front()?;
            self.deferred_len -= entries_len(&event);

            // This replica may just have saved the vote that elects a leader. Granting an old
            // pre-vote now would start another election before that leader is heard.
            let is_pre_vote =
                matches!(body_of(&event), Some(Body::VoteRequest { kind: VoteKind::Pre, .. }));
            if !is_pre_vote || self.ticks - tick < core.retry_ticks() {
                return Some(event);
            }
        }
        None
    }

    /// Notes a tick without a stall.
    pub(super) fn end(&mut self) {
        self.progress = None;
    }

    /// Does the work of a tick during a stall.
    pub(super) fn tick(&mut self, core: &mut Core, output: &mut Output) {
        self.ticks += 1;
        let progress = core.disk_progress();
        let now_us = core.now_us();
        let unchanged = self.progress.filter(|(known, _)| *known == progress);
        let (_, since_us) = *self.progress.insert(unchanged.unwrap_or((progress, now_us)));

        // Without its heartbeats, a leader that cannot go on is replaced by an ordinary election.
        let is_hung = now_us >= since_us + HUNG_AFTER_US && !canary!("raft/hung-leader-stays");
        let may_lead = core.visible_role().0 == Role::Leader
            && !is_hung
            && !space::is_log_stuck(core)
            && !core.engine().log().stats().is_failing
            && !canary!("raft/stalled-leader-silent");
        if !may_lead {
            return core.consensus.tick_stalled();
        }

        core.consensus.note_heartbeat();
        if self.ticks.is_multiple_of(core.options.heartbeat_ticks.into()) {
            let heartbeat =
                Body::Heartbeat { committed: Index(0), context: Bytes::new(), lease_ticks: 0 };
            for peer in core.consensus.progress().iter().filter(|peer| peer.id != core.id()) {
                core.send(peer.id, heartbeat.clone(), output);
            }
        }
    }
}

/// Answers a heartbeat without Raft. Followers that all wait for their disks would otherwise make
/// their leader step down.
pub(super) fn answer_heartbeat(
    core: &mut Core,
    lease: &mut Lease,
    from: ReplicaId,
    heartbeat: Message,
    output: &mut Output,
) {
    if heartbeat.term < core.consensus.term() || canary!("raft/stalled-follower-silent") {
        return;
    }

    // The replica learns of a new leader at once, so that it can forward its clients' writes. It
    // saves the term when the task has ended.
    if (heartbeat.term, Some(from)) != (core.consensus.term(), core.consensus.leader()) {
        if !core.is_waiting() {
            return;
        }
        core.consensus.follow(heartbeat.term, from);
    }

    // The answer renews a lease, so the promise not to vote must be recorded first.
    lease.admit(&heartbeat, heartbeat.term);
    core.consensus.note_heartbeat();
    if let Body::Heartbeat { context, .. } = heartbeat.body {
        // The stalled entries are not in the log, so no commit index may count them.
        let committed = core.apply_tracker.applied();
        core.send(from, Body::HeartbeatAnswer { committed, context }, output);
    }
}
