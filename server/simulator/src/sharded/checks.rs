//! The properties of a sharded database, apart from linearizability.

use std::collections::BTreeSet;

use easy_ext::ext;
use strandline_engine::{GroupId, Range, Read};
use strandline_redis::encoding::head::Head;
use strandline_redis::encoding::number::split_ordered;
use strandline_redis::encoding::{DATA, ELEMENTS, EXPIRY, key};
use strandline_redis::slots::{Stage, Usage};
use strandline_replication::cluster::{DEFAULT_DATABASE, SlotSet};
use strandline_simulation::world::violation::{CheckResult, Checker, Violation, ensure};

use super::clients::{BULK_KEY, REGISTERS, RegisterReads, ShardClients, register_slot};
use super::{Place, Process, ShardedRun, World, unreadable};
use crate::redis::RedisProposals;
use crate::redis::bank::BankWorkload;
use crate::redis::news::NewsWorkload;
use crate::simulation::workload::history::{CallKind, CallResult};

#[ext(ShardChecks)]
pub(super) impl World {
    /// Checks that no slot is open in two groups, if the replica's slots have changed.
    fn check_open_slots(&mut self, place: Place) -> CheckResult {
        let Some(process) = self.process_mut(place) else { return Ok(()) };
        let moves = process.program.redis.directory.moves();
        if std::mem::replace(&mut process.program.local.checked_moves, moves) == moves {
            return Ok(());
        }
        let (index, open) =
            (process.engine().applied(), process.program.redis.published.ledger().open().clone());
        if self.state.open.get(&place.0).is_some_and(|(newest, _)| *newest >= index) {
            return Ok(());
        }
        self.trace(|| format!("group {} has {open} open at index {index}", place.0));
        for (other, (_, slots)) in self.state.open.iter().filter(|(other, _)| **other != place.0) {
            let both = slots.intersection(&open);
            ensure!(both.is_empty(), Ownership, "slots {both} are open on {place} and in {other}");
        }
        self.state.open.insert(place.0, (index, open));
        Ok(())
    }

    fn processes_of(&self, group: GroupId) -> impl Iterator<Item = (Place, &Process)> {
        self.replicas_of(group).into_iter().filter_map(|place| Some((place, self.process(place)?)))
    }

    /// Returns the first reason why the cluster has not come to rest.
    fn unsettled(&self) -> Option<String> {
        if let Some(order) = self.newest_map().moves().next() {
            return Some(format!("a move does not end: {order:?}"));
        }
        if self.nodes.values().any(|node| !node.is_up() && !node.is_lost) {
            return Some("a replica does not start".into());
        }
        if self.has_calls() {
            return Some("a call does not end".into());
        }
        for &group in self.newest_map().groups.keys() {
            // A manager starts a tick after the election, when the leader has its first entry.
            let leader = self
                .processes_of(group)
                .find(|(_, process)| process.program.local.manager.is_some());
            let Some((place, leader)) = leader else {
                return Some(format!("group {group} has no leader"));
            };
            let (last, ledger) =
                (leader.engine().log().last().0, leader.program.redis.published.ledger());
            let is_importing = ledger.incoming().values().any(|one| one.stage == Stage::Copying);
            if self.processes_of(group).any(|(_, process)| process.engine().applied().0 != last)
                || !self.is_spreading() && ledger.granted().is_empty()
            {
                return Some(format!("a replica of group {group} lags"));
            }
            if is_importing
                || ledger.first_stale().is_some()
                || leader.program.redis.directory.garbage() > 0
                || self.has_rows_to_reclaim(place)
            {
                return Some(format!("group {group} keeps the rows of a move: {ledger:?}"));
            }
        }
        None
    }

    /// Checks every replica against the map, and adds a last read of every register to the history.
    fn check_final_state(&mut self) -> CheckResult {
        if let Some((slot, to)) = self.state.promises.first() {
            let reason = format!("slot {slot} was promised to group {to}, but has not moved there");
            return Err(Violation::new(Checker::Ownership, reason));
        }

        let map = self.newest_map().clone();
        let table = &map.databases[DEFAULT_DATABASE].slots;
        let mut values = Vec::new();
        for &group in map.groups.keys() {
            let (slots, mut digests) = (table.slots_of(group), BTreeSet::new());
            for (place, process) in self.processes_of(group) {
                let failed = |error| unreadable(place, error);
                if let Some(fault) = find_fault(process, &slots).map_err(failed)? {
                    return Err(Violation::new(Checker::Ownership, format!("{place}: {fault}")));
                }
                digests.insert(process.engine().view().digest().map_err(failed)?);
                for key in (0..REGISTERS).filter(|key| slots.contains(register_slot(&map, *key))) {
                    let value = process.read_register(key);
                    values.push((key, value.map_err(|error| unreadable(place, error))?));
                }

                if self.state.bulk_len.is_some() && slots.contains(register_slot(&map, 0)) {
                    let len = process.read_number(&format!("hstrlen {BULK_KEY} 599"));
                    let len = len.map_err(|error| unreadable(place, error))?;
                    ensure!(len > 0, Durability, "the large hash is incomplete");
                }
                self.audit(place)?;
                self.check_long_list(place)?;
            }
            ensure!(digests.len() <= 1, Agreement, "the replicas of group {group} have other rows");
        }

        for (key, value) in values {
            let call = self.state.history.begin(0, 0, CallKind::Read { key });
            self.state.history.end(call, CallResult::Found(value));
        }
        Ok(())
    }
}

/// Checks that a replica at rest has exactly `slots` open, has rows only of the live keys in them,
/// and counts those keys correctly.
fn find_fault(process: &Process, slots: &SlotSet) -> strandline_engine::Result<Option<String>> {
    let (redis, view) = (&process.program.redis, process.engine().view());
    let ownership = redis.slots.owned();
    if ownership.open != *slots || !ownership.sealed.is_empty() {
        return Ok(Some(format!("it has {ownership:?}, but the map gives it {slots}")));
    }
    let (mut keys, mut expires, mut named) = (0, 0, BTreeSet::new());

    // A home counts the keys of slot 0 only with those of the whole database.
    let mut uncounted = Usage::default();
    for row in view.range(DATA, Range::all()) {
        let (data_key, value) = row?;
        if !slots.contains(key::slot_in(&data_key)) {
            return Ok(Some(format!("it keeps the foreign key {}", data_key.escape_ascii())));
        }
        let head = Head::decode(value)?;
        keys += 1;
        expires += u64::from(head.expire_ms().is_some());
        named.extend(head.elements_id());

        if ownership.is_home() && key::slot_in(&data_key) == 0 {
            uncounted.keys += 1;
            uncounted.expires += u64::from(head.expire_ms().is_some());
        }
    }
    let mut stored = BTreeSet::new();
    for row in view.range(ELEMENTS, Range::all()) {
        stored.extend(split_ordered(&row?.0).map(|(id, _)| id));
    }
    if stored != named {
        return Ok(Some(format!("it has the collections {stored:?}, but its keys name {named:?}")));
    }
    let (Usage { keys: in_slots, expires: expiring, .. }, database) =
        (redis.slots.total(slots), redis.directory.get(0));
    let of_slots = (in_slots + uncounted.keys, expiring + uncounted.expires);
    let counted = [of_slots, (database.keys, database.expires)];
    let is_right = counted == [(keys, expires); 2]
        && (ownership.is_sharded() || redis.directory.block_keys() == in_slots)
        && view.range(EXPIRY, Range::all()).count() as u64 == expires;
    Ok((!is_right)
        .then(|| format!("it has {keys} keys and {expires} expiries, but counts {counted:?}")))
}
