//! Collects the health and the statistics of a store.

use std::time::{Duration, SystemTime};

use strandline_engine as engine;
use strandline_wal::Tail;

use crate::store::Store;
use crate::{Db, Health, Problem, Statistics, ThrottleCause};

impl Db {
    /// Says whether all is well with the store on this node. The call waits neither for the disk
    /// nor for another node, so it suits a health endpoint, also in async code.
    ///
    /// A problem is listed for as long as it lasts. The store also logs its beginning and its end
    /// through [`tracing`].
    ///
    /// ```
    /// # let db = strandline::Db::temporary()?;
    /// let health = db.health();
    /// assert!(health.is_ok());
    /// for problem in &health.problems {
    ///     eprintln!("{}: {} {}", problem.severity, problem.description, problem.remedy);
    /// }
    /// # Ok::<(), strandline::Error>(())
    /// ```
    pub fn health(&self) -> Health {
        let problems = match self.store().writer() {
            Ok(writer) => self.store().monitor().problems(&writer),
            Err(error) => vec![Problem::of_stop(&error)],
        };
        Health { problems }
    }
}

impl Statistics {
    pub(crate) fn of(store: &Store, engine: &engine::Engine) -> Self {
        let (tree, wal) = engine.stats();
        let is_suspect = matches!(engine.recovery().tail, Tail::Suspect { .. });
        let counts = store.monitor().commits().counts();
        let latencies = store.monitor().commits().latencies();
        let [last_backup, archived_until] = times_of_backups(store);
        Self {
            recovered_position: store.recovered(),
            has_suspect_tail: store.recovered().is_some() && is_suspect,
            clock_set_back: store.clock_set_back(),

            commits: counts.commits,
            conflicts: counts.conflicts,
            retries: counts.retries,
            unknown_outcomes: counts.unknown_outcomes,
            failed_commits: counts.failures,
            commit_time: latencies.sum,
            commit_p50: Duration::from_micros(latencies.micros.percentile(50.0)),
            commit_p99: Duration::from_micros(latencies.micros.percentile(99.0)),
            last_backup,
            archived_until,

            table_bytes: tree.stored_bytes(),
            tables_per_level: tree.levels.iter().map(|level| level.tables).collect(),
            bytes_per_level: tree.levels.iter().map(|level| level.bytes).collect(),
            target_bytes_per_level: tree.levels.iter().map(|level| level.target_bytes).collect(),
            debt_bytes: tree.debt_bytes,
            wal_bytes: wal.live_bytes,
            memtable_bytes: tree.active_bytes + tree.sealed_bytes,
            cache_bytes: tree.block_cache_bytes,
            syncs: wal.syncs,
            sync_time: sum_of_micros(&wal.sync_micros),
            sync_micros: wal.sync_micros,
            wal_written_bytes: wal.device_bytes,
            wal_preallocated_bytes: wal.preallocated_bytes,
            wal_wait: wal.append_wait,

            flushes: tree.flushes,
            flush_written_bytes: tree.flushed_bytes,
            compactions: tree.compactions,
            compaction_written_bytes: tree.compaction_written_bytes,

            written_bytes: tree.written_bytes,
            write_amplification: tree.write_amplification(),
            space_amplification: tree.space_amplification(),
            read_amplification: tree.read_amplification(),

            cache_hits: tree.reads.block_cache_hits,
            cache_misses: tree.reads.block_cache_misses,
            filter_checks: tree.reads.filter_checks,
            filter_rejections: tree.reads.filter_rejections,
            filter_false_positives: tree.reads.filter_false_positives,
            table_reopenings: tree.table_reopenings,

            throttle_rate: tree.throttle.rate,
            throttle_cause: tree.throttle.cause,
            throttled: tree.throttle.paused.iter().sum(),
            throttled_by_cause: ThrottleCause::ALL.into_iter().zip(tree.throttle.paused).collect(),
            stalled: tree.throttle.stopped,
            is_stalled: engine.stalled(),
            durability_warning: engine.durability_warning(),
        }
    }
}

/// Returns the time of the newest backup, and the time up to which the log is archived.
#[cfg_attr(not(feature = "backup"), expect(unused_variables))]
fn times_of_backups(store: &Store) -> [Option<SystemTime>; 2] {
    #[cfg(feature = "backup")]
    if let Some(status) = store.monitor().backups().map(|backups| backups.status()) {
        let time = |ms| (ms > 0).then(|| SystemTime::UNIX_EPOCH + Duration::from_millis(ms));
        return [status.last_backup_ms, status.last_archive_ms].map(time);
    }
    [None; 2]
}

/// Adds up the values of a histogram, each rounded up to the end of its bucket.
fn sum_of_micros(histogram: &strandline_wal::Histogram) -> Duration {
    // The last bucket has no end.
    let buckets = histogram.buckets().map(|(end, count)| end.min(histogram.max()) * count);
    Duration::from_micros(buckets.sum())
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use strandline_disk::SimulatedDisk;

    use crate::testing::TestDisk;

    /// Regression: the store opened without the write, and nothing said so.
    #[test]
    fn a_crash_and_a_corrupt_last_write_are_reported() {
        const VALUE: &[u8] = b"the last value";

        for is_corrupt in [false, true] {
            let disk = SimulatedDisk::new(1);
            let open = || TestDisk::new(Arc::clone(&disk)).open("/db").unwrap();
            let report = |db: &crate::Db| {
                let statistics = db.statistics().unwrap();
                (statistics.recovered_position, statistics.has_suspect_tail)
            };

            let db = open();
            assert_eq!(report(&db), (None, false));
            db.put("first", "").unwrap();
            let before = db.position();
            db.put("last", VALUE).unwrap();
            let last = db.position();
            disk.power_cut();
            drop(db);

            // Corrupt the last write, and remove all proof that it was durable: the watermark file,
            // and any marker in the next block. With such proof, recovery would refuse to open the
            // store.
            for file in disk.files().iter().filter(|_| is_corrupt) {
                if file.path.ends_with("WATERMARK") {
                    disk.lose(&file.path);
                    continue;
                }

                let bytes = disk.durable_content(&file.path).unwrap_or_default();
                if let Some(at) = bytes.windows(VALUE.len()).position(|found| found == VALUE) {
                    disk.flip_bit(&file.path, 8 * at as u64);
                    disk.corrupt(&file.path, at.next_multiple_of(4096) as u64, &[0; 4096]);
                }
            }

            let db = open();
            assert_eq!(report(&db), (Some(if is_corrupt { before } else { last }), is_corrupt));
            drop(db);
            assert_eq!(report(&open()), (None, false));
        }
    }
}
