//! The suites `wal`, which compares durable appends to the WAL with raft-engine and the raw disk,
//! and `sync-methods`, which compares the automatically chosen sync method with each fixed one.

use anyhow::Result;

use super::{Output, Plan, VALUE_LEN};
use crate::peers::logs;
use crate::peers::strandline::LOG;
use crate::report::Subject;
use crate::workloads::writes::DurableWrites;

/// A record that fills one 4 KiB block together with its headers.
const BLOCK_RECORD_LEN: usize = 4000;
const LARGE_RECORD_LEN: usize = 1 << 20;

pub(super) fn run(plan: &Plan, output: Output<'_>) -> Result<()> {
    for threads in [1, 8, 64, 256] {
        let subject = Subject::new("append", threads, VALUE_LEN);
        plan.durable_writes(subject, LOG, &logs::append_peers(), DurableWrites::sliced, output)?;
    }
    let disks = [logs::RAW_DISK];
    let blocks = [1, 4, 16].map(|threads| Subject::new("block", threads, BLOCK_RECORD_LEN));
    let large = [1, 4].map(|threads| Subject::new("large", threads, LARGE_RECORD_LEN));
    for subject in blocks.into_iter().chain(large) {
        plan.durable_writes(subject, LOG, &disks, for_close_results, output)?;
    }
    Ok(())
}

pub(super) fn sync_methods(plan: &Plan, output: Output<'_>) -> Result<()> {
    for threads in [1, 8, 64, 256] {
        let subject = Subject::new("sync_method", threads, VALUE_LEN);
        plan.durable_writes(subject, LOG, &logs::sync_methods(), for_close_results, output)?;
    }
    Ok(())
}

/// Removes two sources of bias that matter when the contestants are nearly equal. They alternate in
/// short slices, because the machine's speed varies. They also get new files for each turn, because
/// some regions of a disk are slower than others.
fn for_close_results(writes: DurableWrites) -> DurableWrites {
    writes.sliced().with_new_files_each_turn()
}
