//! Leaves a gap in the positions of a checkpoint, a restored backup or a store whose WAL was cut.
//!
//! Such a copy starts a new history. If it went on counting, its commits would get the positions of
//! the original's later ones, and a change feed that resumes at one of those would skip commits.
//! The copy therefore skips a large, random number of log indexes:
//!
//! ```text
//! original:  ... 99 100 101 ... 120
//! copy:      ... 99 100                 marker  marker + 1 ...
//! ```
//!
//! The WAL of the copy starts after the gap, so the feed refuses 101 to 120 like any position that
//! was trimmed. The length is random because two copies of one backup are two histories as well.
//!
//! The first entry of a local copy is a *marker*, which records the position before the gap. Both
//! stand for the same state. The copy thus reports position 100 until its first commit, and a feed
//! can resume there. A restored replica has no marker, because it must start with an empty log. A
//! salvaged store has none either, because it may lack keys.
//!
//! `Node::recover` starts a new history too, but its log goes on without a gap. All positions of
//! the rebuilt store are therefore *shifted*: `position = index + number of the recovery * 2^32`.
//! Every node takes that number from the cluster map. The feed refuses all positions from before,
//! because the map does not say which of them an earlier recovery has lost.

use strandline_engine::{self as engine, Engine, Entry, EntryHeader, EntryKind, Index, NewHistory};
use strandline_wal::{Lsn, Wal};

use crate::Position;

/// A gap has `LEN_MIN + id of the copy's WAL % LEN_SPREAD` indexes. A position of another history
/// is accepted only if it falls among the commits that the WAL retains. With a million of those,
/// the chance is below one in two million. Positions stay below 2^53, and so exact as floats, for
/// 4,000 generations of copies.
pub(crate) const LEN_MIN: u64 = 1 << 32;
const LEN_SPREAD: u64 = 1 << 41;

/// The shift for each unit of a recovery's number. It is more than the entries that a log retains
/// or a recovery loses. The number rises by up to 200,000 each time, so positions stay below 2^53
/// for ten recoveries.
pub(crate) const SHIFT_STEP: u64 = 1 << 32;

/// Returns the index of a position that may be shifted. It must be within half a step of `near`.
pub(crate) fn unshift(position: Position, near: Index) -> Index {
    let steps = position.0.saturating_sub(near.0).saturating_add(SHIFT_STEP / 2) / SHIFT_STEP;
    Index(position.0.checked_sub(steps * SHIFT_STEP).unwrap_or(position.0))
}

/// The kind of store as which a copy will be opened.
#[derive(Clone, Copy)]
pub(crate) enum CopyKind {
    /// A local store, which has the commits up to this position.
    #[cfg(feature = "backup")]
    Local(Position),
    /// A local store whose state is that of no position of its original.
    Salvaged,
    /// The first replica of a new group.
    #[cfg(all(feature = "backup", feature = "replicated"))]
    Replica,
}

/// Closes `copy` so that it continues after a gap. Its entries must be flushed, and its directory
/// still marked as incomplete, because it does not open after a crash in this call.
pub(crate) fn leave(copy: &Engine, kind: CopyKind) -> engine::Result<()> {
    let last = Index(copy.applied().0 + len_of(copy.log().id()));
    let (machine_state, marker): (_, Option<Vec<u8>>) = match kind {
        CopyKind::Salvaged => (Vec::new(), None),
        #[cfg(feature = "backup")]
        CopyKind::Local(position) => (Vec::new(), Some(encode_marker(position))),
        #[cfg(all(feature = "backup", feature = "replicated"))]
        CopyKind::Replica => (copy.machine_state(), None),
    };
    copy.close_at(last, machine_state, marker.as_deref())
}

/// Describes the gap of a local copy that is yet to be written. Its WAL gets the id `log_id`, and
/// it has the commits up to `index`, whose position is `position`.
pub(crate) fn plan(log_id: u64, index: Index, position: Position) -> NewHistory {
    // The positions of the copy must also follow one that is shifted.
    let skipped = position.0.saturating_sub(index.0) + len_of(log_id);
    NewHistory { skipped, first_entry: encode_marker(position) }
}

fn len_of(log_id: u64) -> u64 {
    LEN_MIN + log_id % LEN_SPREAD
}

/// A marker is a `NOOP` without a term, whose seed is the position before the gap.
fn encode_marker(before: Position) -> Vec<u8> {
    EntryHeader { seed: before.0, ..EntryHeader::of_kind(EntryKind::NOOP) }.encode().into()
}

/// The gap with which the WAL of a local store starts, or the shift of a rebuilt replicated store.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Gap {
    /// Without a gap, both are 0.
    before: Position,
    marker: Index,
    shift: u64,
}

impl Gap {
    /// Reads the marker. If it is trimmed or unreadable, the position before the gap is refused.
    pub(crate) fn find(wal: &Wal) -> Self {
        let marker = Index(wal.first().0);
        if marker.0 < LEN_MIN {
            return Self::default();
        }

        let payload = wal.read(Lsn(marker.0)).ok().flatten().unwrap_or_default();
        match Entry::decode(marker, &payload).map(|entry| entry.header) {
            Ok(EntryHeader { kind: EntryKind::NOOP, term: 0, seed, .. }) => {
                Self { before: Position(seed), marker, shift: 0 }
            }
            _ => Self::default(),
        }
    }

    /// Returns the shift after the recovery with this number.
    #[cfg(feature = "replicated")]
    pub(crate) fn after_recovery(number: u32) -> Self {
        Self { shift: u64::from(number) * SHIFT_STEP, ..Self::default() }
    }

    /// Applies the shift to a position that is still a log index.
    pub(crate) fn shifted(self, unshifted: Position) -> Position {
        Position(unshifted.0 + self.shift)
    }

    /// Returns the position of the state after the entry `index`.
    pub(crate) fn position(self, index: Index) -> Position {
        if index == self.marker { self.before } else { self.shifted(Position(index.0)) }
    }

    /// Reverses [`position`](Self::position). Returns `None` for a position from before a recovery.
    pub(crate) fn index(self, position: Position) -> Option<Index> {
        if position == self.before {
            return Some(self.marker);
        }
        position.0.checked_sub(self.shift).map(Index)
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use strandline_disk::SimulatedDisk;
    use strandline_disk::simulated::Survival;

    use super::*;
    use crate::testing::TestDisk;

    #[test]
    fn a_checkpoint_is_complete_after_a_power_cut_that_loses_all_unsynced_data() {
        for has_windows_rules in [false, true] {
            let disk = SimulatedDisk::new(1);
            disk.set_windows_rules(has_windows_rules);
            disk.set_survival(Survival::NOTHING);
            let open = |path| TestDisk::new(Arc::clone(&disk)).open(path).unwrap();
            let db = open("/db");
            db.put("key", "value").unwrap();
            let position = db.checkpoint("/copy").unwrap();
            disk.power_cut();
            drop(db);

            let copy = open("/copy");
            assert_eq!((copy.position(), copy.iter().count()), (position, 1));
            assert_eq!(copy.statistics().unwrap().recovered_position, None);
            copy.put("later", "").unwrap();
            assert!(copy.position().0 > LEN_MIN);
        }
    }

    #[test]
    fn a_position_of_any_recovery_leads_back_to_its_index() {
        for near in [0, 500, 9 * LEN_SPREAD] {
            for index in [near.max(100) - 100, near, near + 100] {
                for steps in [0, 1, 150_000] {
                    let position = Position(index + steps * SHIFT_STEP);
                    assert_eq!(unshift(position, Index(near)), Index(index));
                }
            }
        }
    }

    #[test]
    fn a_marker_has_a_fixed_encoding() {
        let mut expected = [0; 32];
        expected[16..18].copy_from_slice(&[2, 1]);
        assert_eq!(encode_marker(Position(0x0102)), expected);
    }
}
