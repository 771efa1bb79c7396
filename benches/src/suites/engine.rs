//! The `engine` suite: the embedded store against other embedded stores.

use std::time::Duration;

use super::{Output, Plan, VALUE_LEN};
use crate::Result;
use crate::measure::rounds::Rounds;
use crate::peers::{stores, strandline};
use crate::report::{Row, Subject};
use crate::workloads::embedded::{self, MapOpener, SCENARIOS, ScenarioRun, Settings};

const RECLAIM_SPACE: &str = "reclaim-space";

pub(super) fn run(plan: &Plan, output: Output<'_>) -> Result<()> {
    for threads in [1, 8, 64] {
        let subject = Subject::new("put", threads, VALUE_LEN);
        plan.durable_writes(subject, strandline::ENGINE, &stores::put_peers(), |w| w, output)?;
    }
    let settings = Settings { pairs: plan.pairs, duration: plan.duration };
    for scenario in SCENARIOS {
        let Some(openers) = select_stores(plan, scenario.workloads, output) else { continue };
        let run = |opener| ScenarioRun { scenario, opener, settings, parent: &plan.dir };
        let mut runs: Vec<_> = openers.into_iter().map(run).collect();
        let rounds = plan.interleave(&mut runs)?;
        for (index, workload) in scenario.workloads.iter().enumerate() {
            report(plan, workload, &rounds.map(|turns| turns[index].clone()), output);
        }
    }
    // Disk usage hardly varies between runs, so this slow workload gets a single round.
    if let Some(openers) = select_stores(plan, &[RECLAIM_SPACE], output) {
        let scores = embedded::reclaim_space(&openers, &plan.dir, settings);
        let rounds = Rounds { scores, kept: 1, dropped: 0, probe: Duration::ZERO };
        report(plan, RECLAIM_SPACE, &rounds, output);
    }
    Ok(())
}

/// Returns Strandline and the peers selected for any of `workloads`, or `None` if there is no such
/// peer. Reports the selected peers that are unavailable.
fn select_stores(
    plan: &Plan,
    workloads: &[&'static str],
    output: Output<'_>,
) -> Option<Vec<MapOpener>> {
    let mut openers = vec![strandline::MAP];
    for peer in stores::map_peers() {
        let mut selected = workloads.iter().filter(|w| plan.filter.selects(w, peer.name, 1));
        match peer.opener {
            Ok(opener) => openers.extend(selected.next().map(|_| opener)),
            Err(reason) => {
                selected.for_each(|w| output(Row::skipped(subject(w), peer.name, reason)))
            }
        }
    }
    (openers.len() > 1).then_some(openers)
}

fn report(plan: &Plan, workload: &'static str, rounds: &Rounds, output: Output<'_>) {
    let peers = rounds.scores[1..].iter();
    for peer in peers.filter(|peer| plan.filter.selects(workload, peer.name, 1)) {
        output(match workload.ends_with("-space") {
            true => Row::counted(subject(workload), rounds, peer, "MiB"),
            false => Row::timed(subject(workload), rounds, peer, true),
        });
    }
}

fn subject(workload: &'static str) -> Subject {
    Subject::new(workload, 1, embedded::VALUE_LEN)
}
