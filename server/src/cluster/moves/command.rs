//! The subcommands of `MEMBER` that `strandline cluster move` uses.
//!
//! ```text
//! MEMBER MOVE SLOTS FROM TO     starts to move slots, such as 0-99,200, between two groups
//! MEMBER CANCEL ID              asks for a move to be abandoned
//! ```

use strandline_node::GroupId;
use strandline_redis::resp::{Args, parse_unsigned};
use strandline_replication::cluster::{MapChange, SLOT_COUNT, SlotSet};

use crate::clients::{Result, error};

/// Returns the change that `MEMBER MOVE` or `MEMBER CANCEL` asks for.
pub(crate) fn parse(args: Args<'_>) -> Result<MapChange> {
    let usage = || error("MEMBER MOVE SLOTS FROM-GROUP TO-GROUP | CANCEL ID");
    let number = |at| parse_unsigned(args.at(at)).ok_or_else(usage);
    match args.len() {
        3 if args.is(1, "cancel") => Ok(MapChange::CancelMove(number(2)?)),
        5 if args.is(1, "move") => {
            let slots = parse_slots(&String::from_utf8_lossy(args.at(2))).map_err(error)?;
            Ok(MapChange::StartMove { slots, from: GroupId(number(3)?), to: GroupId(number(4)?) })
        }
        _ => Err(usage()),
    }
}

/// The error of [`parse_slots`].
#[derive(Debug, thiserror::Error)]
#[error("slots are numbers from 0 to {}, as in 0-99,200", SLOT_COUNT - 1)]
pub struct InvalidSlots;

/// Parses slots and ranges of slots that are separated by commas.
pub fn parse_slots(text: &str) -> Result<SlotSet, InvalidSlots> {
    let range = |part: &str| {
        let (first, last) = part.split_once('-').unwrap_or((part, part));
        let first: u16 = first.parse().ok()?;
        let last: u16 = last.parse().ok()?;
        (first <= last && last < SLOT_COUNT).then_some(first..=last)
    };
    let ranges: Option<Vec<_>> = text.split(',').map(range).collect();
    ranges.map(SlotSet::from_ranges).ok_or(InvalidSlots)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn slots_are_parsed_as_they_are_printed() {
        assert_eq!(parse_slots("200,0-99,16383").unwrap().to_string(), "0-99,200,16383");
        for bad in ["", "1,", "9-1", "0-16384", "-1", "a"] {
            assert!(parse_slots(bad).is_err(), "{bad}");
        }
    }
}
