//! The slots that a group serves, and the check that every key lookup makes.

use std::fmt;

use strandline_engine::GroupId;
use strandline_replication::cluster::SlotSet;

use crate::encoding::head::Head;
use crate::encoding::{DATA, key};
use crate::error::{CommandError, Result};
use crate::state::budget::Store;
use crate::state::reader::Reader;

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
        match self.open.contains(slot) {
            true => Ok(()),
            false => Err(Closed { slot, is_sealed: self.sealed.contains(slot) }),
        }
    }

    /// Admits a key of `slot` to a request. `used` is the slot of the request's earlier keys.
    pub(crate) fn admit(&self, slot: u16, used: &mut Option<u16>) -> Result<(), CommandError> {
        // This comes first, because a redirection to the owner of a second slot would never end.
        if used.is_some_and(|used| used != slot) {
            return Err(CommandError::CrossSlot);
        }
        self.check(slot)?;
        *used = Some(slot);
        Ok(())
    }
}

/// The error for a request whose slot is not open in this group. The request was not executed.
///
/// ```
/// use strandline_redis::slots::Closed;
///
/// let closed = Closed { slot: 7, is_sealed: true };
/// assert_eq!(Closed::parse(format!("-{closed}\r\n").as_bytes()), Some(closed));
/// assert_eq!(Closed::parse(b"+OK\r\n"), None);
/// ```
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Closed {
    /// The slot of the request.
    pub slot: u16,
    /// Whether the slot is being handed over, so that the request should be repeated shortly.
    /// Otherwise it belongs to another group or to none.
    pub is_sealed: bool,
}

impl Closed {
    /// Recognises this error at the start of the reply to a log entry. Do not pass the reply of a
    /// script, which can return any text after it has written.
    pub fn parse(reply: &[u8]) -> Option<Closed> {
        let sealed = reply.strip_prefix(b"-TRYAGAIN slot ");
        let rest = sealed.or_else(|| reply.strip_prefix(b"-NOTOWNED slot "))?;
        let slot = str::from_utf8(rest.split(|byte| *byte == b' ').next()?).ok()?.parse().ok()?;
        Some(Closed { slot, is_sealed: sealed.is_some() })
    }
}

impl fmt::Display for Closed {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (code, reason) = match self.is_sealed {
            true => ("TRYAGAIN", "is being moved"),
            false => ("NOTOWNED", "does not belong to this group"),
        };
        write!(out, "{code} slot {} {reason}; the command was not executed", self.slot)
    }
}

impl std::error::Error for Closed {}

/// Returns up to `count` keys of a slot, as for `CLUSTER GETKEYSINSLOT`. A slot that the group does
/// not hold has none.
///
/// # Errors
///
/// If the store cannot be read, or the keys exceed the budget of a read.
pub fn keys_in_slot(reader: &Reader<'_>, slot: u16, count: usize) -> Result<Vec<Vec<u8>>> {
    let mut keys = Vec::new();
    for range in reader.held_ranges(key::head_range(reader.database.epoch, slot..=slot)) {
        for row in reader.view().range(DATA, range) {
            if keys.len() == count {
                break;
            }
            let (data_key, value) = row?;
            reader.budget().count_row(data_key.len())?;
            if !Head::decode(value)?.is_expired(reader.now_ms) {
                keys.push(key::user_key(&data_key).to_vec());
            }
        }
    }
    Ok(keys)
}
