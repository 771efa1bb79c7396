//! Compares what the callers in a cluster test are told with what the replicas apply.
//!
//! The simulated host reports each proposal and each outcome, and `AuditedHandler` each applied
//! entry. A write must be executed at most once, in the order of its process, and alike on all
//! replicas.
//!
//! Each write gets an id that does not depend on its session. The id travels in two fields of the
//! entry's header that only the Redis server uses.
//!
//! A machine need not be deterministic, so its commands cannot be repeated as a check. Instead each
//! execution of a command on a leader leaves a *proof*: hashes of what it has read. The proof must
//! hold in the state to which its result is applied.
//!
//! The audit also finds the mistakes of a program that need no knowledge of its purpose: a panic,
//! the use of the real clock, and versions that cannot read each other's data.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use strandline_engine as engine;
use strandline_engine::{
    Changes, ENTRY_HEADER_LEN, Entry, EntryHeader, GrowthCheck, Index, KeyspaceId,
};
use strandline_replication::group::{Application, Executor, ReplyBuffer};
use strandline_simulation::world::stats::Stats;
use strandline_simulation::world::time::Time;
use strandline_simulation::world::violation::{CheckResult, Checker, Violation, ensure};

use super::history::History;
use super::program::{CLIENTS_PER_NODE, Run};
use super::report::Report;
use super::types::Types;
use crate::commit::command::Failure;
use crate::commit::lock;
use crate::roles::replica::format::{Body, Outcome, Reply, body_of, decode_failure};
use crate::roles::replica::handler::{RequestHandler, view_before};
use crate::roles::replica::host::CheckReply;
use crate::roles::replica::proof::{Proof, has_reads};
use crate::{CommandError, Error, Result};

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct ProcessId {
    pub node: u64,
    /// Counts the starts of the node.
    pub lifetime: u64,
}

/// A write or a command that has been proposed.
struct Proposed {
    process: ProcessId,
    sequence: u64,
    name: String,
    command: Option<Vec<u8>>,
    /// The reply of the entry that has decided it.
    decision: Option<Reply>,
    /// The error that its caller has got in place of a reply.
    error: Option<Error>,
    /// Whether its caller has got any outcome.
    is_answered: bool,
}

/// The term, the command and the reply of one execution.
type RunKey = (u64, Vec<u8>, Vec<u8>);

pub(super) struct Audit {
    pub history: History,
    pub stats: Stats,
    /// The counts that `stats` has no place for.
    pub report: Report,
    /// The processes that have recovered the state on their own disk, with the version of their
    /// program. Any state that they restore later is a Raft snapshot.
    started: BTreeMap<ProcessId, (usize, Types)>,
    ended: BTreeSet<ProcessId>,
    /// The processes that have registered a machine.
    machines: BTreeMap<ProcessId, CheckReply>,
    /// The writes that have taken effect, whose callers have died without an outcome, and which the
    /// history does not show yet.
    orphans: Vec<usize>,
    /// For each encoded command, how many more times it has been sent than it has run.
    runs_due: BTreeMap<Vec<u8>, u64>,
    /// When each request was first applied, in the order of the log.
    applied_at: Vec<(Time, Index)>,
    /// The position of a write is its id.
    writes: Vec<Proposed>,
    ids: BTreeMap<(ProcessId, u64), usize>,
    proofs: BTreeMap<RunKey, Vec<Vec<u8>>>,
    /// The write and the reply at each index, from the first replica to apply it.
    entries: BTreeMap<Index, (usize, Reply)>,
    /// The sequence number of each process's last decided write.
    last_decided: BTreeMap<ProcessId, u64>,
    /// For each process, how many of its next outcomes appear in the summary of the history,
    /// because they follow an `Unknown`.
    follow_ups: BTreeMap<ProcessId, usize>,
    violation: Option<Violation>,
}

/// Returns whether `bytes` have a MessagePack integer that is the real time or a deadline soon
/// after it, in seconds or a smaller unit. The simulated clocks show a day in 2025, and never
/// match.
///
/// Seconds and nanoseconds fill most of their integer, so they get a shorter span. A random number
/// then matches with a probability of less than 1 in 100 million.
#[allow(clippy::disallowed_methods, reason = "it looks for the real time")]
fn has_real_time(bytes: &[u8]) -> bool {
    const UINT_32: u8 = 0xce;
    const UINT_64: u8 = 0xcf;

    let now = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default();
    let is_near = |time: Duration, ahead_s: u64| {
        (now.saturating_sub(Duration::from_secs(5))..now + Duration::from_secs(ahead_s))
            .contains(&time)
    };
    let number = |at: usize, len: usize| {
        let digits = bytes.get(at + 1..at + 1 + len).unwrap_or_default();
        digits.iter().fold(0, |number, digit| number << 8 | u64::from(*digit))
    };

    bytes.iter().enumerate().any(|(at, marker)| match *marker {
        UINT_32 => is_near(Duration::from_secs(number(at, 4)), 32),
        UINT_64 => {
            is_near(Duration::from_millis(number(at, 8)), 3600)
                || is_near(Duration::from_micros(number(at, 8)), 3600)
                || is_near(Duration::from_nanos(number(at, 8)), 32)
        }
        _ => false,
    })
}

fn check_clock(name: &str, bytes: &[u8]) -> CheckResult {
    ensure!(
        !has_real_time(bytes),
        Determinism,
        "{name}, its reply or its writes contain the real time, which the test cannot disturb or \
         replay; use `Transaction::now` in a command, and `Process::now` elsewhere"
    );
    Ok(())
}

fn id_in(header: &EntryHeader) -> usize {
    usize::from(header.database) << 16 | usize::from(header.slot)
}

impl Audit {
    pub(super) fn new(history: History) -> Self {
        Self {
            history,
            stats: Stats::default(),
            report: Report::default(),
            started: BTreeMap::new(),
            ended: BTreeSet::new(),
            machines: BTreeMap::new(),
            orphans: Vec::new(),
            runs_due: BTreeMap::new(),
            applied_at: Vec::new(),
            writes: Vec::new(),
            ids: BTreeMap::new(),
            proofs: BTreeMap::new(),
            entries: BTreeMap::new(),
            last_decided: BTreeMap::new(),
            follow_ups: BTreeMap::new(),
            violation: None,
        }
    }

    /// Returns the first violation that was found.
    pub(super) fn verdict(&mut self) -> CheckResult {
        self.violation.take().map_or(Ok(()), Err)
    }

    /// Returns the last request that any replica has applied.
    pub(super) fn last_index(&self) -> Index {
        self.entries.last_key_value().map_or(Index(0), |(index, _)| *index)
    }

    /// Returns the last request that may have been acknowledged more than `age` ago.
    pub(super) fn last_index_before(&self, age: Duration) -> Index {
        let now = self.history.now();
        let is_old = |(time, _): &(Time, Index)| Duration::from_micros(now.since(*time)) >= age;
        let old = &self.applied_at[..self.applied_at.partition_point(is_old)];
        old.last().map_or(Index(0), |(_, index)| *index)
    }

    pub(super) fn record_start(&mut self, process: ProcessId, version: usize, types: Types) {
        self.started.insert(process, (version, types));
    }

    pub(super) fn record_machine(&mut self, process: ProcessId, check_reply: CheckReply) {
        self.machines.insert(process, check_reply);
    }

    pub(super) fn record_end(&mut self, process: ProcessId) {
        self.ended.insert(process);
        for (id, write) in self.writes.iter().enumerate() {
            if write.process == process && !write.is_answered && write.has_taken_effect() {
                self.orphans.push(id);
            }
        }
    }

    /// Adds the orphans to the history. `record_end` does not, because all processes also end
    /// after a failure, which must stay the last event.
    pub(super) fn show_orphans(&mut self) {
        while let Some(id) = self.orphans.pop() {
            let write = &self.writes[id];
            let reply = write.decision.clone().expect("it has taken effect");
            let reply = self.describe(write, &Ok(reply));
            let Proposed { name, process: ProcessId { node, .. }, .. } = write;
            let line = format!("node {node}: {name} -> {reply}, but its caller has died");
            self.history.push(line, true);
        }
    }

    fn types(&self, process: ProcessId) -> Types {
        self.started[&process].1
    }

    /// Takes the error with which a machine has failed to read a command or a stored value.
    pub(super) fn record_outdated(&mut self, process: ProcessId, error: &Error) {
        let version = self.started[&process].0;
        let text = format!("version {} on node {} cannot run a command", version + 1, process.node);

        // An older version gives way to a newer one. The newest has nobody to give way to.
        if self.started.values().any(|(other, _)| *other > version) {
            self.report.outdated_runs += 1;
            self.history.push(format!("{text}: {error}"), true);
        } else {
            let reason = format!("{text}, although no node has had a newer one: {error}");
            self.keep(Err(Violation::new(Checker::Invariant, reason)));
        }
    }

    pub(super) fn keep(&mut self, checked: CheckResult) {
        self.violation = self.violation.take().or(checked.err());
    }

    /// Puts the id of a write into an entry that proposes it.
    pub(super) fn mark(&mut self, process: ProcessId, sequence: u64, bytes: &mut [u8]) {
        let entry = Entry::decode(Index(0), bytes).expect("the proposer has encoded it");
        let Some(body) = body_of(&entry) else { return };

        let id = *self.ids.entry((process, sequence)).or_insert(self.writes.len());
        if id == self.writes.len() {
            let (name, command) = match body {
                Body::Command { bytes, .. } => {
                    *self.runs_due.entry(bytes.to_vec()).or_default() += 1;
                    ((self.types(process).command)(bytes), Some(bytes.to_vec()))
                }
                Body::Write { proof, .. } if !has_reads(proof) => (format!("write {id}"), None),
                Body::Write { .. } => (format!("transaction {id}"), None),
                Body::Keyspace(_) | Body::Ingest { .. } => (format!("keyspace change {id}"), None),
                Body::ResetTime => (format!("reset of the time {id}"), None),
                Body::Claim { .. } | Body::Result { .. } => (format!("claim {id}"), None),
            };
            self.keep(check_clock(&name, entry.command));
            self.writes.push(Proposed {
                process,
                sequence,
                name,
                command,
                decision: None,
                error: None,
                is_answered: false,
            });
        } else {
            self.stats.retries += 1;
        }

        let header = EntryHeader { database: (id >> 16) as u16, slot: id as u16, ..entry.header };
        bytes[..ENTRY_HEADER_LEN].copy_from_slice(&header.encode());
    }

    pub(super) fn record_run(
        &mut self,
        term: u64,
        command: &[u8],
        detail: Vec<u8>,
        proof: Vec<u8>,
    ) {
        self.stats.executed += 1;
        match self.runs_due.get_mut(command) {
            Some(due @ 1..) => *due -= 1,
            _ => self.report.repeated_runs += 1,
        }

        self.proofs.entry((term, command.to_vec(), detail)).or_default().push(proof);
    }

    /// Takes the outcome that a caller gets.
    pub(super) fn record_outcome(
        &mut self,
        process: ProcessId,
        sequence: u64,
        outcome: &Result<Reply>,
    ) {
        // The store of a dead process still collects its outcomes when it is dropped.
        if self.ended.contains(&process) {
            return;
        }

        // A write can time out before it is proposed.
        let Some(&id) = self.ids.get(&(process, sequence)) else { return };
        self.writes[id].error = outcome.as_ref().err().cloned();
        self.writes[id].is_answered = true;
        match outcome {
            Ok(Reply { outcome: Outcome::Done, .. }) => self.stats.acknowledged += 1,
            Err(Error::Unknown) => self.stats.unknown += 1,
            _ => self.stats.refused += 1,
        }

        // A client's reaction to `Unknown` is often its bug, so the history shows that too.
        let write = &self.writes[id];
        let is_unknown = matches!(outcome, Err(Error::Unknown));
        let line =
            format!("node {}: {} -> {}", process.node, write.name, self.describe(write, outcome));

        // An error of the machine itself is an ordinary answer.
        let is_own_error = matches!(outcome, Ok(Reply { outcome: Outcome::Failed, detail, .. })
            if matches!(decode_failure(detail), Failure::OfProgram(_)));
        let left = self.follow_ups.entry(process).or_default();
        self.history.push(line, is_unknown || *left > 0 && !is_own_error);
        *left = if is_unknown { CLIENTS_PER_NODE } else { left.saturating_sub(1) };

        self.keep(write.check_outcome(outcome).and_then(|()| self.check_reply(write, outcome)));
    }

    /// Fails if the caller of a command that has taken effect cannot decode its reply.
    fn check_reply(&self, write: &Proposed, outcome: &Result<Reply>) -> CheckResult {
        if let (Some(_), Ok(Reply { outcome: Outcome::Done, detail, .. })) =
            (&write.command, outcome)
            && let Some(reason) = self.machines[&write.process](detail)
        {
            let Proposed { name, process: ProcessId { node, .. }, .. } = write;
            let reason = format!("node {node} cannot decode the reply to {name}: {reason}");
            return Err(Violation::new(Checker::Replies, reason));
        }
        Ok(())
    }

    fn describe(&self, write: &Proposed, outcome: &Result<Reply>) -> String {
        match outcome {
            Ok(Reply { outcome: Outcome::Done, detail, .. }) if write.command.is_some() => {
                (self.types(write.process).reply)(detail)
            }
            Ok(Reply { outcome: Outcome::Failed, detail, .. }) => match decode_failure(detail) {
                Failure::OfProgram(error) => (self.types(write.process).error)(&error),
                Failure::OfStore(error) => error.to_string(),
            },
            Ok(reply) => format!("{:?}", reply.outcome),
            Err(Error::Unknown) if write.has_taken_effect() => "Unknown, but it took effect".into(),
            Err(error) => format!("{error:?}"),
        }
    }

    /// Returns whether it would be serializable to execute a request in `state`.
    fn is_serializable(
        &self,
        entry: &Entry<'_>,
        body: &Body<'_>,
        state: &Changes<'_>,
    ) -> engine::Result<bool> {
        match *body {
            Body::Write { proof, .. } => {
                let proof = Proof::decode(proof)?;
                let is_late =
                    proof.deadline.is_some_and(|end| end.has_passed(entry.header.time_ms));
                let view = view_before(state);
                Ok(!is_late
                    && proof.replaced_name(view).is_none()
                    && !proof.has_forbidden_put(view, || None)?
                    && proof.holds(state, None)?)
            }
            // These failures do not come from the machine.
            Body::Result { outcome: Outcome::Failed, detail, .. }
                if !matches!(decode_failure(detail), Failure::OfProgram(_)) =>
            {
                Ok(true)
            }
            Body::Result { detail, .. } => {
                let command = self.writes[id_in(&entry.header)].command.clone().unwrap_or_default();
                let key = (entry.header.term, command, detail.to_vec());
                for proof in self.proofs.get(&key).into_iter().flatten().rev() {
                    if Proof::decode(proof)?.holds(state, None)? {
                        return Ok(true);
                    }
                }
                Ok(false)
            }
            _ => Ok(true),
        }
    }

    /// Takes the reply with which a replica has applied a request.
    fn record_entry(
        &mut self,
        entry: &Entry<'_>,
        reply: Reply,
        is_serializable: bool,
    ) -> CheckResult {
        let id = id_in(&entry.header);
        let index = entry.index;
        if let Some(first) = self.entries.insert(index, (id, reply.clone())) {
            ensure!(first == (id, reply), Agreement, "two replicas differ at entry {index}");
            return Ok(());
        }

        self.applied_at.push((self.history.now(), index));
        check_clock(&self.writes[id].name, entry.command)?;

        // This entry decides nothing: it is a retry that got the cached reply, or was not executed.
        if reply.index != index || !reply.outcome.is_final() {
            return Ok(());
        }

        let Proposed { process, sequence, name, decision, error, is_answered, .. } =
            &mut self.writes[id];
        let is_first = decision.replace(reply.clone()).is_none();
        ensure!(is_first, ExactlyOnce, "{name} is executed again at entry {index}");

        let is_in_order = self.last_decided.insert(*process, *sequence) < Some(*sequence);
        ensure!(is_in_order, Linearizability, "{name} is executed after a later write of its node");

        let is_accepted = matches!(reply.outcome, Outcome::Done | Outcome::Failed);
        ensure!(
            is_serializable || !is_accepted,
            Transactions,
            "{name} has read another state than that before its entry {index}"
        );

        if reply.outcome == Outcome::Failed
            && let Failure::OfStore(Error::Command(failure)) = decode_failure(&reply.detail)
        {
            ensure!(!matches!(failure, CommandError::Panicked(_)), Panic, "{name}: {failure}");
        }

        if reply.outcome == Outcome::Done && !*is_answered && self.ended.contains(process) {
            self.orphans.push(id);
        }

        let Some(error) = error.clone().filter(|_| reply.outcome == Outcome::Done) else {
            return Ok(());
        };
        self.report.late_effects += 1;
        self.history.push(format!("node {}: {name} takes effect after all", process.node), true);
        self.writes[id].check_outcome(&Err(error))
    }
}

impl Proposed {
    fn has_taken_effect(&self) -> bool {
        self.decision.as_ref().is_some_and(|reply| reply.outcome == Outcome::Done)
    }

    fn check_outcome(&self, outcome: &Result<Reply>) -> CheckResult {
        let Self { name, decision, .. } = self;
        match outcome {
            Ok(reply) => {
                let is_committed = decision.as_ref() == Some(reply);
                ensure!(is_committed, Replies, "{name} gets {reply:?} instead of {decision:?}");
            }
            Err(Error::Unknown) => {}
            Err(error) => {
                ensure!(
                    !self.has_taken_effect(),
                    Rejection,
                    "{name} took effect despite {error:?}"
                );
            }
        }
        Ok(())
    }
}

/// Runs the store's request handler, and audits the result of each entry.
pub(super) struct AuditedHandler {
    pub process: ProcessId,
    pub handler: RequestHandler,
    pub run: Arc<Run>,
}

impl Application for AuditedHandler {
    fn keyspaces(&self) -> &[(&'static str, KeyspaceId)] {
        self.handler.keyspaces()
    }

    fn growth_check(&self) -> GrowthCheck {
        self.handler.growth_check()
    }

    fn executor(&self) -> Option<Box<dyn Executor>> {
        self.handler.executor()
    }

    fn apply(
        &mut self,
        entry: &Entry<'_>,
        changes: &mut Changes<'_>,
        reply: ReplyBuffer<'_>,
    ) -> engine::Result<()> {
        let Some(body) = body_of(entry) else {
            return self.handler.apply(entry, changes, reply);
        };

        // Later replicas only have to agree with the first.
        let mut audit = lock(&self.run.audit);
        let is_serializable = audit.entries.contains_key(&entry.index)
            || audit.is_serializable(entry, &body, changes)?;

        let ReplyBuffer { bytes, format } = reply;
        let start = bytes.len();
        self.handler.apply(entry, changes, ReplyBuffer { bytes, format })?;

        let reply = Reply::decode_all(&bytes[start..])?.pop().expect("a request has a reply");
        let checked = audit.record_entry(entry, reply, is_serializable);
        audit.keep(checked.and_then(|()| (self.run.program.check_replica)(changes)));
        Ok(())
    }

    fn state(&self) -> Vec<u8> {
        self.handler.state()
    }

    fn restore(&mut self, state: &[u8]) -> engine::Result<()> {
        let mut audit = lock(&self.run.audit);
        if audit.started.contains_key(&self.process) {
            audit.stats.snapshots += 1;
            audit.history.push(format!("node {} installs a snapshot", self.process.node), true);
        }
        self.handler.restore(state)
    }
}
