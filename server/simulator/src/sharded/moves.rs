//! Plays the operator and the cluster map, and drives the slot manager of each leader.

use std::sync::Arc;

use easy_ext::ext;
use strandline_redis::moves::{Action, SlotManager};
use strandline_redis::slots::{Answer, HeldRule};
use strandline_replication::ReplicaId;
use strandline_replication::cluster::{ClusterMap, DEFAULT_DATABASE, MapChange, SlotSet};
use strandline_simulation::world::time::MILLISECOND;
use strandline_simulation::world::violation::CheckResult;

use super::clients::{ShardClients, register_slot};
use super::replicas::{Origin, ShardReplicas};
use super::spreading::SpreadOperator;
use super::{Event, GROUPS, Place, Process, ShardedRun, World};

/// A manager gives up waiting for a reply after this long. The proposal may still be applied.
const REPLY_TIMEOUT: u64 = 150 * MILLISECOND;
/// The probability, per thousand, that a step of a move brings a fault on one of its parties.
const STRIKE_CHANCE: u32 = 35;
/// The probability, per thousand, that the operator's next move is a promised one.
const PROMISE_CHANCE: u32 = 300;

#[ext(SlotMoves)]
pub(super) impl World {
    /// Starts or cancels a move. A move has the slots around a register, so that it also has empty
    /// ones and splits ranges.
    fn operate(&mut self) {
        self.queue.after(self.random.below(120 * MILLISECOND), Event::Operator);
        let map = self.newest_map().clone();
        let ids: Vec<u64> = map.moves().map(|order| order.id).collect();
        if !ids.is_empty() && self.random.chance(100) {
            let id = self.pick(&ids);
            return self.change_map(&MapChange::CancelMove(id));
        }
        let table = &map.databases[DEFAULT_DATABASE].slots;
        let chosen = [(); 2].map(|()| register_slot(&map, self.pick_register()));
        let from = table.owner(chosen[0]).expect("every slot has a group");
        let around = chosen.map(|slot| slot.saturating_sub(1)..=slot + 1);
        let slots = SlotSet::from_ranges(around).intersection(&table.slots_of(from));
        let others: Vec<_> = GROUPS.into_iter().filter(|group| *group != from).collect();
        let to = self.pick(&others);
        if self.random.chance(PROMISE_CHANCE) {
            // As with `redis-cli`, further slots arrive one by one while the first is moving.
            for slot in slots.iter() {
                let promise =
                    MapChange::PromiseMove { slots: SlotSet::range(slot..=slot), from, to };
                self.queue.after(self.random.below(30 * MILLISECOND), Event::ChangeMap(promise));
            }
        } else {
            self.change_map(&MapChange::StartMove { slots, from, to });
        }
        if self.random.chance(100) {
            let cancel = MapChange::CancelMove(map.version + 1);
            self.queue.after(self.random.below(30 * MILLISECOND), Event::ChangeMap(cancel));
        }
    }

    fn change_map(&mut self, change: &MapChange) {
        let Ok(Some(map)) = self.newest_map().apply(change) else { return };
        self.trace(|| format!("map {}: {change:?}", map.version));
        match change {
            MapChange::EndMove { has_moved: true, .. } => self.stats.slot_moves += 1,
            MapChange::EndMove { .. } => self.stats.slot_moves_cancelled += 1,
            _ => {}
        }
        self.track_promises(change, &map);
        self.create_groups(&map);
        let map = Arc::new(map);
        for &node in self.hosts() {
            let most = if self.random.chance(100) { 300 * MILLISECOND } else { 2 * MILLISECOND };
            self.queue.after(self.random.below(most), Event::LearnMap(node, map.clone()));
        }
        self.state.maps.push(map);
    }

    /// Notes the slots that `change` has promised, and forgets those that have arrived in `map` or
    /// whose move the operator has cancelled.
    fn track_promises(&mut self, change: &MapChange, map: &ClusterMap) {
        match change {
            MapChange::PromiseMove { slots, to, .. } => {
                self.state.promises.extend(slots.iter().map(|slot| (slot, *to)));
            }
            MapChange::CancelMove(id) => {
                for order in map.moves().filter(|order| order.id == *id) {
                    self.state.promises.retain(|(slot, _)| !order.slots.contains(*slot));
                }
            }
            _ => {}
        }

        let table = &map.databases[DEFAULT_DATABASE].slots;
        self.state.promises.retain(|(slot, to)| table.owner(*slot) != Some(*to));
    }

    fn learn_map(&mut self, node: ReplicaId, map: Arc<ClusterMap>) {
        if map.version > self.state.known_maps[&node].version {
            self.delete_replicas(node, &map);
            self.state.known_maps.insert(node, map);
        }
    }

    /// Starts a manager on a replica that has become the leader, and drops that of a former one.
    /// Returns whether it leads.
    fn follow_leadership(&mut self, place: Place) -> bool {
        let token = self.next_serial();
        let Some(Process { group, program, .. }) = self.process_mut(place) else { return false };
        let is_leader = group.is_leader();
        if !is_leader {
            program.local.manager = None;
        } else if program.local.manager.is_none() {
            let manager = SlotManager::new(place.0, program.redis.clone(), token);
            program.local.manager = Some((manager, token));
            self.queue.after(0, Event::Manage { place, token });
        }
        is_leader
    }

    fn answer_manager(&mut self, place: Place, token: u64, reply: Option<&[u8]>) -> CheckResult {
        let manager = self.local(place).and_then(|local| local.manager.as_mut());
        let Some((manager, _)) = manager.filter(|(_, awaited)| *awaited == token) else {
            return Ok(());
        };
        manager.answered(reply);
        self.trace(|| format!("{place} gets {:?}", reply.map(Answer::decode)));

        // A relocation of a few slices would otherwise end before anything else could happen.
        let ledger = self.process(place).expect("it runs").program.redis.published.ledger();
        if ledger.held_rules().iter().any(HeldRule::is_relocating) {
            self.queue.after(self.random.below(40 * MILLISECOND), Event::Manage { place, token });
            return Ok(());
        }
        self.manage(place, token)
    }

    fn manage(&mut self, place: Place, awaited: u64) -> CheckResult {
        let token = self.next_serial();
        let now_ms = self.nodes[&place].group_time_ms(self.queue.now());
        let map = self.state.known_maps[&place.1].clone();
        let Some(Process { group, program, .. }) = self.process_mut(place) else { return Ok(()) };
        let manager = program.local.manager.as_mut().filter(|(_, current)| *current == awaited);
        let Some((manager, current)) = manager else { return Ok(()) };
        *current = token;

        let pause = match manager.next(&map, group.replica().engine(), now_ms, 1 << 20) {
            Err(error) => return self.stops(place, &error.into()),
            Ok(Action::Propose(group, entry)) => {
                let (to, origin) = (self.any_place(group), Origin::Manager { place, token });
                self.trace(|| format!("{place} proposes {} bytes to {to}", entry.len()));
                let proposal = Event::Proposal { to, entry: entry.to_vec(), origin };
                self.send_event(place.1, to.1, proposal);
                self.queue.after(REPLY_TIMEOUT, Event::Reply { origin, reply: None });
                if self.has_faults && map.version > 1 && self.random.chance(STRIKE_CHANCE) {
                    let victim = self.pick(&[place.1, to.1]);
                    self.strike_at(victim);
                }
                return Ok(());
            }
            Ok(Action::ChangeMap(change)) => {
                if matches!(change, MapChange::FollowHome { .. }) {
                    self.repeat_later(change.clone());
                }
                self.queue.after(self.random.below(3 * MILLISECOND), Event::ChangeMap(change));
                5 * MILLISECOND
            }
            Ok(Action::Wait(ms)) => ms * MILLISECOND,
            Ok(Action::Idle) => 10 * MILLISECOND,
        };
        self.queue.after(pause, Event::Manage { place, token });
        Ok(())
    }
}
