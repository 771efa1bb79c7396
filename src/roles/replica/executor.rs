//! Runs the commands of a program's machine on the leader, and replaces each by its result.
//!
//! The Raft group calls this through the trait `Executor`. Each request has a number within its
//! sender's *session*, by which the request handler skips repeated requests and those that arrive
//! too early.
//!
//! From the first command of a term on, all requests pass through here before they are logged. A
//! *round* handles the requests of one proposal. Every request stays one log entry, so it keeps its
//! own position, and the [request handler](super::handler) still decides its outcome.
//!
//! A command must read exactly the state that the request handler will have at its entry, although
//! the earlier entries are not committed yet. The executor therefore *predicts* their outcomes. It
//! runs the request handler's checks in advance, on a copy of the sessions, and adds the writes
//! that pass to an overlay of pending writes.
//!
//! Some entries are not predicted: the opening and the upkeep of a session, a change of keyspaces,
//! a reset of the time, an ingestion that deletes ranges, and a large batch. After one of those:
//!
//! 1. The remaining commands of the round are *postponed*. Each is logged with the outcome `Early`,
//!    which does not use up its number, and its sender proposes it again.
//! 2. The next round waits until all earlier entries are applied.
//! 3. That round starts from the request handler's state, and predicts again.
//!
//! A command is postponed too if this node is *impaired*: it has no machine, its machine is too old
//! or has a stale handle, or its storage has failed. The group then transfers the leadership, and the sender's next attempt
//! reaches the successor. Only if no node can take over does the command fail.

use std::sync::Arc;

use strandline_disk::canary;
use strandline_engine as engine;
use strandline_engine::{Engine, Entry, EntryHeader, Index, View};
use strandline_replication::group::{
    Executor, ExecutorHealth, Impairment, Progress, ReplyBuffer, Work,
};

use super::format::{
    Body, OPEN_ORDERED_SESSION, Outcome, UPKEEP, body_of, decode_request, encode_failure,
    is_request, malformed,
};
use super::handler::HandlerState;
use super::proof::{forbids_puts, has_reads};
use super::sessions::{Sessions, Standing};
use crate::commit::command::{Context, Effect, Obstacle, PendingWrites};
use crate::commit::lock;
use crate::keys::overlay::Layered;

/// For a larger batch, waiting for the commit takes less time than copying it into the overlay.
const PREDICTED_LEN_MAX: usize = 1 << 20;

/// A round postpones its remaining commands after this many bytes or milliseconds, so that its
/// replies leave and the other nodes have their turn.
const ROUND_LEN_MAX: usize = 4 << 20;
const ROUND_MS_MAX: u64 = 100;

/// No round starts while this many bytes are uncommitted. The overlay needs several times as much.
const PENDING_LEN_MAX: usize = 16 << 20;

/// An idle executor may keep up to this many bytes of pending writes, so that its thread need not
/// be woken only to free them.
const IDLE_LEN_MAX: usize = 64 << 10;

/// The thread that proposes a plain write of up to this many bytes may predict it itself.
const BRIEF_LEN_MAX: usize = 4 << 10;

/// Stands for the index of a request, which has none before it is logged.
const NOT_LOGGED: Index = Index(0);

pub(super) struct CommandExecutor {
    handler: Arc<HandlerState>,
    /// The sessions after all pending requests, or `None` if one of those was not predicted.
    sessions: Option<Sessions>,
    pending: PendingWrites,
    term: u64,
    /// The number of the current round. Its pending writes are forgotten once that round is
    /// applied.
    serial: u64,
}

/// The round that is running.
struct Round {
    view: Arc<View>,
    /// The time of the proposal.
    began_ms: u64,
    /// The same without the floor that earlier commands have set.
    group_ms: u64,
    /// The time of the next entry: `began_ms` plus the time that the round's commands have taken.
    time_ms: u64,
    len: usize,
    has_postponed: bool,
}

impl CommandExecutor {
    pub(super) fn new(handler: Arc<HandlerState>) -> Self {
        Self { handler, sessions: None, pending: PendingWrites::default(), term: 0, serial: 0 }
    }

    /// Returns the entry that is logged for a request.
    fn entry_for(&mut self, bytes: &[u8], round: &mut Round) -> engine::Result<Vec<u8>> {
        let request = Entry::decode(NOT_LOGGED, bytes)?;
        match request.header.kind {
            kind if is_request(kind) => {}
            OPEN_ORDERED_SESSION | UPKEEP => {
                self.stop_predicting();
                return Ok(bytes.to_vec());
            }
            kind => return Err(malformed(format!("a request has the unknown kind {}", kind.0))),
        }

        // A request is due if the request handler will execute it: it is neither a repetition nor
        // ahead of its predecessor. Without predicted sessions, no request is known to be due.
        let (label, body) = decode_request(&request)?;
        let is_due = match self.sessions.as_ref().map(|sessions| sessions.standing(&label)) {
            Some(Standing::Due) => true,
            Some(Standing::Past) => canary!("library/repeated-request-followed"),
            Some(Standing::Early) | None => false,
        };

        // If the request handler is certain to skip a request, its body need not be logged. That
        // holds for one that is known not to be due, and for one that follows a postponed command.
        let is_skipped = !is_due && (self.sessions.is_some() || round.has_postponed);
        let mut entry =
            label.prefix(request.header, if is_skipped { 0 } else { request.command.len() });
        let uses_number = match body {
            Body::Command { version, is_repetition, bytes } => {
                self.handler.health.begin_command(is_repetition);
                let has_run = self.run(version, bytes, is_due, round, &mut entry).is_final();
                round.has_postponed |= !has_run;
                has_run
            }
            _ if is_skipped => {
                Body::Result { outcome: Outcome::Early, detail: &[], batch: &[] }
                    .encode_into(&mut entry);
                false
            }
            _ => {
                if is_due {
                    self.predict(&body, round);
                }
                // The commands that this round postpones are logged too, and would bring the old
                // time back. The floor stays until the reset is applied, because it may be lost.
                if body == Body::ResetTime {
                    self.handler.machine.time_floor().raise(round.time_ms);
                    round.time_ms = round.group_ms;
                }
                body.encode_into(&mut entry);
                is_due
            }
        };

        if uses_number && let Some(sessions) = &mut self.sessions {
            assert!(is_due, "only a request that will be executed uses its number");
            sessions.predict(&label);
        }
        Ok(entry)
    }

    /// Runs or postpones a command, and appends its result to `entry`.
    fn run(
        &mut self,
        version: u32,
        command: &[u8],
        is_due: bool,
        round: &mut Round,
        entry: &mut Vec<u8>,
    ) -> Outcome {
        let mut log = |outcome, detail: &[u8], batch: &[u8]| {
            Body::Result { outcome, detail, batch }.encode_into(entry);
            outcome
        };
        if !is_due || round.len >= ROUND_LEN_MAX || round.time_ms >= round.began_ms + ROUND_MS_MAX {
            return log(Outcome::Early, &[], &[]);
        }

        assert!(self.sessions.is_some(), "a command runs only if all earlier outcomes are known");
        let HandlerState { machine, health, .. } = &*self.handler;
        let context = Context {
            state: self.state(round),
            now_ms: round.time_ms,
            term: self.term,
            sender_version: version,
            progress: Some(Arc::clone(health.progress())),
        };
        let Some(run) = machine.run(command, context) else {
            // A store that is closing has a machine, and hands over anyway. The report is made under
            // the slot's lock, so that it cannot follow the reset of a new registration.
            let report = || health.report(Impairment::NoMachine, "no machine is registered");
            let has_successor = machine.if_vacant(report).unwrap_or(false);
            return log(if has_successor { Outcome::Early } else { Outcome::NoMachine }, &[], &[]);
        };
        round.time_ms += run.took_ms;

        if let Some(obstacle) = &run.obstacle {
            let impairment = match obstacle {
                Obstacle::Outdated(_) | Obstacle::StaleHandle => Impairment::Outdated,
                Obstacle::StorageFault(_) => Impairment::StorageFault,
            };
            if health.report(impairment, &obstacle.to_string()) {
                return log(Outcome::Early, &[], &[]);
            }
        }

        match run.result {
            Ok(Effect { write, reply }) => {
                let batch = write.batch().expect("a command writes a batch").encoded();
                self.predict_write(&[], batch, round);
                log(Outcome::Done, &reply, batch)
            }
            Err(failure) => log(Outcome::Failed, &encode_failure(&failure), &[]),
        }
    }

    /// Anticipates the effect of a request that the request handler will execute.
    fn predict(&mut self, body: &Body<'_>, round: &Round) {
        match body {
            Body::Write { .. } if canary!("library/command-misses-pending-writes") => {}
            Body::Write { proof, batch } => self.predict_write(proof, batch, round),
            Body::Claim { .. } => {}
            Body::Keyspace(_)
            | Body::Ingest { .. }
            | Body::Command { .. }
            | Body::Result { .. }
            | Body::ResetTime => self.stop_predicting(),
        }
    }

    fn predict_write(&mut self, proof: &[u8], batch: &[u8], round: &Round) {
        // Puts are found by their log indexes, which the pending writes lack.
        if batch.len() > PREDICTED_LEN_MAX || forbids_puts(proof) {
            return self.stop_predicting();
        }

        let state = self.state(round);
        let view = || &*round.view;
        let verdict =
            self.handler.validate(proof, batch, round.time_ms, &state, view, Some(&state.overlay));
        drop(state);

        match verdict {
            Ok((Outcome::Done, _)) => self.pending.push(self.serial, batch),
            Ok(_) if canary!("library/command-reads-conflicting-write") => {
                self.pending.push(self.serial, batch);
            }
            Ok(_) => {}
            // The request handler meets the same error, and has the means to deal with it.
            Err(_) => self.stop_predicting(),
        }
    }

    fn stop_predicting(&mut self) {
        self.sessions = None;
        self.pending = PendingWrites::default();
    }

    fn state(&self, round: &Round) -> Layered {
        self.pending.on_top_of(&round.view)
    }
}

impl Executor for CommandExecutor {
    fn trigger(&self) -> Option<fn(&[u8]) -> bool> {
        Some(|request| matches!(body_of_request(request), Some(Body::Command { .. })))
    }

    fn health(&self) -> Option<Arc<ExecutorHealth>> {
        Some(Arc::clone(&self.handler.health))
    }

    fn restart(&mut self, _: Option<u64>) {
        self.stop_predicting();
    }

    fn set_progress(&mut self, term: u64, installed: u64) {
        self.term = term;
        self.pending.forget_through(installed);
    }

    fn begin_round(&mut self, db: &Engine, serial: u64, _: u64) -> engine::Result<View> {
        // Without predicted sessions, `held_len_max` has made this round wait until all earlier
        // ones were applied. The request handler's sessions are therefore current.
        if self.sessions.is_none() {
            assert_eq!(self.pending.len(), 0, "predictions start from the applied state alone");
            self.sessions = Some(lock(&self.handler.sessions).clone());
        }

        self.serial = serial;
        Ok(db.view())
    }

    fn execute(
        &mut self,
        view: &Arc<View>,
        work: Work<'_>,
        _: ReplyBuffer<'_>,
    ) -> engine::Result<Progress> {
        let view = Arc::clone(view);
        let time_ms = self.handler.machine.time_floor().lift(work.time_ms);
        let group_ms = work.time_ms;
        let mut round =
            Round { view, began_ms: time_ms, group_ms, time_ms, len: 0, has_postponed: false };

        let mut entries = Vec::with_capacity(work.requests.len());
        for request in work.requests {
            let mut entry = self.entry_for(request, &mut round)?;

            // The request handler must judge a transaction's deadline by the same time as the
            // executor.
            EntryHeader::stamp_time(&mut entry, round.time_ms).expect("the header was decoded");
            round.len += entry.len();
            entries.push(entry);
        }

        // The next round can run before this one is applied, and must not have an earlier time.
        self.handler.machine.time_floor().raise(round.time_ms);
        Ok(Progress { executed: entries.len(), has_written: true, load: None, entries })
    }

    fn held_len_max(&self) -> usize {
        // A limit of 1 byte makes the next round wait until nothing is pending.
        let may_continue =
            self.sessions.is_some() || canary!("library/unfollowed-request-not-awaited");
        if may_continue { PENDING_LEN_MAX } else { 1 }
    }

    fn holds_memory(&self) -> bool {
        self.pending.len() > IDLE_LEN_MAX
    }

    fn free_memory(&mut self, _: Option<&Engine>) {
        self.pending = PendingWrites::default();
    }

    fn is_brief(&self, request: &[u8]) -> bool {
        request.len() <= BRIEF_LEN_MAX
            && matches!(body_of_request(request), Some(Body::Write { proof, .. }) if !has_reads(proof))
    }
}

fn body_of_request(request: &[u8]) -> Option<Body<'_>> {
    body_of(&Entry::decode(NOT_LOGGED, request).ok()?)
}
