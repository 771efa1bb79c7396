//! Positions in the history of a group, with which an export proves that a source has everything
//! that its copy has.
//!
//! A position names an entry of the log. A store has it if all of these hold:
//!
//! - It has the same cluster id, or the same timeline at that index. A source that was emptied,
//!   restored or replaced does not.
//! - It has applied that index. A source that was rolled back has not.
//! - The entry has the same time, if the log still has it. This detects a cluster that was rolled
//!   back and has taken other writes since.

use std::fmt;
use std::str::FromStr;

use strandline_engine::{Entry, Index};
use strandline_node::GroupId;
use strandline_wal::Lsn;

use crate::core::stores::Store;

/// An entry in the history of a group. Its text is `GROUP/INDEX/TIME/ORIGIN`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Position {
    /// The group.
    pub(crate) group: GroupId,
    /// The index of the entry.
    pub(crate) index: Index,
    /// The time in the entry's header, if it is known.
    time_ms: Option<u64>,
    /// The id of the cluster, or that of the entry's timeline on a standalone server.
    origin: String,
}

impl Position {
    /// Returns the position of a committed entry. Without `time_ms`, this reads the log.
    pub(crate) fn of(store: &Store, (index, time_ms): (Index, Option<u64>)) -> Position {
        let origin = store.role().origin_of(store, index);
        let time_ms = time_ms.or_else(|| logged_time_ms(store, index));
        Position { group: store.id(), index, time_ms, origin: origin.unwrap_or_default() }
    }

    /// Checks that a store of the same group has this entry. This reads the log.
    pub(crate) fn check(&self, store: &Store) -> Result<(), Divergence> {
        // Nothing has been copied from an empty log.
        if self.index == Index(0) {
            return Ok(());
        }

        let applied = store.engine().applied();
        let own = Position::of(store, (self.index, None));
        if own.origin != self.origin || own.origin.is_empty() {
            return Err(Divergence::Origin);
        }
        if applied < self.index {
            return Err(Divergence::Shorter { group: self.group, applied, copied: self.index });
        }
        match (own.time_ms, self.time_ms) {
            (Some(own), Some(copied)) if own != copied => {
                Err(Divergence::Entry { group: self.group, index: self.index })
            }
            _ => Ok(()),
        }
    }
}

/// The reason why a store does not have a position.
#[derive(Debug, thiserror::Error)]
pub(crate) enum Divergence {
    #[error("this server has another history than the one that was copied")]
    Origin,
    #[error("group {group} ends at entry {applied}, but was copied up to entry {copied}")]
    Shorter { group: GroupId, applied: Index, copied: Index },
    #[error("entry {index} of group {group} is not the one that was copied")]
    Entry { group: GroupId, index: Index },
}

/// Returns the time of an entry, unless the log has been trimmed or cannot be read there.
fn logged_time_ms(store: &Store, index: Index) -> Option<u64> {
    let mut reader = store.engine().log().reader(Lsn(index.0.max(1)));
    loop {
        for record in reader.next_records().ok()??.iter() {
            let (lsn, record) = record.ok()?;
            if lsn.0 >= index.0 {
                let entry = Entry::decode(index, record.payload).ok()?;
                return (lsn.0 == index.0).then_some(entry.header.time_ms);
            }
        }
    }
}

impl fmt::Display for Position {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let time = self.time_ms.map(|time_ms| time_ms.to_string()).unwrap_or_default();
        write!(out, "{}/{}/{time}/{}", self.group, self.index, self.origin)
    }
}

impl FromStr for Position {
    type Err = std::num::ParseIntError;

    fn from_str(text: &str) -> Result<Position, Self::Err> {
        let mut parts = text.splitn(4, '/');
        let mut next = || parts.next().unwrap_or_default();
        Ok(Position {
            group: GroupId(next().parse()?),
            index: Index(next().parse()?),
            time_ms: Some(next()).filter(|time| !time.is_empty()).map(str::parse).transpose()?,
            origin: next().to_owned(),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_text_of_a_position_round_trips() {
        for text in ["1/20/1700000000000/7f3a", "2/0//"] {
            assert_eq!(text.parse::<Position>().unwrap().to_string(), text);
        }
        assert!("1/x//a".parse::<Position>().is_err());
    }
}
