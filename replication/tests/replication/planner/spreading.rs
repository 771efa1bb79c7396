//! Spreads and gathers prefixes in the model.
//!
//! An *ordinary* cluster keeps all keys in one group, the *home*. To *spread* a prefix gives its
//! keys a *block* of slots, which the planner divides among new groups. To *gather* it moves them
//! back. With the delimiter `until`, all keys of one job queue share a slot. `Model::settle` runs
//! the planner until it has nothing left to do.

use strandline_replication::cluster::nodes::NodeInfo;
use strandline_replication::cluster::planner::POSTPONED;
use strandline_replication::cluster::{Rule, RuleChange, RuleStage, RuleStep, Rules};

use super::*;

const HOME: GroupId = GroupId::FIRST;

impl Model {
    fn ordinary(count: u64) -> Model {
        let slot_bytes = vec![0; usize::from(SLOT_COUNT)];
        Model { slot_bytes, ..Model::new(ClusterMap::founding(&numbered(count))) }
    }

    fn rules(&self) -> &Rules {
        &self.map.databases[DEFAULT_DATABASE].rules
    }

    fn step_rule(&mut self, prefix: &str, step: RuleStep) {
        let database = DEFAULT_DATABASE.to_owned();
        let seen = self.map.version;
        self.change(MapChange::Rule(RuleChange { database, prefix: prefix.into(), seen, step }));
    }

    /// Releases a prefix, whose slots get random sizes below `bytes_max`, and returns its block.
    fn spread(&mut self, prefix: &str, until: &str, bytes_max: u64) -> SlotSet {
        self.step_rule(prefix, RuleStep::Try { until: until.into(), splits: false });
        self.step_rule(prefix, RuleStep::Relocate { copies_large: false });
        self.step_rule(prefix, RuleStep::Release { copies: 3 });

        let block = self.rules().named(prefix.as_bytes()).unwrap().slots();
        for slot in block.iter() {
            self.slot_bytes[usize::from(slot)] = self.draw(bytes_max);
        }
        block
    }

    /// Settles, reports in the home's place that the returning blocks have arrived, and settles
    /// again.
    fn settle_with_home(&mut self) {
        self.settle();
        let mut held = self.rules().clone();
        for Rule { stage, .. } in &mut held.list {
            if *stage == RuleStage::Returning {
                *stage = RuleStage::Together;
            }
        }
        self.change(MapChange::FollowHome { database: DEFAULT_DATABASE.into(), held });
        self.settle();
    }

    fn join(&mut self) {
        let id = self.map.last_node + 1;
        self.change(MapChange::AddMember(
            NodeInfo::parse_peer(&format!("{id}=new{id}:1")).unwrap(),
        ));
    }

    /// Checks that the home has none of the block, and that the other groups share it evenly.
    fn assert_even(&self, block: &SlotSet) {
        let part = |group: GroupId| self.bytes(&self.slots(group).intersection(block));
        let others = self.map.groups.keys().filter(|group| **group != HOME);
        let parts: Vec<u64> = others.map(|group| part(*group)).collect();

        assert!(self.slots(HOME).is_disjoint(block));
        assert_eq!(parts.len(), self.map.nodes.len() * self.groups_per_node);
        assert!(10 * parts.iter().max().unwrap() < 12 * parts.iter().min().unwrap(), "{parts:?}");
    }

    /// Checks that the cluster is as if nothing had ever been spread.
    fn assert_ordinary(&self) {
        let nodes: Vec<u64> = self.map.nodes.keys().map(|node| node.0).collect();
        let database = &self.map.databases[DEFAULT_DATABASE];

        assert!(!database.is_divided() && database.moves.is_empty(), "{database:?}");
        assert_eq!((self.map.groups.len(), self.slots(HOME)), (1, SlotSet::all()));
        assert_eq!((usize::from(database.copies), self.holders(HOME.0)), (nodes.len(), nodes));
    }
}

#[test]
fn each_of_six_nodes_ends_with_less_than_60_percent_of_the_data() {
    for (first, joins_first) in [(1, false), (1, true), (3, false), (3, true)] {
        let mut model = Model::ordinary(first);
        let grow = |model: &mut Model| {
            while model.map.nodes.len() < 6 {
                model.join();
                model.settle();
            }
        };
        if joins_first {
            grow(&mut model);
        }

        let block = model.spread("sess:", "", MIB);
        model.slot_bytes[0] = model.bytes(&block) / 20;
        model.settle();
        grow(&mut model);

        model.assert_even(&block);
        assert!(model.imbalance() < 1.25, "{}", model.imbalance());
        assert_eq!(model.holders(HOME.0), [1, 2, 3], "the oldest nodes keep the home");
        for node in model.map.nodes.keys() {
            let groups = model.map.placements_on(*node);
            let held: u64 = groups.map(|(group, _)| model.bytes(&model.slots(group))).sum();
            assert!(10 * held < 6 * model.bytes(&SlotSet::all()), "node {node} of {first}");
        }
    }
}

#[test]
fn one_node_spreads_a_prefix_over_several_groups() {
    let mut model = Model { groups_per_node: 4, ..Model::ordinary(1) };
    let block = model.spread("sess:", "", MIB);
    model.settle();
    model.assert_even(&block);
}

#[test]
fn two_queues_get_different_leaders() {
    let layouts = [[0, 1], [5, 900], [1022, 1023]];
    for (nodes, offsets) in [2, 3, 6].into_iter().flat_map(|nodes| layouts.map(|one| (nodes, one)))
    {
        for (bytes, are_new) in [(100, false), (100, true), (100 * MIB, false), (100 * MIB, true)] {
            let mut model = Model::ordinary(nodes);
            let start = model.spread("bull:", ":", 1).iter().next().unwrap();
            if are_new {
                model.settle();
            }

            let slots = offsets.map(|offset| start + offset);
            for slot in &slots {
                model.slot_bytes[usize::from(*slot)] = bytes;
            }
            model.settle();

            let table = &model.map.databases[DEFAULT_DATABASE].slots;
            let leader = |slot| model.map.groups[&table.owner(slot).unwrap()].preferred_leader;
            let [one, other] = slots.map(|slot| leader(slot).unwrap());
            assert_ne!(one, other, "{nodes} nodes, {offsets:?}, {bytes} bytes, new: {are_new}");
        }
    }
}

#[test]
fn a_few_queues_are_spread_in_a_few_moves() {
    for offsets in [&[0][..], &[500], &[1023], &[5, 900], &[300, 301, 700]] {
        let mut model = Model::ordinary(6);
        let start = model.spread("bull:", ":", 1).iter().next().unwrap();
        for offset in offsets {
            model.slot_bytes[usize::from(start + offset)] = 100;
        }

        let steps = model.settle();
        let moves = steps.iter().filter(|step| matches!(step, Step::MoveSlots { .. })).count();
        assert!(moves <= 24, "{moves} moves for {offsets:?}");
    }
}

#[test]
fn the_last_gather_restores_an_ordinary_cluster() {
    let mut model = Model::ordinary(5);
    let [first, second] = ["a:", "b:"].map(|prefix| model.spread(prefix, "", MIB));
    model.settle();
    model.assert_even(&first);

    model.step_rule("a:", RuleStep::Gather);
    model.settle_with_home();
    assert!(first.is_subset(&model.slots(HOME)) && model.holders(HOME.0).len() == 3);
    model.assert_even(&second);

    model.step_rule("b:", RuleStep::Gather);
    model.settle_with_home();
    model.assert_ordinary();

    model.join();
    assert_eq!(model.settle(), []);
    model.assert_ordinary();
}

#[test]
fn a_prefix_is_gathered_while_a_node_of_the_home_is_down() {
    let mut model = Model::ordinary(3);
    let block = model.spread("sess:", "", MIB);
    model.settle();

    model.down.insert(NodeId(2));
    model.step_rule("sess:", RuleStep::Gather);
    model.settle();
    assert!(block.is_subset(&model.slots(HOME)));
}

#[test]
fn a_node_of_a_spread_cluster_can_be_removed_or_lost() {
    let mut model = Model::ordinary(6);
    let block = model.spread("sess:", "", MIB);
    model.settle();

    // The first has a replica of the home, and the second has none.
    for node in [1, 6].map(NodeId) {
        model.change(MapChange::RemoveMember { node, is_forced: false });
        assert!(model.settle().contains(&Step::RemoveNode(node)));
        model.assert_even(&block);
        assert!(model.imbalance() < 1.2);
    }

    model.lose(2);
    model.settle();
    assert!(model.imbalance() < 1.2 && model.holders(HOME.0) == [3, 4, 5]);
}

/// The model fails a planner that does not stop.
#[test]
fn spreads_and_gathers_that_overlap_with_changes_of_nodes_come_to_an_end() {
    for seed in 0..40 {
        println!("seed {seed}");
        let groups_per_node = 1 + usize::from(seed % 4 == 3);
        let mut model = Model { random: seed, groups_per_node, ..Model::ordinary(4) };
        for _ in 0..10 {
            let node = NodeId(1 + model.draw(model.map.last_node));
            let (prefix, until) = [("a:", ""), ("b:", ":")][model.draw(2) as usize];
            match model.draw(8) {
                0 => model.join(),
                1 => _ = model.try_change(&MapChange::RemoveMember { node, is_forced: false }),
                2 if model.down.is_empty() => model.lose(node.0),
                2 | 3 => (model.down, model.lost) = Default::default(),
                4 if model.rules().named(prefix.as_bytes()).is_some() => {
                    model.step_rule(prefix, RuleStep::Gather);
                }
                _ => _ = model.spread(prefix, until, 64 << 10),
            }
            for _ in 0..model.draw(6) {
                model.round();
            }
        }

        (model.down, model.lost) = Default::default();
        model.settle_with_home();
        assert!(model.map.nodes.values().all(|node| !node.is_draining));
        for rule in model.rules().list.clone() {
            assert_eq!(model.slots(HOME).is_disjoint(&rule.slots()), rule.stage.is_apart());
            model.step_rule(&String::from_utf8(rule.prefix).unwrap(), RuleStep::Gather);
        }

        model.settle_with_home();
        model.assert_ordinary();
    }
}

/// Regression: `cluster spread` succeeded once the group of a new node had its first slots.
#[test]
fn a_node_that_is_down_is_awaited_only_while_a_prefix_is_uneven() {
    let mut model = Model::ordinary(3);
    let block = model.spread("s:", "", MIB);
    model.settle();
    model.join();

    // Group 5 belongs to the new node 4. Stop as soon as it has its first slots.
    while !model.map.groups.contains_key(&GroupId(5)) || model.slots(GroupId(5)).is_empty() {
        assert!(model.round());
    }

    let describe_without_new_node = |model: &mut Model| {
        model.down.insert(NodeId(4));
        model.settle();
        let seen = model.observe();
        progress(&model.map, &seen, &std::mem::take(&mut model.down), 1, NodeId(1))
    };
    let left = describe_without_new_node(&mut model).unwrap();
    assert!(left.ends_with(&format!("waiting for node 4, {POSTPONED}")), "{left}");

    model.settle();
    model.assert_even(&block);
    assert_eq!(describe_without_new_node(&mut model), None);
}
