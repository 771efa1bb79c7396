//! The `wal` and `sync-methods` suites.

use anyhow::Result;

use super::{Output, Plan, VALUE_LEN};
use crate::peers::logs;
use crate::peers::strandline::LOG;
use crate::report::{Row, Subject};
use crate::workloads::log_process::Log;
use crate::workloads::reopen::{Filled, IndexMemory, Reopen};
use crate::workloads::writes::DurableWrites;

/// A record that fills one 4 KiB block together with its headers.
const BLOCK_RECORD_LEN: usize = 4000;
const LARGE_RECORD_LEN: usize = 1 << 20;
/// The record length for reopening. Few, large records favour a log that reads all of them.
const REOPEN_RECORD_LEN: usize = 4096;
const INDEX_RECORD_LEN: usize = 32;
/// Reopening gets this many times more rounds, because a turn is a single short operation.
const REOPEN_ROUNDS_FACTOR: u32 = 4;

pub(super) fn run(plan: &Plan, output: Output<'_>) -> Result<()> {
    for threads in [1, 8, 64, 256] {
        let subject = Subject::new("append", threads, VALUE_LEN);
        plan.durable_writes(subject, LOG, &logs::append_peers(), DurableWrites::sliced, output)?;
    }
    let disks = logs::raw_disks();
    let blocks = [1, 4, 16].map(|threads| Subject::new("block", threads, BLOCK_RECORD_LEN));
    let large = [1, 4].map(|threads| Subject::new("large", threads, LARGE_RECORD_LEN));
    for subject in blocks.into_iter().chain(large) {
        plan.durable_writes(subject, LOG, &disks, for_close_results, output)?;
    }
    reopen(plan, output)?;
    index_memory(plan, output)
}

pub(super) fn sync_methods(plan: &Plan, output: Output<'_>) -> Result<()> {
    for threads in [1, 8, 64, 256] {
        let subject = Subject::new("sync_method", threads, VALUE_LEN);
        plan.durable_writes(subject, LOG, &logs::sync_methods(), for_close_results, output)?;
    }
    Ok(())
}

/// Removes the sources of bias that matter when the contestants are nearly equal.
fn for_close_results(writes: DurableWrites) -> DurableWrites {
    writes.sliced().with_new_files_each_turn()
}

fn reopen(plan: &Plan, output: Output<'_>) -> Result<()> {
    let is_selected = |workload| plan.filter.selects(workload, Log::RaftEngine.name(), 1);
    if !is_selected("reopen") && !is_selected("reopen-bytes") {
        return Ok(());
    }
    let len = REOPEN_RECORD_LEN;
    let records = (plan.reopen_mib << 20) / len as u64;
    let mut logs =
        Log::ALL.map(|log| Reopen(Filled { log, records, len, parent: &plan.dir }, None));
    let longer = Plan { rounds: Some(plan.rounds() * REOPEN_ROUNDS_FACTOR), ..plan.clone() };
    let rounds = longer.interleave(&mut logs)?;
    let subject = |workload| Subject::new(workload, 1, REOPEN_RECORD_LEN);
    if is_selected("reopen") {
        output(Row::timed(subject("reopen"), &rounds, &rounds.scores[1]));
    }
    if is_selected("reopen-bytes") {
        output(Row::counted(subject("reopen-bytes"), &rounds, &rounds.scores[1], "bytes read"));
    }
    Ok(())
}

fn index_memory(plan: &Plan, output: Output<'_>) -> Result<()> {
    let subject = Subject::new("index-memory", 1, INDEX_RECORD_LEN);
    if plan.filter.selects(subject.workload, Log::RaftEngine.name(), 1) {
        let filled = |log| Filled {
            log,
            records: plan.index_records,
            len: INDEX_RECORD_LEN,
            parent: &plan.dir,
        };
        let mut logs = Log::ALL.map(filled).map(IndexMemory);
        let rounds = plan.interleave(&mut logs)?;
        output(Row::counted(subject, &rounds, &rounds.scores[1], "bytes per record"));
    }
    Ok(())
}
