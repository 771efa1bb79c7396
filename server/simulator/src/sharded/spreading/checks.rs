//! Checks the invariants of the rules, whenever a group has changed its ledger.
//!
//! | invariant | function |
//! |---|---|
//! | A key has one head, in its slot or in slot 0 ahead of the relocation. | `check_head` |
//! | The id of a collection has the slot of its head. | `check_head` |
//! | A block is released only after its relocation has ended. | `check_home` |
//! | Only the slots of a block that is apart leave the home. | `check_home` |
//! | A block joins only when its slots are open at home, and are not leaving. | `check_home` |
//! | Another group has the rules of its slots, and no others. | `check_other` |
//! | A rule is removed only when its block is empty. | `check_head` |

use std::collections::BTreeSet;

use easy_ext::ext;
use strandline_engine::{Index, Range, Read};
use strandline_redis::encoding::head::Head;
use strandline_redis::encoding::{DATA, key};
use strandline_redis::slots::{HeldRule, Ledger, Placement, slot_by_rule};
use strandline_replication::cluster::{Rule, SlotSet};
use strandline_simulation::world::violation::{CheckResult, ensure};

use super::HOME;
use crate::sharded::clients::RegisterReads;
use crate::sharded::{Place, Process, ShardedRun, World, unreadable};

#[ext(SpreadChecks)]
pub(crate) impl World {
    /// Checks a replica that is the first of its group to show a new ledger.
    fn check_rules(&mut self, place: Place) -> CheckResult {
        let Some(process) = self.process(place).filter(|_| self.is_spreading()) else {
            return Ok(());
        };
        let index = process.engine().applied();
        let ledger = process.program.redis.published.ledger();
        let ledgers = &self.state.spreading.ledgers;
        let (last, before) = ledgers.get(&place.0).cloned().unwrap_or((Index(0), ledger.clone()));
        if ledgers.contains_key(&place.0) && (index <= last || before == ledger) {
            return Ok(());
        }

        self.trace(|| format!("group {} has {:?} at {index}", place.0, ledger.held_rules()));
        check_heads(place, process, &ledger)?;
        if place.0 == HOME {
            check_home(&before, &ledger)?;
            self.count_stages(&before, &ledger);
        } else {
            check_other(place, &ledger, &ledgers[&HOME].1)?;
        }
        self.state.spreading.ledgers.insert(place.0, (index, ledger));
        Ok(())
    }

    fn count_stages(&mut self, before: &Ledger, after: &Ledger) {
        let [was_apart, is_apart] = [before, after].map(slots_apart);
        self.stats.blocks_released += u64::from(!is_apart.is_subset(&was_apart));
        self.stats.blocks_joined += u64::from(!was_apart.is_subset(&is_apart));

        for HeldRule { rule, .. } in after.held_rules() {
            let last = self.state.spreading.users.insert(rule.block, rule.prefix.clone());
            self.stats.blocks_reused += u64::from(last.is_some_and(|last| last != rule.prefix));
        }
    }
}

fn slots_apart(ledger: &Ledger) -> SlotSet {
    let rules = ledger.held_rules().iter().filter(|held| held.rule.stage.is_apart());
    rules.fold(SlotSet::default(), |all, held| all.union(&held.rule.slots()))
}

fn slots_leaving(ledger: &Ledger) -> SlotSet {
    ledger.outgoing().map(|outgoing| outgoing.slots.clone()).unwrap_or_default()
}

fn check_home(before: &Ledger, after: &Ledger) -> CheckResult {
    let [old, new] = [before, after].map(|ledger| ledger.rules().version);
    ensure!(new >= old, Spreading, "the home has followed the rules of map {new} after {old}");

    for held in after.held_rules().iter().filter(|held| held.rule.stage.is_apart()) {
        let is_relocated = held.placement == Placement::Block;
        ensure!(is_relocated, Spreading, "a block is released before its relocation: {held:?}");
    }

    let away = after.open().complement().union(&slots_leaving(after));
    let strays = away.difference(&slots_apart(after));
    let joined = strays.intersection(&slots_apart(before));
    ensure!(joined.is_empty(), Spreading, "a block has joined without its slots {joined}");
    ensure!(strays.is_empty(), Spreading, "slots {strays} leave the home, but are not apart");
    Ok(())
}

fn check_other(place: Place, ledger: &Ledger, home: &Ledger) -> CheckResult {
    let held = ledger.open().union(&slots_leaving(ledger));
    let rules = ledger.rules().list;
    let needed = home.rules_of(&held);
    let is_own = |rule: &Rule| rules.iter().any(|own| own.places_like(rule));

    let is_right = rules.len() == needed.len() && needed.iter().all(is_own);
    ensure!(is_right, Spreading, "{place} has the slots '{held}' and the rules {rules:?}");
    Ok(())
}

/// Checks the heads in the open slots of a replica.
fn check_heads(place: Place, process: &Process, ledger: &Ledger) -> CheckResult {
    let view = process.engine().view();
    let mut names = BTreeSet::new();
    for row in view.range(DATA, Range::all()) {
        let (data_key, value) = row.map_err(|error| unreadable(place, error))?;
        if ledger.open().contains(key::slot_in(&data_key)) {
            let name = String::from_utf8_lossy(key::user_key(&data_key)).into_owned();
            let head = Head::decode(value).map_err(|error| unreadable(place, error))?;
            check_head(place, process, ledger, (&data_key, &name), &head)?;
            ensure!(names.insert(name.clone()), Spreading, "{place} has two heads of {name}");
        }
    }
    Ok(())
}

fn check_head(
    place: Place,
    process: &Process,
    ledger: &Ledger,
    (data_key, name): (&[u8], &str),
    head: &Head,
) -> CheckResult {
    let slot = key::slot_in(data_key);
    let id_slot = head.elements_id().map_or(slot, key::slot_of_id);
    ensure!(id_slot == slot, Spreading, "{place} has {name} in {slot}, but its rows in {id_slot}");

    let mut rules = ledger.held_rules().iter();
    let Some(held) = rules.find(|held| name.as_bytes().starts_with(&held.rule.prefix)) else {
        ensure!(slot == 0, Spreading, "{place} has {name} in slot {slot}, but no rule for it");
        return Ok(());
    };

    let is_in_block = slot == slot_by_rule(&held.rule, name.as_bytes());
    let is_ahead = slot == 0 && data_key[key::SLOT_END..] >= held.position[..];
    let is_placed = match held.placement {
        Placement::Home => slot == 0,
        Placement::Both => is_in_block || is_ahead,
        Placement::Block => is_in_block,
    };
    ensure!(is_placed, Spreading, "{place} has {name} in slot {slot}, against {held:?}");

    // A write would give a second head to a key that a lookup misses.
    if held.placement == Placement::Both {
        let count = process.read_number(&format!("exists {name}"));
        let count = count.map_err(|error| unreadable(place, error))?;
        ensure!(count == 1, Spreading, "{place} does not find {name} in slot {slot}");
    }
    Ok(())
}
