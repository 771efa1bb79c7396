//! Accumulates latencies and counters over the slices of a turn.
//!
//! A *turn* is one store's measurement in one round of a comparison. It may be split into *slices*
//! that alternate with those of the other stores (see `rounds`). A workload adds up the tallies of
//! its slices, and converts the sum into a `Turn` for the report.

use std::time::Duration;

use durability_bench::measure::{Kind, Run, histogram};
use hdrhistogram::Histogram;

use crate::measure::device::Counters;
use crate::measure::rounds::{QUANTILES, Turn};

/// The raw measurements of one or more slices.
#[derive(Debug)]
pub struct Tally {
    /// The latency of each operation, in nanoseconds.
    pub(crate) latencies: Histogram<u64>,
    /// The measured time.
    pub(crate) elapsed: Duration,
    /// The device's activity during that time, if known.
    pub(crate) device: Option<Counters>,
    /// The number of sync calls or synchronous writes, if the store counts them.
    pub(crate) syncs: Option<u64>,
}

impl Default for Tally {
    fn default() -> Self {
        let device = Some(Counters::default());
        Self { latencies: histogram(), elapsed: Duration::ZERO, device, syncs: Some(0) }
    }
}

impl Tally {
    /// Returns the operations of one kind in a run, or all of them, without counters.
    pub(crate) fn of(run: &Run, kind: Option<Kind>) -> Tally {
        Tally { latencies: run.latencies(kind), elapsed: run.took, device: None, syncs: None }
    }

    /// Adds a slice. A counter that is unknown for one slice becomes unknown for the total.
    pub(crate) fn add(&mut self, slice: &Tally) {
        self.latencies += &slice.latencies;
        self.elapsed += slice.elapsed;
        self.syncs = self.syncs.zip(slice.syncs).map(|(all, more)| all + more);
        self.device = self.device.zip(slice.device).map(|(all, more)| Counters {
            bytes: all.bytes + more.bytes,
            flushes: all.flushes + more.flushes,
        });
    }

    /// Converts the totals into rates, given the length of a value.
    pub(crate) fn turn(&self, value_len: usize, durable_by: String) -> Turn {
        let written = f64_of(self.latencies.len());
        let count = written.max(1.0);
        let payload_len = f64_of(u64::try_from(value_len).expect("a value fits into memory"));
        let micros = |quantile| f64_of(self.latencies.value_at_quantile(quantile)) / 1e3;
        Turn {
            ops_per_s: written / self.elapsed.as_secs_f64(),
            p99_us: micros(0.99),
            durable_by,
            latency_us: QUANTILES.map(micros).to_vec(),
            flushes_per_op: self.device.map(|device| f64_of(device.flushes) / count),
            syncs_per_op: self.syncs.map(|syncs| f64_of(syncs) / count),
            device_bytes_per_payload_byte: self
                .device
                .map(|device| f64_of(device.bytes) / (count * payload_len)),
            ..Turn::default()
        }
    }
}

/// Converts a count to floating point, rounding above 2^53.
pub(crate) fn f64_of(count: u64) -> f64 {
    count as f64
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn slices_are_weighted_by_their_writes_and_duration() {
        let mut all = Tally::default();
        for (writes, nanos, seconds) in [(199, 1_000, 1), (1, 1_000_000, 3)] {
            let elapsed = Duration::from_secs(seconds);
            let mut slice = Tally { elapsed, device: None, syncs: Some(50), ..Tally::default() };
            slice.latencies.record_n(nanos, writes).unwrap();
            all.add(&slice);
        }
        let turn = all.turn(256, String::new());
        assert_eq!(Some(turn.ops_per_s), Some(50.0));
        assert_eq!((turn.syncs_per_op, turn.flushes_per_op), (Some(0.5), None));
        assert!(turn.p99_us < 2.0 && turn.latency_us[QUANTILES.len() - 1] >= 1000.0, "{turn:?}");
    }
}
