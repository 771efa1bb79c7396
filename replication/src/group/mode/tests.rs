//! Runs groups in one thread, with links that deliver in order and a map that changes at once.

use std::collections::VecDeque;
use std::path::Path;
use std::sync::{Arc, Mutex};

use strandline_disk::SimulatedDisk;
use strandline_engine::{DbOptions, EntryHeader, EntryKind};

use super::*;
use crate::cluster::{Mode, ModeChange, Route};
use crate::group::proposals::lock;
use crate::group::replica::tests::Echo;
use crate::group::{
    Completion, Failure, GroupConfig, GroupMember, Input, NodeList, Now, Proposal, Tag, Waiter,
};
use crate::{Member, MemberRole, Options, ReplicaId};

const TICK_US: u64 = 10_000;
const ELECTION_TICKS: u64 = 10;
const VALUE_LEN: usize = 4000;
const FIVE: &str = "1=a:1,2=b:1,3=c:1,4=d:1,5=e:1";
const CHAIN: Mode = Mode { route: Route::Chain, commit: CommitRule::Majority, min_in_sync: 1 };
const PIPELINE: Mode = Mode { commit: CommitRule::All, ..CHAIN };

struct Cluster {
    nodes: Vec<GroupMember>,
    map: Arc<ClusterMap>,
    now: Now,
    queue: VecDeque<(u64, Input)>,
    /// Nodes that neither send nor receive, and links that drop everything.
    down: BTreeSet<u64>,
    cut: Vec<(u64, u64)>,
    is_map_available: bool,
    /// Nodes that learn of no newer map.
    without_maps: BTreeSet<u64>,
    /// Whether the leader's replies to forwarded proposals are lost.
    loses_replies: bool,
    sent_by_first: usize,
    completions: Arc<Mutex<Vec<Completion>>>,
}

impl Cluster {
    /// Starts a group that node 1 leads.
    fn start(list: &str, mode: Mode, in_flight_messages_max: u32) -> Self {
        let nodes = |id| NodeList::parse_peers(id, list).unwrap();
        let first = nodes(1);
        let role = |is_witness| if is_witness { MemberRole::Witness } else { MemberRole::Voter };
        let members: Vec<Member> = first
            .all()
            .map(|it| Member { id: ReplicaId(it.id.0), role: role(it.is_witness) })
            .collect();
        let open = |&Member { id, role }: &Member| {
            let mut db = DbOptions { background: false, ..DbOptions::default() };
            db.wal.segment_size = 2 << 20;
            db.wal.segment_size_min = 2 << 20;
            let members = members.clone();
            let is_witness = role == MemberRole::Witness;
            let options = Options { id, members, is_witness, seed: id.0, db, ..Options::default() };
            let options = Options { in_flight_messages_max, ..options };
            let config = GroupConfig { nodes: nodes(id.0), tick_us: TICK_US };
            let disk = SimulatedDisk::new(id.0);
            GroupMember::open(disk, Path::new("/node"), options, config, Box::new(Echo)).unwrap()
        };
        let mut cluster = Self {
            nodes: members.iter().map(open).collect(),
            map: Arc::new(ClusterMap::founding(&first).with_mode(mode)),
            now: Now::default(),
            queue: VecDeque::new(),
            down: BTreeSet::new(),
            cut: Vec::new(),
            is_map_available: true,
            without_maps: BTreeSet::new(),
            loses_replies: false,
            sent_by_first: 0,
            completions: Arc::default(),
        };
        cluster.run(6 * ELECTION_TICKS);
        let transfer = || Input::Replica(crate::Event::Transfer { to: ReplicaId(1) });
        cluster.queue.extend(cluster.ids().map(|id| (id, transfer())));
        cluster.run(2 * ELECTION_TICKS);
        assert!(cluster.nodes[0].is_leader());
        cluster
    }

    fn ids(&self) -> impl Iterator<Item = u64> + use<> {
        1..=u64::try_from(self.nodes.len()).unwrap()
    }

    fn node(&mut self, id: u64) -> &mut GroupMember {
        &mut self.nodes[usize::try_from(id - 1).unwrap()]
    }

    /// Delivers the oldest input. Returns false if there is none.
    fn deliver(&mut self) -> bool {
        let Some((id, input)) = self.queue.pop_front() else { return false };
        if self.down.contains(&id) {
            return true;
        }
        let mut effects = Effects::default();
        let now = self.now;
        self.node(id).step(input, now, &mut effects).unwrap();
        self.node(id).step(Input::Flush, now, &mut effects).unwrap();
        self.queue.extend(effects.apply.map(|task| (id, Input::Applied(task.run()))));
        for (NodeId(to), message) in effects.messages {
            let bytes = message.encode(GroupId::FIRST);
            self.sent_by_first += if id == 1 { bytes.len() } else { 0 };
            let is_lost = self.loses_replies && matches!(message, PeerMessage::ForwardReply { .. });
            if !is_lost && !self.cut.contains(&(id, to)) && !self.cut.contains(&(to, id)) {
                let message = PeerMessage::decode(bytes).unwrap().1;
                self.queue.push_back((to, Input::Received(NodeId(id), message)));
            }
        }
        effects.map_changes.iter().for_each(|change| self.change_map(change));
        true
    }

    fn change_map(&mut self, change: &MapChange) {
        if let Some(next) = self.map.apply(change).unwrap().filter(|_| self.is_map_available) {
            self.map = Arc::new(next);
        }
    }

    fn run(&mut self, ticks: u64) {
        for _ in 0..ticks {
            self.now.steady_us += TICK_US;
            for id in self.ids() {
                if !self.without_maps.contains(&id) {
                    self.queue.push_back((id, Input::Map(self.map.clone())));
                }
                self.queue.push_back((id, Input::Tick));
            }
            while self.deliver() {}
        }
    }

    fn propose(&mut self, id: u64) {
        let entry =
            [&EntryHeader::of_kind(EntryKind::COMMAND).encode()[..], &[7; VALUE_LEN]].concat();
        let sink = self.completions.clone();
        let waiter = Waiter { tag: Tag::default(), format: 0, replies: Vec::new(), sink };
        self.queue.push_back((id, Input::Propose(vec![Proposal { entries: vec![entry], waiter }])));
    }

    /// Proposes a write, and returns its outcome if it has one after this many election timeouts.
    fn write(&mut self, id: u64, timeouts: u64) -> Option<Option<Failure>> {
        self.propose(id);
        self.outcome(timeouts)
    }

    fn outcome(&mut self, timeouts: u64) -> Option<Option<Failure>> {
        self.run(timeouts * ELECTION_TICKS);
        lock(&self.completions).pop().map(|completion| completion.failure)
    }

    fn hops(&mut self) -> Vec<(u64, u64)> {
        self.node(1).mode_status().hops.iter().map(|hop| (hop.from.0, hop.to.0)).collect()
    }

    fn in_sync(&self) -> Vec<u64> {
        self.map.groups[&GroupId::FIRST].in_sync.iter().map(|id| id.0).collect()
    }
}

const ACKNOWLEDGED: Option<Option<Failure>> = Some(None);

#[test]
fn the_leader_of_a_chain_sends_each_entry_once_even_if_the_members_windows_differ() {
    for window in [256, 2] {
        let mut cluster = Cluster::start(FIVE, CHAIN, window);
        cluster.sent_by_first = 0;
        for _ in 0..200 {
            // New writes arrive while earlier ones are at different places in the chain.
            cluster.propose(1);
            for _ in 0..5 {
                cluster.deliver();
            }
        }
        cluster.run(1);
        assert_eq!(
            lock(&cluster.completions).iter().filter(|it| it.failure.is_none()).count(),
            200
        );
        assert!(cluster.sent_by_first < 200 * VALUE_LEN * 11 / 10, "{}", cluster.sent_by_first);
        let last = cluster.node(1).replica().status().last;
        assert_eq!(cluster.node(5).replica().status().durable, last);
    }
}

#[test]
fn every_node_reports_its_neighbours_and_accepts_writes() {
    let mut cluster = Cluster::start(FIVE, PIPELINE, 256);
    for id in 1..=5 {
        assert_eq!(cluster.write(id, 1), ACKNOWLEDGED);
        let status = cluster.node(id).mode_status();
        assert_eq!(status.upstream, (id > 1).then_some(NodeId(id - 1)));
        assert_eq!(status.downstream, Vec::from_iter((id < 5).then_some(NodeId(id + 1))));
    }
}

#[test]
fn the_chain_bypasses_a_failed_member_and_takes_it_back() {
    let mut cluster = Cluster::start(FIVE, PIPELINE, 256);
    cluster.down.insert(3);
    assert_eq!(cluster.write(1, 3), None, "the failed member is still in the set");
    assert_eq!(cluster.outcome(3), ACKNOWLEDGED);
    assert_eq!(cluster.hops(), [(1, 2), (2, 4), (4, 5), (1, 3)]);
    assert_eq!(cluster.in_sync(), [1, 2, 4, 5]);
    assert!(cluster.node(1).mode_status().hops[3].lag_ms >= 500);

    cluster.down.clear();
    cluster.run(20 * ELECTION_TICKS);
    assert_eq!(cluster.hops(), [(1, 2), (2, 3), (3, 4), (4, 5)]);
    assert_eq!(cluster.in_sync(), [1, 2, 3, 4, 5]);
}

#[test]
fn the_chain_avoids_a_cut_link_without_losing_a_member() {
    for is_noticed in [true, false] {
        let mut cluster = Cluster::start(FIVE, PIPELINE, 256);
        cluster.cut.push((2, 3));
        if is_noticed {
            cluster.queue.push_back((2, Input::Suspected([NodeId(3)].into())));
        }
        assert_eq!(cluster.write(1, if is_noticed { 1 } else { 3 }), ACKNOWLEDGED);
        assert_eq!(cluster.hops().iter().filter(|(from, _)| *from == 1).count(), 1);
        assert!(!cluster.hops().contains(&(2, 3)));
        assert_eq!(cluster.in_sync(), [1, 2, 3, 4, 5]);
    }
}

#[test]
fn the_leader_waits_for_a_failed_member_until_the_map_has_removed_it() {
    let mut cluster = Cluster::start(FIVE, PIPELINE, 256);
    cluster.is_map_available = false;
    assert_eq!(cluster.write(1, 1), ACKNOWLEDGED, "writes need no decision");
    cluster.down.insert(5);
    assert_eq!(cluster.write(1, 20), None);
    cluster.is_map_available = true;
    assert_eq!(cluster.outcome(2), ACKNOWLEDGED);
}

#[test]
fn a_backup_takes_over_with_the_help_of_a_witness() {
    let mode = Mode { commit: CommitRule::All, ..Mode::default() };
    let mut cluster = Cluster::start("1=a:1,2=b:1,3=c:1+witness", mode, 256);
    assert_eq!(cluster.in_sync(), [1, 2]);
    cluster.down.insert(1);
    cluster.run(10 * ELECTION_TICKS);
    assert_eq!(cluster.write(2, 1), ACKNOWLEDGED);
    assert_eq!(cluster.in_sync(), [2]);
}

#[test]
fn no_write_is_acknowledged_while_too_few_replicas_are_in_sync() {
    let mode = Mode { commit: CommitRule::All, min_in_sync: 2, ..Mode::default() };
    let mut cluster = Cluster::start("1=a:1,2=b:1,3=c:1+witness", mode, 256);
    cluster.down.insert(2);
    assert_eq!(cluster.write(1, 6), Some(Some(Failure::Unknown)));
    let refused = Failure::Refused(Refusal::TooFewInSync { in_sync: 1, min: 2 });
    for id in [1, 3] {
        assert_eq!(cluster.write(id, 1), Some(Some(refused.clone())));
    }
    cluster.down.clear();
    cluster.run(2 * ELECTION_TICKS);
    assert_eq!(cluster.write(1, 1), ACKNOWLEDGED);
}

#[test]
fn a_follower_with_an_old_map_acknowledges_no_write_that_has_too_few_copies() {
    let mode = Mode { commit: CommitRule::All, min_in_sync: 3, ..Mode::default() };
    let mut cluster = Cluster::start("1=a:1,2=b:1,3=c:1", mode, 256);
    cluster.down.insert(3);
    cluster.without_maps.insert(2);
    cluster.loses_replies = true;
    assert_eq!(cluster.write(2, 8), None);
    assert_eq!(cluster.in_sync(), [1, 2]);

    cluster.queue.push_back((2, Input::Interrupted(NodeId(1))));
    assert_eq!(cluster.outcome(3), Some(Some(Failure::Unknown)));
}

#[test]
fn a_new_group_returns_to_a_preferred_leader_that_has_resigned_only_after_its_restart() {
    let mut cluster = Cluster::start("1=a:1,2=b:1,3=c:1", Mode::default(), 256);
    let node = NodeId(1);
    cluster.change_map(&MapChange::PreferLeader { group: GroupId::FIRST, node, instead_of: None });

    cluster.run(1);
    cluster.node(2).note_resignation(node);
    cluster.queue.push_back((1, Input::Replica(crate::Event::Transfer { to: ReplicaId(2) })));
    cluster.run(4 * ELECTION_TICKS);
    assert!(cluster.node(2).is_leader());

    cluster
        .queue
        .extend([[node].into(), BTreeSet::new()].map(|nodes| (2, Input::Suspected(nodes))));
    cluster.run(2 * ELECTION_TICKS);
    assert!(cluster.node(1).is_leader());
}

#[test]
fn a_new_group_returns_at_once_to_a_leader_that_was_not_preferred_when_it_resigned() {
    let mut cluster = Cluster::start("1=a:1,2=b:1,3=c:1", Mode::default(), 256);
    let node = NodeId(2);

    cluster.node(1).note_resignation(node);
    cluster.change_map(&MapChange::PreferLeader { group: GroupId::FIRST, node, instead_of: None });
    cluster.run(2 * ELECTION_TICKS);
    assert!(cluster.node(2).is_leader());
}

#[test]
fn the_first_set_is_recorded_once_every_replica_knows_the_new_rule() {
    let mut cluster = Cluster::start(FIVE, Mode::default(), 256);
    cluster.down.insert(4);
    let change =
        ModeChange { commit: Some(CommitRule::All), min_in_sync: Some(3), ..ModeChange::default() };
    cluster.change_map(&MapChange::SetMode(change));
    assert_eq!(cluster.write(1, 6), ACKNOWLEDGED);
    assert!(cluster.node(1).mode_status().is_commit_pending && cluster.in_sync().is_empty());
    cluster.down.clear();
    cluster.run(4 * ELECTION_TICKS);
    assert_eq!(cluster.in_sync(), [1, 2, 3, 4, 5]);
}
