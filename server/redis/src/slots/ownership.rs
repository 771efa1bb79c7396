//! The slots that a group serves, and the check that every key lookup makes.
//!
//! All keys of a request must be in one *unit*, because different units can be in different groups.
//! In a sharded database, a unit is a slot. In any other database, each slot of a spread prefix is
//! a unit, and all other keys together are the unit 0.
//!
//! A request can violate that in two ways. If the keys that it declares are in several units, its
//! sender has routed it by outdated rules for prefixes, and must route it again. If it reaches a
//! key of another unit while it runs, as a script can, it fails.

use strandline_disk::canary;
use strandline_engine::GroupId;
use strandline_replication::cluster::{BLOCK_LEN, Rule, SlotSet};

use super::prefixes::{Placement, may_match, slot_by_rule, spread_error};
use crate::encoding::slot::slot_of;
use crate::error::{Closed, CommandError, refuse, refuse_if};

/// The slots of one group, and the way in which keys get their slots.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Ownership {
    /// The group.
    pub group: GroupId,
    /// The slots for which it executes commands.
    pub open: SlotSet,
    /// The slots that it is handing over. They may already be open in another group.
    pub sealed: SlotSet,
    /// The rules in its log, or `None` for the one fixed rule of a sharded database, which hashes
    /// every key.
    pub rules: Option<Vec<(Rule, Placement)>>,
}

/// The slot of a key's head.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Location {
    /// The slot in which a new head is stored.
    pub slot: u16,
    /// Whether the head may still be in slot 0, ahead of a relocation.
    pub may_be_home: bool,
}

/// The context in which a command over all keys runs.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Extent {
    /// It is the whole request, and must cover all keys.
    #[default]
    Alone,
    /// It is in a script or a transaction, which cannot visit other groups.
    Nested,
    /// Its sender visits every group, so it covers the keys of this one.
    Part,
}

/// The units that a request has used so far.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Footprint {
    pub(crate) extent: Extent,
    /// Whether it may use any units that are open. A read outside the executor may, because its
    /// connection has checked the keys that it declares.
    pub(crate) is_lenient: bool,
    /// The block of a rule on trial under which it would have failed.
    pub(crate) conflict: Option<u16>,
    unit: Option<u16>,
    /// Its unit if the rules on trial were apart.
    trial_unit: Option<u16>,
    /// Whether its declared keys conflict already, which the connection counts.
    is_counted: bool,
}

impl Footprint {
    /// Returns the footprint of a read outside the executor.
    pub(crate) fn of_read() -> Self {
        Self { is_lenient: true, ..Self::default() }
    }
}

/// The three slots of a key in a database that is not sharded.
#[derive(Default)]
struct Slots {
    location: Location,
    unit: u16,
    trial_unit: u16,
}

impl Ownership {
    /// Returns the open and the sealed slots. Their keys are counted and listed as the group's.
    pub fn held(&self) -> SlotSet {
        self.open.union(&self.sealed)
    }

    /// Whether the group belongs to a sharded database.
    pub fn is_sharded(&self) -> bool {
        self.rules.is_none()
    }

    /// Whether the group is the home of a database that is not sharded.
    pub fn is_home(&self) -> bool {
        !self.is_sharded() && self.open.contains(0)
    }

    /// Whether the group is a home that has all keys in slot 0, so that nothing need be checked.
    pub(crate) fn is_plain(&self) -> bool {
        self.rules.as_ref().is_some_and(Vec::is_empty) && self.open.contains(0)
    }

    /// Checks that `slot` is open.
    ///
    /// # Errors
    ///
    /// If it is sealed or does not belong to the group.
    pub fn check(&self, slot: u16) -> Result<(), Closed> {
        if self.open.contains(slot) {
            Ok(())
        } else {
            Err(Closed { slot, is_sealed: self.sealed.contains(slot) })
        }
    }

    /// Returns where the head of a key is. `is_ruled` is that
    /// [property](crate::encoding::databases::Database::is_ruled) of its database.
    pub fn locate(&self, is_ruled: bool, key: &[u8]) -> Location {
        self.slots_of(is_ruled, key).location
    }

    /// Returns whether one request may use all these keys of a database here.
    pub(crate) fn allows<'a>(&self, is_ruled: bool, keys: impl Iterator<Item = &'a [u8]>) -> bool {
        let mut units = keys.map(|key| self.slots_of(is_ruled, key).unit);
        units.next().is_none_or(|first| self.open.contains(first) && units.all(|one| one == first))
    }

    /// Returns the open slots in the blocks of rules.
    pub(crate) fn open_in_blocks(&self) -> SlotSet {
        let blocks = self.rules().fold(SlotSet::default(), |all, rule| all.union(&rule.slots()));
        blocks.intersection(&self.open)
    }

    fn rules(&self) -> impl Iterator<Item = &Rule> {
        self.rules.iter().flatten().map(|(rule, _)| rule)
    }

    fn slots_of(&self, is_ruled: bool, key: &[u8]) -> Slots {
        let Some(rules) = &self.rules else {
            let slot = slot_of(key);
            let location = Location { slot, may_be_home: false };
            return Slots { location, unit: slot, trial_unit: slot };
        };
        let found = rules.iter().find(|(rule, _)| is_ruled && key.starts_with(&rule.prefix));
        let Some((rule, placement)) = found else { return Slots::default() };

        let slot = slot_by_rule(rule, key);
        let unless_home = |is_in_block: bool| if is_in_block { slot } else { 0 };
        let may_be_home =
            *placement == Placement::Both && !canary!("redis/relocation-without-fallback");
        Slots {
            location: Location { slot: unless_home(*placement != Placement::Home), may_be_home },
            unit: unless_home(rule.stage.is_apart()),
            trial_unit: unless_home(rule.stage.is_apart() || rule.stage.is_on_trial()),
        }
    }

    /// Starts a request to a database that is not sharded. It gets the unit of the keys that it
    /// declares, each with whether its database is ruled, and without any the home's.
    pub(crate) fn declare<'a>(
        &self,
        keys: impl Iterator<Item = (bool, &'a [u8])>,
        footprint: &mut Footprint,
    ) -> Result<(), Closed> {
        for (is_ruled, key) in keys {
            let Slots { unit, trial_unit, .. } = self.slots_of(is_ruled, key);
            if *footprint.unit.get_or_insert(unit) != unit {
                return Err(Closed { slot: unit, is_sealed: false });
            }
            footprint.is_counted |= *footprint.trial_unit.get_or_insert(trial_unit) != trial_unit;
        }

        footprint.trial_unit.get_or_insert(0);
        match footprint.unit {
            Some(unit) => self.check_in_request(unit),
            None => {
                footprint.unit = Some(0);
                Ok(())
            }
        }
    }

    /// Admits a key to a request, and returns where its head is.
    pub(crate) fn admit(
        &self,
        is_ruled: bool,
        key: &[u8],
        footprint: &mut Footprint,
    ) -> Result<Location, CommandError> {
        let Slots { location, unit, trial_unit } = self.slots_of(is_ruled, key);
        let used = footprint.unit.unwrap_or(unit);

        // This comes first, because a redirection to the owner of a second slot would never end.
        refuse_if(used != unit && self.is_sharded(), CommandError::CrossSlot)?;
        if used != unit && !footprint.is_lenient {
            return Err(self.refusal(unit.max(used)));
        }
        self.check_in_request(unit)?;
        footprint.unit = Some(used);

        let tried = *footprint.trial_unit.get_or_insert(trial_unit);
        if tried != trial_unit && !footprint.is_lenient && !footprint.is_counted {
            footprint.conflict = Some(tried.max(trial_unit) / BLOCK_LEN);
        }
        Ok(location)
    }

    /// Admits a command on all keys of the ruled database that match `pattern`.
    pub(crate) fn admit_all(
        &self,
        pattern: Option<&[u8]>,
        footprint: &mut Footprint,
    ) -> Result<(), CommandError> {
        if self.is_sharded() || footprint.extent == Extent::Part {
            return Ok(());
        }

        let matching = || self.rules().filter(|rule| may_match(rule, pattern));
        let apart = matching().find(|rule| rule.stage.is_apart());
        if footprint.extent == Extent::Alone {
            let slot = apart.map_or(0, |rule| rule.block * BLOCK_LEN);
            refuse_if(apart.is_some(), Closed { slot, is_sealed: false })?;
            return Ok(self.check(0)?);
        }

        if let Some(rule) = apart {
            return refuse(CommandError::Aborted(spread_error(rule)));
        }
        if let Some(unit) = footprint.unit.filter(|unit| *unit != 0) {
            return Err(self.refusal(unit));
        }

        let tried = footprint.trial_unit.filter(|unit| *unit != 0).map(|unit| unit / BLOCK_LEN);
        let on_trial = matching().find(|rule| rule.stage.is_on_trial()).map(|rule| rule.block);
        footprint.conflict = on_trial.or(tried).or(footprint.conflict);
        Ok(self.check(0)?)
    }

    /// Admits a command on all keys of a database that is not ruled. Those are at home.
    pub(crate) fn admit_home(&self, footprint: &mut Footprint) -> Result<(), CommandError> {
        if self.is_sharded() || footprint.extent == Extent::Part {
            return Ok(());
        }
        self.admit(false, b"", footprint).map(drop)
    }

    /// Admits a call of `SCAN` on the ruled database that continues in `slot`. Returns the slot at
    /// which the call must end, because the next one belongs in another group.
    pub(crate) fn admit_scan(
        &self,
        slot: u16,
        pattern: Option<&[u8]>,
        footprint: &mut Footprint,
    ) -> Result<Option<u16>, CommandError> {
        let is_apart = |rule: &Rule| rule.stage.is_apart() && may_match(rule, pattern);
        let visits_groups = !self.is_sharded()
            && footprint.extent == Extent::Alone
            && (!self.is_home() || self.rules().any(is_apart));
        if !visits_groups {
            return self.admit_all(pattern, footprint).map(|()| None);
        }

        self.check(slot)?;
        Ok(self.open.ranges().find(|range| range.contains(&slot)).map(|range| range.end() + 1))
    }

    fn check_in_request(&self, slot: u16) -> Result<(), Closed> {
        let is_ignored =
            |closed: &Closed| closed.is_sealed && canary!("redis/ownership-not-checked-at-apply");
        self.check(slot).or_else(|closed| if is_ignored(&closed) { Ok(()) } else { Err(closed) })
    }

    /// Returns the error for a request that combines `slot`, which is apart, with another unit.
    fn refusal(&self, slot: u16) -> CommandError {
        let rule = self.rules().find(|rule| rule.block == slot / BLOCK_LEN);
        rule.map_or(CommandError::CrossSlot, |rule| CommandError::Aborted(spread_error(rule)))
    }
}
