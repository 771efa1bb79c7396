//! The sentences that follow from the results: the verdict on the disk, warnings and advice.
//!
//! All advice on what would help comes from the [`Limit`] of a row, and quotes the figures from
//! which that was found. It can therefore not contradict the tables. A limit has no advice if no
//! single change is known to help.

use serde::Serialize;
use strandline_cli_common::report::{count, duration};

use super::results::{Machine, Results};
use super::survey::{SCALED, SMALL_VALUE};
use super::text::{self, percent};
use crate::disk::DiskLimit;
use crate::explain_warning;
use crate::measure::other_load::{BUSY_SHARE, OtherLoad};
use crate::store::Row;
use crate::store::limit::Limit;
use crate::store::syncs::{FREEZE_MICROS, Syncs};
use crate::workload::{Level, Workload};

/// No device is known to store a block durably in less time than this, in microseconds.
const SYNC_MICROS_MIN: f64 = 8.0;
/// The highest 99th percentile of a sync that suits a WAL. etcd asks for the same.
const SYNC_P99_MICROS_MAX: f64 = 10_000.0;
/// Fewer syncs have no 99th percentile.
const SYNCS_MIN: u64 = 100;
/// A disk freezes if that takes this share of the time, or if a single sync lasts for a second.
const FROZEN_SHARE_MAX: f64 = 0.01;
const SINGLE_FREEZE_MICROS_MAX: f64 = 1e6;
/// A store whose operations wait for longer has not kept up with a fixed rate.
const BEHIND_MICROS_MAX: f64 = 1e6;
/// A batch saves the fixed cost of a write, which matters only for writes below this size.
const SMALL_WRITE_BYTES: u64 = 2 << 10;
/// A sync of writes from this size mostly waits for their transfer, which more threads only share.
const LARGE_WRITE_BYTES: u64 = 64 << 10;
/// The transfer of a large sync may take this many times as long as the bandwidth suggests.
const TRANSFER_MARGIN: f64 = 2.0;
/// From this share of reads, a load grows with threads and processors as reads do.
const MOSTLY_READS_PERCENT: u64 = 95;
/// A smaller share of waiting for a processor is not worth mentioning.
const QUEUED_SHARE_MIN: f64 = 0.05;

/// Whether the disk suits a WAL.
#[derive(Debug, Serialize)]
pub(super) struct Verdict {
    /// `None` if the run cannot tell.
    pub suits_wal: Option<bool>,
    pub sentence: String,
}

impl Verdict {
    /// Judges the syncs of the disk alone, and then those that the `load` has made.
    pub(super) fn of(
        machine: &Machine,
        disk: &DiskLimit,
        load: Option<&Syncs>,
        other_load: &OtherLoad,
    ) -> Verdict {
        let alone = &disk.serial;
        let measured = disk.timeline.iter().map(|interval| interval.operations).sum::<u64>()
            + load.map_or(0, |load| load.count);
        let is_busy = other_load.keeps_processors_busy() || keeps_disk_busy(other_load, disk);
        let verdict = |suits_wal, sentence| Verdict { suits_wal, sentence };

        if machine.durability_warning.is_some() {
            verdict(Some(false), "This disk does not suit a WAL: its mount drops syncs.".into())
        } else if alone.p50_us < SYNC_MICROS_MIN {
            let reason = format!("a sync of {} is too fast to be real", duration(alone.p50_us));
            verdict(Some(false), format!("This disk does not suit a WAL: {reason}."))
        } else if alone.p99_us > SYNC_P99_MICROS_MAX && !load.is_some_and(is_always_slow) {
            let is_certain = !is_busy || alone.p50_us > SYNC_P99_MICROS_MAX;
            Verdict::too_slow(is_certain, &too_long(alone.p50_us, alone.p99_us))
        } else if let Some(verdict) = load.and_then(|load| Verdict::against(load, disk, is_busy)) {
            verdict
        } else if alone.slowest_us >= SINGLE_FREEZE_MICROS_MAX {
            Verdict::too_slow(!is_busy, &format!("one sync took {}", duration(alone.slowest_us)))
        } else if measured < SYNCS_MIN {
            let start = "The run was too short to tell whether this disk suits a WAL";
            verdict(None, format!("{start}: it timed only {measured} syncs, so raise --seconds."))
        } else {
            let times = times(alone.p50_us, alone.p99_us);
            let loaded = load.map(|load| {
                format!(" Under the load, 99% took at most {}.", duration(load.p99_us))
            });
            let loaded = loaded.unwrap_or_default();
            verdict(
                Some(true),
                format!("This disk suits a WAL, if it honours syncs: {times}.{loaded}"),
            )
        }
    }

    /// Returns the verdict if the syncs of a load are not good enough.
    fn against(load: &Syncs, disk: &DiskLimit, is_busy: bool) -> Option<Verdict> {
        if let Some(reason) = find_fault(load, transfer_micros(load, disk)) {
            return Some(Verdict::too_slow(!is_busy || is_always_slow(load), &reason));
        }
        let reason = find_fault(load, 0.0)?;
        let start = "The syncs of this load are too large to tell whether this disk suits a WAL";
        Some(Verdict { suits_wal: None, sentence: format!("{start}: {reason}.") })
    }

    fn too_slow(is_certain: bool, reason: &str) -> Verdict {
        let (suits_wal, start) = if is_certain {
            (Some(false), "This disk is too slow for a WAL")
        } else {
            (None, "The machine is too busy to tell whether this disk suits a WAL")
        };
        Verdict { suits_wal, sentence: format!("{start}: {reason}.") }
    }
}

/// Says why the syncs of a load are not good enough, if each may take `excused_us` longer.
fn find_fault(load: &Syncs, excused_us: f64) -> Option<String> {
    let slowest_us = load.slowest_us - excused_us;
    let freezes_often = load.freezes > 1 && load.frozen_share >= FROZEN_SHARE_MAX;
    let fault = if load.p99_us - excused_us > SYNC_P99_MICROS_MAX {
        too_long(load.p50_us, load.p99_us)
    } else if freezes_often && slowest_us >= FREEZE_MICROS {
        format!(
            "it froze for {} of the time, in syncs of {} to {}",
            percent(load.frozen_share),
            duration(FREEZE_MICROS),
            duration(load.slowest_us),
        )
    } else if slowest_us >= SINGLE_FREEZE_MICROS_MAX {
        format!("it froze for {} in one sync", duration(load.slowest_us))
    } else {
        return None;
    };
    Some(format!("under the load, {fault}"))
}

/// Returns the part of a large sync that its transfer can explain. All syncs in flight share the
/// bandwidth. For example, 8 syncs of 1 MB at 100 MB/s give `2 * 8 * 10 ms = 160 ms`.
fn transfer_micros(load: &Syncs, disk: &DiskLimit) -> f64 {
    if load.mean_bytes < LARGE_WRITE_BYTES as f64 {
        return 0.0;
    }
    TRANSFER_MARGIN * disk.depth as f64 * load.mean_bytes / disk.bytes_per_s * 1e6
}

/// Returns whether most syncs are slow although they are small, which no other load explains.
fn is_always_slow(load: &Syncs) -> bool {
    load.p50_us > SYNC_P99_MICROS_MAX && load.mean_bytes < LARGE_WRITE_BYTES as f64
}

fn times(p50_us: f64, p99_us: f64) -> String {
    format!("a sync takes {}, and 99% of them take at most {}", duration(p50_us), duration(p99_us))
}

fn too_long(p50_us: f64, p99_us: f64) -> String {
    format!("{}, which should be {} or less", times(p50_us, p99_us), duration(SYNC_P99_MICROS_MAX))
}

fn keeps_disk_busy(other_load: &OtherLoad, disk: &DiskLimit) -> bool {
    other_load.disk_bytes_per_s >= BUSY_SHARE * disk.bytes_per_s
}

pub(super) fn warnings(results: &Results) -> Vec<String> {
    let mut warnings = Vec::new();
    let sync_micros = results.measured.disk.serial.p50_us;
    if let Some(warning) = &results.machine.durability_warning {
        warnings.push(explain_warning(warning));
    } else if sync_micros < SYNC_MICROS_MIN {
        warnings.push(format!(
            "A sync takes only {} here, which is too fast for a disk. The file system or the \
             hypervisor probably ignores it, so a power cut can lose acknowledged writes.",
            duration(sync_micros)
        ));
    }

    if results.lost_writes() > 0 {
        warnings.push(format!("The killed store lost {} writes.", results.lost_writes()));
    }
    if results.machine.is_debug_build {
        warnings.push("This is a debug build. A release build is much faster.".into());
    }

    warnings.extend(results.own_row().and_then(missed_rate));
    warnings.extend(other_load_warnings(results));
    warnings.extend(baseline_warnings(results));
    warnings
}

fn missed_rate(row: &Row) -> Option<String> {
    let rate = count(row.workload.rate? as f64);
    let skipped = count(row.skipped as f64);
    if row.limit != Limit::Rate {
        return Some(format!(
            "The rate of {rate} operations per second was not reached, but only {}. The latencies \
             mostly show a backlog, which grows with the length of the run. Lower --rate.",
            count(row.speed.ops_per_s),
        ));
    }
    (row.skipped > 0).then(|| {
        format!(
            "The store fell so far behind the rate of {rate} that {skipped} operations were never \
             started. They count with the time for which they had waited at the end."
        )
    })
}

fn other_load_warnings(results: &Results) -> Vec<String> {
    let mut warnings = Vec::new();
    let load = &results.other_load;

    // One row can be disturbed although the mean of the run is not.
    let rows = results.measured.scaling.iter().map(|step| &step.row).chain(&results.measured.rows);
    let is_blamed = rows.into_iter().any(|row| row.limit == Limit::OtherPrograms);
    if load.keeps_processors_busy() || is_blamed {
        let [mean, peak] = [load.share_of_processors, load.peak_share_of_processors].map(percent);
        let peak = (peak != mean).then(|| format!(", and {peak} in the busiest second"));
        warnings.push(format!(
            "Other programs used {mean} of the processors during the run{}. Run the benchmark on \
             an idle machine.",
            peak.unwrap_or_default(),
        ));
    }

    if keeps_disk_busy(load, &results.measured.disk) {
        warnings.push(format!(
            "Other programs, or the file system itself, read and wrote {} MiB/s on this disk \
             during the run.",
            text::mib(load.disk_bytes_per_s),
        ));
    }
    warnings
}

fn baseline_warnings(results: &Results) -> Vec<String> {
    let Some(comparison) = &results.baseline else { return Vec::new() };
    let earlier = &comparison.earlier;
    let mut warnings = Vec::new();

    let length = |settings: &super::Settings| (settings.seconds, settings.rounds);
    let (seconds, rounds) = length(&earlier.settings);
    if (seconds, rounds) != length(&results.settings) {
        warnings.push(format!(
            "The baseline ran with --seconds {seconds} --rounds {rounds}. That alone can change \
             the figures, because a longer round includes more flushes and compactions."
        ));
    }

    if earlier.settings.store != results.settings.store {
        let options = earlier.settings.store.describe();
        let options = options.unwrap_or_else(|| "the default options".into());
        warnings.push(format!("The store of the baseline had {options}."));
    }
    if comparison.disturbed > 0 {
        warnings.push(format!(
            "Other programs have disturbed {} of the figures too much to compare them.",
            comparison.disturbed
        ));
    }
    if earlier.machine.is_debug_build {
        warnings.push("The baseline is from a debug build.".into());
    }
    if earlier.other_load.keeps_processors_busy() {
        let share = percent(earlier.other_load.share_of_processors);
        warnings.push(format!("Other programs used {share} of the processors in the baseline."));
    }
    warnings
}

pub(super) fn advice(results: &Results) -> Vec<String> {
    let processors = results.machine.processors;
    if let Some(row) = results.own_row() {
        let mut advice = vec![explain_limit(row, processors)];
        advice.extend(row.speed.call.map(|_| {
            "Latency counts from the intended start, so it includes the wait for a thread to wake \
             up or become free. The lines for the call exclude that wait."
                .into()
        }));
        return advice;
    }

    let mut advice = cost_of_durability(results).expect("every load was measured");
    for step in SCALED.into_iter().filter_map(|work| results.steps(work).last()) {
        advice.push(format!(
            "With {}, {} reach {:.1} times the rate of one thread. {}",
            text::threads(step.row.workload.threads),
            text::work(step.work),
            step.speedup,
            explain_limit(&step.row, processors),
        ));
    }

    if results.measured.scaling.iter().all(|step| step.row.compactions == 0) {
        advice.push(
            "These are the rates of a burst, without compactions. To see a sustained rate, run one \
             load for longer, such as --workload batches --seconds 60."
                .into(),
        );
    }
    advice
}

fn cost_of_durability(results: &Results) -> Option<Vec<String>> {
    let latency = |level| {
        let is_wanted = |load: &Workload| {
            (load.level, load.threads, load.value_bytes) == (level, 1, SMALL_VALUE)
        };
        let row = results.measured.rows.iter().find(|row| is_wanted(&row.workload))?;
        Some(row.speed.p50_us)
    };

    let local = format!(
        "{} Level memory takes {}, but a power cut can then lose the last second of writes.",
        compare_with_disk(latency(Level::Disk)?, results.measured.disk.serial.p50_us),
        duration(latency(Level::Memory)?),
    );
    let replicated = match latency(Level::Replicated).map(duration) {
        Some(latency) => format!(
            "With three replicas a write takes {latency}. Here they share one disk and {} \
             processors, and have no network between them.",
            results.machine.processors,
        ),
        None => "To measure replicas too, build with `--features replicated`.".into(),
    };
    Some(vec![local, replicated])
}

fn compare_with_disk(write_micros: f64, sync_micros: f64) -> String {
    let write = duration(write_micros);
    let sync = duration(sync_micros);
    if write_micros >= sync_micros {
        format!("A durable write takes {write}, and the disk alone needs {sync}.")
    } else {
        format!(
            "A durable write takes {write}. The speed of the disk varies: measured alone, at \
             other moments, it needed {sync}."
        )
    }
}

/// Says what limits a row, and what would help.
fn explain_limit(row: &Row, processors: usize) -> String {
    let time = &row.time;
    let busy = format!("{:.1} of {processors}", row.busy_processors);
    let spend = |share, activity: &str| {
        format!("the threads spend {} of their time {activity}", percent(share))
    };

    let (cause, evidence) = match row.limit {
        Limit::Rate if row.speed.slowest_us >= BEHIND_MICROS_MAX => {
            let behind = duration(row.speed.slowest_us);
            return format!(
                "The store reaches the fixed rate on average, but fell {behind} behind."
            );
        }
        Limit::Rate => return "The store keeps up with the fixed rate.".into(),
        Limit::Network => return "The limit is the network.".into(),
        Limit::Flushes => ("flushes", spend(time.throttled(), "held back for background work")),
        Limit::Compaction => {
            ("compaction", spend(time.throttled(), "held back for background work"))
        }
        Limit::Disk => (
            "the disk",
            format!("the store uses {} of its bandwidth", percent(row.share_of_bandwidth)),
        ),
        Limit::Wal => ("the WAL", spend(time.wal, "waiting for it to fill or write its files")),
        Limit::Syncs => ("the latency of a sync", spend(time.syncs, "waiting for one")),
        Limit::DiskReads => ("reading from the disk", spend(time.reads, "waiting for it")),
        Limit::SerialPart => ("the serial part", spend(time.serial, "waiting for each other")),
        Limit::BusyThreads => ("the work of each thread", spend(time.running, "running")),
        Limit::Contention => {
            ("contention", "a key takes more processor time than on one thread".into())
        }
        Limit::Processors if time.queued < QUEUED_SHARE_MIN => {
            ("the processors", format!("{busy} are busy"))
        }
        Limit::Processors => (
            "the processors",
            format!("{busy} are busy, and {}", spend(time.queued, "waiting for one")),
        ),
        Limit::OtherPrograms => {
            let share = percent(row.other_share);
            ("other programs", format!("they use {share} of the processors, and this one {busy}"))
        }
    };

    let remedy = remedy(row.limit, &row.workload).map(|remedy| format!(" {remedy} would help."));
    format!("The limit is {cause}: {evidence}.{}", remedy.unwrap_or_default())
}

fn remedy(limit: Limit, workload: &Workload) -> Option<&'static str> {
    let mostly_reads = workload.read_percent >= MOSTLY_READS_PERCENT;
    let has_small_writes = !mostly_reads && workload.write_bytes() < SMALL_WRITE_BYTES;

    match limit {
        Limit::Disk | Limit::Wal => Some("A faster disk"),
        Limit::Syncs if workload.write_bytes() >= LARGE_WRITE_BYTES => Some("A faster disk"),
        Limit::Syncs if has_small_writes => Some("Faster syncs, more threads or larger batches"),
        Limit::Syncs => Some("Faster syncs or more threads"),
        Limit::DiskReads => Some("More memory or more threads"),
        Limit::OtherPrograms => Some("An idle machine"),

        // Small writes go through one WAL, and gain little from more threads or processors.
        Limit::Processors if mostly_reads => Some("More processors"),
        Limit::BusyThreads if mostly_reads => Some("More threads"),
        Limit::Processors | Limit::BusyThreads | Limit::Contention | Limit::SerialPart => {
            has_small_writes.then_some("Larger batches")
        }
        Limit::Rate | Limit::Flushes | Limit::Compaction | Limit::Network => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::measure::{Interval, Speed};

    /// Returns a disk with a bandwidth of 100 MB/s, on which that many syncs were timed.
    fn disk(p50_us: f64, p99_us: f64, operations: u64) -> DiskLimit {
        DiskLimit {
            serial: Speed { p50_us, p99_us, ..Speed::default() },
            bytes_per_s: 100e6,
            depth: 8,
            timeline: vec![Interval {
                seconds: 1.0,
                operations,
                p50_us,
                p99_us,
                slowest_us: p99_us,
            }],
            ..DiskLimit::default()
        }
    }

    #[test]
    fn the_verdict_follows_the_mount_the_syncs_and_the_other_load() {
        for (drops_syncs, p50_us, p99_us, other_share, expected) in [
            (false, 1000.0, 3000.0, 0.0, Some(true)),
            (true, 1000.0, 3000.0, 0.0, Some(false)),
            (false, 2.0, 5.0, 0.0, Some(false)),
            (false, 1000.0, 30_000.0, 0.0, Some(false)),
            (false, 1000.0, 30_000.0, 0.9, None),
            (false, 20_000.0, 30_000.0, 0.9, Some(false)),
        ] {
            let durability_warning = drops_syncs.then(String::new);
            let machine = Machine { durability_warning, ..Machine::default() };
            let load = OtherLoad { share_of_processors: other_share, ..OtherLoad::default() };
            let verdict = Verdict::of(&machine, &disk(p50_us, p99_us, 1000), None, &load);
            assert_eq!(verdict.suits_wal, expected, "{}", verdict.sentence);
        }
    }

    #[test]
    fn few_syncs_or_a_disk_that_others_use_give_no_verdict() {
        let machine = Machine::default();
        let idle = OtherLoad::default();
        assert_eq!(Verdict::of(&machine, &disk(5000.0, 6000.0, 25), None, &idle).suits_wal, None);

        let shared = OtherLoad { disk_bytes_per_s: 50e6, ..idle };
        assert_eq!(
            Verdict::of(&machine, &disk(1000.0, 30_000.0, 500), None, &shared).suits_wal,
            None
        );
    }

    /// Regression: a durable write took 155 us, although the disk "needed" 3.9 ms for it.
    #[test]
    fn a_write_that_is_faster_than_the_disk_is_explained() {
        assert!(compare_with_disk(155.0, 3900.0).contains("varies"));
        assert!(!compare_with_disk(155.0, 100.0).contains("varies"));
    }

    /// Regression: a disk "suited a WAL" beside a load with a median of 31 ms.
    #[test]
    fn a_disk_that_slows_down_or_freezes_under_the_load_does_not_suit() {
        let fast = Syncs {
            count: 5000,
            mean_bytes: 4096.0,
            p50_us: 150.0,
            p99_us: 400.0,
            ..Syncs::default()
        };
        let slow = Syncs { p50_us: 30e3, p99_us: 31e3, ..fast };
        let hiccup = Syncs { slowest_us: 200e3, freezes: 1, frozen_share: 0.02, ..fast };

        for (load, other_share, expected) in [
            (fast, 0.0, Some(true)),
            (slow, 0.0, Some(false)),
            (slow, 0.9, Some(false)),
            (Syncs { mean_bytes: 1e6, ..slow }, 0.0, None),
            (hiccup, 0.0, Some(true)),
            (Syncs { freezes: 5, ..hiccup }, 0.0, Some(false)),
            (Syncs { freezes: 5, ..hiccup }, 0.9, None),
            (Syncs { slowest_us: 3e6, ..hiccup }, 0.0, Some(false)),
        ] {
            let others = OtherLoad { share_of_processors: other_share, ..OtherLoad::default() };
            let verdict =
                Verdict::of(&Machine::default(), &disk(138.0, 400.0, 1000), Some(&load), &others);
            assert_eq!(verdict.suits_wal, expected, "{}", verdict.sentence);
        }
    }

    /// Regression: one freeze of 5 s in 600 s passed, and large syncs excused any freeze.
    #[test]
    fn a_long_sync_fails_the_disk_unless_its_transfer_explains_it() {
        let judge = |disk: &DiskLimit, load: Option<&Syncs>| {
            Verdict::of(&Machine::default(), disk, load, &OtherLoad::default())
        };
        let mut disk = disk(138.0, 400.0, 1000);
        for (mean_bytes, slowest_us, freezes, frozen_share, expected) in [
            (4096.0, 5e6, 1, 0.008, Some(false)),
            (65_536.0, 5e6, 1, 0.008, Some(false)),
            (65_536.0, 500e3, 20, 0.5, Some(false)),
            (1e6, 5e6, 1, 0.008, Some(false)),
            (1e6, 150e3, 20, 0.5, None),
        ] {
            let load = Syncs { mean_bytes, slowest_us, freezes, frozen_share, ..Syncs::default() };
            let verdict = judge(&disk, Some(&load));
            assert_eq!(verdict.suits_wal, expected, "{}", verdict.sentence);
            assert!(verdict.sentence.contains(&duration(slowest_us)), "{}", verdict.sentence);
        }

        disk.serial.slowest_us = 2e6;
        assert_eq!(judge(&disk, None).suits_wal, Some(false));
    }
}
