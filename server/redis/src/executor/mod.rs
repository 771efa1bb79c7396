//! The executor: runs every change of a group once, on its leader, before it is logged.
//!
//! Commands, transactions, scripts, blocking commands, expiry, users and slot changes all arrive as
//! [requests](crate::request). The executor runs them in order against an
//! [overlay](crate::state::overlay) of uncommitted rows, and ends each round with a
//! [command](crate::state::round) that lists what has changed. The group decides when a round runs
//! and when its replies may leave; see [`Execution`](strandline_replication::group::Execution).
//!
//! A round that has only published messages is not logged, unless a forwarded script or transaction
//! has published one. They travel as a broadcast instead.
//!
//! A request is atomic. If it exceeds its budget, panics, is killed or needs the disk, it is undone
//! and the other requests of the round are not affected.
//!
//! A request that carries a [receipt](crate::request::Receipt) is executed at most once.
//!
//! The executor has no threads and no clock. [`Host`] supplies what it needs from the server.

mod blocked;
mod broadcasts;
pub mod expiry;
mod host;
pub mod machine;
pub mod postponed;
mod protocol;
mod receipts;
mod relocation;
mod slots;
#[cfg(test)]
mod tests;
mod watches;

use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use strandline_disk::canary;
use strandline_engine::{Engine, Entry, EntryHeader, EntryKind, Error, Index, Miss, Read, View};
use strandline_replication::group::{
    Executor, Listener, NodeId, Progress, ReplyBuffer, TimeUncertainty, Work, mark_round_as_reading,
};

use blocked::{Blocked, Waiter};
use host::UndeclaredReads;
pub use host::{Calls, Executed, Host, Sender};
use machine::{Counters, Shared};
pub use protocol::{
    OPCODE_COMMAND, OPCODE_MARK, OPCODE_RELEASE, OPCODE_TRANSACTION, OPCODE_WATCH, REPORTS_WRITTEN,
    Step, Stop, Transaction, commands, steps, take_written,
};
use receipts::Attempt;
pub use slots::run_without_rows;
pub use watches::watched_len;
use watches::{WatchedKey, Watches};

use crate::acl::{self, User, UserTable};
use crate::clients::{OwnedArgs, lock};
use crate::commands::{BlockingRequest, Handler, Trait, numbered, numbers, table};
use crate::encoding::databases::{DATABASE_COUNT, Databases};
use crate::encoding::head::{Head, Kind};
use crate::encoding::slot::slot_of;
use crate::encoding::{DATA, ELEMENTS, key};
use crate::error::{CommandError, DISK_FULL, Failure, Result, refuse, refuse_if};
use crate::memory::{Meter, Reservation};
use crate::prefetch::Prefetch;
use crate::request::{self, Envelope};
use crate::resp::{Args, Protocol, Reply, Span};
use crate::slots::{Closed, Extent, Ownership};
use crate::state::apply::{Apply, Effects, State};
use crate::state::budget::{BRIEF_WORK_MAX, Budget, ENTRY_WRITE_LEN_MAX, Store};
use crate::state::overlay::{Layered, Overlay};
use crate::state::round::{self, Change};
use crate::types::{ByteString, Hash};

/// A proposal stops once its replies have this many bytes.
const REPLIES_LEN_MAX: usize = 1 << 20;

/// A proposal stops after a slow request once it has run for this long. A pipeline of scripts would
/// otherwise keep the other clients waiting until they are refused.
const PROPOSAL_TIME_MAX: Duration = Duration::from_millis(50);

/// A brief request counts as slow for that purpose if it has taken more work units than this.
const UNTIMED_WORK_MAX: usize = BRIEF_WORK_MAX / 64;

/// The reply to a waiter is logged. If it is longer, the waiter's node sends the command again.
const DELIVERY_LEN_MAX: usize = 1 << 20;

/// Longer messages are logged even if their round changes nothing else.
const BROADCAST_LEN_MAX: usize = 2 << 20;

/// The rows of a longer round are freed when it is installed, and not only when the next one begins.
const KEPT_ROUND_LEN_MAX: usize = 2 << 20;

/// From this length on, a head whose expiry time alone has changed is not logged again. A shorter one
/// costs less to send than the read with which each replica would replace it.
const RENEWED_LEN_MIN: usize = 1024;

/// The most users whose parsed permissions are kept.
const USERS_MAX: usize = 64;

const NOT_LOCAL: &str = "ERR Script attempted to access a non local key in a cluster node";

/// The sizes of rounds. Lengths are in bytes.
#[derive(Clone, Copy, Debug)]
pub struct RoundLimits {
    /// A round takes no further request once its entry is this long.
    pub round_len: usize,
    /// A longer round is written in parts. This must not be below `round_len`.
    pub entry_len: usize,
    /// A part takes no further row once it is this long.
    pub part_len: usize,
    /// More consecutive rows of garbage than this are deleted as one range. Fewer are deleted one
    /// by one, because the engine keeps a range tombstone in memory until its rows are compacted
    /// away.
    pub single_deletions: usize,
    /// The milliseconds for which the outcome of a request with a receipt is kept.
    pub receipt_lifetime_ms: u64,
}

impl Default for RoundLimits {
    fn default() -> Self {
        Self {
            round_len: 1 << 20,
            entry_len: ENTRY_WRITE_LEN_MAX,
            part_len: 1 << 20,
            single_deletions: 128,
            receipt_lifetime_ms: 60_000,
        }
    }
}

/// Writes an error as the reply of one command, unless it must undo the whole request.
fn reply_with_error(result: Result, reply: &mut Reply<'_>) -> Result {
    match result {
        Err(Failure::Refused(error)) if !error.aborts_request() => {
            // A script chooses the length of its error, and a transaction can run many scripts.
            let text = error.to_string();
            reply.charge(text.len());
            reply.check_limit()?;
            reply.error(&text);
            Ok(())
        }
        result => result,
    }
}

fn malformed_request() -> Failure {
    CommandError::other("ERR the leader does not understand the request; check its version").into()
}

fn is_null(reply: &[u8]) -> bool {
    matches!(reply, b"*-1\r\n" | b"$-1\r\n" | b"_\r\n")
}

/// One decoded request.
#[derive(Clone, Copy)]
struct Request<'a> {
    header: EntryHeader,
    envelope: Envelope,
    /// The arguments, after an empty name.
    args: Args<'a>,
    origin: Option<NodeId>,
    /// Its position in its proposal.
    position: usize,
    protocol: Protocol,
}

impl<'a> Request<'a> {
    /// Decodes a request of a proposal. Returns `None` if it is malformed.
    fn decode(
        work: Work<'a>,
        position: usize,
        protocol: Protocol,
        spans: &'a mut Vec<Span>,
    ) -> Option<Self> {
        let Entry { header, command, .. } =
            Entry::decode(Index(0), &work.requests[position]).ok()?;
        if header.kind != EntryKind::COMMAND || usize::from(header.database) >= DATABASE_COUNT {
            return None;
        }

        let header = EntryHeader { time_ms: work.time_ms, ..header };
        let envelope = request::decode(command, spans).ok()?;
        let args = Args::new(command, spans);
        Some(Self { header, envelope, args, origin: work.origin, position, protocol })
    }

    /// Returns whether it is a single command with this trait.
    fn is_command_with(&self, wanted: Trait) -> bool {
        let name = self.args.get(2).filter(|_| self.envelope.opcode == OPCODE_COMMAND);
        name.and_then(table::find).is_some_and(|command| command.has(wanted))
    }

    /// Whether it is a numbered write whose session is in another group.
    fn has_placeholder(&self) -> bool {
        self.is_command_with(Trait::Numbered) && numbered::is_run(self.args.rest(2))
    }

    /// Whether it can be undone at any point, to run again when its data is in memory.
    fn can_be_repeated(&self) -> bool {
        // The table of sessions cannot be rolled back.
        matches!(self.envelope.opcode, OPCODE_COMMAND | OPCODE_TRANSACTION | OPCODE_WATCH)
            && !self.is_command_with(Trait::Numbered)
    }

    /// Returns its budget. A brief request may be running on a connection's thread, unless it
    /// `must_wait`.
    fn budget(&self, must_wait: bool, shared: &Shared) -> Budget {
        let len_max = || shared.host().memory().map_or(usize::MAX, |memory| memory.limit());
        match self.envelope.opcode {
            _ if self.envelope.is_brief && !must_wait => Budget::brief(),
            OPCODE_COMMAND | OPCODE_TRANSACTION | OPCODE_WATCH => {
                Budget::stopped_by(&shared.kill_switch).holding_at_most(len_max())
            }
            // A relocation copies whole collections.
            crate::slots::change::OPCODE => Budget::default().holding_at_most(len_max()),
            _ => Budget::default(),
        }
    }

    /// Whether its messages need an entry. When the leader fails, a follower repeats the requests
    /// that its log does not show. It leaves out a `PUBLISH`, but cannot tell what a script did.
    fn must_log_messages(&self) -> bool {
        self.origin.is_some() && !self.is_command_with(Trait::Publishes)
    }

    /// Whether it has a client's commands, whose connection can send them again after a stop.
    fn is_from_client(&self) -> bool {
        matches!(self.envelope.opcode, OPCODE_COMMAND | OPCODE_TRANSACTION)
    }

    /// Whether `CLIENT PAUSE WRITE` holds it back.
    fn is_held_by_pause(&self) -> bool {
        let writes = |args: Args<'_>| {
            args.get(0).and_then(table::find).is_some_and(|command| {
                command.check_shape(args).is_ok()
                    && (command.may_write() || command.changes_functions(args))
            })
        };
        let opcode = self.envelope.opcode;
        matches!(opcode, expiry::OPCODE_SWEEP | postponed::OPCODE_RESTORE_TIMES)
            || protocol::commands(opcode, self.args).any(writes)
    }

    /// Starts it in `apply`, with the keys that it declares.
    fn declare(&self, apply: &Apply<'_>) -> Result<(), CommandError> {
        if apply.ownership().is_none_or(Ownership::is_sharded) {
            apply.start_request();
            return Ok(());
        }

        let mut database = apply.database;
        let mut is_nested = self.envelope.opcode == OPCODE_TRANSACTION;
        let mut keys = Vec::new();
        if self.envelope.opcode == OPCODE_WATCH {
            keys.extend(self.args.from(2).map(|key| (database, key)));
        }
        for args in protocol::commands(self.envelope.opcode, self.args) {
            let command = args.get(0).and_then(table::find);
            let Some(command) = command.filter(|command| command.takes(args.len())) else {
                continue;
            };
            is_nested |= command.runs_script() || command.has(Trait::Numbered);

            if command.has(Trait::Selects) {
                database = numbers::database(args.at(1)).unwrap_or(database);
            } else {
                keys.extend(command.key_positions(args).map(|at| (database, args.at(at))));
            }
        }

        let alone = if self.envelope.is_part { Extent::Part } else { Extent::Alone };
        apply.declare(if is_nested { Extent::Nested } else { alone }, keys.into_iter())
    }

    fn sender(&self) -> Sender {
        let client = self.envelope.client;
        self.origin.map_or(Sender::Client(client), |node| Sender::Peer(node, client))
    }
}

/// The committed state with all uncommitted changes.
#[derive(Debug)]
struct Draft {
    shared: Arc<Shared>,
    state: State,
    /// The stored users. They are not in `state`, because no command may change them.
    user_table: UserTable,
    overlay: Overlay,
    /// The effects of the current round.
    effects: Effects,
    /// The number of requests of the current round that have changed anything.
    changes: u64,
    /// The number of those that have only published messages which need no entry.
    publications: u64,
    is_disk_full: bool,
    uncertainty: TimeUncertainty,
    /// The envelope of the request that is being executed, or the default between requests.
    envelope: Envelope,
    /// Whether that request [can be repeated](Request::can_be_repeated).
    is_repeatable: bool,
    /// The budget for the next call of [`run`](Self::run).
    budget: Budget,
    /// The work units that the last call has taken.
    work_units: usize,
    /// The memory of large requests, with the number of their round once that has ended.
    reservations: Vec<(Option<u64>, Reservation)>,
    /// The last round above [`KEPT_ROUND_LEN_MAX`], while the overlay has its rows.
    large_round: Option<u64>,
}

impl Draft {
    /// Creates a draft without changes of the state whose counters are `installed`.
    fn new(shared: Arc<Shared>, installed: Counters, is_disk_full: bool) -> Self {
        Self {
            state: shared.load(installed),
            user_table: shared.users.table(),
            shared,
            overlay: Overlay::default(),
            effects: Effects::default(),
            changes: 0,
            publications: 0,
            is_disk_full,
            uncertainty: TimeUncertainty::default(),
            envelope: Envelope::default(),
            is_repeatable: false,
            budget: Budget::default(),
            work_units: 0,
            reservations: Vec::new(),
            large_round: None,
        }
    }

    /// Runs `action` as one request, which is undone if it fails.
    fn run(
        &mut self,
        base: &dyn Read,
        header: &EntryHeader,
        reply: &mut Reply<'_>,
        action: impl FnOnce(&mut Calls<'_, '_, '_>, &mut Reply<'_>) -> Result,
    ) -> Result {
        let Envelope { opcode, tracker, is_proxied, .. } = self.envelope;
        // Active expiry is proposed only while the time is certain.
        let uncertainty = (opcode != expiry::OPCODE_SWEEP).then_some(self.uncertainty);
        let time = self.shared.expiry_mark.time(header.time_ms, uncertainty.unwrap_or_default());
        let budget = std::mem::take(&mut self.budget);
        let Self { shared, state, overlay, effects, .. } = self;
        let host = shared.host();
        // On a replica, the cache can be ahead of the view.
        let may_write = host.refusal(true).is_none();
        let cache = may_write.then_some(&shared.cache);
        let has_user = |id: &[u8]| host::has_user(host, id);
        let mut apply =
            Apply::new(Layered { overlay, base }, state, effects, cache, header, budget);
        apply.has_user = &has_user;
        apply.broker = Some(&shared.broker);
        apply.window = shared.window.as_ref().filter(|_| self.is_repeatable);
        apply.is_proxied = is_proxied;
        apply.is_disk_full = self.is_disk_full;
        apply.set_time(time);
        apply.single_deletions = shared.limits.single_deletions;

        let mut expired = 0;
        let first_event = apply.effects.events.iter().len();
        let first_message = apply.effects.messages().len();
        let mut reads = (tracker != 0).then(UndeclaredReads::default);
        apply.atomically(reply, |apply, reply| {
            action(&mut Calls::new(apply, host, reads.as_mut(), is_proxied), reply)?;
            if matches!(opcode, OPCODE_COMMAND | OPCODE_TRANSACTION) {
                let events = apply.effects.events.starting_at(first_event);
                shared.broker.charge_for_events(events, |more| apply.count_comparisons(more))?;
            }
            if may_write && apply.has_noted_keys() && !host.is_paused() {
                expired = apply.delete_expired(Hash::delete_expired_in_passing)?;
                for (database, name) in apply.take_long_strings() {
                    apply.start_request();
                    let key = apply.find_in(database, &name)?;
                    ByteString::divide(apply, &key)?;
                }
            }

            let expired_ms = apply.undeleted_expired_ms();
            if shared.expiry_mark.is_below(expired_ms) {
                // A connection's thread must not wait for the disk.
                refuse_if(apply.budget().is_brief(), CommandError::NotBrief)?;
                shared.expiry_mark.raise(expired_ms, || time.earliest_ms());
            }
            Ok(())
        })?;
        self.work_units = apply.budget().work_units();
        if let Some(window) = &shared.window {
            let messages = &effects.messages()[first_message..];
            for message in messages {
                window.add(message.channel.len() + message.payload.len());
            }
        }
        match reads {
            Some(reads) if may_write => reads.log(tracker, first_event, effects),
            Some(reads) => reads.give_up(tracker, shared.broker.tracking()),
            None => {}
        }
        if expired > 0 {
            shared.swept.fetch_add(expired, Ordering::Relaxed);
        }
        Ok(())
    }

    /// Drops the rows of the rounds up to `installed`, and then gives their memory back.
    fn forget(&mut self, installed: u64) {
        self.overlay.forget(installed);
        if self.large_round.take_if(|round| *round <= installed).is_some() {
            self.shrink();
        }
        self.reservations.retain(|(round, _)| round.is_none_or(|round| round > installed));
    }

    /// Keeps the memory of the current round, of `len` bytes, until the round `last` is installed.
    fn keep_until(&mut self, last: u64, len: usize) {
        for (round, _) in &mut self.reservations {
            round.get_or_insert(last);
        }
        if len > KEPT_ROUND_LEN_MAX {
            self.large_round = Some(last);
        }
    }

    fn shrink(&mut self) {
        self.overlay.shrink();
        self.effects.shrink();
    }

    /// The size of the current round's entry.
    fn round_len(&self) -> usize {
        self.overlay.round_len() + self.effects.len()
    }
}

/// Executes the requests of one group.
#[derive(Debug)]
pub struct RedisExecutor {
    draft: Draft,
    /// The state at the end of the last round that has an entry. `None` after a restart.
    ended: Option<Counters>,
    /// The serial number of the current round.
    serial: u64,
    /// The time of the last request.
    time_ms: u64,
    /// If the current round is written in parts, the number of its rows that they have passed.
    parted_rows: Option<usize>,
    /// The bytes of the heads for which the last round has logged only an expiry time.
    renewed_len: usize,
    blocked: Blocked,
    watches: Watches,
    /// The users of recent requests, by their description.
    users: HashMap<Vec<u8>, Arc<User>>,
    /// A reusable buffer for the positions of a request's arguments.
    spans: Vec<Span>,
    /// Counts the memory of the running request, once there is a host with a limit.
    meter: Option<Arc<Meter>>,
}

impl RedisExecutor {
    /// Creates the executor for the machine that has `shared`.
    pub fn new(shared: Arc<Shared>) -> Self {
        Self {
            draft: Draft::new(shared, Counters::default(), false),
            ended: None,
            serial: 0,
            time_ms: 0,
            renewed_len: 0,
            parted_rows: None,
            blocked: Blocked::default(),
            watches: Watches::default(),
            users: HashMap::new(),
            spans: Vec::new(),
            meter: None,
        }
    }

    /// Starts a round on `base`, whose counters are `installed`.
    pub(crate) fn begin(
        &mut self,
        base: &dyn Read,
        installed: Counters,
        serial: u64,
        time_ms: u64,
    ) -> Result<(), Error> {
        self.serial = serial;
        self.time_ms = time_ms;
        self.draft.forget(installed.round);
        self.blocked.installed(installed.round);
        if self.meter.is_none() {
            let memory = self.draft.shared.host().memory();
            self.meter = memory.map(|memory| Arc::new(Meter::new(memory.clone())));
        }

        // On a replica, the rounds of its primary change the state. So do the rounds that a disk
        // error has held up, and those may have added elements for which clients wait.
        let is_current = |ended: &Counters| {
            ended.round >= installed.round && ended.restores == installed.restores
        };
        if !self.ended.as_ref().is_some_and(is_current) {
            let Draft { shared, is_disk_full, uncertainty, .. } = &self.draft;
            let fresh = Draft::new(shared.clone(), installed.clone(), *is_disk_full);
            self.draft = Draft { uncertainty: *uncertainty, ..fresh };
            self.watches = Watches::default();
            self.blocked.touch_all();
            self.ended = Some(installed);
        }

        self.draft.shared.kill_switch.begin(0);
        let served = self.serve_waiters(base);
        self.draft.shared.kill_switch.end();
        served
    }

    /// Executes the first requests of a proposal. `in_memory` is `base`, except that it may fail
    /// instead of waiting for the disk. Returns what the next request has missed in that case.
    pub(crate) fn work(
        &mut self,
        views: [&dyn Read; 2],
        work: Work<'_>,
        reply: ReplyBuffer<'_>,
    ) -> Result<(Progress, Option<Miss>), Error> {
        let result = self.execute_requests(views, work, reply);
        self.draft.shared.kill_switch.end();
        result
    }

    fn execute_requests(
        &mut self,
        [base, in_memory]: [&dyn Read; 2],
        work: Work<'_>,
        ReplyBuffer { bytes, format }: ReplyBuffer<'_>,
    ) -> Result<(Progress, Option<Miss>), Error> {
        let mut progress = Progress::default();
        let mut spans = std::mem::take(&mut self.spans);
        let protocol = Protocol::from_format(format);
        self.time_ms = work.time_ms;
        let began = self.draft.shared.host().elapsed();
        for position in 0..work.requests.len() {
            let before = self.draft.changes;
            let publications = self.draft.publications;
            let decoded = Request::decode(work, position, protocol, &mut spans);
            let is_brief = decoded.is_some_and(|request| request.envelope.is_brief);
            let start = bytes.len();
            let mut attempt = decoded.and_then(|request| Attempt::of(&request.envelope));
            let result = decoded.ok_or_else(malformed_request).and_then(|request| {
                let must_wait = work.must_wait && position == 0 || !request.can_be_repeated();
                let view = if must_wait { base } else { in_memory };
                // This precedes every check, because the request may have passed them before.
                if let Some(copy) = attempt
                    && self.answer_from_receipt(view, request, copy, bytes)?
                {
                    attempt = None;
                    return Ok(None);
                }

                self.draft.shared.kill_switch.begin_from(request.origin, request.envelope.client);
                let meter = self.begin_metering(request, work.requests[position].len())?;
                self.draft.budget = request.budget(must_wait, &self.draft.shared).metered_by(meter);
                self.draft.envelope = request.envelope;
                self.draft.is_repeatable = request.can_be_repeated();
                self.execute_request(view, request, bytes)
            });
            self.draft.envelope = Envelope::default();
            self.draft.budget = Budget::default();
            self.end_metering(result.as_ref().err(), bytes);
            let is_slow = !is_brief || self.draft.work_units > UNTIMED_WORK_MAX;

            let stop = match result {
                Ok(stop) => stop,
                // The receipt must keep this refusal, or a late copy could run if the slot returns.
                Err(Failure::Refused(CommandError::Closed(_)))
                    if decoded.is_some_and(|request| request.has_placeholder()) =>
                {
                    Reply::new(bytes, protocol).error(numbered::NOT_HERE);
                    None
                }
                Err(Failure::Refused(CommandError::Closed(closed))) => Some(Stop::Closed(closed)),
                Err(Failure::Refused(CommandError::Congested)) => Some(Stop::Congested),
                Err(Failure::Refused(CommandError::MemoryBusy)) => Some(Stop::MemoryBusy),
                // The group parks the proposal as for a load. After a few such attempts it runs on
                // the executor's own thread, with `must_wait`.
                Err(Failure::Refused(CommandError::NotBrief)) => {
                    return Ok((Progress { load: Some(Box::new(|_| {})), ..progress }, None));
                }
                Err(Failure::Refused(CommandError::Aborted(text)))
                    if text == DISK_FULL && decoded.is_some_and(|one| one.is_from_client()) =>
                {
                    self.refuse_growth(&mut Reply::new(bytes, protocol))
                }
                Err(Failure::Refused(error)) => {
                    Reply::new(bytes, protocol).error(&error.to_string());
                    None
                }
                Err(Failure::Store(Error::NotInMemory(miss))) => return Ok((progress, Some(miss))),
                Err(Failure::Store(error)) => return Err(error),
            };
            if let (Some(attempt), None) = (attempt, stop) {
                let has_written = before != self.draft.changes;
                attempt.record(&mut self.draft, &bytes[start..], has_written, self.time_ms);
            }
            progress.executed += 1;
            progress.has_written |= before != self.draft.changes;
            if self.draft.publications != publications
                && decoded.is_some_and(|request| request.must_log_messages())
            {
                self.draft.publications = publications;
            }

            self.serve_waiters(base)?;
            if let Some(stop) = stop {
                stop.push(bytes);
                break;
            }
            let is_late =
                is_slow && self.draft.shared.host().elapsed() >= began + PROPOSAL_TIME_MAX;
            if self.is_full() || bytes.len() >= REPLIES_LEN_MAX || is_late {
                break;
            }
        }
        self.spans = spans;
        Ok((progress, None))
    }

    /// Returns the meter for a client's request of `len` bytes, or fails if that must wait on.
    fn begin_metering(&mut self, request: Request<'_>, len: usize) -> Result<Option<Arc<Meter>>> {
        let Some(meter) = self.meter.as_ref().filter(|_| request.is_from_client()) else {
            return Ok(None);
        };

        // The seed is random, and stays the same when a connection sends its request again.
        let Err(error) = meter.begin(request.header.seed, len) else {
            return Ok(Some(meter.clone()));
        };
        if error != CommandError::MemoryBusy && request.envelope.opcode == OPCODE_TRANSACTION {
            self.end_watch(request.envelope.ticket);
        }
        refuse(error)
    }

    /// Keeps the memory of a request with its round, or frees it if the request was undone.
    fn end_metering(&mut self, failure: Option<&Failure>, replies: &mut Vec<u8>) {
        let runs_again = failure.is_some_and(Failure::is_retried);
        let Some(reservation) = self.meter.as_ref().and_then(|meter| meter.end(runs_again)) else {
            return;
        };

        if replies.len() < REPLIES_LEN_MAX {
            replies.shrink_to_fit();
        }
        if failure.is_some() {
            self.draft.shrink();
        } else {
            self.draft.reservations.push((None, reservation));
        }
    }

    /// Answers a request that a full disk has refused, or returns the stop that postpones it.
    fn refuse_growth(&self, reply: &mut Reply<'_>) -> Option<Stop> {
        let Some(text) = self.draft.shared.host().disk_full_reply() else {
            return Some(Stop::Paused);
        };
        reply.error(text);
        None
    }

    /// Appends the reply and returns true if a request with a receipt must not be executed.
    fn answer_from_receipt(
        &mut self,
        base: &dyn Read,
        request: Request<'_>,
        attempt: Attempt,
        replies: &mut Vec<u8>,
    ) -> Result<bool, Error> {
        let reply = &mut Reply::new(replies, request.protocol);
        let is_answered = attempt.answer(&self.draft, base, &mut self.blocked, reply)?;

        let Envelope { opcode, ticket, .. } = request.envelope;
        if is_answered && opcode == OPCODE_TRANSACTION && ticket != 0 {
            self.end_watch(ticket);
        }
        Ok(is_answered)
    }

    /// Executes one request and appends its reply, unless it returns a stop or an error.
    fn execute_request(
        &mut self,
        base: &dyn Read,
        request: Request<'_>,
        replies: &mut Vec<u8>,
    ) -> Result<Option<Stop>> {
        if self.draft.shared.host().is_paused() && request.is_held_by_pause() {
            return Ok(Some(Stop::Paused));
        }

        // The sender's lease does not cover a request that was delayed, or a clock that has stopped.
        let users = request.envelope.users;
        if users != 0 && users != self.draft.shared.host().users_checksum() {
            return Ok(Some(Stop::OtherUsers));
        }

        let ticket = request.envelope.ticket;
        let args = request.args;
        let reply = &mut Reply::new(replies, request.protocol);
        match request.envelope.opcode {
            OPCODE_COMMAND => return self.command(base, request, replies),
            OPCODE_TRANSACTION => self.transaction(base, request, reply)?,
            OPCODE_WATCH => self.watch(base, request, reply)?,
            OPCODE_RELEASE => {
                self.end_watch(ticket);
                reply.integer(self.blocked.cancel(ticket).into());
            }
            OPCODE_MARK => {
                self.draft.effects.log(Change::Mark(ticket));
                self.draft.changes += 1;
                reply.ok();
            }
            expiry::OPCODE_EXPIRE_RECEIPTS => {
                let extent = expiry::receipts_extent(args).ok_or_else(malformed_request)?;
                let changes = self.draft.changes;
                receipts::expire(&mut self.draft, base, &self.blocked, extent, self.time_ms)?;
                if self.draft.changes != changes {
                    self.draft.shared.tally.count_progress(expiry::OPCODE_EXPIRE_RECEIPTS);
                }
            }
            expiry::OPCODE_RAISE_MARK => {
                let mark = &self.draft.shared.expiry_mark;
                let earliest_ms = mark.time(self.time_ms, self.draft.uncertainty).earliest_ms();
                let mark_ms = expiry::first_number(args).ok_or_else(malformed_request)?;
                mark.raise(mark_ms.min(earliest_ms), || earliest_ms);
                reply.ok();
            }
            opcode => {
                let mut swept = 0;
                let changes = self.draft.changes;

                // `change` borrows the whole draft, and a clone would make each edit copy the table.
                let mut users = std::mem::take(&mut self.draft.user_table);
                let changed = self.change(base, &request.header, reply, |calls, _, reply| {
                    let apply = &mut *calls.apply;
                    match opcode {
                        crate::slots::change::OPCODE => slots::change_slots(apply, args, reply),
                        expiry::OPCODE_SWEEP => {
                            expiry::sweep(apply, args).map(|count| swept = count)
                        }
                        expiry::OPCODE_RECLAIM_KEYS => expiry::reclaim_keys(apply, args),
                        expiry::OPCODE_RECLAIM_ELEMENTS => expiry::reclaim_elements(apply, args),
                        postponed::OPCODE_RESTORE_TIMES => postponed::restore(apply, args, reply),
                        acl::OPCODE_SET_USER..=acl::OPCODE_UNSET_SETTINGS => {
                            if let Some(text) = calls.host.refusal(true) {
                                return refuse(text);
                            }
                            let edits =
                                users.edit(apply.state.revision + 1, opcode, args, reply)?;
                            apply.log_user_edits(&edits);
                            Ok(())
                        }
                        _ => Err(malformed_request()),
                    }
                });
                self.draft.user_table = users;
                changed?;

                self.draft.shared.swept.fetch_add(swept, Ordering::Relaxed);
                if self.draft.changes != changes {
                    self.draft.shared.tally.count_progress(opcode);
                }
            }
        }
        Ok(None)
    }

    /// Runs `action` as one request, and tells the watches and the waiters what it has changed.
    fn change(
        &mut self,
        base: &dyn Read,
        header: &EntryHeader,
        reply: &mut Reply<'_>,
        action: impl FnOnce(&mut Calls<'_, '_, '_>, &Watches, &mut Reply<'_>) -> Result,
    ) -> Result {
        let Draft { state, overlay, effects, .. } = &self.draft;
        let epochs = state.databases.epochs();
        let shard_changes = state.shard.changes;
        let first_event = effects.events.iter().len();
        let before = (overlay.writes(), effects.durable_len());
        let effects_len = effects.len();
        self.draft.run(base, header, reply, |calls, reply| action(calls, &self.watches, reply))?;

        let Draft { state, overlay, effects, changes, publications, .. } = &mut self.draft;
        let flushed = Some(epochs[0]).filter(|epoch| *epoch != state.databases.get(0).epoch);
        slots::finish_request(state, effects, flushed);
        let has_moved = epochs != state.databases.epochs();
        let has_changed = before != (overlay.writes(), effects.durable_len())
            || has_moved
            || shard_changes != state.shard.changes;
        let has_only_published = !has_changed && effects.len() != effects_len;
        *changes += u64::from(has_changed || has_only_published);
        *publications += u64::from(has_only_published);
        if self.watches.is_empty() && self.blocked.is_empty() {
            return Ok(());
        }

        for event in effects.events.starting_at(first_event) {
            self.watches.touch(event);
            self.blocked.touch(event.database, event.key);
        }
        if has_moved {
            self.watches.keep_epochs(state.databases.epochs());
            self.blocked.touch_all();
        }
        if shard_changes.1 != state.shard.changes.1 {
            let ownership = &state.shard.ownership;
            let is_ruled = |waiter: &Waiter| state.databases.get(waiter.database).is_ruled;
            self.watches.keep_open(ownership, &state.databases);
            self.blocked.evict(|waiter| !ownership.allows(is_ruled(waiter), waiter.keys()));
        }
        Ok(())
    }

    /// Executes a command or script, and queues a blocking command that finds nothing.
    fn command(
        &mut self,
        base: &dyn Read,
        request: Request<'_>,
        replies: &mut Vec<u8>,
    ) -> Result<Option<Stop>> {
        let args = request.args.rest(2);
        let place = args.get(0).and_then(table::index_of).ok_or_else(malformed_request)?;
        let command = &table::COMMANDS[place];
        command.check_shape(args)?;
        if command.names_script() && !self.draft.shared.host().has_script(args.at(1)) {
            return Ok(Some(Stop::NoScript));
        }

        let user = self.user(request.args.at(1))?;
        let start = replies.len();
        let reply = &mut Reply::new(replies, request.protocol);
        let result = self.change(base, &request.header, reply, |calls, _, reply| {
            request.declare(calls.apply)?;
            calls.set_user(user.clone());
            execute_declared(calls, place, args, request.sender(), reply)
        });
        let is_read = matches!(command.handler, Handler::Read(_));
        if is_read && matches!(result, Err(Failure::Refused(CommandError::OverBudget { .. }))) {
            return Ok(Some(Stop::LargeRead));
        }
        result?;

        let ticket = request.envelope.ticket;
        let may_block = ticket != 0 && command.is_write() && is_null(&replies[start..]);
        let Some(blocking) = may_block.then(|| BlockingRequest::parse(command, args)).flatten()
        else {
            return Ok(None);
        };
        replies.truncate(start);

        let host = self.draft.shared.host();
        let reservation = request.origin.map(|_| host.reserve_for_peer(blocking.held_len(args)));
        let args = OwnedArgs::new(args.from(0));
        let reservation = reservation.transpose()?.flatten();
        let attempt = Attempt::of(&request.envelope);
        if let Some(attempt) = attempt {
            attempt.record_wait(&mut self.draft, ticket);
        }
        self.blocked.add(Waiter {
            ticket,
            origin: request.origin,
            client: request.envelope.client,
            user,
            position: request.position,
            protocol: request.protocol,
            database: request.header.database.into(),
            command,
            args,
            request: blocking,
            attempt,
            serial: self.serial,
            _reservation: reservation,
            is_evicted: false.into(),
        });
        Ok(Some(Stop::Blocked))
    }

    /// Executes the commands of a transaction. As in Redis, one that fails does not affect the
    /// others.
    fn transaction(
        &mut self,
        base: &dyn Read,
        request: Request<'_>,
        reply: &mut Reply<'_>,
    ) -> Result {
        let steps = protocol::steps(request.args.rest(2)).ok_or_else(malformed_request)?;
        let user = self.user(request.args.get(1).ok_or_else(malformed_request)?)?;
        let ticket = request.envelope.ticket;
        if ticket != 0 {
            self.adopt_replica_watch(ticket);
        }
        let began = self.draft.shared.host().elapsed();
        let result = self.change(base, &request.header, reply, |calls, watches, reply| {
            if ticket != 0 && !watches.holds(ticket, calls.apply)? {
                reply.null_array();
                return Ok(());
            }
            request.declare(calls.apply)?;
            calls.set_user(user);

            reply.array(steps.len());
            for step in steps {
                match step {
                    Step::Reply(bytes) => reply.raw(bytes),
                    Step::Command(args) => {
                        let place = table::index_of(args.at(0)).ok_or_else(malformed_request)?;
                        let writes = calls.apply.changes.overlay.writes();
                        execute_declared(calls, place, args, request.sender(), reply)?;
                        if canary!("redis/transaction-half-applied")
                            && writes == calls.apply.changes.overlay.writes()
                        {
                            break;
                        }
                    }
                }
            }
            Ok(())
        });

        // A transaction that runs again must find its watch then.
        let runs_again = result.as_ref().is_err_and(Failure::is_retried);
        if ticket != 0 && !runs_again {
            self.end_watch(ticket);
        }
        result?;

        let host = self.draft.shared.host();
        host.record(&Executed {
            place: table::index_of(b"exec").expect("the table has EXEC"),
            args: OwnedArgs::new([&b"exec"[..]]).args(),
            database: 0,
            sender: request.sender(),
            elapsed: host.elapsed().saturating_sub(began),
            lookups: Default::default(),
            error: None,
        });
        Ok(())
    }

    /// Takes over a watch that the rounds of a primary have left intact.
    fn adopt_replica_watch(&mut self, ticket: u64) {
        let mut replica = lock(&self.draft.shared.replica_watches);
        // The machine has not seen the changes that are not installed yet.
        if self.last_round() <= replica.round && self.draft.changes == 0 {
            replica.watches.keep_epochs(self.draft.state.databases.epochs());
            replica.watches.copy_to(ticket, &mut self.watches);
        }
    }

    fn end_watch(&mut self, ticket: u64) {
        self.watches.remove(ticket);
        lock(&self.draft.shared.replica_watches).watches.remove(ticket);
    }

    /// Returns the number of the last round that has an entry.
    fn last_round(&self) -> u64 {
        self.ended.as_ref().expect("a round has begun").round
    }

    fn watch(&mut self, base: &dyn Read, request: Request<'_>, reply: &mut Reply<'_>) -> Result {
        let is_first = request.args.get(1).ok_or_else(malformed_request)? == [1];
        let ticket = request.envelope.ticket;
        let reservation = request.origin.map(|_| {
            let len = self.watches.release(ticket) + watched_len(request.args.from(2));
            self.draft.shared.host().reserve_for_peer(len).map(|reserved| (len, reserved))
        });
        // The client may not look at the error before it sends `EXEC`.
        let reservation = reservation.transpose().inspect_err(|_| self.end_watch(ticket))?;

        let mut keys = Vec::new();
        self.change(base, &request.header, reply, |Calls { apply, .. }, _, reply| {
            request.declare(apply)?;
            let database = apply.database;
            let epoch = apply.state.databases.get(database).epoch;
            for key in request.args.from(2) {
                let found = apply.find(key)?;
                let key = key.to_vec();
                let is_live = found.live().is_some();
                let has_expired_fields =
                    found.live().is_some_and(|head| head.has_expired_fields(apply.time_ms));
                keys.push(WatchedKey { database, key, epoch, is_live, has_expired_fields });
            }
            reply.ok();
            Ok(())
        })?;

        // This comes last, because deleting a key that has already expired must not break the
        // watch.
        let shared = &self.draft.shared;
        let is_replica = shared.host().refusal(true).is_some();
        if is_replica && request.origin.is_none() && self.draft.state.shard.ownership.is_home() {
            lock(&shared.replica_watches).add(self.last_round(), ticket, is_first, keys.clone());
        } else if !is_first {
            // The replica's copy would lack these keys.
            lock(&shared.replica_watches).watches.remove(ticket);
        }
        self.watches.add((ticket, request.origin), is_first, keys);
        if let Some(reservation) = reservation {
            self.watches.hold(ticket, reservation);
        }
        Ok(())
    }

    /// Returns the user with this description, or `None` if it is empty.
    fn user(&mut self, description: &[u8]) -> Result<Option<Arc<User>>> {
        if description.is_empty() {
            return Ok(None);
        }
        if let Some(user) = self.users.get(description) {
            return Ok(Some(user.clone()));
        }
        let user = str::from_utf8(description).ok().and_then(User::from_description);
        let user = Arc::new(user.ok_or_else(malformed_request)?);
        if self.users.len() >= USERS_MAX {
            self.users.clear();
        }
        self.users.insert(description.to_vec(), user.clone());
        Ok(Some(user))
    }

    /// Serves the waiters of the keys that have changed, in order. If the round fills up, the next
    /// one continues before it takes any request.
    fn serve_waiters(&mut self, base: &dyn Read) -> Result<(), Error> {
        if self.blocked.has_work() && self.draft.shared.host().refusal(true).is_some() {
            // A replica must append nothing. Its blocked clients withdraw by themselves.
            self.blocked.ignore_changes();
        }
        let mut exhausted = BTreeSet::new();
        while self.blocked.has_work() && !self.is_full() {
            if let Some(waiter) = self.blocked.next_evicted() {
                self.deliver(&waiter, &[]);
                continue;
            }
            let Some((database, key)) = self.blocked.next_ready() else { break };
            let kind = self.kind_of(base, database, &key)?;
            let Some((class, waiter)) = self.blocked.first_of((database, &key), kind, &exhausted)
            else {
                self.blocked.pop_ready();
                exhausted.clear();
                continue;
            };

            // An element that is taken for a client that has left would be lost.
            if waiter.origin.is_none() && !self.draft.shared.waiters.contains(waiter.ticket) {
                self.blocked.discard(waiter.ticket);
                continue;
            }
            // The round that had sent it back was dropped, or its user has lost a permission. The
            // waiter's own node then refuses the command.
            if waiter.is_evicted.load(Ordering::Relaxed) || !self.is_still_allowed(&waiter) {
                self.deliver(&waiter, &[]);
                continue;
            }
            match self.serve(base, &waiter)? {
                Some(reply) => self.deliver(&waiter, &reply),
                None => drop(exhausted.insert(class)),
            }
        }
        Ok(())
    }

    fn is_still_allowed(&self, waiter: &Waiter) -> bool {
        let host = self.draft.shared.host();
        let args = waiter.args.args();
        let allows = |user: &User| host.still_allows(user, waiter.command, args, waiter.database);
        waiter.user.as_deref().is_none_or(allows)
    }

    /// Returns the type of a key, or `None` if it is absent or its slot is closed.
    fn kind_of(
        &mut self,
        base: &dyn Read,
        database: usize,
        key: &[u8],
    ) -> Result<Option<Kind>, Error> {
        let header = self.header(database);
        let mut kind = None;
        let mut unused = Vec::new();
        let reply = &mut Reply::new(&mut unused, Protocol::Resp2);
        match self.change(base, &header, reply, |calls, _, _| {
            kind = calls.apply.find(key)?.live().map(Head::kind);
            Ok(())
        }) {
            Err(Failure::Store(error)) => Err(error),
            Ok(()) | Err(Failure::Refused(_)) => Ok(kind),
        }
    }

    /// Executes the command of a waiter. Returns `None` if it must wait on.
    fn serve(&mut self, base: &dyn Read, waiter: &Waiter) -> Result<Option<Vec<u8>>, Error> {
        let header = self.header(waiter.database);
        let mut bytes = Vec::new();
        let began = self.draft.shared.host().elapsed();
        let mut unlogged = Vec::new();
        let reply = &mut Reply::new(&mut bytes, waiter.protocol);
        // The request that has woken it may be running on a connection's thread.
        self.draft.budget = Budget::brief();
        let result = self.change(base, &header, reply, |calls, _, reply| {
            if canary!("redis/waiter-served-outside-round") {
                let reply = &mut Reply::new(&mut unlogged, waiter.protocol);
                waiter.command.execute(calls.apply, waiter.args.args(), reply)?;
                return refuse(CommandError::Aborted(String::new()));
            }
            let mark = reply.mark();
            waiter.command.execute(calls.apply, waiter.args.args(), reply)?;
            if reply.len_since(mark) > DELIVERY_LEN_MAX {
                return refuse(CommandError::Aborted(String::new()));
            }
            Ok(())
        });
        let error = match result {
            Ok(()) => None,
            // The reply is empty, so the waiter's node sends the command again and learns the cause.
            Err(Failure::Refused(error)) if error.aborts_request() => return Ok(Some(unlogged)),
            Err(Failure::Refused(error)) => Some(error),
            Err(Failure::Store(error)) => return Err(error),
        };
        if let Some(error) = &error {
            reply.error(&error.to_string());
        }
        if is_null(&bytes) {
            return Ok(None);
        }

        let host = self.draft.shared.host();
        let args = waiter.args.args();
        host.record(&Executed {
            place: table::index_of(args.at(0)).expect("the command was found before"),
            args,
            database: waiter.database,
            sender: Sender::Waiter(waiter.origin, waiter.client),
            elapsed: host.elapsed().saturating_sub(began),
            lookups: Default::default(),
            error: error.as_ref(),
        });
        Ok(Some(bytes))
    }

    fn deliver(&mut self, waiter: &Waiter, reply: &[u8]) {
        self.draft.effects.log(Change::Delivery(waiter.ticket, waiter.position, reply));
        if let Some(attempt) = waiter.attempt
            && !reply.is_empty()
        {
            attempt.record(&mut self.draft, reply, true, self.time_ms);
        }
        self.draft.changes += 1;
        self.blocked.finish(waiter.ticket, self.serial, self.last_round() + 1);
    }

    /// Returns the header for work that belongs to no request.
    fn header(&self, database: usize) -> EntryHeader {
        let database = u16::try_from(database).expect("there are 16 databases");
        EntryHeader { database, time_ms: self.time_ms, ..EntryHeader::of_kind(EntryKind::COMMAND) }
    }
}

/// Executes a command that a client has sent, as opposed to one that a script calls.
fn execute_declared(
    calls: &mut Calls<'_, '_, '_>,
    place: usize,
    args: Args<'_>,
    sender: Sender,
    reply: &mut Reply<'_>,
) -> Result {
    let command = &table::COMMANDS[place];
    let sharded = calls.apply.ownership().filter(|ownership| ownership.is_sharded());
    let Some(ownership) = sharded.filter(|_| command.runs_script()) else {
        return calls.execute(place, args, sender, reply);
    };
    for at in command.key_positions(args) {
        ownership.check(slot_of(args.at(at))).map_err(CommandError::from)?;
    }
    // The script has used a key that it did not declare, so a redirection could loop.
    match calls.execute(place, args, sender, reply) {
        Err(Failure::Refused(CommandError::Closed(Closed { is_sealed: false, .. }))) => {
            refuse(CommandError::Aborted(NOT_LOCAL.into()))
        }
        result => result,
    }
}

/// Returns the reads that the requests of a proposal will make, from the position `first` on.
fn prefetch_of(work: Work<'_>, first: usize, state: &State) -> Prefetch {
    let mut prefetch = Prefetch::default();
    let mut spans = Vec::new();
    for position in first..work.requests.len() {
        let Some(request) = Request::decode(work, position, Protocol::Resp2, &mut spans) else {
            continue;
        };
        let database = *state.databases.get(request.header.database.into());
        for args in protocol::commands(request.envelope.opcode, request.args) {
            if let Some(command) = args.get(0).and_then(table::find) {
                prefetch.add(0, (database, state.shard.restriction()), command, args);
            }
        }
    }
    prefetch
}

/// Appends the words in which the encodings of two states differ.
fn push_counters(entry: &mut Vec<u8>, before: &Databases, after: &Databases) {
    if before == after {
        return;
    }
    let before = before.encode();
    let after = after.encode();
    let words = before.as_chunks::<8>().0.iter().zip(after.as_chunks::<8>().0).enumerate();
    for (position, (_, word)) in words.filter(|(_, (old, new))| old != new) {
        Change::Counter(position, u64::from_le_bytes(*word)).push(entry);
    }
}

impl Executor for RedisExecutor {
    fn restart(&mut self, first_dropped: Option<u64>) {
        self.ended = None;
        self.parted_rows = None;
        match first_dropped {
            Some(serial) => self.blocked.undo(serial),
            None => self.blocked = Blocked::default(),
        }
    }

    fn forget(&mut self, node: NodeId) {
        self.watches.forget(node);
        self.blocked.evict(|waiter| waiter.origin == Some(node));
    }

    fn set_disk_full(&mut self, is_full: bool) {
        self.draft.is_disk_full = is_full;
    }

    fn set_time_uncertainty(&mut self, uncertainty: TimeUncertainty) {
        self.draft.uncertainty = uncertainty;
    }

    fn begin_round(&mut self, db: &Engine, serial: u64, time_ms: u64) -> Result<View, Error> {
        let (view, installed) = self.draft.shared.published.snapshot(db)?;
        self.begin(&view, installed, serial, time_ms)?;
        Ok(view)
    }

    fn execute(
        &mut self,
        view: &Arc<View>,
        work: Work<'_>,
        reply: ReplyBuffer<'_>,
    ) -> Result<Progress, Error> {
        let before = self.draft.overlay.round_len();
        let messages = self.draft.effects.messages().len();
        let plain = ReplyBuffer { bytes: reply.bytes, format: reply.format & !REPORTS_WRITTEN };
        let (progress, miss) = self.work([&**view, &view.without_waiting()], work, plain)?;
        if reply.format & REPORTS_WRITTEN != 0 && progress.executed > 0 {
            let written = self.draft.overlay.round_len().saturating_sub(before);
            let has_published = self.draft.effects.messages().len() > messages;
            protocol::push_written(reply.bytes, written, has_published);
        }
        let Some(miss) = miss else { return Ok(progress) };

        // The later commands of a pipeline would otherwise stop it again, one after another.
        let prefetch = prefetch_of(work, progress.executed, &self.draft.state);
        let time_ms = work.time_ms;
        let load = move |db: &Engine| {
            // The request reports an error when it runs again and waits for the disk itself.
            let _ = miss.load();
            prefetch.load(&[db.view()], time_ms);
        };
        Ok(Progress { load: Some(Box::new(load)), ..progress })
    }

    fn is_full(&self) -> bool {
        self.draft.round_len() >= self.draft.shared.limits.round_len
    }

    /// The parts hold the rows of new collections, which no head names until the round ends.
    fn write_part(&mut self, entry: &mut Vec<u8>) -> bool {
        let limits = self.draft.shared.limits;
        let is_large = self.draft.round_len() > limits.entry_len;
        let Draft { state, overlay, effects, .. } = &mut self.draft;
        let passed = self.parted_rows.unwrap_or(0);
        if !is_large
            || !overlay.changed(passed).any(|(keyspace, key, _)| effects.is_new(keyspace, key))
        {
            return false;
        }
        let ended = self.ended.as_mut().expect("a round has begun");
        ended.round += 1;
        round::begin(entry, ended.round);
        Change::Growth.push(entry);

        // If the round never ends, its ids must not be used again and its rows must be reclaimed.
        if self.parted_rows.is_none() {
            let key = [key::UNFINISHED_PREFIX, &ended.round.to_le_bytes()].concat();
            let ids: Vec<u8> = effects.new_ids.iter().flat_map(|id| id.to_le_bytes()).collect();
            Change::Row(ELEMENTS, &key, Some(&ids)).push(entry);
            overlay.write(ELEMENTS, &key, None);
            let before = ended.databases.clone();
            ended.databases.skip_ids(state.databases.next_id());
            push_counters(entry, &before, &ended.databases);
        }

        let mut count = 0;
        for (keyspace, key, value) in overlay.changed(passed) {
            if entry.len() >= limits.part_len && count > 0 {
                break;
            }
            count += 1;
            if effects.is_new(keyspace, key) || canary!("redis/head-in-part") {
                Change::Row(keyspace, key, value).push(entry);
            }
        }
        self.parted_rows = Some(passed + count);
        true
    }

    fn take_broadcast(&mut self) -> Option<Vec<u8>> {
        if self.draft.changes == 0 || self.draft.changes != self.draft.publications {
            return None;
        }

        // A replica handles a broadcast in one step, whereas a long entry is logged in fragments.
        if self.draft.round_len() > BROADCAST_LEN_MAX {
            return None;
        }

        self.draft.changes = 0;
        self.draft.publications = 0;
        let mut bytes = Vec::new();
        round::begin(&mut bytes, self.last_round());
        self.draft.effects.drain_into(&mut bytes);
        Some(bytes)
    }

    fn listener(&self) -> Listener {
        let shared = self.draft.shared.clone();
        Box::new(move |bytes| shared.receive_from_leader(bytes))
    }

    fn end_round(&mut self, entry: &mut Vec<u8>) -> bool {
        let len = self.draft.round_len();
        let limits = self.draft.shared.limits;
        self.draft.publications = 0;
        self.draft.keep_until(self.last_round() + u64::from(self.draft.changes > 0), len);

        let Draft { state, overlay, effects, changes, shared, .. } = &mut self.draft;
        let ended = self.ended.as_mut().expect("a round has begun");
        let has_growth = std::mem::take(&mut effects.has_growth);
        if std::mem::take(changes) == 0 {
            assert_eq!(len, 0, "a request that writes counts as a change");
            return false;
        }
        ended.round += 1;
        let has_parts = self.parted_rows.take().is_some();
        entry.reserve(len.min(limits.round_len) + 64);
        round::begin(entry, ended.round);
        if has_growth {
            Change::Growth.push(entry);
        }

        for (start, end) in overlay.deleted_ranges() {
            Change::Range(start, end).push(entry);
        }

        // The rows come next, because a mover needs those of a slot that this round seals.
        let mut renewed_len = 0;
        for (keyspace, key, value) in overlay.changed(0) {
            // Only a replica can replace a value that it fails to read, so a standalone store logs it.
            if let Some(head) = value.filter(|value| value.len() >= RENEWED_LEN_MIN)
                && shared.is_replicated
                && keyspace == DATA
                && !overlay.has_new_value(key)
            {
                let (_, expire_ms) = Head::check(head).expect("the executor has encoded it");
                Change::Renewal(expire_ms, key).push(entry);
                renewed_len += head.len();
            } else if !(has_parts && effects.is_new(keyspace, key)) {
                Change::Row(keyspace, key, value).push(entry);
            }
        }
        overlay.end_round(ended.round);
        push_counters(entry, &ended.databases, &state.databases);
        ended.databases.clone_from(&state.databases);
        if !ended.shard.is_same(&state.shard) {
            Change::Slots(&state.shard.encode_slots()).push(entry);
            ended.shard = state.shard.clone();
        }
        for (slot, usage) in state.usage.take_changed() {
            Change::Usage(slot, usage).push(entry);
        }
        effects.drain_into(entry);

        // The cache of the log counts only the length of an entry, and not its spare room.
        if renewed_len > 0 {
            mark_round_as_reading(entry);
            entry.shrink_to_fit();
        }
        self.renewed_len = renewed_len;
        true
    }

    fn take_unlogged_len(&mut self) -> usize {
        std::mem::take(&mut self.renewed_len)
    }

    fn has_work(&self) -> bool {
        self.blocked.has_work()
    }

    fn held_len_max(&self) -> usize {
        self.draft.shared.host().memory().map_or(usize::MAX, |memory| memory.uncommitted_len_max())
    }

    fn holds_memory(&self) -> bool {
        self.draft.large_round.is_some()
            || self.parted_rows.is_some()
            || !self.draft.reservations.is_empty()
    }

    fn free_memory(&mut self, db: Option<&Engine>) {
        if let Some(db) = db {
            // The next round reports an error.
            if let Ok((_, installed)) = self.draft.shared.published.snapshot(db) {
                self.draft.forget(installed.round);
            }
        } else {
            self.ended = None;
            self.draft.overlay = Overlay::default();
            self.draft.effects = Effects::default();
        }
        self.draft.reservations.clear();
    }

    fn is_brief(&self, request: &[u8]) -> bool {
        request::is_brief(request)
    }

    /// A push that overtook the end of a wait would give its element to a client that has left.
    fn patience_check(&self) -> fn(&[u8]) -> bool {
        |request| request::has_opcode(request, OPCODE_RELEASE)
    }
}
