//! The state machine that every replica of a replicated store runs on the committed requests.
//!
//! A *request* is one write of a process, numbered within that process's *session*. A *command* is
//! a call of the program's `Machine`, which the leader has run before logging it. A transaction's
//! *proof* is its read ranges with hashes of their contents.
//!
//! Every decision depends only on the entry and on the replicated state, so all replicas agree on
//! it:
//!
//! 1. A request that has reached the log before its predecessor in the same session is refused, and
//!    its sender proposes it again.
//! 2. A request whose number was used before is a retry, and gets the reply of its first
//!    attempt.
//! 3. A transaction is applied only if its proof still holds, which means that its reads would give
//!    the same results now. No key that it saw may have expired by the time in the entry.
//! 4. A write is refused if another keyspace has taken the name of a handle that it has used.
//!
//! A command arrives as its writes and its reply. No code of the program runs here, so nothing that
//! the program does can make the replicas differ.
//!
//! The log also holds the attempts that were refused or repeated, but the change feed must report
//! only those that had an effect. The request handler therefore stores the index of each *skipped*
//! entry in an internal row.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use strandline_disk::canary;
use strandline_engine as engine;
use strandline_engine::{Changes, Entry, Epochs, KeyspaceCommand, KeyspaceId, OpKind, Read, View};
use strandline_replication::group::{self, ExecutorHealth, ReplyBuffer};

use super::executor::CommandExecutor;
use super::format::{
    Body, INTERNAL, Input, OPEN_ANONYMOUS_SESSION, OPEN_ORDERED_SESSION, OPEN_SESSION, Outcome,
    RELEASE_CLAIM, Reply, SessionKind, UPKEEP, body_of, decode_request, is_request, malformed,
    owner_that_wants_epochs, skipped_key,
};
use super::positions::{SharedEpochs, TermEpochs};
use super::proof::{Proof, has_reads};
use super::recent::RecentWrites;
use super::sessions::{Sessions, Standing, upkeep};
use crate::commit::command::MachineSlot;
use crate::commit::history::WriteSet;
use crate::commit::key_locks::{Claim, KeyLocks, LockId};
use crate::commit::{INTERNAL_KEYSPACE, lock};
use crate::keys::overlay::Overlay;

/// The saved state is this magic, the latest time of a command, the tables of sessions, and the
/// epochs if there are any. Version 2 had no ordered sessions, and version 1 had no time either.
const STATE_MAGIC: [u8; 4] = *b"SLE3";
const STATE_MAGIC_V2: [u8; 4] = *b"SLE2";
const STATE_MAGIC_V1: [u8; 4] = *b"SLE1";

/// The time of commands in a log that so far has only the entries of earlier versions.
const UNTIMED: u64 = 0;

/// A longer reply to a command counts as data, which a full disk refuses.
const SHORT_REPLY_LEN_MAX: usize = 64 << 10;

/// The state of a request handler that the store and the [executor](super::executor) use too.
pub(crate) struct HandlerState {
    pub(super) sessions: Mutex<Sessions>,
    pub(super) recent: Mutex<RecentWrites>,
    /// The store's wait queue for key locks, to which the request handler adds the claims in the
    /// log. It has no influence on the outcome of any entry.
    pub key_locks: Arc<KeyLocks>,
    pub machine: Arc<MachineSlot>,
    /// Knows which nodes cannot run commands.
    pub health: Arc<ExecutorHealth>,
    pub epochs: SharedEpochs,
}

impl HandlerState {
    /// Decides whether a batch may be applied to `state`, in an entry with the time `time_ms`.
    /// `pending` has the writes in `state` that this replica may not have applied yet. `view`
    /// returns the state without those, which must then have the same keyspaces.
    pub(super) fn validate<'a>(
        &self,
        proof: &[u8],
        batch: &[u8],
        time_ms: u64,
        state: &dyn Read,
        view: impl FnOnce() -> &'a View,
        pending: Option<&Overlay>,
    ) -> engine::Result<Verdict> {
        if !proof.is_empty() {
            let proof = Proof::decode(proof)?;
            let view = view();
            if let Some(name) = proof.replaced_name(view) {
                return Ok((Outcome::Replaced, name.into()));
            }
            if proof.has_forbidden_put(view, || lock(&self.recent).written(&proof))? {
                return Ok((Outcome::Conflict, Vec::new()));
            }

            let has_expired = proof.deadline.is_some_and(|deadline| deadline.has_passed(time_ms));
            let has_expired = has_expired && !canary!("library/deadline-ignored");
            if has_expired || proof.part_count() > 0 && !self.holds(&proof, state, pending)? {
                return Ok((Outcome::Conflict, Vec::new()));
            }
        }

        // Another node may have dropped a keyspace, and the engine would ignore writes to it.
        for op in engine::Batch::decode(batch) {
            let keyspace = op?.keyspace;
            if !state.has_keyspace(keyspace) {
                return Ok((Outcome::NoKeyspace, keyspace.0.to_le_bytes().into()));
            }
        }
        Ok(DONE)
    }

    pub(super) fn holds(
        &self,
        proof: &Proof,
        state: &dyn Read,
        pending: Option<&Overlay>,
    ) -> engine::Result<bool> {
        // Only the ranges that were written since the transaction's snapshot need to be hashed
        // again. `recent` knows only the applied writes, so the pending ones are added.
        let mut written = lock(&self.recent).written(proof);
        if let (Some(written), Some(pending)) = (&mut written, pending) {
            for (is_written, (id, bounds)) in written.iter_mut().zip(proof.reads.ranges()) {
                *is_written |= pending.touches(*id, bounds);
            }
        }
        proof.holds(state, written.as_deref())
    }
}

/// Applies the log of a replicated store's group.
pub(crate) struct RequestHandler {
    state: Arc<HandlerState>,
    /// The latest time in the entry of a command, in milliseconds since the Unix epoch.
    ///
    /// It decides transactions, so it must be equal on all replicas, including those that have
    /// applied some entries with a program that lacked it. It is therefore [`UNTIMED`] until the first
    /// session of a node, which no such program has opened.
    command_time_ms: u64,
    epochs: TermEpochs,
}

impl RequestHandler {
    pub(crate) fn new() -> Self {
        let epochs = TermEpochs::default();
        let state = HandlerState {
            epochs: Arc::clone(&epochs.shared),
            sessions: Sessions::new().into(),
            recent: Mutex::default(),
            key_locks: Arc::new(KeyLocks::new()),
            machine: Arc::default(),
            health: Arc::default(),
        };
        Self { state: Arc::new(state), command_time_ms: UNTIMED, epochs }
    }

    /// Returns this handler for a store whose entries so far have the positions in `epochs`.
    pub(crate) fn with_epochs(mut self, epochs: Epochs) -> Self {
        self.epochs.set(epochs);
        self
    }

    pub(crate) fn shared(&self) -> Arc<HandlerState> {
        Arc::clone(&self.state)
    }

    /// Keeps the store's clock from going below a time that a command has seen on any leader.
    fn set_command_time(&mut self, time_ms: u64) {
        self.command_time_ms = time_ms;
        if !canary!("library/clock-follows-new-leader") {
            self.state.machine.time_floor().raise(time_ms);
        }
    }

    fn open_session(
        &mut self,
        kind: SessionKind,
        entry: &Entry<'_>,
        changes: &mut Changes<'_>,
    ) -> engine::Result<()> {
        self.command_time_ms = self.command_time_ms.max(UNTIMED + 1);
        lock(&self.state.sessions)
            .undoing_if(true, |all| upkeep::open_session(all, kind, entry, changes))
    }

    /// Handles one attempt of a request.
    fn attempt(&mut self, entry: &Entry<'_>, changes: &mut Changes<'_>) -> engine::Result<Reply> {
        let (label, body) = decode_request(entry)?;

        // The group's time may have gone back. A key that a command has found expired must not come
        // back to life for a transaction that is logged later.
        let time_ms = entry.header.time_ms.max(self.command_time_ms);
        let is_later = self.command_time_ms != UNTIMED && time_ms > self.command_time_ms;
        if is_later && matches!(body, Body::Result { .. }) {
            self.set_command_time(time_ms);
        }

        let skip = |changes: &mut Changes<'_>, reply| {
            changes.put(INTERNAL, &skipped_key(entry.index), &entry.index.0.to_le_bytes())?;
            Ok(reply)
        };

        let mut sessions = lock(&self.state.sessions);
        let standing = sessions.standing(&label);
        match (standing, &body) {
            (Standing::Early, _) => {
                return skip(changes, Reply::plain(Outcome::Early, entry.index));
            }
            // The leader has not run this command. It keeps its number, so that a retry is executed.
            (Standing::Due, Body::Result { outcome, .. }) if !outcome.is_final() => {
                return skip(changes, Reply::plain(*outcome, entry.index));
            }
            _ => {}
        }

        // A read can fail, and the entry is then applied again, so the session must not change first.
        let verdict =
            if standing == Standing::Past { DONE } else { self.judge(&body, time_ms, changes)? };
        let may_fail = sessions.may_fail_midway(&label);
        if let Some(reply) =
            sessions.undoing_if(may_fail, |all| all.begin(entry.index, &label, changes))?
        {
            return skip(changes, reply);
        }

        if body == Body::ResetTime {
            self.command_time_ms = self.command_time_ms.min(UNTIMED + 1);
            self.state.machine.time_floor().clear();
        }
        let (outcome, detail) =
            if verdict == DONE { self.execute(body, changes)? } else { verdict };
        let reply = Reply { detail, ..Reply::plain(outcome, entry.index) };

        // The reply is saved atomically with the writes, so no crash or snapshot can separate
        // them. A conflict is saved too: a late duplicate must not succeed after the caller was
        // told that the request failed.
        sessions.finish(&label, &reply, changes)?;
        if outcome == Outcome::Done { Ok(reply) } else { skip(changes, reply) }
    }

    /// Decides whether the writes of a request may be applied.
    fn judge(
        &self,
        body: &Body<'_>,
        time_ms: u64,
        changes: &Changes<'_>,
    ) -> engine::Result<Verdict> {
        let (proof, batch) = match *body {
            Body::Write { proof, batch } => (proof, batch),
            Body::Result { outcome: Outcome::Done, batch, .. } => (&[][..], batch),
            Body::Ingest { proof, .. } => (proof, &[][..]),
            _ => return Ok(DONE),
        };
        self.state.validate(proof, batch, time_ms, changes, || view_before(changes), None)
    }

    /// Executes a request that [`judge`](Self::judge) has passed.
    fn execute(&self, body: Body<'_>, changes: &mut Changes<'_>) -> engine::Result<Verdict> {
        let (batch, command_reply) = match body {
            Body::Write { batch, .. } => (batch, None),
            Body::Result { outcome: Outcome::Done, detail, batch } => (batch, Some(detail)),
            Body::Result { outcome, detail, .. } => return Ok((outcome, detail.into())),
            Body::Claim { id, length_ms, claim } => return Ok(self.announce(id, length_ms, claim)),
            Body::ResetTime => return Ok(DONE),
            Body::Keyspace(command) | Body::Ingest { command, .. } => {
                return self.change_keyspaces(command, changes);
            }
            Body::Command { .. } => {
                return Err(malformed("a command was logged without its result".into()));
            }
        };
        changes.put_command_end(batch)?;

        let is_faulty = canary!("library/recent-deletions-ignored");
        let write_set = || {
            let ops = engine::Batch::decode(batch).flatten();
            WriteSet::of_ops(ops.filter(|op| !(is_faulty && op.kind == OpKind::Delete)))
        };

        // If a command has changed keys that a retried transaction has claimed, later commands must
        // wait for that transaction (see `key_locks`).
        if command_reply.is_some() && self.state.key_locks.has_requests() {
            self.state.key_locks.contest(&write_set());
        }

        // Every change must be recorded here. A later proof would otherwise pass without being
        // hashed, unlike on a replica that has just restarted.
        lock(&self.state.recent).record(write_set);
        Ok((Outcome::Done, command_reply.unwrap_or_default().into()))
    }

    fn announce(&self, id: LockId, length_ms: u32, claim: Claim) -> Verdict {
        match length_ms {
            RELEASE_CLAIM => self.state.key_locks.release(id),
            _ => self.state.key_locks.announce(id, claim, Duration::from_millis(length_ms.into())),
        }
        DONE
    }

    fn change_keyspaces(
        &self,
        command: &[u8],
        changes: &mut Changes<'_>,
    ) -> engine::Result<Verdict> {
        match engine::decode_keyspace_command(command)? {
            KeyspaceCommand::Create(_) => {}
            KeyspaceCommand::Drop(keyspace) => {
                if !changes.has_keyspace(keyspace) {
                    return Ok((Outcome::NoKeyspace, keyspace.0.to_le_bytes().into()));
                }
                lock(&self.state.recent).record(|| WriteSet::of_keyspace(keyspace));
            }
            KeyspaceCommand::Ingest(ingest) => {
                if let Some(keyspace) = ingest.keyspaces().find(|id| !changes.has_keyspace(*id)) {
                    return Ok((Outcome::NoKeyspace, keyspace.0.to_le_bytes().into()));
                }
                lock(&self.state.recent).record(|| WriteSet::of_ops(ingest.ranges()));
            }
            KeyspaceCommand::Rename(renaming) => {
                if !renaming.is_possible(|name| changes.find_keyspace(name)) {
                    return Ok((Outcome::Conflict, Vec::new()));
                }
            }
        }
        changes.change_keyspaces(command).map(|()| DONE)
    }
}

pub(crate) fn view_before<'a>(changes: &Changes<'a>) -> &'a View {
    changes.view_before().expect("a store applies the entry")
}

/// An outcome and its detail.
type Verdict = (Outcome, Vec<u8>);

const DONE: Verdict = (Outcome::Done, Vec::new());

impl group::Application for RequestHandler {
    fn keyspaces(&self) -> &[(&'static str, KeyspaceId)] {
        &[(INTERNAL_KEYSPACE, INTERNAL)]
    }

    fn growth_check(&self) -> engine::GrowthCheck {
        // Sessions and the other internal rows are bounded, so only the enclosed write counts.
        Box::new(|entry| match body_of(entry) {
            Some(Body::Result { detail, .. }) if detail.len() > SHORT_REPLY_LEN_MAX => true,
            Some(Body::Write { batch, .. } | Body::Result { batch, .. }) => {
                engine::Batch::decode(batch).flatten().any(|op| matches!(op.kind, OpKind::Put(_)))
            }
            Some(Body::Keyspace(command) | Body::Ingest { command, .. }) => {
                matches!(
                    engine::decode_keyspace_command(command),
                    Ok(KeyspaceCommand::Create(_) | KeyspaceCommand::Ingest(_))
                )
            }
            Some(Body::Claim { .. } | Body::Command { .. } | Body::ResetTime) => false,
            None => !matches!(
                entry.header.kind,
                OPEN_ANONYMOUS_SESSION | OPEN_SESSION | OPEN_ORDERED_SESSION | UPKEEP
            ),
        })
    }

    fn brief_check(&self) -> group::BriefCheck {
        let state = self.shared();
        Box::new(move |entry| {
            let request = is_request(entry.header.kind).then(|| decode_request(entry));
            let Some(Ok((label, Body::Write { proof, batch }))) = request else { return false };
            let is_point = |op: engine::Op<'_>| matches!(op.kind, OpKind::Put(_) | OpKind::Delete);
            !has_reads(proof)
                && engine::Batch::decode(batch).flatten().all(is_point)
                && lock(&state.sessions).begins_without_reading(&label)
        })
    }

    fn observe(&mut self, entry: &Entry<'_>) {
        self.epochs.observe(entry);
    }

    fn apply(
        &mut self,
        entry: &Entry<'_>,
        changes: &mut Changes<'_>,
        reply: ReplyBuffer<'_>,
    ) -> engine::Result<()> {
        lock(&self.state.recent).begin_entry(entry.index);
        let is_own_log = || changes.find_keyspace(INTERNAL_KEYSPACE) == Some(INTERNAL);
        match entry.header.kind {
            kind if is_request(kind) => {
                let answer = self.attempt(entry, changes)?;
                let position = self.epochs.current().position(answer.index);
                Reply { position, ..answer }.encode_into(reply.bytes);
                Ok(())
            }
            OPEN_ANONYMOUS_SESSION if is_own_log() => lock(&self.state.sessions)
                .undoing_if(true, |all| all.open(SessionKind::Bitmap, entry.index, 0, changes)),
            OPEN_SESSION if is_own_log() => self.open_session(SessionKind::Bitmap, entry, changes),
            OPEN_ORDERED_SESSION if is_own_log() => {
                if let Some(random) = owner_that_wants_epochs(entry.command) {
                    self.epochs.begin_first(entry, random.into());
                }
                self.open_session(SessionKind::Ordered, entry, changes)
            }
            UPKEEP if is_own_log() => lock(&self.state.sessions)
                .undoing_if(true, |all| upkeep::release(all, entry, changes)),
            _ => Err(malformed(format!("another program wrote the log up to {}", entry.index))),
        }
    }

    fn can_repeat(&self) -> bool {
        true
    }

    fn executor(&self) -> Option<Box<dyn group::Executor>> {
        Some(Box::new(CommandExecutor::new(self.shared())))
    }

    fn state(&self) -> Vec<u8> {
        let sessions = lock(&self.state.sessions);
        let mut state = [&STATE_MAGIC[..], &self.command_time_ms.to_le_bytes()].concat();
        sessions.encode(&mut state);
        if !self.epochs.current().is_empty() {
            state.extend(self.epochs.current().encode());
        }
        state
    }

    fn restore(&mut self, state: &[u8]) -> engine::Result<()> {
        // A Raft snapshot skips entries whose writes `recent` has not seen. It must start again, or
        // it would report ranges as unchanged that those entries have changed.
        if !canary!("library/recent-writes-outlive-snapshot") {
            *lock(&self.state.recent) = RecentWrites::default();
        }

        // The skipped entries may also have reset the time.
        if !canary!("library/time-outlives-reset") {
            self.state.machine.time_floor().clear();
        }

        let mut input = Input(state);
        let magic = input.array().ok();
        match magic {
            Some(STATE_MAGIC | STATE_MAGIC_V2) => self.set_command_time(input.u64()?),
            Some(STATE_MAGIC_V1) => self.command_time_ms = UNTIMED,
            _ => return Err(malformed("another program or version wrote this directory".into())),
        }
        *lock(&self.state.sessions) = Sessions::decode(&mut input, magic == Some(STATE_MAGIC))?;

        let epochs =
            if input.0.is_empty() { Some(Epochs::default()) } else { Epochs::decode(input.0) };
        self.epochs.set(epochs.ok_or_else(|| malformed("the saved epochs are invalid".into()))?);
        Ok(())
    }
}

#[cfg(test)]
pub(super) mod tests {
    use strandline_disk::SimulatedDisk;
    use strandline_engine::{Durability, EngineOptions, EntryHeader, Index};
    use strandline_replication::group::{
        Completion, GroupMachine, LogId, NodeId, Request, Shared, Tag, Waiter,
    };

    use super::super::format::{Label, opening_entry};
    use super::super::proof::{add_binding, forbid_puts, limit, prove};
    use super::super::sessions::client::{Session, Setback};
    use super::*;
    use crate::commit::binding::Binding;
    use crate::commit::history::ReadSet;
    use crate::keys::layout::Deadline;
    use crate::keys::overlay::Layered;
    use crate::keys::range::Bounds;

    const NOW_MS: u64 = 1000;

    pub(in super::super) fn bitmap_label(session: u64, number: u64) -> Label {
        Label {
            kind: SessionKind::Bitmap,
            request: Request { session, number },
            owner: 7,
            position: 0,
        }
    }

    /// One replica's log and request handler, without the replication around them.
    pub(in super::super) struct Log {
        pub db: engine::Engine,
        pub handler: Arc<HandlerState>,
        shared: Arc<Shared>,
    }

    impl Log {
        pub(in super::super) fn open(disk: &Arc<SimulatedDisk>) -> Self {
            let shared = Arc::<Shared>::default();
            let machine = RequestHandler::new();
            let handler = machine.shared();
            let machine = GroupMachine::new(Box::new(machine), shared.clone());
            let options = EngineOptions { background: false, ..EngineOptions::default() };
            let db =
                engine::Engine::open_with(disk.mount(), "/db".as_ref(), options, Box::new(machine));
            let db = db.unwrap();
            db.create_keyspace(INTERNAL_KEYSPACE).unwrap();
            Self { db, handler, shared }
        }

        pub(in super::super) fn propose(&self, entries: &[&[u8]], waiter: Waiter) {
            let first = LogId { index: Index(self.db.applied().0 + 1), term: 0 };
            self.shared.register(first, entries.len() as u64, waiter);
            self.db.wait(self.db.append(entries, Durability::Disk).unwrap()).unwrap();
        }

        pub(in super::super) fn append(&self, entries: &[&[u8]]) -> Completion {
            let sink = Arc::<Mutex<Vec<Completion>>>::default();
            let waiter =
                Waiter { tag: Tag::default(), format: 0, replies: Vec::new(), sink: sink.clone() };
            self.propose(entries, waiter);
            sink.lock().unwrap().remove(0)
        }

        fn session(&self) -> u64 {
            self.append(&[&EntryHeader::of_kind(OPEN_ANONYMOUS_SESSION).encode()]).last.index.0
        }

        fn send(&self, (session, number): (u64, u64), body: &Body<'_>) -> Reply {
            self.send_at(NOW_MS, bitmap_label(session, number), body)
        }

        pub(in super::super) fn send_at(
            &self,
            time_ms: u64,
            label: Label,
            body: &Body<'_>,
        ) -> Reply {
            let mut entry = label.new_entry(0);
            EntryHeader::stamp_time(&mut entry, time_ms).unwrap();
            body.encode_into(&mut entry);
            Reply::decode_all(&self.append(&[&entry]).replies).unwrap().remove(0)
        }

        fn put(&self, request: (u64, u64), proof: &[u8], value: &str) -> Reply {
            let mut batch = engine::Batch::new();
            batch.put(KeyspaceId::DEFAULT, b"key", value.as_bytes()).unwrap();
            self.send(request, &Body::Write { proof, batch: batch.encoded() })
        }

        /// Puts each of `keys` in one attempt. Returns how many have a final reply.
        fn attempt(&self, session: &mut Session, keys: &[&str]) -> usize {
            let labels = session.begin_attempt(0, keys.len());
            let mut entries: Vec<_> = labels.map(|label| label.new_entry(0)).collect();
            for (entry, key) in entries.iter_mut().zip(keys) {
                let mut batch = engine::Batch::new();
                batch.put(KeyspaceId::DEFAULT, key.as_bytes(), b"").unwrap();
                Body::Write { proof: b"", batch: batch.encoded() }.encode_into(entry);
            }
            let entries: Vec<&[u8]> = entries.iter().map(Vec::as_slice).collect();
            session.finish_attempt(self.append(&entries)).len()
        }

        fn change_keyspaces(&self, request: (u64, u64), entry: &[u8]) -> Outcome {
            self.send(request, &Body::Keyspace(&entry[engine::ENTRY_HEADER_LEN..])).outcome
        }

        fn prove(&self, bounds: Bounds) -> Vec<u8> {
            let reads = ReadSet::new([(KeyspaceId::DEFAULT, bounds)].into_iter());
            let view = Arc::new(self.db.view());
            prove(&reads, &Layered { view, overlay: Overlay::default() }).unwrap()
        }

        fn value(&self) -> crate::Value {
            self.db.get(KeyspaceId::DEFAULT, b"key").unwrap().unwrap()
        }
    }

    /// Returns the key and the value of each paragraph of the golden file.
    pub(in super::super) fn golden(text: &str) -> Vec<(Vec<u8>, Vec<u8>)> {
        let pair = |paragraph: &str| {
            let (mut key, mut value) = (Vec::new(), Vec::new());
            for line in paragraph.lines().skip(1) {
                let (name, digits) = line.trim().split_once(' ').unwrap();
                let (digits, out) =
                    (digits.trim(), if name.starts_with("key") { &mut key } else { &mut value });
                let byte = |at: usize| u8::from_str_radix(&digits[at..at + 2], 16).unwrap();
                out.extend((0..digits.len()).step_by(2).map(byte));
            }
            (key, value)
        };
        text.split("\n\n").skip(1).map(pair).collect()
    }

    #[test]
    fn the_entries_of_a_bitmap_session_give_the_state_of_version_2() {
        let log = Log::open(&SimulatedDisk::new(1));
        let mut opening = opening_entry(NodeId(9), 7);
        EntryHeader::stamp_time(&mut opening, 600).unwrap();
        let session = log.append(&[&opening]).last.index.0;
        let proof = log.prove(Bounds::default());
        log.put((session, 1), b"", "");
        assert_eq!(log.put((session, 2), &proof, "").outcome, Outcome::Conflict);
        log.send((session, 3), &Body::Result { outcome: Outcome::Done, detail: b"", batch: b"" });
        log.db.flush().unwrap();

        let mut golden =
            golden(include_str!("../../../tests/testdata/format/v2/library-state.txt"));
        let (_, state) = golden.remove(0);
        let upgraded = [&b"SLE3"[..], &state[4..], &[0; 4]].concat();
        assert_eq!(log.db.machine_state()[..], [&b"SLG3"[..], &upgraded].concat());
        let view = log.db.view();
        let rows = view.range(INTERNAL, engine::Range::all()).map(Result::unwrap);
        assert_eq!(rows.map(|(key, value)| (key, value.to_vec())).collect::<Vec<_>>(), golden);

        let mut restored = RequestHandler::new();
        group::Application::restore(&mut restored, &state).unwrap();
        assert_eq!(group::Application::state(&restored), upgraded);
    }

    #[test]
    fn a_saved_state_of_version_1_is_read() {
        let (_, old) =
            golden(include_str!("../../../tests/testdata/format/v1/library-state.txt")).remove(0);
        let mut restored = RequestHandler::new();
        group::Application::restore(&mut restored, &old).unwrap();
        assert_eq!(
            group::Application::state(&restored),
            [&b"SLE3"[..], &[0; 8], &old[4..], &[0; 4]].concat()
        );
    }

    #[test]
    fn a_retry_gets_the_first_reply_also_after_a_power_cut() {
        for is_flushed in [false, true] {
            let disk = SimulatedDisk::new(1);
            let log = Log::open(&disk);
            let session = log.session();
            let first = log.put((session, 1), b"", "first");
            log.put((session, 2), b"", "second");
            if is_flushed {
                log.db.flush().unwrap();
            }
            disk.power_cut();

            let log = Log::open(&disk);
            assert_eq!(log.put((session, 1), b"", "first"), first);
            assert_eq!(log.value(), "second");
        }
    }

    #[test]
    fn a_session_with_the_same_id_executes_no_request_of_a_lost_one() {
        let open_session = |log: &Log, owner| {
            let mut session = Session::new(NodeId(1), owner);
            let done = log.append(&[&session.begin_opening(0).unwrap()]);
            session.finish_attempt(done);
            session
        };

        // The entry that opened this session is lost, and another session gets its index.
        let mut lost = open_session(&Log::open(&SimulatedDisk::new(1)), 1);
        let log = Log::open(&SimulatedDisk::new(1));
        let mut other = open_session(&log, 2);
        assert_eq!(log.attempt(&mut other, &["other"]), 1);

        assert_eq!(log.attempt(&mut lost, &["first", "second"]), 0);
        let has = |key: &[u8]| log.db.get(KeyspaceId::DEFAULT, key).unwrap().is_some();
        assert!(!has(b"first") && !has(b"second"));

        // Nothing of the attempt was executed, so it is simply sent again in a new session.
        assert_eq!((lost.setback(), lost.uncertain()), (Some(&Setback::Forgotten), 0));
        lost.resume();
        assert!(lost.begin_opening(1).is_some());
    }

    #[test]
    fn only_a_write_that_needs_no_stored_data_is_brief() {
        let log = Log::open(&SimulatedDisk::new(1));
        let mut session = Session::new(NodeId(1), 1);
        let opened = log.append(&[&session.begin_opening(0).unwrap()]);
        session.finish_attempt(opened);
        let labels: Vec<_> = session.begin_attempt(1, 3).collect();

        let handler = RequestHandler { state: Arc::clone(&log.handler), ..RequestHandler::new() };
        let check = group::Application::brief_check(&handler);
        let is_brief = |label: Label, body: &Body<'_>| {
            let mut entry = label.new_entry(0);
            body.encode_into(&mut entry);
            check(&Entry::decode(Index(9), &entry).unwrap())
        };
        let mut batch = engine::Batch::new();
        batch.put(KeyspaceId::DEFAULT, b"key", b"value").unwrap();
        let write = Body::Write { proof: b"", batch: batch.encoded() };
        let proof = log.prove(Bounds::default());
        let transaction = Body::Write { proof: &proof, batch: b"" };

        assert!(is_brief(labels[0], &write) && !is_brief(labels[0], &transaction));
        log.send_at(NOW_MS, labels[0], &write);
        assert!(is_brief(labels[1], &write));
        assert!(!is_brief(labels[0], &write), "a retry looks for its reply");

        assert_eq!(log.send_at(NOW_MS, labels[1], &transaction).outcome, Outcome::Conflict);
        assert!(!is_brief(labels[2], &write), "it may have to delete the stored reply");
    }

    #[test]
    fn a_request_of_a_bitmap_session_waits_for_its_predecessor() {
        let log = Log::open(&SimulatedDisk::new(1));
        let session = log.session();
        let second = Label { position: 1, ..bitmap_label(session, 2) };
        let send = || log.send_at(NOW_MS, second, &Body::Write { proof: b"", batch: b"" }).outcome;

        assert_eq!(send(), Outcome::Early);
        log.put((session, 1), b"", "first");
        assert_eq!(send(), Outcome::Done);
    }

    #[test]
    fn a_request_that_was_given_up_cannot_follow_a_later_one() {
        let log = Log::open(&SimulatedDisk::new(1));
        let session = log.session();
        log.put((session, 1 + group::SESSION_WINDOW), b"", "later");
        assert_eq!(log.put((session, 1), b"", "given up").outcome, Outcome::Expired);
        assert_eq!(log.value(), "later");
    }

    #[test]
    fn keyspaces_change_once_and_in_order_with_other_writes_also_after_a_power_cut() {
        for is_flushed in [false, true] {
            let disk = SimulatedDisk::new(1);
            let log = Log::open(&disk);
            let session = log.session();
            let create = |name| engine::keyspace_create_entry(name).unwrap();
            let remove = |id| engine::keyspace_drop_entry(KeyspaceId(id));

            // `gone` gets the keyspace ID 2, and `kept` gets 3.
            for (number, entry) in (1..).zip([create("gone"), create("kept"), remove(2)]) {
                assert_eq!(log.change_keyspaces((session, number), &entry), Outcome::Done);
            }
            if is_flushed {
                log.db.flush().unwrap();
            }
            disk.power_cut();

            // A late retry does not bring a keyspace back.
            let log = Log::open(&disk);
            assert_eq!(log.change_keyspaces((session, 1), &create("gone")), Outcome::Done);
            assert_eq!(log.change_keyspaces((session, 4), &remove(2)), Outcome::NoKeyspace);
            assert_eq!(log.db.keyspace("gone"), None);

            // A removal that was given up does not take later writes with it.
            log.put((session, 5 + group::SESSION_WINDOW), b"", "later");
            assert_eq!(log.change_keyspaces((session, 5), &remove(3)), Outcome::Expired);
            assert_eq!(log.db.keyspace("kept"), Some(KeyspaceId(3)));
        }
    }

    /// The node that proposes a write may not have applied a swap that precedes it in the log.
    #[test]
    fn a_write_is_refused_once_another_keyspace_has_its_name_also_after_a_power_cut() {
        let mut bound = Vec::new();
        add_binding(&mut bound, Binding { keyspace: KeyspaceId(2), opened: Index(4) });
        assert_eq!(bound, b"\0\0\0\0\0\0\0\0\x04\x02\0\0\0\x04\0\0\0\0\0\0\0");
        check_refusal_after_swap(&bound);

        // The logs of earlier builds have the name instead.
        check_refusal_after_swap(b"\0\0\0\0\0\0\0\0\x03\x02\0\0\0\x01\0\0\0a");
    }

    fn check_refusal_after_swap(proof: &[u8]) {
        let disk = SimulatedDisk::new(1);
        let log = Log::open(&disk);
        let session = log.session();
        let [old, new] = ["a", "b"].map(|name| log.db.create_keyspace(name).unwrap());
        assert_eq!(log.put((session, 1), proof, "before").outcome, Outcome::Done);

        let first = engine::Rename { keyspace: old, from: "a", to: "b" };
        let second = Some(engine::Rename { keyspace: new, from: "b", to: "a" });
        let swap = engine::Renaming { first, second }.encode().unwrap();
        assert_eq!(log.change_keyspaces((session, 2), &swap), Outcome::Done);
        let refusal = log.put((session, 3), proof, "after");
        assert_eq!((refusal.outcome, &refusal.detail[..]), (Outcome::Replaced, &b"a"[..]));

        let ingest = engine::Ingest { ranges: &[], source: engine::IngestSource::Staged(new) };
        let command = &ingest.encode().unwrap()[engine::ENTRY_HEADER_LEN..];
        let body = Body::Ingest { proof, command };
        assert_eq!(log.send((session, 4), &body).outcome, Outcome::Replaced);

        disk.power_cut();
        let log = Log::open(&disk);
        assert_eq!(log.put((session, 3), proof, "after"), refusal);
        assert_eq!(log.value(), "before");
    }

    #[test]
    fn a_forbidden_put_is_found_alike_by_replicas_that_have_compacted_or_restarted() {
        let encode = |key: &[u8], kind| {
            let mut batch = engine::Batch::new();
            batch.push(engine::Op { keyspace: KeyspaceId::DEFAULT, key, kind }).unwrap();
            batch
        };
        let same = [encode(b"key", OpKind::Put(b"same"))];
        let undone = [encode(b"new", OpKind::Put(b"")), encode(b"new", OpKind::Delete)];
        let cases = [(&same[..], Outcome::Conflict), (&undone, Outcome::Done)];

        for (writes, expected) in cases {
            for (compacts, restarts) in [(false, false), (false, true), (true, true)] {
                let disk = SimulatedDisk::new(1);
                let mut log = Log::open(&disk);
                let session = log.session();
                log.put((session, 1), b"", "same");
                let plain = log.prove(Bounds::default());
                let proof = forbid_puts(plain.clone());
                assert_eq!(proof, [&plain[..8], &[5], &plain[8..]].concat());

                for (number, batch) in (2..).zip(writes) {
                    log.send(
                        (session, number),
                        &Body::Write { proof: b"", batch: batch.encoded() },
                    );
                }
                if compacts {
                    log.db.compact_range(KeyspaceId::DEFAULT, &engine::Range::all()).unwrap();
                }
                if restarts {
                    log.db.flush().unwrap();
                    disk.power_cut();
                    log = Log::open(&disk);
                }
                assert_eq!(log.put((session, 9), &proof, "").outcome, expected);
            }
        }
    }

    #[test]
    fn a_transaction_is_applied_only_while_its_proof_holds() {
        for bounds in [Bounds::of_key(b"key"), Bounds::default()] {
            let log = Log::open(&SimulatedDisk::new(1));
            let session = log.session();
            let proof = log.prove(bounds);
            assert_eq!(log.put((session, 1), &proof, "").outcome, Outcome::Done);
            assert_eq!(log.put((session, 2), &proof, "stale").outcome, Outcome::Conflict);
            assert_eq!(log.value(), "");
        }
    }

    #[test]
    fn a_transaction_is_applied_only_before_its_deadline() {
        for (deadline, expected) in [(NOW_MS, Outcome::Conflict), (NOW_MS + 1, Outcome::Done)] {
            let log = Log::open(&SimulatedDisk::new(1));
            let session = log.session();
            let proof = limit(log.prove(Bounds::default()), Deadline(deadline));
            assert_eq!(log.put((session, 1), &proof, "").outcome, expected);
        }
    }

    /// The transaction's entry has the earlier time of a new leader. A log of an earlier version is
    /// replayed by that version's rule.
    #[test]
    fn a_deadline_has_passed_once_a_command_has_seen_a_later_time() {
        for (is_timed, expected) in [(true, Outcome::Conflict), (false, Outcome::Done)] {
            let log = Log::open(&SimulatedDisk::new(1));
            let session = log.session();
            if is_timed {
                log.append(&[&opening_entry(NodeId(1), 7)]);
            }

            let result = Body::Result { outcome: Outcome::Done, detail: b"", batch: b"" };
            log.send_at(NOW_MS + 5, bitmap_label(session, 1), &result);

            let proof = limit(log.prove(Bounds::default()), Deadline(NOW_MS + 1));
            assert_eq!(log.put((session, 2), &proof, "").outcome, expected);
        }
    }

    /// A proof hashes its ranges in *parts* of 256 KiB. The first part's hash is wrong on purpose,
    /// so a conflict shows that the replica has computed it. The write to `key` in between changes
    /// no value.
    ///
    /// That write is outside the prefix `other`, but a restarted replica no longer knows that. It
    /// is inside the prefix `k`, but a large value under `k` pushes it into the second part.
    #[test]
    fn a_part_is_read_again_only_if_it_may_have_been_written() {
        for (prefix, first_len, is_restarted, expected) in [
            (&b"other"[..], 0, false, Outcome::Done),
            (b"other", 0, true, Outcome::Conflict),
            (b"k", 0, false, Outcome::Conflict),
            (b"k", 300_000, false, Outcome::Done),
        ] {
            let disk = SimulatedDisk::new(1);
            let mut log = Log::open(&disk);
            let session = log.session();
            log.db.put(KeyspaceId::DEFAULT, b"k", &vec![0; first_len]).unwrap();
            log.put((session, 1), b"", "");
            let mut proof = log.prove(Bounds::of_prefix(prefix));

            // The hash follows the index (8 bytes) and a flag.
            proof[9] ^= 1;

            log.put((session, 2), b"", "");
            if is_restarted {
                log.db.flush().unwrap();
                disk.power_cut();
                log = Log::open(&disk);
            }
            assert_eq!(log.put((session, 3), &proof, "").outcome, expected);
        }
    }
}
