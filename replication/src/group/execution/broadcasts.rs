//! Lets a replica notice that it has missed a broadcast.
//!
//! A *broadcast* carries the effects of an executor's round that are not logged, such as pub/sub
//! messages (see `Execution`), so nothing repairs the loss of one. A replica can only report the
//! loss to its driver, so that the subscribers are disconnected instead of silently missing a
//! message. `GroupMember` passes every broadcast through this module. The sender numbers them for
//! each recipient, which reveals a gap. It also repeats the last number regularly, even when it no
//! longer leads, which reveals the loss of the last ones.
//!
//! The numbers that one process sends to one replica form a *series*, which continues if the sender
//! leads again. The upper half of a number names its series, with the low bits of two values:
//!
//! ```text
//! | recipient's generation (16) | 0 (1) | term of the first broadcast (15) | count from 1 (32) |
//! ```
//!
//! - The term tells the processes of a sender apart, because only one of them leads in it.
//! - The generation, a part of the replica id, tells successive replicas on a node apart. A new
//!   replica starts as a learner, and gets subscribers only as a voter, so none of them has missed
//!   the broadcasts to its predecessor. If a replica gets a number from the series for another
//!   replica, it may have been replaced without knowing it, and so have missed broadcasts. It then
//!   reports a loss, unless the number continues the last one that it got.
//!
//! In messages, the whole number is called `serial` or `count`.

use std::collections::BTreeMap;

use strandline_disk::canary;

use crate::group::interface::other_hosts;
use crate::group::{Effects, Execution, NodeId, NodeList, PeerMessage};
use crate::{MemberRole, RaftReplica, ReplicaId};

/// The interval at which the last numbers are repeated.
const COUNT_INTERVAL_US: u64 = 200_000;

/// The count of each series starts from a multiple of this.
const SERIES_LEN: u64 = 1 << 32;

/// The position of the recipient's generation in a number.
const GENERATION_SHIFT: u32 = 48;

/// The bits of the term that go into a number. The highest of the 16 stays clear, so that a count
/// which overflows into the term cannot reach the generation.
const TERM_MASK: u64 = (1 << 15) - 1;

/// The last broadcast to a node.
#[derive(Clone, Copy, Debug)]
struct Sent {
    recipient: ReplicaId,
    term: u64,
    number: u64,
}

#[derive(Debug, Default)]
pub(in crate::group) struct Broadcasts {
    sent: BTreeMap<NodeId, Sent>,
    /// The last number from each peer.
    received: BTreeMap<NodeId, u64>,
    /// The highest term of any broadcast that was sent or received.
    newest_term: u64,
    repeated_at_us: Option<u64>,
    /// The term, number and bytes of a broadcast that is withheld until the driver has handled the
    /// loss of an earlier one. One slot is enough, because the driver clears `has_missed_broadcast`
    /// before it steps the next message, and each step starts with `deliver`.
    deferred: Option<(u64, u64, Vec<u8>)>,
}

impl Broadcasts {
    /// Sends the released broadcasts to the members that have data.
    pub(in crate::group) fn send(
        &mut self,
        execution: Option<&Execution>,
        replica: &RaftReplica,
        effects: &mut Effects,
    ) {
        for message in execution.map(Execution::take_outbox).unwrap_or_default() {
            let status = replica.status();

            // A leader that has just stepped down tracks no peers, but must send its last broadcast.
            let membership = &status.membership;
            let has_data = |id: &ReplicaId| {
                membership.get(*id).is_none_or(|member| member.role != MemberRole::Witness)
            };
            let members = membership.members.iter().map(|member| member.id);
            let ids = members.chain(membership.outgoing.iter().copied()).filter(has_data);
            for node in other_hosts(status.id, ids.clone()) {
                // A node whose disk was replaced can be a member twice. Its newest replica runs.
                let newest = ids.clone().filter(|id| NodeId::hosting(*id) == node).max();
                let mut copy = message.clone();
                self.number(newest.expect("the node hosts a peer"), &mut copy);
                effects.messages.push((node, copy));
            }
        }
    }

    /// Overwrites the `serial` of a broadcast with the next number of the series for `replica`.
    /// Until then that field holds the number of the executor's round, which cannot reveal a loss,
    /// because not every round has a broadcast.
    fn number(&mut self, replica: ReplicaId, message: &mut PeerMessage) {
        if let PeerMessage::Broadcast { term, serial, .. } = message {
            let to = NodeId::hosting(replica);
            let restarts = canary!("group/broadcast-numbers-restart-in-new-term");
            let continues =
                |sent: &&Sent| sent.recipient == replica && (sent.term == *term || !restarts);
            let last = self.sent.get(&to).filter(continues).map(|sent| sent.number);

            *serial = last.unwrap_or_else(|| series(replica, *term)) + 1;
            self.sent.insert(to, Sent { recipient: replica, term: *term, number: *serial });
            self.newest_term = self.newest_term.max(*term);
        }
    }

    /// Handles a peer's broadcast or count on the replica `own`.
    pub(in crate::group) fn receive(
        &mut self,
        own: ReplicaId,
        from: NodeId,
        message: PeerMessage,
        execution: Option<&Execution>,
        effects: &mut Effects,
    ) {
        effects.has_missed_broadcast |= self.reveals_loss(own, from, &message);
        if let PeerMessage::Broadcast { term, serial, bytes } = message {
            self.deferred = Some((term, serial, bytes));
            self.deliver(execution, effects);
        }
    }

    /// Passes the last broadcast to the listener, once the driver has handled any loss before it. A
    /// subscriber that has missed a message must get no later one.
    pub(in crate::group) fn deliver(&mut self, execution: Option<&Execution>, effects: &Effects) {
        if !effects.has_missed_broadcast
            && let Some((term, serial, bytes)) = self.deferred.take()
            && let Some(execution) = execution
        {
            execution.receive(term, serial, &bytes);
        }
    }

    /// Notes a message from a peer, and returns whether it reveals a loss.
    fn reveals_loss(&mut self, own: ReplicaId, from: NodeId, message: &PeerMessage) -> bool {
        let (term, number, is_new) = match *message {
            PeerMessage::Broadcast { term, serial, .. } => (term, serial, true),
            PeerMessage::BroadcastCount { term, count } => (term, count, false),
            _ => return false,
        };

        // Continue from the last number of this series. If the series is new, continue from its
        // start, provided that it is meant for this replica. Otherwise nothing is expected, and any
        // number is a gap. A broadcast must add one, and a repeated count must be equal.
        let is_for_own = number >> GENERATION_SHIFT == series(own, 0) >> GENERATION_SHIFT
            || canary!("group/broadcast-recipient-ignored");
        let start = is_for_own.then_some(number - number % SERIES_LEN);
        let before = self.received.insert(from, number);
        let last = before.filter(|last| last / SERIES_LEN == number / SERIES_LEN).or(start);
        let expected = last.map(|last| last.saturating_add(is_new.into()));
        let has_gap = expected != Some(number) && !canary!("group/broadcast-gap-ignored");

        // A broadcast that arrives after one of a later leader is dropped by `Execution::receive`,
        // so it is lost too.
        self.newest_term = self.newest_term.max(term);
        has_gap || is_new && term < self.newest_term
    }

    /// Repeats the last numbers, if that is due. `term` is this replica's.
    pub(in crate::group) fn tick(
        &mut self,
        term: u64,
        nodes: &NodeList,
        is_member: impl Fn(ReplicaId) -> bool,
        now_us: u64,
        effects: &mut Effects,
    ) {
        if self.repeated_at_us.is_some_and(|at_us| now_us < at_us + COUNT_INTERVAL_US) {
            return;
        }
        self.repeated_at_us = Some(now_us);

        // Forget only nodes that have left. A member can be missing from `nodes`, and a series must
        // not restart within a term, because it would repeat its numbers.
        self.sent.retain(|node, sent| {
            sent.term == term || nodes.get(*node).is_some() || is_member(sent.recipient)
        });
        self.repeat(is_member, effects);
    }

    /// Repeats the last numbers now.
    pub(in crate::group) fn repeat(
        &self,
        is_member: impl Fn(ReplicaId) -> bool,
        effects: &mut Effects,
    ) {
        for (&to, &Sent { recipient, term, number }) in &self.sent {
            if is_member(recipient) {
                effects.messages.push((to, PeerMessage::BroadcastCount { term, count: number }));
            }
        }
    }
}

/// Returns the number before the first of a series that begins in `term`.
fn series(recipient: ReplicaId, term: u64) -> u64 {
    (u64::from(recipient.generation()) << GENERATION_SHIFT) + (term & TERM_MASK) * SERIES_LEN
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Two successive replicas on node 2, with the generations 0 and 1.
    const OLD: ReplicaId = ReplicaId(2);
    const NEW: ReplicaId = ReplicaId((1 << 32) | 2);

    fn send(sender: &mut Broadcasts, to: ReplicaId, term: u64) -> PeerMessage {
        let mut message = PeerMessage::Broadcast { term, serial: 0, bytes: Vec::new() };
        sender.number(to, &mut message);
        message
    }

    fn is_loss(recipient: &mut Broadcasts, own: ReplicaId, message: &PeerMessage) -> bool {
        recipient.reveals_loss(own, NodeId(1), message)
    }

    #[test]
    fn a_missing_or_late_broadcast_is_reported_once() {
        let broadcast = |term, count| PeerMessage::Broadcast {
            term,
            serial: series(OLD, term) + count,
            bytes: Vec::new(),
        };
        let count =
            |term, count| PeerMessage::BroadcastCount { term, count: series(OLD, term) + count };
        let mut broadcasts = Broadcasts::default();

        for (from, message, is_loss) in [
            (1, broadcast(1, 1), false),
            (1, count(1, 1), false),
            (1, broadcast(1, 3), true),
            (1, broadcast(1, 4), false),
            (2, broadcast(2, 1), false),
            (1, count(1, 5), true),
            (1, count(1, 5), false),
            (1, broadcast(1, 6), true),
            (1, broadcast(3, 1), false),
            (2, broadcast(4, 2), true),
        ] {
            let is_reported = broadcasts.reveals_loss(OLD, NodeId(from), &message);
            assert_eq!(is_reported, is_loss, "{message:?}");
        }
    }

    /// Regression test: the numbers started again in each term, which hid the loss of the last ones.
    #[test]
    fn a_leader_that_returns_reveals_a_loss_of_its_earlier_term() {
        for is_lost in [false, true] {
            let [mut sender, mut recipient] = [(); 2].map(|()| Broadcasts::default());
            let earlier = send(&mut sender, OLD, 1);
            assert!(is_lost || !is_loss(&mut recipient, OLD, &earlier));
            assert_eq!(is_loss(&mut recipient, OLD, &send(&mut sender, OLD, 3)), is_lost);
        }
    }

    #[test]
    fn the_numbers_of_a_restarted_sender_do_not_pass_for_those_of_its_earlier_process() {
        for is_lost in [false, true] {
            let [mut earlier, mut later, mut recipient] = [(); 3].map(|()| Broadcasts::default());
            assert!(!is_loss(&mut recipient, OLD, &send(&mut earlier, OLD, 1)));

            let first = send(&mut later, OLD, 3);
            assert!(is_lost || !is_loss(&mut recipient, OLD, &first));
            assert_eq!(is_loss(&mut recipient, OLD, &send(&mut later, OLD, 3)), is_lost);
        }
    }

    /// Regression test: the broadcast was dropped as late without a report.
    #[test]
    fn a_broadcast_that_a_later_process_of_its_sender_has_overtaken_is_reported() {
        let mut recipient = Broadcasts::default();
        assert!(!is_loss(&mut recipient, OLD, &send(&mut Broadcasts::default(), OLD, 3)));
        assert!(is_loss(&mut recipient, OLD, &send(&mut Broadcasts::default(), OLD, 1)));
    }

    /// Regression test: a node whose replica had left and returned disconnected its subscribers.
    #[test]
    fn a_new_replica_gets_no_numbers_of_an_earlier_one_on_its_node() {
        let nodes = NodeList::parse_peers(1, "1=host:1,2=host:2").unwrap();
        let mut sender = Broadcasts::default();
        let earlier = send(&mut sender, OLD, 1);

        for (member, now_us, counts) in [(OLD, 0, 1), (NEW, COUNT_INTERVAL_US, 0)] {
            let mut effects = Effects::default();
            sender.tick(1, &nodes, |id| id == member, now_us, &mut effects);
            assert_eq!(effects.messages.len(), counts);
        }

        let later = send(&mut sender, NEW, 1);
        assert!(!is_loss(&mut Broadcasts::default(), NEW, &later));

        // A node that has got the earlier broadcast must not drop this one as late.
        let serial = |message| match message {
            PeerMessage::Broadcast { serial, .. } => serial,
            _ => unreachable!("only broadcasts are numbered"),
        };
        assert!(serial(earlier) < serial(later));
    }

    /// Regression test: a voter that had not heard of its replacement took the series of its
    /// successor for its own, and so delivered a broadcast after a lost one.
    #[test]
    fn a_replaced_replica_reports_the_series_of_its_successor_once() {
        let [mut sender, mut recipient] = [(); 2].map(|()| Broadcasts::default());
        send(&mut sender, OLD, 1);

        assert!(is_loss(&mut recipient, OLD, &send(&mut sender, NEW, 1)));
        assert!(!is_loss(&mut recipient, OLD, &send(&mut sender, NEW, 1)));
    }

    #[test]
    fn a_broadcast_after_a_gap_waits_until_the_driver_has_taken_the_report() {
        let mut broadcasts = Broadcasts::default();
        let mut effects = Effects::default();
        let second = PeerMessage::Broadcast { term: 1, serial: 2, bytes: Vec::new() };
        broadcasts.receive(OLD, NodeId(1), second, None, &mut effects);
        assert!(effects.has_missed_broadcast && broadcasts.deferred.is_some());

        broadcasts.deliver(None, &Effects::default());
        assert!(broadcasts.deferred.is_none());
    }
}
