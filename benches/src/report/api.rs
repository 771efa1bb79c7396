//! The results of `compare api`: one line for each call, with the rates of all stores.

use std::collections::BTreeMap;

use durability_bench::measure::median;
use serde::Serialize;

use super::{Entry, Ratios, abbreviate};
use crate::measure::rounds::Rounds;

/// The heading of the table.
pub const HEADING: &str = "call                                          strandline     rocksdb       \
                           fjall   ratio       min-max";

/// The stores of the table's columns.
const COLUMNS: [&str; 3] = ["strandline", "rocksdb", "fjall"];

/// In a mean, a ratio counts as at most this and at least its inverse, so that no row decides it.
const RATIO_MAX: f64 = 8.0;

/// The peers estimate from their metadata alone, which is a cruder answer, so these have no ratio.
const UNSCORED: &str = "estimate-";

/// The rates of one call.
#[derive(Debug, Serialize)]
pub struct Call {
    call: String,
    interface: &'static str,
    /// The median rate of each store that has the call.
    per_s: BTreeMap<&'static str, f64>,
    /// Strandline's rate divided by that of the peer with the best median, in each round.
    #[serde(flatten)]
    ratios: Option<Ratios>,
}

impl Call {
    /// Returns the result at `position` in each turn. No store may have failed.
    pub fn new(
        call: String,
        interface: &'static str,
        rounds: &Rounds<Vec<Option<f64>>>,
        position: usize,
    ) -> Call {
        let mut rates = Vec::new();
        for score in &rounds.scores {
            let own: Vec<f64> =
                score.turns.iter().flatten().filter_map(|turn| turn[position]).collect();
            if !own.is_empty() {
                rates.push((score.name, median(&own), own));
            }
        }

        let best = rates.iter().skip(1).max_by(|a, b| a.1.total_cmp(&b.1));
        let ratios = best.filter(|_| !call.starts_with(UNSCORED));
        let ratios = ratios.map(|(.., theirs)| Ratios::between(&rates[0].2, theirs));
        let per_s = rates.iter().map(|(name, rate, _)| (*name, *rate)).collect();
        Call { call, interface, per_s, ratios }
    }
}

impl Entry for Call {
    fn is_skipped(&self) -> bool {
        false
    }

    fn json(&self) -> String {
        serde_json::to_string(self).expect("a call has only string keys")
    }

    fn text(&self) -> String {
        let rate =
            |store| self.per_s.get(store).map_or("-".into(), |rate| abbreviate(*rate) + "/s");
        let rates = COLUMNS.map(|store| format!("{:>12}", rate(store))).concat();
        let ratios = self.ratios.map(Ratios::columns).unwrap_or_default();
        format!("{:<44}{rates} {ratios}", self.call)
    }
}

/// The geometric mean of the ratios of all calls that a peer has too.
#[derive(Debug, Serialize)]
pub struct Mean {
    geometric_mean: f64,
    calls: usize,
    calls_behind: usize,
}

impl Mean {
    /// Returns `None` if no call has a ratio.
    pub fn of(calls: &[Call]) -> Option<Mean> {
        let ratios: Vec<f64> =
            calls.iter().filter_map(|call| Some(call.ratios?.ratio_median)).collect();
        let sum: f64 =
            ratios.iter().map(|ratio| ratio.clamp(RATIO_MAX.recip(), RATIO_MAX).ln()).sum();
        (!ratios.is_empty()).then(|| Mean {
            geometric_mean: (sum / ratios.len() as f64).exp(),
            calls: ratios.len(),
            calls_behind: ratios.iter().filter(|ratio| **ratio < 1.0).count(),
        })
    }
}

impl Entry for Mean {
    fn is_skipped(&self) -> bool {
        false
    }

    fn json(&self) -> String {
        serde_json::to_string(self).expect("a mean has only string keys")
    }

    fn text(&self) -> String {
        let Mean { geometric_mean, calls, calls_behind } = self;
        format!(
            "The geometric mean of {calls} ratios is {geometric_mean:.2}, and {calls_behind} are below 1."
        )
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::measure::rounds::Score;

    #[test]
    fn a_call_is_compared_with_the_best_peer_that_has_it() {
        let score = |name, turn: [Option<f64>; 3]| Score { name, turns: Ok(vec![turn.to_vec()]) };
        let scores = vec![
            score("strandline", [Some(100.0), Some(100.0), Some(100.0)]),
            score("rocksdb", [Some(50.0), Some(1.0), None]),
            score("fjall", [Some(200.0), None, None]),
        ];
        let rounds = Rounds { scores, kept: 1, dropped: 0, probe: Duration::ZERO };
        let calls = [0, 1, 2].map(|position| Call::new("put".into(), "rust", &rounds, position));

        let ratios = calls.each_ref().map(|call| call.ratios.map(|ratios| ratios.ratio_median));
        assert_eq!(ratios, [Some(0.5), Some(100.0), None]);
        assert_eq!(calls[0].text().len(), HEADING.len(), "the columns are aligned");
        assert!(Mean::of(&calls).unwrap().text().contains("2 ratios is 2.00, and 1 are"));
    }
}
