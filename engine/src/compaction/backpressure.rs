//! Turns the backlog of background work into a limit on the rate of writes.
//!
//! This module has only the formulas. `tree/work/backlog.rs` measures the backlog, and
//! `engine/throttle.rs` makes the writers pause.
//!
//! If writers ran freely up to a limit and then stopped, they would see latency spikes. Instead,
//! each kind of backlog is mapped to a *pressure* from 0 to 1,000, which rises linearly between two
//! thresholds. The highest pressure counts, and the allowed rate falls exponentially with it:
//!
//! ```text
//! allowed rate = capacity / 2^(1 + pressure / 100)
//! ```
//!
//! The *capacity* is the measured number of bytes per second that the background threads can flush
//! or merge.
//!
//! | pressure | allowed rate |
//! |--:|---|
//! | 0 | unlimited |
//! | 1 | half of the capacity |
//! | 100 | a quarter, which is about the write rate that the threads sustain under load |
//! | 500 | a sixty-fourth |
//! | 1,000 | writers stop |
//!
//! The backlog therefore settles where writes and background work are in balance, far below the
//! limit, even if a write causes ten times more work than usual. The write throttle of OpenZFS
//! works in the same way. The backlog includes the progress of a running merge of level 0, so the
//! rate does not jump when that ends.

use super::picker::OBSOLETE_BYTES_MIN;
use crate::Options;
use crate::manifest::LEVELS;
use crate::stats::ThrottleCause;
use crate::value::garbage::Usage;

/// The pressure at which writers must wait.
pub(crate) const PRESSURE_MAX: u32 = 1000;

/// The allowed rate is halved for each step of this size.
const PRESSURE_PER_HALVING: u32 = 100;

/// Background work pauses so that WAL syncs find the disk idle. These pauses are short enough that
/// flushes and compactions can process this many bytes for each byte written to the WAL. That
/// exceeds the usual write amplification, so the backlog still shrinks.
pub(crate) const WRITE_AMPLIFICATION: usize = 16;

/// Above this pressure, which is 300, background work no longer pauses for the WAL.
///
/// The pauses limit background work to `16 * write rate`. At pressure 300, writers may write
/// `capacity / 16`, so that limit equals the capacity. At a higher pressure the pauses would slow
/// the work down just when writers are waiting for it.
const PAUSING_PRESSURE_MAX: u32 = (WRITE_AMPLIFICATION.ilog2() - 1) * PRESSURE_PER_HALVING;

/// The lowest allowed rate, in bytes per second.
const RATE_MIN: u64 = 4 << 10;

/// The highest pressure that range tombstones cause. They cost only memory and read time, so they
/// slow writers down but never stop them.
const SOFT_PRESSURE_MAX: u32 = 900;

/// The highest pressure that obsolete cells, the number of levels or garbage in value files cause.
/// One large deletion can make most of a store garbage. At this pressure writers get 1/128 of the
/// capacity, so slowing them further would not collect the garbage any sooner.
const GARBAGE_PRESSURE_MAX: u32 = 600;

/// The memory of range tombstones at which pressure starts to rise, and at which it would reach
/// 1,000. The unit is percent of their memory limit. Compaction starts to purge them at 100.
const TOMBSTONES_FROM: u64 = 200;
const TOMBSTONES_TO: u64 = 400;

/// The thresholds for obsolete cells, in percent of the live bytes. The picker starts to merge them
/// away at 50 % or earlier. Pressure rises from `start` to `2 * start`, where:
///
/// ```text
/// start = 60 % of the live bytes + max(4 * memtable size, 1 MiB)
/// ```
///
/// For example, with 1,000 MiB of live data and memtables of 64 MiB, it starts at 856 MiB.
const OBSOLETE_FROM: u64 = 60;
const OBSOLETE_TO: u64 = 120;
/// The obsolete cells of this many memtables are tolerated in a store of any size.
const OBSOLETE_MEMTABLES: u64 = 4;

/// The thresholds for the number of levels in use, not counting level 0. Each merge of level 0
/// needs an empty level for its output. Pressure starts when 9 of the 11 levels are in use, and is
/// 250 when all are.
const LEVELS_FROM: u64 = LEVELS as u64 - 4;
const LEVELS_TO: u64 = LEVELS as u64 + 8;

/// The amount of pending background work.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Backlog {
    /// Memory used by all memtables, in bytes.
    pub memtable_bytes: u64,
    /// The number of sealed memtables.
    pub sealed: usize,
    /// The size of level 0 that has not been merged yet, in thousandths of a run.
    pub level_0: u64,
    /// The number of further levels that have tables.
    pub levels: usize,
    /// The estimated bytes of tables, and the part that newer cells have made obsolete.
    pub tables: Usage,
    /// The usage of the value files.
    pub values: Usage,
    /// The memory of flushed range tombstones, as a percentage of their limit.
    pub range_tombstones_percent: u64,
}

/// Returns the pressure for a backlog, from 0 to [`PRESSURE_MAX`], and its main cause.
pub(crate) fn pressure(
    backlog: &Backlog,
    memtable_size: usize,
    options: &Options,
) -> (u32, ThrottleCause) {
    let memtable_size = memtable_size as u64;
    let [of_memtables, of_level_0] = of_stalling_causes(backlog, memtable_size, options);

    let obsolete = |percent: u64| {
        let share = backlog.tables.live() / 100 * percent;
        let tolerated = (OBSOLETE_MEMTABLES * memtable_size).max(OBSOLETE_BYTES_MIN);
        share.saturating_add(tolerated * percent / OBSOLETE_FROM)
    };
    let of_obsolete = ramp(backlog.tables.garbage, obsolete(OBSOLETE_FROM), obsolete(OBSOLETE_TO));
    let of_debt = of_obsolete.max(ramp(backlog.levels as u64, LEVELS_FROM, LEVELS_TO));

    let of_tombstones = ramp(backlog.range_tombstones_percent, TOMBSTONES_FROM, TOMBSTONES_TO);
    let of_values = of_garbage(backlog.values, memtable_size, options);

    let causes = [
        (of_memtables, ThrottleCause::Memtables),
        (of_level_0, ThrottleCause::Level0),
        (of_debt.min(GARBAGE_PRESSURE_MAX), ThrottleCause::Debt),
        (of_values.min(GARBAGE_PRESSURE_MAX), ThrottleCause::ValueGarbage),
        (of_tombstones.min(SOFT_PRESSURE_MAX), ThrottleCause::RangeTombstones),
    ];
    causes.into_iter().max_by_key(|(pressure, _)| *pressure).expect("there are causes")
}

/// Returns whether the [`pressure`] is [`PRESSURE_MAX`]. It needs only the figures of the memtables
/// and of level 0, because the pressure of every other cause has a lower limit.
pub(crate) fn stalls(backlog: &Backlog, memtable_size: usize, options: &Options) -> bool {
    const { assert!(GARBAGE_PRESSURE_MAX < PRESSURE_MAX && SOFT_PRESSURE_MAX < PRESSURE_MAX) };
    of_stalling_causes(backlog, memtable_size as u64, options).contains(&PRESSURE_MAX)
}

/// Returns the pressures from the memtables and from level 0.
fn of_stalling_causes(backlog: &Backlog, memtable_size: u64, options: &Options) -> [u32; 2] {
    let sealed_max = options.sealed_max as u64;
    // With the default `sealed_max` of 4, this rises from 2 full memtables to 5.
    let mut of_memtables = ramp(
        backlog.memtable_bytes,
        memtable_size.saturating_mul(2).min(memtable_size.saturating_mul(sealed_max + 1) * 3 / 4),
        memtable_size.saturating_mul(sealed_max + 1),
    );
    // Frequent checkpoints can leave many small sealed memtables, so their number is limited too.
    if backlog.sealed as u64 > 2 * sealed_max {
        of_memtables = PRESSURE_MAX;
    }

    // The unit is a thousandth of a run. This rises from `1.5 * level_0_trigger` runs to
    // `level_0_max`, which by default is from 6 to 24.
    let of_level_0 = ramp(
        backlog.level_0,
        1500 * options.level_0_trigger as u64,
        (options.level_0_max as u64).saturating_mul(1000),
    );
    [of_memtables, of_level_0]
}

/// Returns the pressure from garbage in value files. It starts at the amount from which they are
/// rewritten:
///
/// ```text
/// start = live bytes * garbage_percent_max / (100 - garbage_percent_max)
/// end   = 1.5 * start + memtable_size
/// ```
///
/// For example, with the default of 40 % and 600 MiB of live values, it starts at 400 MiB of
/// garbage. The last term allows for one flush, which may add a memtable's worth at once.
fn of_garbage(values: Usage, memtable_size: u64, options: &Options) -> u32 {
    let percent = u64::from(options.garbage_percent_max);
    let allowed = values.live().saturating_mul(percent) / (100 - percent);
    ramp(values.garbage, allowed, (allowed + allowed / 2).saturating_add(memtable_size))
}

/// Returns the bytes per second that may be written at a pressure above 0, if the background
/// threads can process `capacity` bytes per second.
///
/// The rate is `capacity / 2^(1 + pressure / 100)` at multiples of 100, and linear between them.
/// For example, a capacity of 800 MiB/s allows 200 MiB/s at pressure 100, and 150 MiB/s at 150.
pub(crate) fn rate(pressure: u32, capacity: u64) -> u64 {
    let halved = capacity >> (1 + pressure / PRESSURE_PER_HALVING);
    let rest = u64::from(pressure % PRESSURE_PER_HALVING);
    (halved - halved / 2 / u64::from(PRESSURE_PER_HALVING) * rest).max(RATE_MIN)
}

/// Returns whether background work must stop pausing for the syncs of the WAL.
///
/// A low pressure from memtables or level 0 is not urgent. A bulk load ends with such a pressure,
/// and the small synced writes that follow should not queue behind its flushes and merges.
pub(crate) fn is_urgent(pressure: u32, cause: ThrottleCause) -> bool {
    match cause {
        ThrottleCause::Memtables | ThrottleCause::Level0 => pressure > PAUSING_PRESSURE_MAX,
        // The pauses allow work in proportion to the bytes written to the WAL. Deletions cause
        // these backlogs with very few such bytes, so the work would not keep up.
        _ => pressure > 0,
    }
}

/// Returns 0 up to `from`, [`PRESSURE_MAX`] from `to` on, and a linear ramp in between.
fn ramp(value: u64, from: u64, to: u64) -> u32 {
    if value <= from {
        return 0;
    }
    if value >= to {
        return PRESSURE_MAX;
    }
    let share = u128::from(value - from) * u128::from(PRESSURE_MAX) / u128::from(to - from);
    u32::try_from(share).expect("a ramp ends at 1000")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn pressure_of(backlog: Backlog) -> u32 {
        let options = Options::default();
        pressure(&backlog, options.memtable_size, &options).0
    }

    #[test]
    fn garbage_slows_writers_before_it_doubles_the_store_and_never_stops_them() {
        // The store has 100 GiB of live data, and `gib` GiB of garbage.
        let usage = |gib: u64| Usage { bytes: (100 + gib) << 30, garbage: gib << 30 };
        let of_values = |gib| pressure_of(Backlog { values: usage(gib), ..Backlog::default() });
        assert_eq!([60, 99, 10_000].map(of_values), [0, 600, 600]);

        let of_tables = |gib| pressure_of(Backlog { tables: usage(gib), ..Backlog::default() });
        assert_eq!([60, 90, 10_000].map(of_tables), [0, 493, 600]);
    }

    #[test]
    fn pressure_rises_smoothly_until_it_stops_writers() {
        let mut last = 0;
        for mib in 0..400_u64 {
            let now = pressure_of(Backlog { memtable_bytes: mib << 20, ..Backlog::default() });
            assert!(now >= last && now - last <= 10, "a jump at {mib} MiB: {last} to {now}");
            last = now;
        }
        assert_eq!(last, PRESSURE_MAX);

        let level_0 = |level_0| pressure_of(Backlog { level_0, ..Backlog::default() });
        assert_eq!([6000, 15_000, 24_000].map(level_0), [0, 500, PRESSURE_MAX]);
    }

    /// Regression: any pressure ended the pauses, which slowed the synced writes after a load.
    #[test]
    fn background_work_pauses_for_as_long_as_that_holds_back_no_writer() {
        let capacity = 1 << 30;
        for pressure in 1..=PRESSURE_MAX {
            let earned = rate(pressure, capacity) * WRITE_AMPLIFICATION as u64;
            for cause in [ThrottleCause::Memtables, ThrottleCause::Level0] {
                assert_eq!(is_urgent(pressure, cause), earned < capacity, "{pressure}");
            }
            assert!(is_urgent(pressure, ThrottleCause::ValueGarbage));
        }
    }

    #[test]
    fn the_rate_falls_by_less_than_two_percent_for_each_step_of_pressure() {
        let rates: Vec<_> = (0..=PRESSURE_MAX).map(|pressure| rate(pressure, 1 << 30)).collect();
        assert!(rates.is_sorted_by(|a, b| a > b && a - b < a / 50));
        assert_eq!([rates[100], rates[500]], [1 << 28, 1 << 24]);
    }
}
