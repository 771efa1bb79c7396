//! Compares what the callers in a cluster test are told with what the replicas apply.
//!
//! The simulated host reports each proposal and each outcome, and `AuditedApplier` each applied
//! entry. A write must be executed at most once, in the order of its process, and alike on all
//! replicas.
//!
//! Each write gets an id that does not depend on its session. The id travels in two fields of the
//! entry's header that only the Redis server uses.
//!
//! A machine need not be deterministic, so its commands cannot be repeated as a check. Instead each
//! *run*, which is one execution of a command on a leader, leaves a *proof*: hashes of what it has
//! read. The proof must hold in the state to which the run's result is applied.

use std::collections::BTreeMap;
use std::fmt::Debug;
use std::sync::{Arc, Mutex};

use serde::de::DeserializeOwned;
use strandline_engine as engine;
use strandline_engine::{
    Changes, ENTRY_HEADER_LEN, Entry, EntryHeader, GrowthCheck, Index, KeyspaceId, Read,
};
use strandline_replication::group::{Application, Executor, ReplyBuffer};
use strandline_simulation::world::stats::Stats;
use strandline_simulation::world::violation::{CheckResult, Violation, ensure};

use super::history::History;
use super::program::CLIENTS_PER_NODE;
use crate::store::mutation::command::Failure;
use crate::store::mutation::lock;
use crate::store::replicated_log::applier::RequestApplier;
use crate::store::replicated_log::format::{Body, Outcome, Reply, body_of, decode_failure};
use crate::store::replicated_log::proof::Proof;
use crate::{CommandError, Error, Machine, Result};

/// The history shows this many characters of a command or a reply.
const SHOWN_LEN_MAX: usize = 200;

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
}

/// The term, the command and the reply of a run.
type RunKey = (u64, Vec<u8>, Vec<u8>);

pub(super) struct Audit {
    pub history: History,
    pub stats: Stats,
    /// The processes that have recovered the state on their own disk. Any state that they restore
    /// later is a Raft snapshot.
    pub started: Vec<ProcessId>,
    show_command: fn(&[u8]) -> String,
    show_reply: fn(&[u8]) -> String,
    show_error: fn(&[u8]) -> String,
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

fn show<T: DeserializeOwned + Debug>(bytes: &[u8]) -> String {
    match crate::keys::typed::value::decode::<T>(bytes) {
        Ok(value) => format!("{value:?}").chars().take(SHOWN_LEN_MAX).collect(),
        Err(error) => format!("<{error}>"),
    }
}

fn id_in(header: &EntryHeader) -> usize {
    usize::from(header.database) << 16 | usize::from(header.slot)
}

impl Audit {
    pub(super) fn new<M: Machine<Command: Debug, Reply: Debug>>(history: History) -> Self {
        Self {
            history,
            stats: Stats::default(),
            started: Vec::new(),
            show_command: show::<M::Command>,
            show_reply: show::<M::Reply>,
            show_error: show::<M::Error>,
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

    fn keep(&mut self, checked: CheckResult) {
        self.violation = self.violation.take().or(checked.err());
    }

    /// Puts the id of a write into an entry that proposes it.
    pub(super) fn mark(&mut self, process: ProcessId, sequence: u64, bytes: &mut [u8]) {
        let entry = Entry::decode(Index(0), bytes).expect("the proposer has encoded it");
        let Some(body) = body_of(&entry) else { return };

        let id = *self.ids.entry((process, sequence)).or_insert(self.writes.len());
        if id == self.writes.len() {
            let (name, command) = match body {
                Body::Command { bytes, .. } => ((self.show_command)(bytes), Some(bytes.to_vec())),
                Body::Write { proof: [], .. } => (format!("write {id}"), None),
                Body::Write { .. } => (format!("transaction {id}"), None),
                Body::Keyspace(_) => (format!("keyspace change {id}"), None),
                Body::Claim { .. } | Body::Result { .. } => (format!("claim {id}"), None),
            };
            self.writes.push(Proposed {
                process,
                sequence,
                name,
                command,
                decision: None,
                error: None,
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
        self.proofs.entry((term, command.to_vec(), detail)).or_default().push(proof);
    }

    /// Takes the outcome that a caller gets.
    pub(super) fn record_outcome(
        &mut self,
        process: ProcessId,
        sequence: u64,
        outcome: &Result<Reply>,
    ) {
        // A write can time out before it is proposed.
        let Some(&id) = self.ids.get(&(process, sequence)) else { return };
        self.writes[id].error = outcome.as_ref().err().cloned();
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
        let left = self.follow_ups.entry(process).or_default();
        self.history.push(line, is_unknown || *left > 0);
        *left = if is_unknown { CLIENTS_PER_NODE } else { left.saturating_sub(1) };

        self.keep(write.check_outcome(outcome));
    }

    fn describe(&self, write: &Proposed, outcome: &Result<Reply>) -> String {
        match outcome {
            Ok(Reply { outcome: Outcome::Done, detail, .. }) if write.command.is_some() => {
                (self.show_reply)(detail)
            }
            Ok(Reply { outcome: Outcome::Failed, detail, .. }) => match decode_failure(detail) {
                Failure::OfProgram(error) => (self.show_error)(&error),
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
        state: &dyn Read,
    ) -> engine::Result<bool> {
        match *body {
            Body::Write { proof, .. } => {
                let proof = Proof::decode(proof)?;
                let is_late =
                    proof.deadline.is_some_and(|end| end.has_passed(entry.header.time_ms));
                Ok(!is_late && proof.holds(state, None)?)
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

        // This entry decides nothing: it is a retry that got the cached reply, or was not executed.
        if reply.index != index || !reply.outcome.is_final() {
            return Ok(());
        }

        let Proposed { process, sequence, name, decision, error, .. } = &mut self.writes[id];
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

        let Some(error) = error.clone().filter(|_| reply.outcome == Outcome::Done) else {
            return Ok(());
        };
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

/// Runs the store's applier, and audits the result of each entry.
pub(super) struct AuditedApplier {
    pub process: ProcessId,
    pub applier: RequestApplier,
    pub audit: Arc<Mutex<Audit>>,
    pub check_state: fn(&dyn Read) -> CheckResult,
}

impl Application for AuditedApplier {
    fn keyspaces(&self) -> &[(&'static str, KeyspaceId)] {
        self.applier.keyspaces()
    }

    fn growth_check(&self) -> GrowthCheck {
        self.applier.growth_check()
    }

    fn executor(&self) -> Option<Box<dyn Executor>> {
        self.applier.executor()
    }

    fn apply(
        &mut self,
        entry: &Entry<'_>,
        changes: &mut Changes<'_>,
        reply: ReplyBuffer<'_>,
    ) -> engine::Result<()> {
        let Some(body) = body_of(entry) else {
            return self.applier.apply(entry, changes, reply);
        };

        // Later replicas only have to agree with the first.
        let mut audit = lock(&self.audit);
        let is_serializable = audit.entries.contains_key(&entry.index)
            || audit.is_serializable(entry, &body, changes)?;

        let ReplyBuffer { bytes, format } = reply;
        let start = bytes.len();
        self.applier.apply(entry, changes, ReplyBuffer { bytes, format })?;

        let reply = Reply::decode_all(&bytes[start..])?.pop().expect("a request has a reply");
        let checked = audit.record_entry(entry, reply, is_serializable);
        audit.keep(checked.and_then(|()| (self.check_state)(changes)));
        Ok(())
    }

    fn state(&self) -> Vec<u8> {
        self.applier.state()
    }

    fn restore(&mut self, state: &[u8]) -> engine::Result<()> {
        let mut audit = lock(&self.audit);
        if audit.started.contains(&self.process) {
            audit.stats.snapshots += 1;
            audit.history.push(format!("node {} installs a snapshot", self.process.node), true);
        }
        self.applier.restore(state)
    }
}
