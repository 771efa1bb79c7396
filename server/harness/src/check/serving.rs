//! Checks what plain clients and their load balancer are promised during a fault.
//!
//! * A single fault gives a client no `UNKNOWN`, as long as its own node stays healthy and the
//!   election ends within the write timeout. See [`check_unknowns`].
//! * A node that cannot serve stops being ready. See [`Readiness`].
//!
//! Both promises involve time, and the machine may be slow. So nothing is assumed about how long an
//! election takes: a reply counts as an anomaly only if the run shows that every condition held.

use std::collections::BTreeMap;
use std::ops::Range;
use std::time::Duration;

use super::{Anomaly, Findings};
use crate::history::{Action, Operation, Outcome, Stall, Step};
use crate::load::tag_of;

/// The default of `write-timeout-ms`. The scenarios that change it are never single faults.
const WRITE_TIMEOUT: Duration = Duration::from_millis(900);
/// A group has recovered in time if it commits in each of the last two periods of this length
/// before a write's timeout. The second one is the time for the outcome to reach the client's node.
const PERIOD: Duration = Duration::from_millis(200);
/// A stall can cause an election or a backlog that lasts this much longer.
const AFTERMATH: Duration = Duration::from_secs(1);

/// How long a node may stay ready without serving.
const MISLEADING_MAX: Duration = Duration::from_secs(10);
/// It must also have failed this many writes, because time passes while the machine stands still.
const FAILED_WRITES_MIN: usize = 5;
/// A node has withdrawn when it has not been ready for this long, which outlasts an election.
const WITHDRAWN_MIN: Duration = Duration::from_millis(500);
/// A node serves in spite of a fault when it has acknowledged every write for this long. A
/// follower with a hung disk does so at first, because its leader sends it the replies.
const SERVING_MIN: Duration = Duration::from_secs(5);
/// A node that keeps changing between these states for this long does serve at times.
const TRIALS_TIME_MAX: Duration = Duration::from_secs(30);

/// The extent of a fault.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Impact {
    /// One thing fails or changes, and these nodes are not healthy meanwhile.
    Single(Vec<u64>),
    /// Several nodes or links fail.
    Several,
}

impl Impact {
    /// Describes a fault that hits each of these nodes.
    pub(crate) fn on(ids: &[u64]) -> Impact {
        if ids.len() > 1 { Impact::Several } else { Impact::Single(ids.to_vec()) }
    }
}

/// A fault, from its beginning until the cluster had healed.
#[derive(Debug)]
pub(crate) struct Outage<'a> {
    pub(crate) description: &'a str,
    pub(crate) impact: &'a Impact,
    pub(crate) time: Range<Duration>,
}

/// The reason for a reply `UNKNOWN`. The first that applies counts.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Reason {
    SeveralFaults,
    OwnNode,
    Stall,
    /// Nothing shows that the group had recovered in time.
    LateElection,
    /// There is none, so this is an anomaly.
    Needless,
}

impl Reason {
    pub(crate) const ALL: [Reason; 5] =
        [Self::SeveralFaults, Self::OwnNode, Self::Stall, Self::LateElection, Self::Needless];

    pub(crate) fn name(self) -> &'static str {
        match self {
            Reason::SeveralFaults => "several faults",
            Reason::OwnNode => "own node hit",
            Reason::Stall => "stall",
            Reason::LateElection => "late election",
            Reason::Needless => "needless",
        }
    }
}

/// Finds the reason for each `UNKNOWN` in a finished history of plain clients, and counts them.
pub(crate) fn check_unknowns(
    operations: &[Operation],
    outages: &[Outage<'_>],
    stalls: &[Stall],
    is_divided: bool,
    findings: &mut Findings,
) -> BTreeMap<Reason, usize> {
    let mut counts = BTreeMap::new();
    for operation in operations.iter().filter(|one| matches!(one.outcome, Outcome::Unknown(_))) {
        let Operation { node, begin, end, .. } = *operation;
        let overlaps = |outage: &&Outage<'_>| outage.time.start <= end && begin <= outage.time.end;
        let outages: Vec<_> = outages.iter().filter(overlaps).collect();

        // An operation can have several requests, the last of which has timed out.
        let timeout = end.max(begin + WRITE_TIMEOUT);
        let has_stalled = stalls.iter().any(|stall| {
            let is_near = stall.begin <= timeout && begin <= stall.end + AFTERMATH;
            is_near && stall.node.is_none_or(|stalled| stalled == node)
        });
        let is_same_group =
            |other: &Operation| !is_divided || tag_of(&other.action) == tag_of(&operation.action);
        let committed = |from| committed_within(operations, from..from + PERIOD, is_same_group);
        let proof = committed(timeout - 2 * PERIOD).zip(committed(timeout - PERIOD));

        let reason = match (&outages[..], proof) {
            ([_, _, ..] | [Outage { impact: Impact::Several, .. }], _) => Reason::SeveralFaults,
            ([Outage { impact: Impact::Single(hit), .. }], _) if hit.contains(&node) => {
                Reason::OwnNode
            }
            _ if has_stalled => Reason::Stall,
            (_, None) => Reason::LateElection,
            (_, Some((first, second))) => {
                let fault = outages.first().map_or("no fault", |outage| outage.description);
                let text = format!(
                    "node {node} was healthy during `{fault}`, and the group committed other \
                     writes before this one was due to time out"
                );
                findings.add(Anomaly::NeedlessUnknown, text, &[operation, first, second]);
                Reason::Needless
            }
        };
        *counts.entry(reason).or_default() += 1;
    }
    counts
}

/// Returns a write that was sent and acknowledged within `time`.
fn committed_within(
    operations: &[Operation],
    time: Range<Duration>,
    is_wanted: impl Fn(&Operation) -> bool,
) -> Option<&Operation> {
    let first = operations.partition_point(|operation| operation.begin < time.start);
    let begun = operations[first..].iter().take_while(|operation| operation.begin < time.end);
    let mut done = begun.filter(|operation| operation.is_done() && operation.end <= time.end);
    done.find(|operation| needs_a_commit(&operation.action) && is_wanted(operation))
}

fn needs_a_commit(action: &Action) -> bool {
    match action {
        Action::Lists { steps } => steps.iter().any(|step| matches!(step, Step::Append { .. })),
        Action::Audit { .. } | Action::Inspect { .. } | Action::Fetch { .. } => false,
        // A repeated request gets the stored reply.
        Action::Count { .. } => false,
        _ => true,
    }
}

/// One look at a node that a fault has hit.
#[derive(Debug)]
pub(crate) struct Trial {
    pub(crate) time: Duration,
    /// The result of writing through the node, or `None` if it was not ready.
    pub(crate) write: Option<Result<(), String>>,
}

/// How a node has reacted to a lasting fault.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Readiness {
    /// It has not been ready since this time.
    Withdrawn(Duration),
    /// It is right to be ready.
    Serving,
    /// It is ready, but has long failed every write.
    Misleading(String),
}

impl Readiness {
    /// Judges the trials so far. Returns `None` if more are needed.
    pub(crate) fn of(trials: &[Trial]) -> Option<Readiness> {
        let last = trials.last()?;
        let is_served = |trial: &Trial| matches!(trial.write, Some(Ok(())));
        let latest = |holds: &dyn Fn(&Trial) -> bool| {
            let run = &trials[trials.iter().rposition(|one| !holds(one)).map_or(0, |at| at + 1)..];
            (run, last.time - run[0].time)
        };

        match &last.write {
            None => {
                let (run, time) = latest(&|trial| trial.write.is_none());
                (time >= WITHDRAWN_MIN).then_some(Readiness::Withdrawn(run[0].time))
            }
            Some(Ok(())) => {
                let is_over = last.time - trials[0].time >= TRIALS_TIME_MAX;
                (is_over || latest(&is_served).1 >= SERVING_MIN).then_some(Readiness::Serving)
            }
            Some(Err(error)) => {
                // A moment without readiness, as in an election, does not start the time again.
                let (run, time) = latest(&|trial| !is_served(trial));
                let failed = run.iter().filter(|trial| trial.write.is_some()).count();
                (time >= MISLEADING_MAX && failed >= FAILED_WRITES_MIN).then(|| {
                    Readiness::Misleading(format!(
                        "is still ready, although all {failed} writes through it in {} s have \
                         failed, the last with: {error}",
                        time.as_secs()
                    ))
                })
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::Reason::{LateElection, Needless, OwnNode, SeveralFaults};
    use super::*;

    fn ms(time: u64) -> Duration {
        Duration::from_millis(time)
    }

    fn push(begin: u64, end: u64, queue: u32) -> Operation {
        let action = Action::Push { queue, job: 0 };
        Operation { action, outcome: Outcome::Done, node: 3, begin: ms(begin), end: ms(end) }
    }

    /// A write through node 2 gets `UNKNOWN` while node 1 is hit, and the group recovers in time.
    struct Run {
        operations: Vec<Operation>,
        faults: Vec<(Impact, Range<u64>)>,
        stalls: Vec<Stall>,
        is_divided: bool,
    }

    impl Run {
        fn new() -> Run {
            let outcome = Outcome::Unknown("UNKNOWN".into());
            let unknown = Operation { outcome, node: 2, ..push(5000, 5900, 0) };
            Run {
                operations: vec![unknown, push(5550, 5560, 0), push(5750, 5760, 0)],
                faults: vec![(Impact::on(&[1]), 5001..8000)],
                stalls: Vec::new(),
                is_divided: true,
            }
        }

        fn stall(&mut self, node: Option<u64>, begin: u64) {
            self.stalls.push(Stall { node, begin: ms(begin), end: ms(begin + 150) });
        }

        fn check(&self) -> (Vec<Reason>, bool) {
            let outages = self.faults.iter().map(|(impact, time)| Outage {
                description: "a fault",
                impact,
                time: ms(time.start)..ms(time.end),
            });
            let outages: Vec<_> = outages.collect();

            let mut findings = Findings::default();
            let Run { operations, stalls, is_divided, .. } = self;
            let counts = check_unknowns(operations, &outages, stalls, *is_divided, &mut findings);
            (counts.into_keys().collect(), !findings.is_empty())
        }
    }

    #[test]
    fn an_unknown_is_an_anomaly_only_if_every_condition_has_held() {
        type Change = fn(&mut Run);
        let cases: [(Change, Reason); 19] = [
            (|_| {}, Needless),
            (|run| run.operations[0].end = ms(5010), Needless),
            (|run| run.faults.clear(), Needless),
            (|run| run.faults.push((Impact::on(&[2]), 1000..4900)), Needless),
            (|run| run.faults.push((Impact::on(&[]), 4000..9000)), SeveralFaults),
            (|run| run.faults[0].0 = Impact::on(&[1, 3]), SeveralFaults),
            (|run| run.faults[0].0 = Impact::on(&[2]), OwnNode),
            (|run| run.faults[0].0 = Impact::Single(vec![1, 2]), OwnNode),
            (|run| run.stall(None, 5800), Reason::Stall),
            (|run| run.stall(Some(2), 4000), Reason::Stall),
            (|run| run.stall(Some(1), 5200), Needless),
            (|run| run.stall(None, 3000), Needless),
            // The old leader may have acknowledged this.
            (|run| run.operations[1] = push(5000, 5560, 0), LateElection),
            (|run| run.operations[1].end = ms(5750), LateElection),
            (|run| run.operations[2].outcome = Outcome::Declined, LateElection),
            (|run| run.operations[2].action = Action::Lists { steps: vec![] }, LateElection),
            // The request that has timed out was not the operation's first.
            (|run| run.operations[0].end = ms(6800), LateElection),
            (|run| run.operations[1] = push(5550, 5560, 1), LateElection),
            (
                |run| {
                    run.operations[1] = push(5550, 5560, 1);
                    run.is_divided = false;
                },
                Needless,
            ),
        ];

        for (number, (change, reason)) in cases.into_iter().enumerate() {
            let mut run = Run::new();
            change(&mut run);
            assert_eq!(run.check(), (vec![reason], reason == Needless), "case {number}");
        }
    }

    /// Returns the first verdict and its trial. `+` is a write, `x` a failed one, `-` not ready.
    fn judge(interval_ms: u64, letters: &str) -> Option<(usize, Readiness)> {
        let trial = |(at, letter)| {
            let write = if letter == '+' { Ok(()) } else { Err("UNKNOWN".into()) };
            Trial { time: ms(at * interval_ms), write: (letter != '-').then_some(write) }
        };
        let trials: Vec<_> = (0..).zip(letters.chars()).map(trial).collect();
        (0..trials.len()).find_map(|at| Some((at, Readiness::of(&trials[..=at])?)))
    }

    #[test]
    fn a_node_must_serve_or_stop_being_ready() {
        assert_eq!(judge(250, "+xx-x---"), Some((7, Readiness::Withdrawn(ms(1250)))));
        assert_eq!(judge(1000, "++x-++++++"), Some((9, Readiness::Serving)));
        assert_eq!(judge(1000, &"x+".repeat(20)), Some((31, Readiness::Serving)));

        let found = judge(1000, "+xx-xxxxxxxxx");
        assert!(matches!(found, Some((11, Readiness::Misleading(_)))), "{found:?}");
    }

    #[test]
    fn a_machine_that_stands_still_does_not_make_readiness_wrong() {
        assert_eq!(judge(20_000, "xxxx"), None);
        assert_eq!(judge(20_000, "xxxx--"), Some((5, Readiness::Withdrawn(ms(80_000)))));
    }
}
