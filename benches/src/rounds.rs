//! Taking turns: the protocol that makes two numbers from one noisy machine comparable.
//!
//! Every contestant runs once in every round; who goes first is drawn anew each time, from a seed.
//! So a disturbance that lasts longer than a round hits all of them, and what one leaves behind
//! (dirty pages, a hot disk) does not always fall on the same other one. Before each round the bare
//! disk is measured ([`Probe`]); a round whose probe is off the median of all by more than
//! `PROBE_OFF_MAX` is dropped and counted.
//!
//! Where little is between two, a turn is taken in slices, everybody's first one, then everybody's second: a
//! shared machine changes its speed by half for seconds at a time, and all then see the same seconds.
//!
//! What comes out is a ratio per round, ours over theirs. Its median is the result, its minimum and
//! maximum say how far to trust it. An absolute number alone says nothing.

use std::time::Duration;

use crate::Result;
use crate::floors::interval;
use crate::probe::Probe;
use crate::random::Random;

/// A round is dropped when its probe is this many times slower or faster than the median.
const PROBE_OFF_MAX: u32 = 3;

/// How narrow the interval of a ratio has to become where contestants are close, from end to end; and by how many times the rounds
/// are multiplied for that, at the most.
const WIDTH_MAX: f64 = 0.04;
const ROUNDS_FACTOR_MAX: usize = 8;

/// Of fewer rounds not even the whole range is an [interval].
const SURE_ROUNDS_MIN: usize = 6;

/// One who takes turns.
pub trait Contestant {
    /// The name in the report.
    fn name(&self) -> &'static str;

    /// In how many slices it takes a turn; the same for all who are compared.
    fn slices(&self) -> u32 {
        1
    }

    /// Works for as long as one slice lasts. Returns its turn so far.
    ///
    /// # Errors
    ///
    /// If it cannot; it is left out of the remaining rounds then.
    fn turn(&mut self) -> Result<Turn>;
}

/// Which part of the operations took at most a latency of [`Turn::latency_us`].
pub const QUANTILES: [f64; 9] = [0.1, 0.25, 0.5, 0.75, 0.9, 0.99, 0.999, 0.9999, 1.0];

/// What one contestant did in one round.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Turn {
    /// Operations acknowledged per second.
    pub ops_per_s: f64,
    /// 99 of 100 took at most this long, in microseconds.
    pub p99_us: f64,
    /// The system call that made the acknowledgement durable.
    pub durable_by: String,
    /// Latencies at [`QUANTILES`], in microseconds; empty if they are not known.
    pub latency_us: Vec<f64>,
    /// Flushes of the device's cache for each operation, if it counts them.
    pub flushes_per_op: Option<f64>,
    /// Synced writes or calls of sync that it made itself for each operation, if it counts them.
    pub syncs_per_op: Option<f64>,
    /// Bytes that the device wrote for each byte of a value.
    pub device_bytes_per_payload_byte: Option<f64>,
    /// What else was counted, where a row is about that: less is better.
    pub counted: Option<f64>,
    /// What that count may be at most, where that was promised.
    pub counted_max: Option<f64>,
}

/// What became of a contestant: a turn per round that was kept, or why there are none.
#[derive(Clone, Debug)]
pub struct Score {
    /// The contestant.
    pub name: &'static str,
    /// Its turns, in the order of the rounds; or the first error.
    pub turns: std::result::Result<Vec<Turn>, String>,
}

impl Score {
    /// The interval of its rate over that of another; none if either has failed.
    fn over(&self, other: &Score) -> Option<(f64, f64)> {
        Some(interval(&ratios(self.turns.as_ref().ok()?, other.turns.as_ref().ok()?)))
    }

    /// How it makes writes durable; none if it has failed.
    fn way(&self) -> Option<&str> {
        Some(&self.turns.as_ref().ok()?.first()?.durable_by)
    }
}

/// All rounds of one comparison.
#[derive(Debug)]
pub struct Rounds {
    /// The contestants in the order they were given; ours is the first.
    pub scores: Vec<Score>,
    /// How many rounds count.
    pub kept: usize,
    /// How many did not, because of their probe.
    pub dropped: usize,
    /// The median probe.
    pub probe: Duration,
}

impl Rounds {
    /// Lets the contestants take turns, `count` times.
    ///
    /// # Errors
    ///
    /// If the disk cannot be probed. A contestant's own error is its score.
    ///
    /// # Panics
    ///
    /// If there is no round or no contestant.
    pub fn run(
        contestants: &mut [Box<dyn Contestant>],
        count: usize,
        seed: u64,
        probe: &mut Probe,
    ) -> Result<Rounds> {
        Rounds::run_until(contestants, count, seed, probe, |_| false)
    }

    /// As [`run`](Rounds::run), with more rounds while the interval of ours over the [best of the others](Rounds::best_of_others) is too
    /// wide to tell a twentieth. Its width alone decides that, not where it lies: who stops as soon as he likes the result gets it.
    ///
    /// # Errors
    ///
    /// As for `run`.
    pub fn run_close(
        contestants: &mut [Box<dyn Contestant>],
        count: usize,
        seed: u64,
        probe: &mut Probe,
    ) -> Result<Rounds> {
        let is_enough = |rounds: &Rounds| rounds.kept >= count && rounds.width() <= WIDTH_MAX;
        Rounds::run_until(contestants, count * ROUNDS_FACTOR_MAX, seed, probe, is_enough)
    }

    /// Of the interval of ours over the best of the others; nothing if there are not two to compare.
    fn width(&self) -> f64 {
        let interval = self.best_of_others().and_then(|best| self.scores[0].over(best));
        interval.map_or(0.0, |(low, high)| high - low)
    }

    fn run_until(
        contestants: &mut [Box<dyn Contestant>],
        count: usize,
        seed: u64,
        probe: &mut Probe,
        is_enough: impl Fn(&Rounds) -> bool,
    ) -> Result<Rounds> {
        assert!(count > 0, "at least one round");
        assert!(!contestants.is_empty(), "at least one contestant");
        let mut random = Random::new(seed);
        let mut probes = Vec::with_capacity(count);
        let mut scores: Vec<Score> = contestants
            .iter()
            .map(|contestant| Score { name: contestant.name(), turns: Ok(Vec::new()) })
            .collect();
        for _ in 0..count {
            probes.push(probe.measure()?);
            let slices = contestants[0].slices();
            for slice in 1..=slices {
                let mut order: Vec<usize> = (0..contestants.len()).collect();
                random.shuffle(&mut order);
                for place in order {
                    let Ok(turns) = &mut scores[place].turns else { continue };
                    match contestants[place].turn() {
                        Ok(turn) => turns.extend((slice == slices).then_some(turn)),
                        Err(error) => scores[place].turns = Err(error.to_string()),
                    }
                }
            }
            if is_enough(&Rounds::judge(scores.clone(), &probes)) {
                break;
            }
        }
        Ok(Rounds::judge(scores, &probes))
    }

    /// All that do it in another way than ours. Who does it in the same way is ours once more: between the two there is only noise.
    fn others(&self) -> impl Iterator<Item = &Score> {
        let ours = self.scores.first().and_then(Score::way);
        self.scores.iter().skip(1).filter(move |score| score.way() != ours)
    }

    /// Of all that do it in another way than ours, the one with the highest median.
    pub fn best_of_others(&self) -> Option<&Score> {
        let rate = |score: &Score| {
            let turns = score.turns.as_ref().ok().filter(|turns| !turns.is_empty())?;
            Some(median(turns.iter().map(|turn| turn.ops_per_s).collect()))
        };
        let rated = self.others().filter_map(|score| Some((score, rate(score)?)));
        rated.max_by(|a, b| a.1.total_cmp(&b.1)).map(|(score, _)| score)
    }

    /// The names of the [best of the others](Rounds::best_of_others), and of all others who are not surely behind that one. None if ours
    /// has failed: nothing tells who does it in another way then.
    pub fn contenders(&self) -> Vec<&'static str> {
        let best = self.best_of_others().filter(|_| self.scores[0].turns.is_ok());
        let Some(best) = best else { return Vec::new() };
        let may_be_best = |score: &&Score| {
            score.over(best).is_some_and(|(_, high)| high >= 1.0 || self.kept < SURE_ROUNDS_MIN)
        };
        self.others().filter(may_be_best).map(|score| score.name).collect()
    }

    /// Drops the rounds whose probe is off.
    fn judge(mut scores: Vec<Score>, probes: &[Duration]) -> Rounds {
        let mut sorted = probes.to_vec();
        sorted.sort_unstable();
        let median = sorted[sorted.len() / 2];
        let keep: Vec<bool> = probes
            .iter()
            .map(|probe| *probe <= median * PROBE_OFF_MAX && median <= *probe * PROBE_OFF_MAX)
            .collect();
        for score in &mut scores {
            if let Ok(turns) = &mut score.turns {
                assert_eq!(turns.len(), keep.len(), "a turn per round");
                let mut keep = keep.iter();
                turns.retain(|_| *keep.next().expect("a verdict per turn"));
            }
        }
        let kept = keep.iter().filter(|keep| **keep).count();
        Rounds { scores, kept, dropped: probes.len() - kept, probe: median }
    }
}

/// The rate of one over that of another, round by round.
pub(crate) fn ratios(one: &[Turn], other: &[Turn]) -> Vec<f64> {
    one.iter().zip(other).map(|(one, other)| one.ops_per_s / other.ops_per_s).collect()
}

/// The middle of some numbers; of an even count, the mean of the two in the middle.
///
/// # Panics
///
/// If there are none.
pub fn median(mut values: Vec<f64>) -> f64 {
    assert!(!values.is_empty(), "no numbers have no median");
    values.sort_unstable_by(f64::total_cmp);
    let middle = values.len() / 2;
    match values.len() % 2 {
        0 => f64::midpoint(values[middle - 1], values[middle]),
        _ => values[middle],
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;
    use std::rc::Rc;

    use super::*;
    use crate::Error;

    fn turn(ops_per_s: f64) -> Turn {
        Turn { ops_per_s, p99_us: 1.0, durable_by: "nothing".into(), ..Turn::default() }
    }

    fn millis(probes: &[u64]) -> Vec<Duration> {
        probes.iter().map(|probe| Duration::from_millis(*probe)).collect()
    }

    #[test]
    fn a_round_with_a_probe_far_off_is_dropped_from_every_score() {
        let score = |name| Score { name, turns: Ok(vec![turn(1.0), turn(2.0), turn(3.0)]) };
        let rounds = Rounds::judge(vec![score("a"), score("b")], &millis(&[10, 31, 9]));
        assert_eq!((rounds.kept, rounds.dropped), (2, 1));
        for score in rounds.scores {
            assert_eq!(score.turns.unwrap(), [turn(1.0), turn(3.0)]);
        }
        // Too fast is as suspicious: that write never reached the disk.
        let rounds = Rounds::judge(vec![score("a")], &millis(&[10, 2, 9]));
        assert_eq!((rounds.kept, rounds.dropped), (2, 1));
    }

    #[test]
    fn everybody_runs_in_every_round_and_a_failure_is_a_score() {
        struct Runner(&'static str, usize);
        impl Contestant for Runner {
            fn name(&self) -> &'static str {
                self.0
            }
            fn turn(&mut self) -> Result<Turn> {
                self.1 += 1;
                match (self.0, self.1) {
                    ("tired", 2) => Err(Error::Unreadable { output: "yawn".into() }),
                    _ => Ok(turn(2.0)),
                }
            }
        }
        let dir = tempfile::tempdir().unwrap();
        let mut probe = Probe::open(dir.path()).unwrap();
        let mut runners: Vec<Box<dyn Contestant>> =
            vec![Box::new(Runner("steady", 0)), Box::new(Runner("tired", 0))];
        let rounds = Rounds::run(&mut runners, 5, 7, &mut probe).unwrap();
        assert_eq!(rounds.kept + rounds.dropped, 5);
        assert_eq!(rounds.scores[0].turns.as_ref().unwrap().len(), rounds.kept);
        assert!(rounds.scores[1].turns.as_ref().unwrap_err().contains("yawn"));
    }

    #[test]
    fn slices_are_taken_in_turn_and_the_last_one_counts() {
        /// Its turn is the number of slices that anybody has taken.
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
        let mut both = [(); 2].map(|()| -> Box<dyn Contestant> { Box::new(Sliced(taken.clone())) });
        let rounds = Rounds::run(&mut both, 1, 7, &mut Probe::open(dir.path()).unwrap()).unwrap();
        for score in rounds.scores {
            let turns = score.turns.unwrap();
            assert!(turns == [turn(5.0)] || turns == [turn(6.0)], "{turns:?}");
        }
    }

    #[test]
    fn how_wide_an_interval_is_does_not_depend_on_where_it_lies() {
        let width = |ours: [f64; 3]| {
            let score = |name: &'static str, rates: [f64; 3]| {
                let turns = rates.map(|rate| Turn { durable_by: name.into(), ..turn(rate) });
                Score { name, turns: Ok(turns.to_vec()) }
            };
            let scores = vec![score("ours", ours), score("other", [2.0; 3])];
            Rounds::judge(scores, &millis(&[1; 3])).width()
        };
        assert!(width([1.0, 1.02, 1.04]) <= WIDTH_MAX, "far behind, and sure of it");
        assert!(width([4.0, 5.0, 6.0]) > WIDTH_MAX, "far ahead, by who knows how much");
    }

    #[test]
    fn the_best_of_the_others_is_not_ours_and_no_failure() {
        let score = |name: &'static str, rates: &[f64]| {
            let durable_by = name.trim_end_matches(" once more");
            let turn = |rate: &f64| Turn { durable_by: durable_by.into(), ..turn(*rate) };
            Score { name, turns: Ok(rates.iter().map(turn).collect()) }
        };
        let failed = Score { name: "broken", turns: Err("no".into()) };
        let scores = vec![
            score("ours", &[9.0]),
            score("a", &[1.0, 2.0, 8.0]),
            score("b", &[3.0; 3]),
            score("c", &[2.0; 3]),
            score("ours once more", &[9.0]),
            failed,
        ];
        let mut rounds = Rounds { scores, kept: 3, dropped: 0, probe: Duration::ZERO };
        assert_eq!(rounds.best_of_others().map(|best| best.name), Some("b"));
        assert_eq!(rounds.contenders(), ["a", "b", "c"], "three rounds are too few to be sure");
        rounds.kept = SURE_ROUNDS_MIN;
        assert_eq!(rounds.contenders(), ["a", "b"], "c is behind b in every round");
        rounds.scores[0].turns = Err("no".into());
        assert!(rounds.contenders().is_empty());
        rounds.scores.truncate(1);
        assert!(rounds.contenders().is_empty());
        assert!(rounds.best_of_others().is_none());
    }

    #[test]
    fn the_median_is_in_the_middle() {
        assert_eq!(median(vec![3.0, 1.0, 2.0]).total_cmp(&2.0), std::cmp::Ordering::Equal);
        assert_eq!(median(vec![4.0, 1.0, 2.0, 3.0]).total_cmp(&2.5), std::cmp::Ordering::Equal);
    }
}
