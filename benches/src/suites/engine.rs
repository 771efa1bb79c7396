//! The `engine` suite: the embedded store against other embedded stores.

use std::time::Duration;

use anyhow::Result;

use super::{Output, Plan, VALUE_LEN};
use crate::measure::rounds::Rounds;
use crate::peers::{stores, strandline};
use crate::report::{Row, Subject};
use crate::workloads::embedded::{self, MapOpener, SCENARIOS, Scenario, ScenarioRun, Settings};

const PAIRS_DEFAULT: u64 = 500_000;
const RECLAIM_SPACE: &str = "reclaim-space";

pub(super) fn run(plan: &Plan, output: Output<'_>) -> Result<()> {
    for threads in [1, 8, 64] {
        let subject = Subject::new("put", threads, VALUE_LEN);
        plan.durable_writes(subject, strandline::ENGINE, &stores::put_peers(), |w| w, output)?;
    }

    let settings = Settings {
        pairs: plan.pairs.unwrap_or(PAIRS_DEFAULT),
        duration: plan.duration(),
        workloads: usize::MAX,
    };
    for scenario in SCENARIOS {
        run_scenario(plan, scenario, settings, output)?;
    }

    // Disk usage hardly varies between runs, so this slow workload gets a single round.
    let subject = Subject::new(RECLAIM_SPACE, 1, embedded::VALUE_LEN);
    if let Some(openers) = select_stores(plan, &[subject], output) {
        let scores = embedded::reclaim_space(&openers, &plan.dir, settings);
        let rounds = Rounds { scores, kept: 1, dropped: 0, probe: Duration::ZERO };
        report(plan, subject, &rounds, output);
    }
    Ok(())
}

/// Runs a scenario, which is a series of workloads on one store, and reports each selected one.
fn run_scenario(
    plan: &Plan,
    scenario: Scenario,
    settings: Settings,
    output: Output<'_>,
) -> Result<()> {
    let subject =
        |workload: &&'static str| Subject::new(workload, scenario.threads, scenario.value_len);
    let subjects: Vec<_> = scenario.workloads.iter().map(subject).collect();
    let Some(openers) = select_stores(plan, &subjects, output) else { return Ok(()) };

    // A workload builds on the data of the earlier ones, so all up to the last selected one must
    // run.
    let is_wanted = |subject| openers.iter().any(|peer| plan.filter.selects(subject, peer.name));
    let workloads = subjects.iter().rposition(is_wanted).map_or(0, |last| last + 1);
    let settings = Settings { workloads, ..settings };

    let run = |opener| ScenarioRun { scenario, opener, settings, parent: &plan.dir };
    let mut runs: Vec<_> = openers.into_iter().map(run).collect();
    let rounds = plan.interleave(&mut runs)?;
    for (index, subject) in subjects.into_iter().take(workloads).enumerate() {
        report(plan, subject, &rounds.map(|turns| turns[index].clone()), output);
    }
    Ok(())
}

/// Returns Strandline and the peers selected for any of `subjects`, or `None` if there is no such
/// peer. Reports the selected peers that are unavailable.
fn select_stores(plan: &Plan, subjects: &[Subject], output: Output<'_>) -> Option<Vec<MapOpener>> {
    let mut openers = vec![strandline::MAP];
    for peer in stores::map_peers() {
        let mut selected =
            subjects.iter().filter(|subject| plan.filter.selects(subject, peer.name));
        match peer.opener {
            Ok(opener) => openers.extend(selected.next().map(|_| opener)),
            Err(reason) => {
                for subject in selected {
                    output(Row::skipped(*subject, peer.name, reason));
                }
            }
        }
    }
    (openers.len() > 1).then_some(openers)
}

fn report(plan: &Plan, subject: Subject, rounds: &Rounds, output: Output<'_>) {
    let peers = rounds.scores[1..].iter();
    for peer in peers.filter(|peer| plan.filter.selects(&subject, peer.name)) {
        output(match embedded::unit(subject.workload) {
            Some(unit) => Row::counted(subject, rounds, peer, unit),
            None => Row::timed(subject, rounds, peer),
        });
    }
}
