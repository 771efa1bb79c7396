//! Compares a run with an earlier one, and decides which changes are real.
//!
//! A change is real if its factor exceeds the *noise* of its figure, which has three parts:
//!
//! ```text
//! noise = exp(t * standard error) * other load * DRIFT
//! ```
//!
//! 1. The standard error is that of the difference between the mean logarithms of the rounds. `t`
//!    is the value of Student's t distribution that chance exceeds with the probability
//!    `FALSE_ALARMS / figures`. Comparing more figures thus does not cause more false alarms.
//! 2. Rounds do not show a disturbance that lasts for a whole run. If other programs have cost one
//!    run 10% of its throughput and the other 40%, they explain a factor of 0.9 / 0.6 = 1.5.
//! 3. `DRIFT` covers what differs between runs for unknown reasons.
//!
//! For example, five rounds that vary by 3% have a standard error of 0.019. With 25 figures, `t` is
//! 4.5. On an idle machine, the noise is then 1.09 * 1 * 1.1 = 1.2.

use std::f64::consts::FRAC_PI_2;
use std::path::Path;

use serde::{Deserialize, Serialize};
use strandline_cli_common::error::{Error, Result};

use super::results::{Machine, Recovery, Settings};
use crate::measure::median;
use crate::measure::other_load::OtherLoad;
use crate::workload::Workload;

/// The probability that chance makes any figure of a comparison look changed.
const FALSE_ALARMS: f64 = 0.05;
const DRIFT: f64 = 1.1;
/// A figure that has lost more to other programs mostly measures the scheduler, and is left out.
const LOST_MAX: f64 = 0.8;
/// Fewer rounds have no range.
const ROUNDS_MIN: u32 = 2;

/// A throughput or a latency that can be compared between runs.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct Figure {
    pub name: String,
    pub rounds: Vec<f64>,
    /// See `Speed::lost_to_other_load`.
    pub lost_to_other_load: f64,
}

/// The parts of an earlier run's JSON that a comparison needs.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Baseline {
    pub machine: Machine,
    pub settings: Settings,
    pub other_load: OtherLoad,
    pub recovery: Option<Recovery>,
    #[serde(skip_serializing)]
    figures: Vec<Figure>,
}

#[derive(Debug, Serialize)]
pub(super) struct Comparison {
    #[serde(flatten)]
    pub earlier: Baseline,
    /// One for each figure that both runs have, unless it is disturbed.
    pub changes: Vec<Change>,
    /// The number of figures that other programs have disturbed too much, in either run.
    pub disturbed: usize,
}

#[derive(Debug, Serialize)]
pub(super) struct Change {
    pub name: String,
    /// The median of this run's rounds, divided by that of the baseline's.
    pub ratio: f64,
    /// The factor, in either direction, that noise can explain.
    pub noise: f64,
    pub is_real: bool,
}

impl Baseline {
    /// Reads a baseline, and refuses it unless a run with `settings` can be compared with it.
    pub(super) fn read(path: &Path, settings: &Settings) -> Result<Baseline> {
        let refusal = |problem| Error::Usage { reason: format!("{} {problem}", path.display()) };
        let text =
            std::fs::File::open(path).and_then(strandline_disk::text::read).map_err(|error| {
                refusal(format!("cannot be read ({error}); save a baseline with --json"))
            })?;
        let baseline: Baseline = serde_json::from_str(&text).map_err(|error| {
            refusal(format!("is not a baseline ({error}); save one with --json"))
        })?;

        if let Some(difference) = difference(baseline.settings.workload, settings.workload) {
            return Err(refusal(format!(
                "has measured a different load: {difference}; give both runs the same flags"
            )));
        }
        if baseline.settings.nodes != settings.nodes {
            let problem = "has measured another number of nodes; give both runs the same flags";
            return Err(refusal(problem.into()));
        }
        if baseline.settings.rounds.min(settings.rounds) < ROUNDS_MIN {
            return Err(refusal(format!(
                "cannot be compared, because one round does not show the noise; give both runs \
                 --rounds {ROUNDS_MIN} or more"
            )));
        }
        Ok(baseline)
    }

    pub(super) fn compare(self, figures: &[Figure]) -> Comparison {
        let is_disturbed = |new: &&Figure| {
            let old = self.figures.iter().find(|old| old.name == new.name);
            old.is_some_and(|old| old.is_disturbed() || new.is_disturbed())
        };
        let disturbed = figures.iter().filter(is_disturbed).count();
        Comparison { changes: changes(&self.figures, figures), disturbed, earlier: self }
    }
}

impl Comparison {
    pub(super) fn change(&self, name: &str) -> Option<&Change> {
        self.changes.iter().find(|change| change.name == name)
    }
}

/// Says how the earlier load differs from the present one.
fn difference(earlier: Option<Workload>, present: Option<Workload>) -> Option<String> {
    let fields = |workload| serde_json::to_value(workload).expect("a workload is plain data");
    match (earlier, present) {
        _ if earlier == present => None,
        (Some(earlier), Some(present)) => {
            let present = fields(present);
            let earlier = fields(earlier);
            let pairs = earlier.as_object()?.iter().filter(|(name, old)| present[name] != **old);
            let pairs =
                pairs.map(|(name, old)| format!("{name} {old} instead of {}", present[name]));
            Some(pairs.collect::<Vec<_>>().join(", "))
        }
        (Some(_), None) => Some("one workload instead of the default loads".into()),
        (None, _) => Some("the default loads instead of one workload".into()),
    }
}

fn changes(earlier: &[Figure], present: &[Figure]) -> Vec<Change> {
    let pairs = present.iter().filter_map(|new| {
        let old = earlier.iter().find(|old| old.name == new.name)?;
        (old.is_comparable() && new.is_comparable()).then_some((old, new))
    });
    let pairs: Vec<_> = pairs.collect();
    let chance = FALSE_ALARMS / pairs.len() as f64;
    pairs.into_iter().map(|(old, new)| Change::of(old, new, chance)).collect()
}

impl Change {
    fn of(old: &Figure, new: &Figure, chance: f64) -> Change {
        let (old_mean, old_variance) = old.mean_logarithm();
        let (new_mean, new_variance) = new.mean_logarithm();
        let freedom = 2 * (old.rounds.len().min(new.rounds.len()) - 1);
        let of_rounds = critical_t(chance, freedom) * (old_variance + new_variance).sqrt();

        let kept = |figure: &Figure| 1.0 - figure.lost_to_other_load;
        let noise = of_rounds + (kept(old) / kept(new)).ln().abs() + DRIFT.ln();

        // The test is about the means, but the tables show medians. Both must agree.
        let ratio = median(&new.rounds) / median(&old.rounds);
        let is_real = (new_mean - old_mean).abs().min(ratio.ln().abs()) > noise;
        Change { name: new.name.clone(), ratio, noise: noise.exp().min(f64::MAX), is_real }
    }
}

impl Figure {
    fn is_comparable(&self) -> bool {
        self.rounds.len() >= ROUNDS_MIN as usize
            && self.rounds.iter().all(|value| *value > 0.0)
            && !self.is_disturbed()
    }

    fn is_disturbed(&self) -> bool {
        self.lost_to_other_load > LOST_MAX
    }

    /// Returns the mean logarithm of the rounds, and the variance of that mean.
    fn mean_logarithm(&self) -> (f64, f64) {
        let count = self.rounds.len() as f64;
        let logarithms = self.rounds.iter().map(|value| value.ln());
        let mean = logarithms.clone().sum::<f64>() / count;
        let squares: f64 = logarithms.map(|value| (value - mean).powi(2)).sum();
        (mean, squares / (count - 1.0) / count)
    }
}

/// Returns the value that Student's t exceeds, in either direction, with the probability `chance`.
/// The degrees of `freedom` must be even.
fn critical_t(chance: f64, freedom: usize) -> f64 {
    // The probability of staying within `sqrt(freedom) * tan(angle)` is the finite series
    // `sin * (1 + 1/2 cos^2 + (1*3)/(2*4) cos^4 + ...)` (Abramowitz and Stegun, section 26.7).
    let within = |angle: f64| {
        let mut term = angle.sin();
        let mut sum = term;
        for even in (2..freedom).step_by(2) {
            term *= angle.cos().powi(2) * (even - 1) as f64 / even as f64;
            sum += term;
        }
        sum
    };

    let mut angles = 0.0..FRAC_PI_2;
    for _ in 0..40 {
        let middle = angles.start.midpoint(angles.end);
        if within(middle) < 1.0 - chance { angles.start = middle } else { angles.end = middle }
    }
    (freedom as f64).sqrt() * angles.end.tan()
}

#[cfg(test)]
mod tests {
    use strandline_disk::simulated::Random;

    use super::*;
    use crate::workload::Preset;

    /// Returns 25 figures, whose five rounds lie up to `percent` above `level`.
    fn run(random: &mut Random, level: f64, percent: u64, lost_to_other_load: f64) -> Vec<Figure> {
        let mut round = || level * (1.0 + random.below(100 * percent) as f64 / 10_000.0);
        let figure = |number: u32| {
            let rounds = (0..5).map(|_| round()).collect();
            Figure { name: number.to_string(), rounds, lost_to_other_load }
        };
        (0..25).map(figure).collect()
    }

    fn real_changes(earlier: &[Figure], present: &[Figure]) -> usize {
        changes(earlier, present).iter().filter(|change| change.is_real).count()
    }

    #[test]
    fn critical_values_match_the_tables() {
        for (chance, freedom, expected) in [(0.05, 2, 4.303), (0.002, 8, 4.501), (0.01, 30, 2.750)]
        {
            assert!((critical_t(chance, freedom) - expected).abs() < 0.001, "{freedom}");
        }
    }

    /// Regression: one build showed changes of -39 to +91% against itself.
    #[test]
    fn noise_in_many_figures_is_rarely_a_real_change() {
        let mut random = Random::new(1);
        let mut noisy = || run(&mut random, 1.0, 200, 0.0);
        let alarms = (0..100).filter(|_| real_changes(&noisy(), &noisy()) > 0).count();
        assert!(alarms <= 5, "{alarms}");
    }

    #[test]
    fn half_the_speed_is_real_unless_other_load_explains_it() {
        let random = &mut Random::new(1);
        let earlier = run(random, 1.0, 20, 0.1);
        assert_eq!(real_changes(&earlier, &run(random, 0.5, 20, 0.1)), 25);
        assert_eq!(real_changes(&earlier, &run(random, 0.5, 20, 0.55)), 0);
        assert_eq!(real_changes(&earlier, &run(random, 0.01, 20, 0.9)), 0);
        assert_eq!(real_changes(&run(random, 1.0, 1, 0.0), &run(random, 1.05, 1, 0.0)), 0);
    }

    #[test]
    fn a_different_load_is_named() {
        let load = Preset::YcsbA.workload();
        assert_eq!(difference(Some(load), Some(load)), None);
        let found = difference(Some(load), Some(Workload { threads: 2, ..load }));
        assert_eq!(found.unwrap(), "threads 8 instead of 2");
        assert!(difference(None, Some(load)).is_some() && difference(Some(load), None).is_some());
    }
}
