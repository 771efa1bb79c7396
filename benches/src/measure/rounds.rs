//! Interleaved rounds, which make results from a noisy machine comparable.
//!
//! Every contestant takes one turn in each round, in a seeded random order. A disturbance that
//! lasts longer than a round therefore affects all of them, and the after-effects of one store
//! (such as dirty pages) do not always fall on the same other store. A turn can also be split into
//! slices that alternate between the contestants, because a shared machine can change its speed by
//! half within seconds.
//!
//! The raw disk is measured before each round. A round whose [`Probe`] is far from the median is
//! dropped.

use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result};
use durability_bench::disk::{RawFile, RawWriter};
use durability_bench::measure::{self, Kind, Plan};
use tempfile::TempDir;

use crate::random::Random;

/// A round is dropped if its probe is this many times slower or faster than the median.
const PROBE_FACTOR_MAX: u32 = 3;
/// The number of writes in one probe, which takes about 10 ms on a fast disk.
const PROBE_WRITES: u64 = 100;
const PROBE_FILE_LEN: u64 = 1 << 20;

/// The quantiles of [`Turn::latency_us`].
pub const QUANTILES: [f64; 9] = [0.1, 0.25, 0.5, 0.75, 0.9, 0.99, 0.999, 0.9999, 1.0];
/// The position of the median among them.
pub const P50: usize = 2;

/// A store and a workload that take part in a comparison. `T` is the result of one turn.
pub trait Contestant<T = Turn> {
    /// Returns the name in the report.
    fn name(&self) -> &'static str;

    /// Returns the number of slices per turn. It must be equal for all contestants.
    fn slices(&self) -> u32 {
        1
    }

    /// Runs one slice, and returns the result of the current turn so far. It is called `slices()`
    /// times in each round, and only the result of the last call is kept.
    ///
    /// # Errors
    ///
    /// Any error removes the contestant from the remaining rounds.
    fn turn(&mut self) -> Result<T>;
}

/// The result of one contestant in one round.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Turn {
    /// Completed operations per second.
    pub ops_per_s: f64,
    /// The 99th percentile latency in microseconds.
    pub p99_us: f64,
    /// The system call that makes a write durable. Empty if the workload does not record it.
    pub durable_by: String,
    /// The latencies at [`QUANTILES`] in microseconds. Empty if they are unknown.
    pub latency_us: Vec<f64>,
    /// Device cache flushes per operation, if the device counts them.
    pub flushes_per_op: Option<f64>,
    /// Sync calls or synchronous writes per operation, if the store counts them.
    pub syncs_per_op: Option<f64>,
    /// Bytes written to the device per byte of payload.
    pub device_bytes_per_payload_byte: Option<f64>,
    /// The single result of a workload that has no rate, such as disk usage or failover time.
    pub counted: Option<f64>,
}

/// The results of one contestant in all rounds.
#[derive(Clone, Debug)]
pub struct Score<T = Turn> {
    /// The contestant's name.
    pub name: &'static str,
    /// One result for each round that was kept, or the contestant's first error.
    pub turns: Result<Vec<T>, String>,
}

/// The results of one comparison.
#[derive(Debug)]
pub struct Rounds<T = Turn> {
    /// The scores in the order of the contestants. Strandline is first.
    pub scores: Vec<Score<T>>,
    /// The number of rounds kept.
    pub kept: usize,
    /// The number of rounds dropped because of their probe.
    pub dropped: usize,
    /// The median probe.
    pub probe: Duration,
}

impl<T> Rounds<T> {
    /// Runs `count` rounds.
    ///
    /// # Errors
    ///
    /// Fails if the disk cannot be probed. A contestant's error is recorded in its score.
    ///
    /// # Panics
    ///
    /// Panics if there are no rounds or no contestants.
    pub fn run(
        contestants: &mut [impl Contestant<T>],
        count: usize,
        seed: u64,
        probe: &mut Probe,
    ) -> Result<Self> {
        assert!(count > 0 && !contestants.is_empty(), "there is nothing to run");
        let mut random = Random::new(seed);
        let mut probes = Vec::with_capacity(count);
        let mut scores: Vec<Score<T>> = contestants
            .iter()
            .map(|contestant| Score { name: contestant.name(), turns: Ok(Vec::new()) })
            .collect();
        let slices = contestants[0].slices();
        for _ in 0..count {
            probes.push(probe.measure()?);
            for slice in 1..=slices {
                let mut order: Vec<usize> = (0..contestants.len()).collect();
                random.shuffle(&mut order);
                for index in order {
                    let Ok(turns) = &mut scores[index].turns else { continue };
                    match contestants[index].turn() {
                        Ok(turn) => turns.extend((slice == slices).then_some(turn)),
                        Err(error) => {
                            scores[index].turns = Err(format!("{}: {error:#}", scores[index].name))
                        }
                    }
                }
            }
        }
        Ok(Rounds::without_outliers(scores, &probes))
    }

    /// Extracts one measurement from each turn's result.
    pub fn map(&self, extract: impl Fn(&T) -> Turn) -> Rounds {
        let scores = self.scores.iter().map(|score| {
            let turns = score.turns.as_ref().map(|turns| turns.iter().map(&extract).collect());
            Score { name: score.name, turns: turns.map_err(String::clone) }
        });
        Rounds {
            scores: scores.collect(),
            kept: self.kept,
            dropped: self.dropped,
            probe: self.probe,
        }
    }

    /// Drops the rounds whose probe is far from the median.
    fn without_outliers(mut scores: Vec<Score<T>>, probes: &[Duration]) -> Self {
        let mut sorted = probes.to_vec();
        sorted.sort_unstable();
        let median = sorted[sorted.len() / 2];
        let keep: Vec<bool> = probes
            .iter()
            .map(|probe| *probe <= median * PROBE_FACTOR_MAX && median <= *probe * PROBE_FACTOR_MAX)
            .collect();
        for score in &mut scores {
            if let Ok(turns) = &mut score.turns {
                assert_eq!(turns.len(), keep.len(), "a turn per round");
                let mut keep = keep.iter();
                turns.retain(|_| *keep.next().expect("one flag per turn"));
            }
        }
        let kept = keep.iter().filter(|keep| **keep).count();
        Rounds { scores, kept, dropped: probes.len() - kept, probe: median }
    }
}

/// Measures the raw disk, to notice when other users of the machine are disturbing it.
#[derive(Debug)]
pub struct Probe {
    writer: RawWriter,
    _dir: TempDir,
}

impl Probe {
    /// Creates a file below `dir`, which is removed when the probe is dropped.
    ///
    /// # Errors
    ///
    /// Fails if the file cannot be created or written.
    pub fn open(dir: &Path) -> Result<Probe> {
        let dir = TempDir::with_prefix_in("probe-", dir).context("cannot probe the disk")?;
        let writer = RawFile::create(dir.path(), "blocks", PROBE_FILE_LEN)?.writer()?;
        Ok(Probe { writer, _dir: dir })
    }

    /// Returns the median latency of a synced write of one block.
    fn measure(&mut self) -> Result<Duration> {
        let plan = Plan { operations_max: PROBE_WRITES, ..Plan::lasting(Duration::MAX) };
        let write = || anyhow::Ok(self.writer.append(b"probe").map(|()| Kind::Write)?);
        let latencies = measure::run(&plan, vec![write], || Ok(()))?.latencies(None);
        Ok(Duration::from_nanos(latencies.value_at_quantile(0.5)))
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;
    use std::rc::Rc;

    use super::*;

    fn turn(ops_per_s: f64) -> Turn {
        Turn { ops_per_s, p99_us: 1.0, durable_by: "nothing".into(), ..Turn::default() }
    }

    fn millis(probes: &[u64]) -> Vec<Duration> {
        probes.iter().map(|probe| Duration::from_millis(*probe)).collect()
    }

    #[test]
    fn a_round_with_an_outlying_disk_probe_is_dropped_for_all() {
        let score = |name| Score { name, turns: Ok(vec![turn(1.0), turn(2.0), turn(3.0)]) };
        let rounds = Rounds::without_outliers(vec![score("a"), score("b")], &millis(&[10, 31, 9]));
        assert_eq!((rounds.kept, rounds.dropped), (2, 1));
        for score in rounds.scores {
            assert_eq!(score.turns.unwrap(), [turn(1.0), turn(3.0)]);
        }
        // An unusually fast probe is an outlier too.
        let rounds = Rounds::without_outliers(vec![score("a")], &millis(&[10, 2, 9]));
        assert_eq!((rounds.kept, rounds.dropped), (2, 1));
    }

    #[test]
    fn every_contestant_runs_in_every_round_until_it_fails() {
        /// A name and the number of turns taken.
        struct Runner(&'static str, usize);
        impl Contestant for Runner {
            fn name(&self) -> &'static str {
                self.0
            }
            fn turn(&mut self) -> Result<Turn> {
                self.1 += 1;
                match (self.0, self.1) {
                    ("tired", 2) => anyhow::bail!("yawn"),
                    _ => Ok(turn(2.0)),
                }
            }
        }
        let dir = tempfile::tempdir().unwrap();
        let mut probe = Probe::open(dir.path()).unwrap();
        let mut runners = [Runner("steady", 0), Runner("tired", 0)];
        let rounds = Rounds::run(&mut runners, 5, 7, &mut probe).unwrap();
        assert_eq!(rounds.kept + rounds.dropped, 5);
        assert_eq!(rounds.scores[0].turns.as_ref().unwrap().len(), rounds.kept);
        assert!(rounds.scores[1].turns.as_ref().unwrap_err().contains("yawn"));

        assert!(rounds.probe > Duration::ZERO);
        drop(probe);
        assert_eq!(std::fs::read_dir(dir.path()).unwrap().count(), 0, "the probe has left a file");
    }

    #[test]
    fn contestants_alternate_slices_and_report_their_last_result() {
        /// Reports the number of slices that all contestants have run.
        struct Sliced(Rc<Cell<u32>>);
        impl Contestant for Sliced {
            fn name(&self) -> &'static str {
                "sliced"
            }
            fn slices(&self) -> u32 {
                3
            }
            fn turn(&mut self) -> Result<Turn> {
                self.0.set(self.0.get() + 1);
                Ok(turn(f64::from(self.0.get())))
            }
        }
        let dir = tempfile::tempdir().unwrap();
        let taken = Rc::new(Cell::new(0));
        let mut both = [Sliced(taken.clone()), Sliced(taken)];
        let rounds = Rounds::run(&mut both, 1, 7, &mut Probe::open(dir.path()).unwrap()).unwrap();
        for score in rounds.scores {
            let turns = score.turns.unwrap();

            // The two alternate, so their last slices are the fifth and sixth of all.
            assert!(turns == [turn(5.0)] || turns == [turn(6.0)], "{turns:?}");
        }
    }
}
