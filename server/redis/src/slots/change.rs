//! The requests that change ownership, and their replies.
//!
//! A request has two arguments: a [`SlotChange`] in the postcard format, and the rows that it
//! carries.

use serde::{Deserialize, Serialize};
use strandline_replication::cluster::{Rule, Rules, SlotSet};

use crate::request;

/// The opcode of all slot changes.
pub(crate) const OPCODE: u16 = 1072;

/// One request about slots. Every slot change may be repeated or arrive late.
///
/// A move is named by its id in the cluster map. The moves of one source run one at a time, in the
/// order of their ids.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum SlotChange {
    /// Opens slots that no group had before. A slot is granted to a group only once.
    Grant(SlotSet),
    /// Deletes a slice of the rows of slots that have left, or whose import was refused.
    Clear,
    /// At the source: starts a move.
    Begin {
        /// The id of the move.
        id: u64,
        /// Its slots, which must be open.
        slots: SlotSet,
        /// A random number. Only the first mover of a move may seal it.
        mover: u64,
    },
    /// At the source: stops executing commands for the slots.
    Seal {
        /// The id of the move.
        id: u64,
    },
    /// At the source: cancels a move, unless it is sealed.
    Abort {
        /// The id of the move.
        id: u64,
    },
    /// At the source: ends a sealed move as the target has decided.
    Finish {
        /// The id of the move.
        id: u64,
        /// Whether the target answered [`Answer::Opened`] and not [`Answer::Refused`].
        has_moved: bool,
    },
    /// At the target: writes rows.
    Import {
        /// The move that the rows belong to, and their sequence number in it.
        piece: PieceId,
        /// The slots of the move in its first piece, and an empty set in the others.
        slots: SlotSet,
    },
    /// At the target: writes the last rows and opens the slots.
    Open {
        /// The move that the rows belong to, and their sequence number in it.
        piece: PieceId,
        /// The source's counter for collection ids, which the target must not fall behind.
        next_id: u64,
        /// The rules that give the keys of these slots their places.
        rules: Vec<Rule>,
    },
    /// At the target: rules out opening, unless that has happened.
    Refuse {
        /// The id of the source's group.
        source: u64,
        /// The id of the move.
        id: u64,
    },
    /// After a restore: forgets all moves, whose ids belong to the old cluster, and keeps exactly
    /// these of the slots that the group holds.
    Restart(SlotSet),
    /// At the home: takes the rules as far towards those of the map as is safe.
    Follow(Rules),
    /// At the home: moves a slice of the keys of a rule into its block.
    Relocate,
    /// At a group of spread keys: replaces the function libraries by those in the rows, unless these
    /// are older. At the home: raises the version of its libraries above that in the rows.
    Libraries,
}

/// Names one piece of the rows of a move.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct PieceId {
    /// The id of the source's group.
    pub source: u64,
    /// The id of the move.
    pub id: u64,
    /// Counts from 0. Pieces are applied only in order.
    pub number: u64,
}

impl SlotChange {
    /// Encodes the request for a slot change without rows.
    pub fn encode(&self, time_ms: u64) -> Vec<u8> {
        self.encode_with(&[], time_ms)
    }

    pub(crate) fn encode_with(&self, rows: &[u8], time_ms: u64) -> Vec<u8> {
        let change = postcard::to_vec(self).expect("a slot change can always be encoded");
        request::internal(OPCODE, &[&change, rows], time_ms)
    }
}

/// The reply to a [`SlotChange`]. It describes the move after the slot change.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum Answer {
    /// The slot change had its effect, now or before.
    Done,
    /// The slot change cannot be applied yet and should be repeated.
    Busy,
    /// The source has started a later move, so this one has ended.
    Obsolete,
    /// Another mover has begun this move.
    Taken,
    /// The source has sealed the slots.
    Sealed,
    /// The source has given up the slots.
    Moved,
    /// The source keeps the slots.
    Cancelled,
    /// The target has opened the slots.
    Opened,
    /// The target will never open the slots in this move.
    Refused,
    /// The group keeps its function libraries, which have this higher version.
    NewerLibraries(u64),
}

impl Answer {
    /// Decodes the reply to a slot change. Returns `None` for any other reply.
    pub fn decode(reply: &[u8]) -> Option<Answer> {
        postcard::from_bytes(reply).ok()
    }

    pub(crate) fn encode(self) -> Vec<u8> {
        postcard::to_vec(&self).expect("an answer can always be encoded")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The log holds these bytes, so a change would alter the meaning of existing entries.
    #[test]
    fn changes_and_answers_have_the_bytes_of_the_format() {
        let slots = || SlotSet::range(5..=6);
        let piece = PieceId { source: 21, id: 22, number: 23 };
        let rules = Rules { list: vec![Rule::new(b"p", b":", 3)], version: 25 };
        let changes: [(SlotChange, &[u8]); 13] = [
            (SlotChange::Grant(slots()), &[0, 1, 5, 6]),
            (SlotChange::Clear, &[1]),
            (SlotChange::Begin { id: 22, slots: slots(), mover: 300 }, &[2, 22, 1, 5, 6, 0xac, 2]),
            (SlotChange::Seal { id: 22 }, &[3, 22]),
            (SlotChange::Abort { id: 22 }, &[4, 22]),
            (SlotChange::Finish { id: 22, has_moved: true }, &[5, 22, 1]),
            (SlotChange::Import { piece, slots: slots() }, &[6, 21, 22, 23, 1, 5, 6]),
            (SlotChange::Open { piece, next_id: 24, rules: Vec::new() }, &[7, 21, 22, 23, 24, 0]),
            (SlotChange::Refuse { source: 21, id: 22 }, &[8, 21, 22]),
            (SlotChange::Restart(slots()), &[9, 1, 5, 6]),
            (SlotChange::Follow(rules), &[10, 1, 1, b'p', 1, b':', 3, 0, 0, 0, 0, 25]),
            (SlotChange::Relocate, &[11]),
            (SlotChange::Libraries, &[12]),
        ];
        for (change, bytes) in changes {
            assert_eq!(postcard::to_vec(&change).unwrap(), bytes, "{change:?}");
        }

        use Answer::{Busy, Cancelled, Done, Moved, Obsolete, Opened, Refused, Sealed, Taken};
        let answers = [Done, Busy, Obsolete, Taken, Sealed, Moved, Cancelled, Opened, Refused];
        assert_eq!(answers.map(Answer::encode).concat(), [0, 1, 2, 3, 4, 5, 6, 7, 8]);
        assert_eq!(Answer::NewerLibraries(300).encode(), [9, 0xac, 2]);
    }
}
