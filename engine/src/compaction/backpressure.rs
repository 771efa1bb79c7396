//! Turns the backlog of background work into a smooth backpressure signal.
//!
//! A store that lets writers run freely up to a limit and then stops them has latency spikes. Here
//! the pressure rises linearly from the point where work starts to pile up, so writers can slow
//! down in proportion. They must wait only at [`PRESSURE_MAX`].

use crate::Options;
use crate::value::garbage::Usage;

/// The pressure at which writers must help or wait.
pub const PRESSURE_MAX: u32 = 1000;

/// The compaction debt, in bytes, at which pressure starts to rise and at which it peaks. Debt
/// costs only space, so it slows writers down but never stops them.
const DEBT_FROM: u64 = 8 << 30;
const DEBT_TO: u64 = 64 << 30;
const DEBT_PRESSURE_MAX: u64 = 900;

/// The same for range tombstones, in percent of the memory from which compaction purges them.
const TOMBSTONES_FROM: u64 = 200;
const TOMBSTONES_TO: u64 = 400;

/// The amount of pending background work.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Backlog {
    /// Memory used by all memtables, in bytes.
    pub memtable_bytes: u64,
    /// The number of sealed memtables.
    pub sealed: usize,
    /// The number of tables in level 0.
    pub level_0: usize,
    /// The bytes by which levels exceed their target sizes.
    pub debt: u64,
    /// The memory of flushed range tombstones, as a percentage of their limit.
    pub range_tombstones_percent: u64,
}

/// Returns the pressure for a backlog, from 0 to [`PRESSURE_MAX`].
pub(crate) fn pressure(backlog: &Backlog, memtable_size: usize, options: &Options) -> u32 {
    let memtable_size = memtable_size as u64;
    let sealed_max = options.sealed_max as u64;
    let of_memory = ramp(
        backlog.memtable_bytes,
        memtable_size.saturating_mul(2),
        memtable_size.saturating_mul(sealed_max + 1),
    );
    // Frequent checkpoints can leave many small sealed memtables, so their number is limited too.
    let of_sealed =
        if backlog.sealed as u64 > 2 * sealed_max { u64::from(PRESSURE_MAX) } else { 0 };
    let of_level_0 = ramp(
        backlog.level_0 as u64,
        2 * options.level_0_trigger as u64,
        options.level_0_max as u64,
    );
    let of_tombstones = ramp(backlog.range_tombstones_percent, TOMBSTONES_FROM, TOMBSTONES_TO);
    let of_debt = ramp(backlog.debt, DEBT_FROM, DEBT_TO).max(of_tombstones).min(DEBT_PRESSURE_MAX);
    let pressure = of_memory.max(of_sealed).max(of_level_0).max(of_debt);
    u32::try_from(pressure).expect("a ramp ends at 1000")
}

/// Returns the pressure from garbage in `values`. It starts where rewrites are due, and peaks at
/// half as much again. Each flush may add a memtable's worth at once, which is tolerated. Like
/// debt, garbage never stops writers.
pub(crate) fn of_garbage(values: Usage, memtable_size: usize, options: &Options) -> u32 {
    let percent = u64::from(options.garbage_percent_max);
    let allowed = values.live().saturating_mul(percent) / (100 - percent);
    let peak = (allowed + allowed / 2).saturating_add(memtable_size as u64);

    let pressure = ramp(values.garbage, allowed, peak).min(DEBT_PRESSURE_MAX);
    u32::try_from(pressure).expect("a ramp ends at 1000")
}

/// Returns 0 up to `from`, [`PRESSURE_MAX`] from `to` on, and a linear ramp in between.
fn ramp(value: u64, from: u64, to: u64) -> u64 {
    let max = u64::from(PRESSURE_MAX);
    if value <= from {
        0
    } else if value >= to {
        max
    } else {
        // Divide first if the product would overflow. The lost precision is negligible.
        let above = value - from;
        let width = to - from;
        above.checked_mul(max).map_or_else(|| above / (width / max).max(1), |above| above / width)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn garbage_slows_writers_before_it_doubles_the_store_and_never_stops_them() {
        let options = Options::default();
        let with_garbage = |gib: u64| {
            let values = Usage { bytes: (100 + gib) << 30, garbage: gib << 30 };
            of_garbage(values, options.memtable_size, &options)
        };
        assert_eq!([60, 99, 10_000].map(with_garbage), [0, 900, 900]);
    }

    #[test]
    fn pressure_rises_smoothly_until_it_stops_writers() {
        let options = Options::default();
        let mut last = 0;
        for mib in 0..400_u64 {
            let backlog = Backlog { memtable_bytes: mib << 20, ..Backlog::default() };
            let now = pressure(&backlog, options.memtable_size, &options);
            assert!(
                now >= last && now - last <= 10,
                "pressure jumps at {mib} MiB: {last} to {now}"
            );
            last = now;
        }
        assert_eq!(last, PRESSURE_MAX);
        let level_0 = |level_0| {
            pressure(&Backlog { level_0, ..Backlog::default() }, options.memtable_size, &options)
        };
        assert_eq!((level_0(8), level_0(16), level_0(24)), (0, 500, PRESSURE_MAX));
        let debt = Backlog { debt: u64::MAX, ..Backlog::default() };
        assert_eq!(pressure(&debt, options.memtable_size, &options), 900);
    }
}
