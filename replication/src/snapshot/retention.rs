//! Decides how much of the log to keep.
//!
//! Only entries that are flushed to tables are ever trimmed. While the log is smaller than
//! [`retention_bytes_max`](crate::Options::retention_bytes_max), a leader trims what every peer
//! has, and a follower trims nothing, in case it is elected. A larger log is cut down to that size.
//! The limit is lower when disk space is scarce. A snapshot transfer pins the entries after its checkpoint.

use strandline_engine::Index;
use strandline_wal::{Lsn, Stats, canary};

use super::send::Sender;
use crate::core::Core;

/// A witness flushes after this many entries. It has no data to fill a memtable, and its log cannot
/// be trimmed without a flush.
const WITNESS_FLUSH_ENTRIES: u64 = 1024;

/// Snapshot transfers may let the log grow to this multiple of the retention limit.
const PINNED_FACTOR_MAX: u64 = 4;

/// Whether the log is out of space and has no trimmed segments that are about to be freed.
fn lacks_room(log: &Stats) -> bool {
    log.is_full && log.segments_held <= log.segments_read
}

/// Whether more than half of the log is kept only for snapshot transfers.
fn is_mostly_pinned(core: &Core, sender: &Sender) -> bool {
    let log = core.log();
    let pinned = sender.pinned().map_or(0, |index| log.bytes_after(index.0));
    let pinned = pinned.saturating_sub(log.bytes_after(core.applier.flushed().0));
    pinned.saturating_mul(2) > log.bytes_after(log.first())
}

/// Trims the entries that are no longer needed. Called on every tick.
pub(crate) fn trim_log(core: &mut Core, sender: &mut Sender) {
    if core.options.is_witness
        && !core.applier.is_corrupt()
        && core.applier.applied().0 - core.applier.flushed().0 >= WITNESS_FLUSH_ENTRIES
    {
        core.applier.request_flush();
    }
    let stats = core.db().log().stats();
    let len = stats.live_bytes;
    let share = core.db().reserve().map_or(u64::MAX, |reserve| reserve.log_share());
    let mut len_max = core.options.retention_bytes_max.min(share);
    let lacks_room = lacks_room(&stats) && !core.options.is_witness;
    if lacks_room {
        // Entries kept for peers must not block writes. If all disks were full, no new leader could
        // even append its first entry.
        len_max = len_max.min(len / 2);
    }
    let exceeds_pin_limit = len > len_max.saturating_mul(PINNED_FACTOR_MAX);
    if lacks_room || exceeds_pin_limit && is_mostly_pinned(core, sender) {
        sender.unpin_log();
    }
    if canary::is_on(canary::LOG_TRIMMED_TOO_FAR) {
        return core.db().log().trim(Lsn(core.applier.applied().0));
    }
    let unneeded = if len > len_max {
        // Followers and witnesses also keep the newest entries. They may be elected, and may hold
        // the only copy of entries that a peer lacks.
        core.log().index_before_newest(len_max, len)
    } else if core.consensus.is_leader() {
        let matched = core.consensus.progress().iter().map(|peer| peer.matched).min().unwrap_or(0);
        let old = core.applier.applied().0.saturating_sub(core.options.db.retained_entries);
        Index(matched.min(old))
    } else {
        return;
    };
    let unneeded = unneeded.min(core.applier.flushed());
    core.db().trim(sender.pinned().map_or(unneeded, |pinned| unneeded.min(pinned)));
    core.log().close_trimmed_readers();
}
