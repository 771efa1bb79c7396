//! Verifies that the records supplied for a repair match the originals.
//!
//! A valid group is compared record by record. A corrupt group is checked against its header or the
//! hash chain that follows it.
//!
//! The `online` repair calls this for every group of a segment before it replaces the file. The
//! records come from a peer or a backup, whose log may have different records at the same LSNs. A
//! *gap* is a range of the segment without a valid group.

use super::online::Supplied;
use crate::format::frame::{GROUP_HEADER_LEN, GroupHeader};
use crate::format::group::GroupLocation;
use crate::format::record;
use crate::recovery::walk::Gap;
use crate::recovery::window::Window;
use crate::segments::LiveSegment;
use crate::{Error, Lsn, Result};

/// Compares the supplied records with a valid group.
///
/// # Errors
///
/// [`Error::Mismatch`] if the group holds different records.
pub(super) fn verify_group(
    group: &GroupHeader,
    supplied: &Supplied<'_>,
    in_use: &LiveSegment,
    window: &mut Window,
) -> Result<()> {
    // The last group may end with truncated records, whose LSNs have been reassigned.
    let end = in_use.end.map_or(group.end(), |end| end.min(group.end()));
    let common = group.first.0.max(supplied.first.0)..end.0.min(supplied.end().0);
    if common.is_empty() {
        return Ok(());
    }

    let segment = &in_use.segment;
    let corrupt = |found: &dyn std::fmt::Display| {
        let expected = format!("the group of position {}", group.first);
        segment.corruption(group.offset, expected, found.to_string())
    };

    let len = usize::try_from(group.body_len).expect("a group was in memory");
    let bytes = window.bytes(segment, group.offset, GROUP_HEADER_LEN + len);
    let mut rest = bytes.get(GROUP_HEADER_LEN..).unwrap_or(&[]);
    for lsn in group.first.0..common.end {
        let (stored, len) = record::decode(rest).map_err(|error| corrupt(&error))?;
        rest = &rest[len..];
        if lsn >= common.start && supplied.record(Lsn(lsn)) != &stored {
            return Err(Error::Mismatch {
                lsn,
                expected: "the intact record in the log".to_owned(),
                found: "a different record".to_owned(),
            });
        }
    }
    Ok(())
}

/// Returns whether the supplied records are proved identical to those in `gap`.
///
/// # Errors
///
/// [`Error::Mismatch`] if they are proved to be different.
pub(super) fn verify_gap(gap: &Gap, supplied: &Supplied<'_>, log_id: u64) -> Result<bool> {
    let Gap { offset, chain, .. } = *gap;

    // Build the group that the supplied records would form. The fields that are 0 here affect
    // neither the checksum of the body nor the hash chain.
    let place = GroupLocation { flags: 0, sequence: 0, offset, durable: Lsn(0), chain };
    let built = supplied.group(gap.first, gap.end, log_id, place).header;
    let Some(group) = &gap.group else {
        // The header is lost, so compare the hash chain of the next valid group with the one that
        // the supplied records would give. The gap may have held one group, a group and then a
        // marker, or a marker and then a group. Any other layout gives another chain, so a
        // difference proves nothing.
        let marker = |chain| GroupHeader { first: gap.end, count: 0, body_crc: 0, chain, ..built };
        let before = GroupHeader { first: gap.first, count: 0, body_crc: 0, ..built };
        let after = [
            built.chain_after(),
            marker(built.chain_after()).chain_after(),
            GroupHeader { chain: before.chain_after(), ..built }.chain_after(),
        ];
        return Ok(gap.chain_after.is_some_and(|chain| after.contains(&chain)));
    };

    // The end of this group was truncated, so its checksum covers records that were not supplied.
    if group.end() > gap.end {
        return Ok(false);
    }
    if (group.body_len, group.body_crc) == (built.body_len, built.body_crc) {
        return Ok(true);
    }

    let describe =
        |one: &GroupHeader| format!("{} bytes, checksum {:#010x}", one.body_len, one.body_crc);
    Err(Error::Mismatch { lsn: gap.first.0, expected: describe(group), found: describe(&built) })
}
