//! Spreads and gathers prefixes, for the profile `spread`.
//!
//! An ordinary cluster of three nodes starts with one group. The operator takes three prefixes
//! through their stages, without waiting for the home, and its steps can be late or repeated. The
//! real planner creates the groups and moves the slots. Each group has a replica on every node, so
//! no replica moves.
//!
//! The first prefix has the registers and the Redis workloads. The other two have few keys and lose
//! them often, so that their rules are removed and their blocks are used again.
//!
//! | module | purpose |
//! |---|---|
//! | `clients` | renames collections between the prefixes, and scans all keys |
//! | `checks` | the invariants of the rules |

pub(super) mod checks;
pub(super) mod clients;

use std::collections::BTreeMap;
use std::sync::Arc;

use easy_ext::ext;
use strandline_engine::{GroupId, Index};
use strandline_redis::slots::{Ledger, SlotChange};
use strandline_replication::ReplicaId;
use strandline_replication::cluster::planner::{self, GroupReport, Observations};
use strandline_replication::cluster::{
    ClusterMap, DEFAULT_DATABASE, MapChange, RULES_MAX, Rule, RuleChange, RuleStage, RuleStep,
    Rules, SlotSet,
};
use strandline_replication::group::NodeId;
use strandline_simulation::driver::options::node_list;
use strandline_simulation::world::time::{MILLISECOND, SECOND};
use strandline_simulation::world::violation::CheckResult;

pub(crate) use self::clients::Call;
use self::clients::{Clients, SpreadClients};
use super::checks::ShardChecks;
use super::moves::SlotMoves;
use super::replicas::ShardReplicas;
use super::{FAULTS, Place, Process, ShardedRun, World};
use crate::redis::RedisProposals;

const HOME: GroupId = GroupId::FIRST;
const PREFIXES: [&str; 3] = ["{", "a:", "b:"];
/// The time with faults, in which a prefix can be spread and gathered several times.
const DURATION: u64 = 3 * SECOND;
const PLANNER_PERIOD: u64 = 10 * MILLISECOND;

#[derive(Debug)]
pub(crate) enum Event {
    Operator,
    /// A request about the rules reaches the map, unless the faults have ended.
    Request(MapChange),
    Planner,
    /// The home gets a slot change that it must not follow.
    StrayChange,
    Rename,
    Scan,
}

impl From<Event> for super::Event {
    fn from(event: Event) -> Self {
        super::Event::Spreading(event)
    }
}

#[derive(Default)]
pub(super) struct Spreading {
    /// The ledger of each group, at the highest index at which a replica has changed it.
    ledgers: BTreeMap<GroupId, (Index, Arc<Ledger>)>,
    /// The prefix that has last had each block.
    users: BTreeMap<u16, Vec<u8>>,
    clients: Clients,
}

#[ext(SpreadOperator)]
pub(super) impl World {
    /// Goes through the phases of a run. The state is checked as the operator has left it, and
    /// again when all prefixes have been gathered.
    fn spread_and_gather(&mut self) -> CheckResult {
        let map = ClusterMap::founding(&node_list(self.hosts()[0], 3, &self.swarm));
        self.create_groups(&map);
        self.begin_with(map);
        self.run_until(FAULTS.0)?;
        self.load()?;

        self.start_clients_and_faults(Event::Operator.into());
        for event in [Event::Planner, Event::StrayChange, Event::Rename, Event::Scan] {
            self.schedule(0, event);
        }
        self.run_until(self.queue.now().after(DURATION))?;
        self.settle_and_check()?;

        for prefix in PREFIXES {
            self.change_map(&self.request(prefix, RuleStep::Gather));
        }
        self.settle_and_check()
    }

    fn settle_and_check(&mut self) -> CheckResult {
        self.settle(|world| world.unsettled().or_else(|| world.unsettled_rules()))?;
        self.check_final_keys()?;
        self.check_final_state()
    }

    fn handle_spreading(&mut self, event: Event) -> CheckResult {
        match event {
            Event::Planner => self.plan(),
            _ if !self.has_faults => {}
            Event::Operator => self.change_rule(),
            Event::Request(change) => self.change_map(&change),
            Event::StrayChange => self.send_stray_change()?,
            Event::Rename => self.rename()?,
            Event::Scan => self.scan()?,
        }
        Ok(())
    }

    fn schedule(&mut self, delay: u64, event: Event) {
        self.queue.after(delay, super::Event::from(event));
    }

    /// Schedules an event at a random time within `most` microseconds.
    fn schedule_within(&mut self, most: u64, event: Event) {
        let delay = self.random.below(most);
        self.schedule(delay, event);
    }

    fn rules(&self) -> &Rules {
        &self.newest_map().databases[DEFAULT_DATABASE].rules
    }

    fn request(&self, prefix: &str, step: RuleStep) -> MapChange {
        let database = DEFAULT_DATABASE.to_owned();
        let seen = self.newest_map().version;
        MapChange::Rule(RuleChange { database, prefix: prefix.into(), seen, step })
    }

    /// Takes one prefix a step further, or back.
    fn change_rule(&mut self) {
        self.schedule_within(40 * MILLISECOND, Event::Operator);
        let prefix = self.pick(&PREFIXES);
        let Some(step) = self.choose_step(prefix) else { return };

        let change = self.request(prefix, step);
        self.repeat_later(change.clone());
        self.schedule_within(3 * MILLISECOND, Event::Request(change));
    }

    fn choose_step(&mut self, prefix: &str) -> Option<RuleStep> {
        let Some(rule) = self.rules().named(prefix.as_bytes()).cloned() else {
            let is_by_field = prefix != PREFIXES[0] && self.random.chance(500);
            let until = if is_by_field { b":".to_vec() } else { Vec::new() };

            // A block should rather go to another prefix than the last time.
            let is_free = |block: &u16| self.rules().list.iter().all(|rule| rule.block != *block);
            let last = (1..).find(is_free).and_then(|block| self.state.spreading.users.get(&block));
            let chance = if last.is_some_and(|last| last == prefix.as_bytes()) { 30 } else { 400 };
            return self.random.chance(chance).then_some(RuleStep::Try { until, splits: false });
        };

        let table = &self.newest_map().databases[DEFAULT_DATABASE].slots;
        let has_left = table.slots_of(HOME).is_disjoint(&rule.slots());
        let again = RuleStep::Try { until: rule.until, splits: false };
        Some(match (rule.stage, self.random.below(100)) {
            (RuleStage::Trial | RuleStage::Relocating, 0..15) => RuleStep::Gather,
            (RuleStage::Trial, _) => RuleStep::Relocate { copies_large: false },
            (RuleStage::Relocating, _) => RuleStep::Release { copies: 3 },
            (RuleStage::Apart, 0..5) => RuleStep::Gather,
            (RuleStage::Apart, 5..40) if has_left => RuleStep::Gather,
            (RuleStage::Returning, 0..4) | (RuleStage::Together, 0..20) => again,
            _ => return None,
        })
    }

    /// Sometimes sends a copy of a request, which arrives after later ones.
    fn repeat_later(&mut self, change: MapChange) {
        if self.has_faults && self.random.chance(200) {
            self.schedule_within(500 * MILLISECOND, Event::Request(change));
        }
    }

    /// Sends the home the rules of an old map, or a move of slots that no rule has released.
    fn send_stray_change(&mut self) -> CheckResult {
        self.schedule_within(200 * MILLISECOND, Event::StrayChange);
        let old = &self.state.maps[self.random.index(self.state.maps.len())];
        let rules = old.databases[DEFAULT_DATABASE].rules.clone();

        let begin = |slots| SlotChange::Begin { id: u64::MAX, slots, mover: 1 };
        let change = match self.random.below(6) {
            0 => begin(SlotSet::range(0..=0)),
            1 => begin(Rule::new(b"", b"", RULES_MAX).slots()),
            2 => SlotChange::Relocate,
            _ => SlotChange::Follow(rules),
        };
        let home = self.any_place(HOME);
        self.propose_unwatched(home, vec![change.encode(0)])
    }

    /// Runs the planner on some node, whose map may be old.
    fn plan(&mut self) {
        self.schedule(PLANNER_PERIOD, Event::Planner);
        let map = self.some_map();
        let Some(step) = planner::next_step(&map, &self.observe(), 1) else { return };

        let change = MapChange::Planned { version: map.version, step };
        self.queue.after(self.random.below(3 * MILLISECOND), super::Event::ChangeMap(change));
    }

    /// Returns the map that a random node knows.
    fn some_map(&mut self) -> Arc<ClusterMap> {
        let node = self.pick(self.hosts());
        self.state.known_maps[&node].clone()
    }

    fn observe(&self) -> Observations {
        let hosts = self.processes_of(HOME).map(|(place, _)| NodeId::hosting(place.1));
        let running = hosts.map(|node| (node, String::new())).collect();
        let report = |group: &GroupId| {
            let usages = self.leader_of(*group)?.1.program.redis.slots.usages();
            let slot_bytes = usages.into_iter().map(|(slot, usage)| (slot, usage.bytes)).collect();
            let voters = self.hosts().iter().copied().collect();
            Some((*group, GroupReport { voters, slot_bytes }))
        };
        let groups = self.newest_map().groups.keys().filter_map(report).collect();
        Observations { running, groups, ..Observations::default() }
    }

    fn leader_of(&self, group: GroupId) -> Option<(Place, &Process)> {
        self.processes_of(group).find(|(_, process)| process.program.local.manager.is_some())
    }

    /// Starts the replicas of the groups that are new in `map`.
    fn create_groups(&mut self, map: &ClusterMap) {
        for (group, plan) in &map.groups {
            if self.replicas_of(*group).is_empty() {
                for host in &plan.founders {
                    self.add_node(Place(*group, *host), 0);
                }
            }
        }
    }

    /// Ends the replicas on a node whose groups have been deleted in `map`.
    fn delete_replicas(&mut self, node: ReplicaId, map: &ClusterMap) {
        for (Place(group, host), replica) in &mut self.nodes {
            if *host == node && group.0 <= map.last_group && !map.groups.contains_key(group) {
                replica.lose();
            }
        }
    }

    /// Returns the first reason why the rules have not reached the stages that the map wants.
    fn unsettled_rules(&self) -> Option<String> {
        let map = self.newest_map();
        if let Some(step) = planner::next_step(map, &self.observe(), 1) {
            return Some(format!("the planner wants to {step}"));
        }

        let wanted = self.rules();
        let ledger = self.leader_of(HOME)?.1.program.redis.published.ledger();
        let held = ledger.held_rules();
        let is_reached = |rule: &Rule| {
            rule.stage != RuleStage::Returning
                && held.iter().any(|own| own.rule == *rule && !own.is_relocating())
        };
        let is_done = held.len() == wanted.list.len()
            && wanted.list.iter().all(is_reached)
            && (wanted.is_any_apart() || map.groups.len() == 1);
        (!is_done).then(|| format!("the map has {wanted:?}, but the home has {held:?}"))
    }
}
