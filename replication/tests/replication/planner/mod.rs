//! Runs the planner against a model in which replicas and slots move in random order.
//!
//! The model applies the planner's steps to a real cluster map, and plays the groups that carry
//! them out. A node in `down` does not answer. One that is also in `lost` has been down for so long
//! that its replicas should be rebuilt.

mod spreading;

use std::collections::{BTreeMap, BTreeSet};

use strandline_replication::ReplicaId;
use strandline_replication::cluster::nodes::NodeList;
use strandline_replication::cluster::planner::{
    GroupReport, Observations, Step, next_step, progress,
};
use strandline_replication::cluster::{
    ClusterMap, DEFAULT_DATABASE, DatabaseChange, GroupPlan, MapChange, MapError, NodeEntry,
    RoleChange, SLOT_COUNT, SlotSet,
};
use strandline_replication::group::{GroupId, NodeId};

const MIB: u64 = 1 << 20;

/// Returns a list of nodes with the ids 1 to `count`.
fn numbered(count: u64) -> NodeList {
    let list: Vec<String> = (1..=count).map(|id| format!("{id}=localhost:{id}")).collect();
    NodeList::parse_peers(1, &list.join(",")).unwrap()
}

/// The nodes that should have a replica of the group.
fn holders(plan: &GroupPlan) -> impl Iterator<Item = NodeId> + '_ {
    plan.replicas.iter().map(|placement| placement.node())
}

struct Model {
    map: ClusterMap,
    zones: BTreeMap<NodeId, String>,
    disk_bytes: BTreeMap<NodeId, u64>,
    down: BTreeSet<NodeId>,
    lost: BTreeSet<NodeId>,
    /// Raft's voters in each group.
    voters: BTreeMap<GroupId, BTreeSet<ReplicaId>>,
    slot_bytes: Vec<u64>,
    groups_per_node: usize,
    steps: Vec<Step>,
    /// The data that has moved between groups.
    moved_bytes: u64,
    random: u64,
}

impl Model {
    fn new(map: ClusterMap) -> Model {
        Model {
            map,
            zones: BTreeMap::new(),
            disk_bytes: BTreeMap::new(),
            down: BTreeSet::new(),
            lost: BTreeSet::new(),
            voters: BTreeMap::new(),
            slot_bytes: Vec::new(),
            groups_per_node: 1,
            steps: Vec::new(),
            moved_bytes: 0,
            random: 1,
        }
    }

    /// A cluster of `count` nodes with three copies of each slot. Node n leads group n.
    fn sharded(count: u64) -> Model {
        Model::new(ClusterMap::founding_sharded(&numbered(count), 3))
    }

    /// Gives each slot a random size with this mean.
    fn fill(mut self, mean: u64) -> Model {
        self.slot_bytes = (0..SLOT_COUNT).map(|_| self.draw(2 * mean)).collect();
        self
    }

    fn draw(&mut self, bound: u64) -> u64 {
        self.random = self.random.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
        (self.random >> 33) % bound
    }

    fn try_change(&mut self, change: &MapChange) -> Result<(), MapError> {
        if let Some(next) = self.map.apply(change)? {
            self.map = next;
        }
        Ok(())
    }

    fn change(&mut self, change: MapChange) {
        self.try_change(&change).unwrap_or_else(|error| panic!("{change:?}: {error}"));
    }

    fn add(&mut self, entry: NodeEntry) -> NodeId {
        let id = NodeId(self.map.last_node + 1);
        let entry = NodeEntry { peer_address: format!("host{id}:1"), ..entry };
        self.change(MapChange::AddNode { id, entry });
        id
    }

    /// Creates the unsharded database `orders`.
    fn create(&mut self, copies: u8, nodes: [u64; 3]) {
        let name = "orders".to_owned();
        let nodes = nodes.map(NodeId).into();
        let avoid = BTreeSet::new();
        let create = DatabaseChange::Create { name, is_sharded: false, copies, nodes, avoid };
        self.change(MapChange::Database(create));
    }

    fn drain(&mut self, node: u64) -> Result<(), MapError> {
        self.try_change(&MapChange::Drain { node: NodeId(node), is_draining: true })
    }

    fn lose(&mut self, node: u64) {
        self.down.insert(NodeId(node));
        self.lost.insert(NodeId(node));
    }

    fn slots(&self, group: GroupId) -> SlotSet {
        self.map.databases[&self.map.groups[&group].database].slots.slots_of(group)
    }

    fn bytes(&self, slots: &SlotSet) -> u64 {
        slots.iter().filter_map(|slot| self.slot_bytes.get(usize::from(slot))).sum()
    }

    fn observe(&mut self) -> Observations {
        let running = self.map.nodes.keys().filter(|node| !self.down.contains(node));
        let zone = |node: &NodeId| (*node, self.zones.get(node).cloned().unwrap_or_default());
        let running = running.map(zone).collect();
        let lost = self.lost.clone();
        let disk_bytes = self.disk_bytes.clone();
        let mut seen = Observations { running, disk_bytes, lost, groups: BTreeMap::new() };
        for (id, plan) in &self.map.groups {
            let founders = || plan.founders.iter().copied().collect();
            let voters = self.voters.entry(*id).or_insert_with(founders).clone();
            let up = voters.iter().filter(|voter| !self.down.contains(&NodeId::hosting(**voter)));
            if 2 * up.count() > voters.len() {
                let size = |slot| Some((slot, *self.slot_bytes.get(usize::from(slot))?));
                let slot_bytes = self.slots(*id).iter().filter_map(size).collect();
                seen.groups.insert(*id, GroupReport { voters, slot_bytes });
            }
        }
        seen
    }

    /// Starts all steps that are possible now.
    fn plan(&mut self) -> Observations {
        let seen = self.observe();
        while let Some(step) = next_step(&self.map, &seen, self.groups_per_node) {
            let version = self.map.version;
            self.change(MapChange::Planned { version, step: step.clone() });
            assert!(self.map.version > version, "{step} has no effect");
            assert!(self.steps.len() < 10_000, "the planner does not stop: {step}");
            self.steps.push(step);
        }
        seen
    }

    /// Plans, and finishes a random part of the work. Returns false if there is nothing to do.
    fn round(&mut self) -> bool {
        let before = self.map.version;
        let seen = self.plan();
        let mut is_busy = self.map.version > before;
        for id in seen.groups.into_keys() {
            let is_finished = self.draw(3) > 0;
            let Some(plan) = self.map.groups.get_mut(&id) else { continue };
            let wanted = plan.replicas.iter().map(|placement| placement.replica).collect();
            let database = self.map.databases.get_mut(&plan.database).unwrap();
            let moving = database.moves.iter().position(|moving| moving.from == id);
            is_busy |= self.voters[&id] != wanted || !plan.leaving.is_empty() || moving.is_some();
            if !is_finished {
                continue;
            }
            self.voters.insert(id, wanted);
            plan.leaving.clear();
            if let Some(moving) = moving.map(|at| database.moves.remove(at)) {
                database.slots.assign(&moving.slots, moving.to);
                let bytes = self.bytes(&moving.slots);
                assert!(bytes <= 1 << 30 || moving.slots.len() == 1);
                self.moved_bytes += bytes;
            }
        }
        is_busy
    }

    /// Runs until nothing is left to do, and returns the steps.
    fn settle(&mut self) -> Vec<Step> {
        self.moved_bytes = 0;
        while self.round() {}
        std::mem::take(&mut self.steps)
    }

    fn holders(&self, group: u64) -> Vec<u64> {
        let mut nodes: Vec<u64> =
            holders(&self.map.groups[&GroupId(group)]).map(|node| node.0).collect();
        nodes.sort_unstable();
        nodes
    }

    fn moved_share(&self) -> f64 {
        self.moved_bytes as f64 / self.bytes(&SlotSet::all()) as f64
    }

    /// Checks the copies and the leaders, and returns the data on the fullest running node relative
    /// to the emptiest.
    fn imbalance(&self) -> f64 {
        let running = || self.map.nodes.keys().filter(|node| !self.down.contains(node));
        for plan in self.map.groups.values() {
            assert_eq!(plan.replicas.len(), running().count().min(3));
            assert!(holders(plan).all(|node| !self.down.contains(&node)));
        }
        for node in running() {
            assert_eq!(self.map.own_groups(DEFAULT_DATABASE, *node).count(), self.groups_per_node);
        }
        let held = |node: &NodeId| -> u64 {
            self.map.placements_on(*node).map(|(group, _)| self.bytes(&self.slots(group))).sum()
        };
        running().map(held).max().unwrap() as f64 / running().map(held).min().unwrap() as f64
    }
}

#[test]
fn a_fourth_node_takes_a_quarter_of_the_data_and_gives_it_back() {
    let mut model = Model::sharded(3).fill(MIB / 2);
    assert_eq!(model.settle(), []);
    model.add(NodeEntry::default());
    let steps = model.settle();
    assert!((0.23..0.26).contains(&model.moved_share()), "{}", model.moved_share());
    assert!(model.imbalance() < 1.05);
    let copies = steps.iter().filter(|step| matches!(step, Step::ChangeReplicas { .. }));
    assert_eq!(copies.count(), 2, "the new node needs two replicas besides its own");

    model.drain(4).unwrap();
    assert_eq!(model.settle().last(), Some(&Step::RemoveNode(NodeId(4))));
    assert!((0.23..0.26).contains(&model.moved_share()), "{}", model.moved_share());
    assert!(model.imbalance() < 1.05 && model.map.groups.len() == 3);
}

#[test]
fn a_cluster_stays_balanced_while_it_grows_to_fifty_nodes() {
    let mut model = Model::sharded(3).fill(MIB / 4);
    for size in 4..=50 {
        model.add(NodeEntry::default());
        let steps = model.settle().len();
        let moved = model.moved_share();
        let least = 1.0 / f64::from(size);
        let imbalance = model.imbalance();
        let map_len = postcard::to_vec(&model.map).unwrap().len();
        println!(
            "{size} nodes: {steps} steps, moved {moved:.4} (share {least:.4}), fullest/emptiest \
             {imbalance:.3}, map {map_len} bytes"
        );
        assert!(moved < 1.1 * least && imbalance < 1.1);
    }
}

#[test]
fn the_replicas_of_a_node_are_rebuilt_only_once_it_is_lost() {
    let mut model = Model::sharded(5).fill(MIB / 16);
    model.down.insert(NodeId(2));
    assert_eq!(model.settle(), []);
    model.lose(2);
    let steps = model.settle();
    let is_rebuild =
        |step: &Step| matches!(step, Step::ChangeReplicas { remove: Some(NodeId(2)), .. });
    assert!(steps[..3].iter().all(is_rebuild), "copies come before balance: {steps:?}");
    assert!(model.imbalance() < 1.1 && model.map.nodes.len() == 5);

    (model.down, model.lost) = Default::default();
    model.settle();
    assert!(model.imbalance() < 1.1);
}

#[test]
fn a_replacement_takes_over_the_groups_of_a_lost_node_without_moving_slots() {
    let mut model = Model::sharded(3).fill(MIB / 16);
    model.lose(3);
    assert_eq!(model.settle(), [], "no other node could hold the replicas");
    model.add(NodeEntry::default());
    model.settle();
    assert!(model.imbalance() < 1.05 && model.moved_bytes == 0);
}

#[test]
fn a_group_without_a_majority_is_left_alone() {
    let mut model = Model::sharded(5);
    let before = model.holders(1);
    for node in &before[..2] {
        model.lose(*node);
    }
    model.settle();
    assert_eq!(model.holders(1), before);
}

#[test]
fn copies_are_spread_over_zones() {
    let mut model = Model::sharded(6).fill(MIB / 16);
    model.zones = (1..=6_u64).map(|id| (NodeId(id), format!("rack{}", id.div_ceil(2)))).collect();
    for _ in 0..2 {
        model.settle();
        for plan in model.map.groups.values() {
            let zones: BTreeSet<_> = holders(plan).map(|node| &model.zones[&node]).collect();
            assert_eq!(zones.len(), 3);
        }
        assert!(!model.lost.is_empty() || model.imbalance() < 1.1);
        model.lose(1);
    }
}

#[test]
fn data_follows_the_sizes_of_the_disks_and_then_stays() {
    for sizes in [
        &[400, 400, 400, 60, 60][..],
        &[200, 100, 200, 100, 200, 100],
        &[900, 40, 900, 900],
        &[100; 5],
    ] {
        let mut model = Model::sharded(sizes.len() as u64).fill(MIB / 16);
        model.disk_bytes = (1..).map(NodeId).zip(sizes.iter().map(|size| size << 30)).collect();
        model.settle();

        let even = 3.0 * model.bytes(&SlotSet::all()) as f64 / sizes.iter().sum::<u64>() as f64;
        for (node, size) in (1..).map(NodeId).zip(sizes) {
            let groups = model.map.placements_on(node);
            let held: u64 = groups.map(|(group, _)| model.bytes(&model.slots(group))).sum();
            let fill = held as f64 / *size as f64 / even;
            assert!(fill < 1.35, "node {node} of {sizes:?} has {fill} times its share");
        }

        model.disk_bytes.insert(NodeId(1), (sizes[0] << 30) / 100 * 102);
        assert_eq!(model.settle(), [], "{sizes:?}");
    }
}

#[test]
fn the_group_of_a_tiny_disk_still_gets_slots() {
    let mut model = Model::sharded(3);
    model.disk_bytes = (1..).map(NodeId).zip([1 << 40, 1 << 40, 1 << 40, 1 << 30]).collect();
    model.add(NodeEntry::default());
    model.settle();
    assert!(!model.slots(GroupId(4)).is_empty());
}

#[test]
fn groups_stay_equal_if_the_small_disk_must_hold_them_all() {
    let mut model = Model::sharded(3).fill(MIB / 16);
    model.disk_bytes = (1..).map(NodeId).zip([1 << 40, 1 << 40, 1 << 30]).collect();
    assert_eq!(model.settle(), []);
}

#[test]
fn an_ordinary_cluster_changes_only_when_a_node_is_drained() {
    let mut model = Model::new(ClusterMap::founding(&numbered(5)));
    model.add(NodeEntry::default());
    model.lose(2);
    assert_eq!(model.settle(), []);
    model.drain(2).unwrap();
    model.settle();
    assert_eq!((model.holders(1), model.map.nodes.len()), (vec![1, 3, 4, 5], 5));
}

#[test]
fn proxies_get_nothing_and_witnesses_only_fill_a_gap() {
    let nodes = NodeList::parse_peers(1, "1=a:1,2=b:1,3=c:1+witness").unwrap();
    let mut model = Model::new(ClusterMap::founding_sharded(&nodes, 3));
    let proxy = model.add(NodeEntry { is_proxy: true, ..NodeEntry::default() });
    assert_eq!(model.settle(), []);
    model.add(NodeEntry::default());
    model.settle();
    assert!((1..=3).all(|group| model.holders(group) == [1, 2, 5]));
    assert_eq!(model.map.replica_count(proxy), 0);
}

#[test]
fn a_database_stays_on_its_nodes_and_keeps_its_last_copy() {
    let mut model = Model::sharded(5);

    // The new database is group 6, with one copy.
    model.create(1, [3, 4, 5]);
    for _ in 0..2 {
        model.drain(model.holders(6)[0]).unwrap();
        model.settle();
    }
    let [last] = model.holders(6)[..] else { panic!("there is one copy") };
    assert!(last >= 3 && model.map.nodes.len() == 3);
    let refused = model.drain(last).unwrap_err().to_string();
    assert!(refused.contains("last copy of database orders"), "{refused}");
}

#[test]
fn a_database_with_its_own_nodes_regains_a_copy_when_one_is_replaced() {
    for adds_first in [true, false] {
        let mut model = Model::sharded(3);
        model.create(3, [1, 2, 3]);
        model.lose(3);
        for adds in [adds_first, !adds_first] {
            if adds {
                model.add(NodeEntry::default());
            } else {
                model.drain(3).unwrap();
            }
            model.settle();
        }
        assert_eq!(model.holders(4), [1, 2, 4]);
    }
}

#[test]
fn the_groups_of_a_restored_node_spread_over_the_nodes_that_join() {
    // Imitate a restore: one node starts as the only member of three groups.
    let mut model = Model { groups_per_node: 3, ..Model::sharded(1).fill(MIB / 16) };
    model.settle();
    model.groups_per_node = 1;
    for _ in 0..2 {
        model.add(NodeEntry::default());
        model.settle();
    }
    assert!(model.imbalance() < 1.05 && model.map.groups.len() == 3);
}

#[test]
fn slots_that_an_operator_assigns_move_only_to_drain_a_node() {
    let mut model = Model::sharded(3).fill(MIB / 16);
    let name = DEFAULT_DATABASE.to_owned();
    model.change(MapChange::Database(DatabaseChange::SetBalanced { name, is_balanced: false }));
    let slots = &mut model.map.databases.get_mut(DEFAULT_DATABASE).unwrap().slots;
    slots.assign(&SlotSet::range(0..=9999), GroupId(1));
    let node = model.add(NodeEntry::default());
    assert_eq!(model.settle(), []);

    model.drain(2).unwrap();
    model.settle();
    assert_eq!((model.slots(GroupId(1)).len(), model.slots(GroupId(3)).len()), (10_000, 6384));
    assert_eq!(
        (model.holders(1), model.map.own_group(DEFAULT_DATABASE, node)),
        (vec![1, 3, 4], None)
    );
}

#[test]
fn a_follower_keeps_its_replica_and_takes_over_from_a_lost_primary() {
    let mut model = Model::sharded(3);
    let node = model.add(NodeEntry::default());
    let primary = NodeId(1);
    model.change(MapChange::Role(RoleChange::Replicate { node, primary }));
    model.settle();
    assert!(matches!(model.holders(1)[..], [1, _, 4]) && model.map.groups.len() == 3);
    model.lose(1);
    assert_eq!(model.settle()[0], Step::Promote { node, primary });
    assert_eq!(model.map.own_group(DEFAULT_DATABASE, node), Some(GroupId(1)));
}

#[test]
fn a_manual_transfer_of_leadership_moves_no_data() {
    let mut model = Model::sharded(3);
    let instead_of = Some(NodeId(1));
    model.change(MapChange::PreferLeader { group: GroupId(1), node: NodeId(2), instead_of });
    assert_eq!(model.settle(), []);
}

#[test]
fn a_huge_slot_ends_up_alone_and_can_still_be_drained() {
    let mut model = Model::sharded(4).fill(MIB / 64);
    model.slot_bytes[0] = 8 << 30;
    model.settle();
    assert_eq!(model.slots(GroupId(1)), SlotSet::range(0..=0));
    model.drain(1).unwrap();
    model.settle();
    assert_eq!(model.map.nodes.len(), 3);
}

#[test]
fn progress_is_reported_until_nothing_is_left_to_do() {
    let mut model = Model::sharded(3);
    let node = model.add(NodeEntry::default());
    let describe = |model: &mut Model| {
        let seen = model.observe();
        progress(&model.map, &seen, &model.down, 1, node)
    };
    model.down.insert(node);
    assert_eq!(
        describe(&mut model).unwrap(),
        "node 4: slots 0, replicas 0; node 4 does not answer"
    );
    model.down.clear();

    // First the node joins, and then it is removed.
    for _ in 0..2 {
        while describe(&mut model).is_some() {
            assert!(model.round());
        }
        assert!(!model.round());
        model.change(MapChange::RemoveMember { node, is_forced: false });
    }
    assert!(!model.map.nodes.contains_key(&node));
}

#[test]
fn a_step_from_an_older_version_has_no_effect() {
    let mut model = Model::sharded(3);
    let version = model.map.version;
    model.add(NodeEntry::default());
    let step = Step::SetZone(NodeId(1), "rack".into());
    assert_eq!(model.map.apply(&MapChange::Planned { version, step }), Ok(None));
}

#[test]
fn random_changes_that_overlap_end_in_balance() {
    for seed in 0..8 {
        println!("seed {seed}");
        let groups_per_node = 1 + usize::from(seed % 4 == 3);
        let mut model = Model { random: seed, groups_per_node, ..Model::sharded(5) };
        for _ in 0..8 {
            let node = 1 + model.draw(model.map.last_node);
            match model.draw(4) {
                0 => _ = model.add(NodeEntry::default()),
                1 => _ = model.drain(node),
                2 if model.down.is_empty() => model.lose(node),
                _ => (model.down, model.lost) = Default::default(),
            }
            for _ in 0..model.draw(4) {
                model.round();
            }
        }
        (model.down, model.lost) = Default::default();
        model.settle();
        assert!(model.map.nodes.values().all(|node| !node.is_draining));
        model.slot_bytes = vec![1; usize::from(SLOT_COUNT)];
        assert!(model.imbalance() < 1.2, "{}", model.imbalance());
    }
}
