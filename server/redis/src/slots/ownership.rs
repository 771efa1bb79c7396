//! The slots that a group serves, and the check that every key lookup makes.

use strandline_engine::GroupId;
use strandline_replication::cluster::SlotSet;

use crate::error::{Closed, CommandError, refuse_if};

/// The slots of one group of a sharded database.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Ownership {
    /// The group.
    pub group: GroupId,
    /// The slots for which it executes commands.
    pub open: SlotSet,
    /// The slots that it is handing over. They may already be open in another group.
    pub sealed: SlotSet,
}

impl Ownership {
    /// Returns the open and the sealed slots. Their keys are counted and listed as the group's.
    pub fn held(&self) -> SlotSet {
        self.open.union(&self.sealed)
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

    /// Admits a key of `slot` to a request. `used` is the slot of the request's earlier keys.
    pub(crate) fn admit(&self, slot: u16, used: &mut Option<u16>) -> Result<(), CommandError> {
        // This comes first, because a redirection to the owner of a second slot would never end.
        refuse_if(used.is_some_and(|used| used != slot), CommandError::CrossSlot)?;
        self.check(slot)?;
        *used = Some(slot);
        Ok(())
    }
}
