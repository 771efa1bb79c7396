//! Carries the messages of `PUBLISH` in a sharded database to the subscribers on every node.
//!
//! No single log reaches all nodes, so a message is sent to each of them directly, as in Redis
//! Cluster. It arrives at most once. A node that may have missed a message disconnects its
//! subscribers, so that they know about the loss.
//!
//! # Duplicates
//!
//! A message from a transaction or script is in a log entry, and the group's leader sends it when
//! that entry is applied. Two successive leaders can both do so. The message therefore carries its
//! position in the log, and a node ignores positions that it has passed. That also keeps the late
//! messages of a deposed leader from arriving out of order.
//!
//! # Detecting losses
//!
//! 1. **The network drops a message.** A sender numbers its messages for each node, and repeats the
//!    last number regularly. The receiver finds a gap in the numbers.
//! 2. **A link stays cut,** so no numbers arrive. If a node has not heard a peer for five seconds,
//!    and the cluster does not consider that peer down, the node assumes a loss.
//! 3. **A leader is replaced before it has sent the messages of a committed entry.** Its successor
//!    announces the position of the last message that it applied as a follower. A node that has not
//!    received that position has missed a message, unless it started after that message.
//! 4. **The successor does not know those messages,** because it has restarted or installed a
//!    snapshot. Each leader therefore sends a regular `Report` with two numbers of executor rounds:
//!    it has accounted for all messages up to `sent_round`, and does not know those up to
//!    `unseen_round`. A node assumes a loss if `unseen_round` exceeds every `sent_round` that it
//!    has received before, unless it started after those messages.
//!
//! A [stream](crate::peers::Stream) would detect gaps too, but it also ends when nothing was lost.
//! Every node that stops would then disconnect the subscribers of all others.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};
use std::time::Duration;

use serde::{Deserialize, Serialize};
use strandline_disk::canary;
use strandline_node::platform::clock::{self, Randomness};
use strandline_node::{GroupId, Index, Node, NodeId};
use strandline_redis::clients::{Outlet, Topic};
use strandline_replication::cluster::Health;

use super::state::ClusterState;
use crate::core::{Core, Store};
use crate::peers::{Answers, Bytes, call, notify, requests, serve, while_up};
use crate::sync::lock;

/// The group, the index and the number of a message within its entry. The group is 0 for a message
/// that no group has executed.
type Position = [u64; 3];

/// The number of the messages that follow an entry, and have none of their own.
const AFTER_ENTRY: u64 = u64::MAX;

/// The interval at which a node repeats the number of its last message.
const COUNT_INTERVAL: Duration = Duration::from_millis(200);

/// While nothing changes, the reports are repeated only once in this many intervals.
const IDLE_INTERVALS: u32 = 10;

/// Subscribers are cut off whenever a node has been unheard but not down for this many intervals. A
/// node that has stopped is known to be down much sooner.
const UNHEARD_INTERVALS: u32 = 25;

/// The run of a sender, which differs after each start, and the messages that it has sent to a node.
type Count = [u64; 2];

requests! {
    /// Brings a notice, which `count` includes. A node that is down or too slow misses it.
    struct Relayed { count: Count, notice: Notice } -> ();
    /// Asks what the node has sent to the caller so far, if anything.
    struct RelayedCount {} -> Option<Count>;
}

#[derive(Serialize, Deserialize)]
enum Notice {
    Message {
        position: Position,
        database: String,
        channel: Bytes,
        payload: Bytes,
    },
    /// The last logged message that a new leader has applied as a follower, and how long ago.
    Skipped {
        position: Position,
        age_us: u64,
    },
    /// These are repeated, so they are not counted.
    Reports(Vec<Report>),
}

impl Notice {
    fn message(position: Position, database: &str, channel: &[u8], payload: &[u8]) -> Self {
        let [channel, payload] = [channel, payload].map(|bytes| Bytes(bytes.to_vec()));
        Self::Message { position, database: database.to_owned(), channel, payload }
    }
}

/// Sends a message to the subscribers on all nodes.
pub(crate) fn publish(cluster: &ClusterState, database: &str, channel: &[u8], payload: &[u8]) {
    if let Some(node) = cluster.core.node() {
        let message = Notice::message([0; 3], database, channel, payload);
        lock(&cluster.relay).send(node, message, false);
    }
    cluster.core.broker_of(database).publish(Topic::Channel, channel, payload);
}

/// Waits until the messages that the running nodes have sent so far have arrived, or are known to be
/// lost.
pub(crate) async fn catch_up(cluster: &ClusterState) {
    let Some(node) = cluster.core.node() else { return };
    let Some(map) = node.map() else { return };

    let wait_for = |peer| {
        while_up(node, peer, Duration::ZERO, async move {
            let count = call(node, peer, &RelayedCount {}).await.ok()?;
            let [run, sent] = count.filter(|[_, sent]| *sent > 0)?;
            let is_reached = |last: &Count| last[0] == run && last[1] >= sent;
            cluster.relayed.until(|own| own.counts.get(&peer).is_some_and(is_reached)).await;
            Some(())
        })
    };
    Answers::gather(map.nodes.keys().copied().collect(), wait_for).await;
}

/// The sending side of a node. Its lock keeps the messages in the order of their numbers.
#[derive(Debug, Default)]
pub(super) struct Sender {
    counts: BTreeMap<NodeId, Count>,
    /// The last logged message of each group that this node has left to another leader, and when
    /// that was, in microseconds of the steady clock.
    skipped: BTreeMap<GroupId, (Position, u64)>,
    unseen: BTreeMap<GroupId, Unseen>,
}

/// The rounds of a group that this node's replica has passed without seeing their messages.
#[derive(Clone, Copy, Debug, Default)]
struct Unseen {
    /// The last of them, or 0.
    round: u64,
    /// When the replica passed it, in microseconds of the steady clock.
    passed_us: u64,
    /// Whether a snapshot has skipped some. Otherwise they are older than this node's subscribers.
    has_snapshot: bool,
    is_reported: bool,
}

/// Tells a node how far the leader of a group can account for the logged messages.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
struct Report {
    group: u64,
    /// The leader has sent, announced or reported as unseen the messages up to this round.
    sent_round: u64,
    /// It does not know the messages up to this round.
    unseen_round: u64,
    /// Those messages are at least this old.
    unseen_age_us: u64,
}

impl Sender {
    fn count_for(&mut self, peer: NodeId) -> &mut Count {
        self.counts.entry(peer).or_insert_with(|| [Randomness::new().draw(), 0])
    }

    fn note_unseen(&mut self, group: GroupId, round: u64, is_snapshot: bool) {
        let unseen = self.unseen.entry(group).or_default();
        unseen.round = round;
        unseen.passed_us = clock::steady_us();
        unseen.has_snapshot |= is_snapshot;
        unseen.is_reported = false;
    }

    /// Returns the report on a group, for this node itself or for another.
    fn report_on(&mut self, group: GroupId, sent_round: u64, is_own: bool) -> Report {
        let unseen = self.unseen.entry(group).or_default();
        unseen.is_reported = true;
        Report {
            group: group.0,
            sent_round,
            unseen_round: if is_own && !unseen.has_snapshot { 0 } else { unseen.round },
            unseen_age_us: clock::steady_us().saturating_sub(unseen.passed_us),
        }
    }

    /// Repeats the last number to each node, and reports on these groups with their sent rounds.
    fn report(&mut self, node: &Node, led: &[(GroupId, u64)]) {
        let Some(map) = node.map() else { return };

        for &peer in map.nodes.keys() {
            let is_own = peer == node.id();
            let reports: Vec<_> =
                led.iter().map(|&(group, round)| self.report_on(group, round, is_own)).collect();
            if !reports.is_empty() || self.counts.contains_key(&peer) {
                let count = *self.count_for(peer);
                notify(node, peer, &Relayed { count, notice: Notice::Reports(reports) });
            }
        }
    }

    /// Reports the unseen rounds of a group that this node now leads, ahead of its first message. A
    /// subscriber that has missed a message must get no later one.
    fn report_unseen(&mut self, node: &Node, group: GroupId) {
        if let Some(&Unseen { round, is_reported: false, .. }) = self.unseen.get(&group) {
            self.report(node, &[(group, round)]);
        }
    }

    fn send(&mut self, node: &Node, notice: Notice, includes_own: bool) {
        let Some(map) = node.map() else { return };

        let mut relayed = Relayed { count: Count::default(), notice };
        for peer in map.nodes.keys().filter(|peer| includes_own || **peer != node.id()) {
            let count = self.count_for(*peer);
            count[1] += 1;
            relayed.count = *count;
            notify(node, *peer, &relayed);
        }
    }

    /// Tells all nodes how far the earlier leaders of a group, which this node now leads, should
    /// have got. It must precede this node's own messages, whose positions would hide a loss.
    fn announce_skipped(&mut self, node: &Node, group: GroupId) {
        if let Some((position, skipped_us)) = self.skipped.remove(&group) {
            let age_us = clock::steady_us().saturating_sub(skipped_us);
            self.send(node, Notice::Skipped { position, age_us }, true);
        }
    }
}

/// Reveals the losses that no later message would: of this node's last messages, of the last
/// messages of the leaders that it has replaced, and on a link that stays cut.
async fn reveal_losses(cluster: Weak<ClusterState>, node: Node) {
    let mut reported = Vec::new();
    let mut skipped_intervals = 0;
    let mut unheard_intervals = 0;
    loop {
        tokio::time::sleep(COUNT_INTERVAL).await;
        let Some(cluster) = cluster.upgrade() else { return };

        let has_unheard = node.liveness().nodes.values().any(|one| *one == Health::Suspected);
        unheard_intervals = if has_unheard { unheard_intervals + 1 } else { 0 };
        if unheard_intervals == UNHEARD_INTERVALS && !canary!("server/cut-link-ignored") {
            cut_off(&cluster.core);
            unheard_intervals = 0;
        }

        let mut led = Vec::new();
        for store in cluster.core.stores() {
            // The round is read first, so it has none that was applied after the leadership ended.
            let round = store.redis().delivered_round();
            if store.redis().outlet.get().is_some() && store.is_leader() {
                led.push((store.id(), round));
            }
        }

        let mut sender = lock(&cluster.relay);
        for (group, _) in &led {
            sender.announce_skipped(&node, *group);
        }

        // Otherwise each node of an idle cluster would wake all others five times a second.
        let has_published = sender.counts.values().any(|[_, sent]| *sent > 0);
        skipped_intervals += 1;
        if has_published || led != reported || skipped_intervals >= IDLE_INTERVALS {
            sender.report(&node, &led);
            reported = led;
            skipped_intervals = 0;
        }
    }
}

/// Starts to deliver the messages that arrive from other nodes.
pub(crate) fn listen(cluster: &Arc<ClusterState>, node: &Node) {
    node.spawn(reveal_losses(Arc::downgrade(cluster), node.clone()));

    serve(node, cluster, |cluster, from, relayed: Relayed| {
        cluster.relayed.update(|receiver| receiver.receive(&cluster.core, from, relayed));
    });
    serve(node, cluster, |cluster, from, RelayedCount {}| {
        lock(&cluster.relay).counts.get(&from).copied()
    });
}

/// The last count from each node, and the last position from each group.
#[derive(Debug, Default)]
pub(super) struct Receiver {
    counts: BTreeMap<NodeId, Count>,
    newest: BTreeMap<u64, Position>,
    /// For each group, the round up to which any loss of a message has been noticed.
    covered: BTreeMap<u64, u64>,
}

impl Receiver {
    /// Notes a report, and returns whether a subscriber of this node may have missed a message.
    fn reveals_loss(&mut self, core: &Core, report: Report) -> bool {
        let covered = self.covered.entry(report.group).or_default();
        let is_uncovered = *covered < report.unseen_round;
        *covered = report.sent_round.max(*covered);
        is_uncovered && Duration::from_micros(report.unseen_age_us) <= core.started.elapsed()
    }

    fn receive(&mut self, core: &Core, from: NodeId, Relayed { count, notice }: Relayed) {
        let last = self.counts.insert(from, count).filter(|last| last[0] == count[0]);
        let is_counted = !matches!(notice, Notice::Reports(_));
        let expected = last.map_or(0, |last| last[1]).saturating_add(is_counted.into());
        if count[1] != expected && !canary!("server/message-gap-ignored") {
            cut_off(core);
        }

        match notice {
            Notice::Message { position, database, channel, payload } => {
                if is_new(&mut self.newest, position) {
                    core.broker_of(&database).publish(Topic::Channel, &channel.0, &payload.0);
                } else if position[2] == AFTER_ENTRY {
                    // A late message that is not logged has no second sender, so it is lost.
                    cut_off(core);
                }
            }
            // An announced message is new to a node that has missed it, and to one that has started
            // since. The delay of the announcement only makes the message seem younger.
            Notice::Skipped { position, age_us } => {
                let was_running = Duration::from_micros(age_us) <= core.started.elapsed();
                if is_new(&mut self.newest, position) && was_running {
                    cut_off(core);
                }
            }
            Notice::Reports(reports) => {
                for report in reports {
                    if self.reveals_loss(core, report) {
                        cut_off(core);
                    }
                }
            }
        }
    }
}

/// Disconnects the subscribers of all sharded databases. That of a lost message is not known.
fn cut_off(core: &Core) {
    for (database, broker) in core.brokers() {
        if core.is_sharded(&database) {
            broker.cut_off();
        }
    }
}

fn is_new(newest: &mut BTreeMap<u64, Position>, position: Position) -> bool {
    let last = newest.entry(position[0]).or_default();
    let is_new =
        position[0] == 0 || position > *last || position == *last && position[2] == AFTER_ENTRY;
    *last = position.max(*last);
    is_new
}

/// Makes a replica of a sharded database, which has just been opened, publish to all nodes.
pub(crate) fn attach(cluster: &Arc<ClusterState>, store: &Arc<Store>) {
    store.redis().outlet.get_or_init(|| outlet(cluster, store));

    // The rounds that were recovered from the disk have not passed through the outlet.
    let round = store.redis().delivered_round();
    lock(&cluster.relay).note_unseen(store.id(), round, false);
}

fn outlet(cluster: &Arc<ClusterState>, store: &Arc<Store>) -> Outlet {
    let group = store.id();
    let database = store.database().to_owned();
    let store = Arc::downgrade(store);

    let replica = store.clone();
    let publisher = Arc::downgrade(cluster);
    let publish = move |index: Index, number: u64, channel: &[u8], payload: &[u8]| {
        let Some(cluster) = publisher.upgrade() else { return };
        let Some(node) = cluster.core.node() else { return };
        let position = match replica.upgrade().filter(|_| index == Index(0)) {
            Some(store) => [group.0, store.group().committed_in_log().0, AFTER_ENTRY],
            None => [group.0, index.0, number],
        };
        let message = Notice::message(position, &database, channel, payload);

        let mut sender = lock(&cluster.relay);
        sender.announce_skipped(node, group);
        sender.report_unseen(node, group);
        sender.send(node, message, true);
    };

    let restorer = Arc::downgrade(cluster);
    let restored = move |round: u64| {
        if let Some(cluster) = restorer.upgrade() {
            lock(&cluster.relay).note_unseen(group, round, true);
        }
    };

    let cluster = Arc::downgrade(cluster);
    let skip = move |index: Index, number: u64| {
        if let Some(cluster) = cluster.upgrade() {
            let skipped = ([group.0, index.0, number], clock::steady_us());
            lock(&cluster.relay).skipped.insert(group, skipped);
        }
    };

    Outlet {
        is_leader: Box::new(move || store.upgrade().is_some_and(|store| store.is_leader())),
        publish: Box::new(publish),
        skip: Box::new(skip),
        restored: Box::new(restored),
    }
}

#[cfg(test)]
mod tests {
    use strandline_redis::clients::Subscriber;

    use super::*;
    use crate::fixture;

    /// Returns whether a subscriber is cut off after its node has got these notifications, each
    /// with the number of its sender. None is lost on the way.
    fn is_cut_off_after(notifications: impl IntoIterator<Item = (u64, Notice)>) -> bool {
        let core = fixture::core("cluster-enabled=yes");
        let mut subscriber = Subscriber::new(core.broker.clone(), 1);
        subscriber.subscribe(Topic::Channel, b"quiet");

        let mut receiver = Receiver::default();
        let mut counts = BTreeMap::new();
        for (from, notice) in notifications {
            let count = counts.entry(from).or_insert(0);
            *count += u64::from(!matches!(notice, Notice::Reports(_)));
            receiver.receive(&core, NodeId(from), Relayed { count: [7, *count], notice });
        }
        subscriber.is_cut_off()
    }

    #[test]
    fn a_new_leader_cuts_off_only_the_subscribers_that_its_predecessor_has_left_out() {
        let cases: [(&[Position], bool); 7] = [
            (&[[1, 5, 0], [1, 5, 1]], false),
            (&[[1, 5, 0], [1, 5, 1], [1, 5, AFTER_ENTRY]], false),
            (&[[1, 5, 0], [1, 5, 1], [1, 6, 0]], false),
            (&[[1, 5, 0]], true),
            (&[[1, 4, AFTER_ENTRY]], true),
            (&[[2, 9, 0]], true),
            (&[], true),
        ];
        let message = |position| Notice::message(position, "default", b"news", b"");

        for (sent, is_cut_off) in cases {
            let mut notifications: Vec<_> = sent.iter().map(|sent| (1, message(*sent))).collect();
            notifications.push((2, Notice::Skipped { position: [1, 5, 1], age_us: 0 }));
            notifications.push((2, message([1, 7, 0])));
            assert_eq!(is_cut_off_after(notifications), is_cut_off, "after {sent:?}");
        }
    }

    #[test]
    fn a_node_keeps_its_subscribers_if_the_announced_message_is_older_than_its_start() {
        assert!(!is_cut_off_after([(
            2,
            Notice::Skipped { position: [1, 5, 1], age_us: u64::MAX }
        )]));
    }

    #[test]
    fn a_leader_that_has_not_seen_a_round_cuts_off_the_subscribers_unless_a_report_has_covered_it()
    {
        let report = |sent_round, unseen_round, unseen_age_us| {
            Notice::Reports(vec![Report { group: 1, sent_round, unseen_round, unseen_age_us }])
        };

        // The columns are the round that the first leader has reported, the age of its successor's
        // unseen rounds, which end with 5, and the result.
        for (covered, age_us, is_cut_off) in [(4, 0, true), (5, 0, false), (4, u64::MAX, false)] {
            let notifications = [(1, report(covered, 0, 0)), (2, report(7, 5, age_us))];
            assert_eq!(is_cut_off_after(notifications), is_cut_off, "after round {covered}");
        }
    }

    #[test]
    fn only_the_rounds_that_a_snapshot_has_skipped_are_unseen_for_the_leaders_own_subscribers() {
        let mut sender = Sender::default();
        for (round, is_snapshot, expected) in [(3, false, [0, 3]), (5, true, [5, 5])] {
            sender.note_unseen(GroupId(1), round, is_snapshot);
            let reports = [true, false].map(|is_own| sender.report_on(GroupId(1), 9, is_own));
            assert_eq!(reports.map(|report| report.unseen_round), expected);
        }
    }

    #[test]
    fn a_message_that_two_leaders_send_is_delivered_once() {
        let mut newest = BTreeMap::new();
        let sent = [[1, 5, 0], [1, 5, 1], [1, 5, 0], [1, 5, 1], [2, 5, 0], [0, 0, 0], [0, 0, 0]];
        let delivered = sent.map(|position| is_new(&mut newest, position));
        assert_eq!(delivered, [true, true, false, false, true, true, true]);
    }

    #[test]
    fn an_unlogged_message_of_a_deposed_leader_is_not_delivered_late() {
        let mut newest = BTreeMap::new();
        let sent = [5, 5, 6, 5].map(|index| [1, index, AFTER_ENTRY]);
        assert_eq!(sent.map(|position| is_new(&mut newest, position)), [true, true, true, false]);
    }

    #[test]
    fn a_message_has_a_fixed_encoding() {
        let notice = Notice::message([1, 2, 3], "db", b"news", b"!");
        let encoded = crate::peers::encode(&Relayed { count: [7, 8], notice });
        assert_eq!(encoded, b"\x07\x08\0\x01\x02\x03\x02db\x04news\x01!");
    }
}
