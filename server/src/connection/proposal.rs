//! Sends a connection's batch to the executor of its group, and waits for the replies.

use std::sync::atomic::Ordering;
use std::time::Duration;

use strandline_disk::canary;
use strandline_engine::{EntryHeader, EntryKind, Pause};
use strandline_node::platform::clock::Instant;
use strandline_node::{Completion, Failure, Refusal};
use strandline_redis::acl::{Denied, Selected};
use strandline_redis::clients::OwnedArgs;
use strandline_redis::commands::{BlockingRequest, Command, Handler, Trait, table};
use strandline_redis::encoding::slot::slot_of;
use strandline_redis::error::DISK_HUNG;
use strandline_redis::executor::{self, OPCODE_COMMAND, OPCODE_WATCH, Stop, take_written};
use strandline_redis::request::Envelope;
use strandline_redis::resp::Args;
use strandline_redis::slots::Closed;
use strandline_replication::group::Deadline;

use super::batch::Role;
use super::commands::blocking::{self, Wait};
use super::commands::{forwarding, lanes, messages, users};
use super::parts::failed;
use super::routing::UNCONFIRMED;
use super::{Connection, OUTPUT_LEN_MAX, Step};
use crate::clients::state::transaction::{DISCARDED, selected_by};
use crate::core::CommandId;
use crate::core::memory::NO_ROOM;
use crate::core::routing::{Miss, UNKNOWN};
use crate::core::scripts::NO_SCRIPT;
use crate::core::stores::{Fault, Flight, Turn};
use crate::peers::Retry;
use crate::proxy::{PUBLISHED, Stamp, encode_error};

/// How often a batch is proposed again after its whole round was refused for lack of disk space. A
/// round that is simply too large for the remaining space would be refused for ever.
const FULL_RETRIES_MAX: u32 = 3;

/// A batch of this many bytes waits for its turn among the other large ones.
const LARGE_BATCH_LEN: usize = 32 << 10;

/// The interval between the attempts at a write, if only the leader knows of a `CLIENT PAUSE`.
const PAUSED_RETRY_INTERVAL: Duration = Duration::from_millis(50);

/// The interval between the attempts at a request that waits for the leader's memory. Each copies
/// the batch, so it is as long again for each MiB of that.
const MEMORY_RETRY_INTERVAL: Duration = Duration::from_millis(10);

/// Returns an `EVALSHA` or `EVALSHA_RO` with the `source` of its script in place of the digest.
pub(super) fn with_source(args: Args<'_>, source: &[u8]) -> OwnedArgs {
    let is_read_only = table::own_name(args.at(0)) != "evalsha";
    let name: &[u8] = if is_read_only { b"eval_ro" } else { b"eval" };
    OwnedArgs::new([name, source].into_iter().chain(args.from(2)))
}

impl Connection {
    /// Adds the current request, which is a data command or a script, to the batch.
    pub(super) fn collect(&mut self, command: &Command) -> Step {
        let args = self.input.args();
        let blocking = BlockingRequest::parse(command, args);
        let blocked_len = blocking.as_ref().map(|request| request.held_len(args));
        if blocked_len.is_some_and(|len| !self.reserve_for_blocking(len)) {
            return self.refuse(NO_ROOM);
        }

        messages::note_collected(self, command);
        let is_muted = self.state.take_muting();
        let seed = self.randomness.draw();
        let args = self.input.args();
        let receivers = self.state.local_receivers(&self.server, command, args);
        let role = match blocking {
            Some(BlockingRequest { timeout_ms, .. }) => {
                Role::Blocking { timeout_ms, deadline: None }
            }
            _ if command.has(Trait::Publishes) => Role::Publish(receivers),
            _ if command.runs_script() => Role::Script,
            _ if matches!(command.handler, Handler::Read(_)) => Role::Read,
            _ => Role::Write,
        };

        // Only a redirection needs the slot.
        let first = self.state.route.is_sharded().then(|| command.key_positions(args).next());
        let slot = first.flatten().map_or(0, |at| slot_of(args.at(at)));
        let start = self.request_start(OPCODE_COMMAND, command.is_brief(args), slot, seed);
        let user = match role {
            Role::Script => self.state.login.description(),
            // A waiter and a session outlive the request, so the executor must know their owner.
            Role::Blocking { .. } => self.state.login.identity(),
            _ if command.has(Trait::Numbered) => self.state.login.identity(),
            _ => &[],
        };
        let arguments = [user].into_iter().chain(args.from(0));
        self.batch.push(start, arguments, role, (self.output.len(), is_muted));
        self.collected()
    }

    /// Returns the step after a request has joined the batch.
    pub(super) fn collected(&self) -> Step {
        if self.batch.is_full() { Step::DoneThenCommit } else { Step::Done }
    }

    /// Returns the fixed parts of a request of this client.
    pub(super) fn request_start(
        &self,
        opcode: u16,
        is_brief: bool,
        slot: u16,
        seed: u64,
    ) -> (EntryHeader, Envelope) {
        let database = u16::try_from(self.state.database).expect("there are 16 databases");
        let header =
            EntryHeader { database, slot, seed, ..EntryHeader::of_kind(EntryKind::COMMAND) };
        let client = self.client.id;
        let tracker = self.state.tracking_token();
        let is_proxied = self.state.uses_forward_port() && self.state.route.is_sharded();
        let envelope = Envelope {
            opcode,
            is_brief,
            is_proxied,
            is_part: self.state.is_in_slot,
            client,
            ticket: 0,
            tracker,
            users: self.state.login.users_checksum(),
            receipt: self.state.lane.stamp.map(Stamp::receipt),
            is_repeated: self.state.lane.is_repeated(),
        };
        (header, envelope)
    }

    /// Executes the collected requests, and appends their replies to the output.
    pub(super) async fn commit_batch(&mut self) {
        if self.state.proxy.is_some() {
            forwarding::forward_batch(self).await;
        }
        if self.batch.is_empty() {
            return;
        }
        self.forget_state();
        self.batch.hold_back(&mut self.output);
        self.count_memory();
        let mut first_started = None;
        while !self.batch.is_empty() {
            self.send_what_fits();
            if self.output.len() > OUTPUT_LEN_MAX && self.send().await.is_err() {
                self.close().await;
            }
            self.advance(&mut first_started).await;
        }
        self.holdings.blocked_len = 0;
        self.forget_state();
    }

    /// Executes the one request that `push` adds to the empty batch, and returns its reply.
    pub(super) async fn execute_alone(&mut self, push: impl FnOnce(&mut Self)) -> Vec<u8> {
        assert!(self.batch.is_empty(), "the batch is committed before a server command runs");
        self.send_what_fits();

        // A farewell would disown the earlier requests if their replies were still held back.
        if self.state.is_proxied && self.send().await.is_err() {
            self.close().await;
        }

        let mut earlier = std::mem::take(&mut self.output);
        push(self);
        self.commit_batch().await;
        if self.output.starts_with(PUBLISHED) {
            earlier.extend(self.output.drain(..PUBLISHED.len()));
        }
        std::mem::replace(&mut self.output, earlier)
    }

    /// Executes one request that a server command has built, and returns its reply. If a slot was
    /// not open, the reply is an error, and the slot is returned too.
    pub(super) async fn execute_built(
        &mut self,
        opcode: u16,
        arguments: &[&[u8]],
    ) -> (Vec<u8>, Option<Closed>) {
        let start = self.request_start(opcode, false, 0, 0);
        let arguments = arguments.iter().copied();
        let push = |this: &mut Self| this.batch.push(start, arguments, Role::Unrouted, (0, false));
        let reply = self.execute_alone(push).await;
        (reply, self.batch.take_closed())
    }

    /// Ends the connection in the middle of a batch, so that none of its later requests runs.
    pub(super) async fn close(&self) -> ! {
        self.client.kill();
        std::future::pending().await
    }

    /// Proposes the batch, and deals with the request at which the executor has stopped.
    /// `first_started` keeps the time of the first attempt at the batch.
    async fn advance(&mut self, first_started: &mut Option<Instant>) {
        if matches!(self.batch.first_role(), Role::MaybePublished) {
            return self.fail_as_unknown();
        }
        if !self.review_batch() {
            self.close().await;
        }
        if let Some(denied) = self.batch.first_denial() {
            return self.deny_first(denied).await;
        }

        let started = Instant::now();
        let first_started = *first_started.get_or_insert(started);
        let mut turn = None;
        let (Completion { mut replies, executed, last, failure, .. }, wait) =
            self.propose(started, &mut turn).await;
        self.note_write(last);

        // The executor no longer counts the replies, and copying them to the output takes time.
        if replies.len() > OUTPUT_LEN_MAX {
            self.count_memory_with(replies.len());
        }

        let (written, has_published) = take_written(&mut replies);
        let stop = Stop::take(&mut replies);
        let executed = usize::try_from(executed).expect("it is at most the length of the batch");
        let answered = executed - usize::from(stop.is_some());
        if has_published {
            forwarding::report_published(self);
        }
        if let Some(proxy) = &mut self.state.proxy {
            proxy.note_replies(&replies, answered);
        }
        self.batch.answer(answered, &replies, &mut self.output);
        self.batch.return_buffer(replies);
        if executed > usize::from(stop == Some(Stop::OtherUsers)) {
            self.awaits_users_since = None;
        }

        let failure = failure.filter(|failure| *failure != Failure::Refused(Refusal::Deferred));
        match (stop, wait, failure) {
            // These futures are large, and most batches need none of them.
            (Some(Stop::Blocked), wait, _) => {
                drop(turn);
                let wait = wait.expect("only a command with a ticket blocks");
                Box::pin(blocking::await_delivery(self, wait, last.term)).await;

                // An element whose reply waited for the pause would be lost if the client left.
                self.send_what_fits();
                self.pause_for_writes(written, started).await;
            }
            (_, wait, Some(failure)) => {
                drop(turn);
                Box::pin(self.fail_batch(&failure, wait)).await;
                self.pause_for_writes(written, started).await;
            }
            (stop, wait, None) => {
                if let Some(wait) = wait {
                    wait.forget();
                }

                // The turn lasts through the pause, which bounds the bytes that are not paid for.
                self.pause_for_writes(written, started).await;
                drop(turn);

                if let Some(stop) = stop {
                    Box::pin(self.resolve(stop, first_started)).await;
                }
            }
        }
    }

    /// Checks the batch again if the user may have changed. It can wait for any length of time,
    /// behind a blocked command or a pause. Returns false if the user has been deleted.
    fn review_batch(&mut self) -> bool {
        let login = &mut self.state.login;
        login.refresh(&self.server.users, &self.client);
        if std::mem::replace(&mut self.reviewed_version, login.changes()) == login.changes() {
            return true;
        }
        let Some(user) = login.user() else { return false };

        let selected = |number| Selected::new(self.state.route.database(), number);
        self.batch.review(
            login.description(),
            login.users_checksum(),
            |opcode, mut database, args| {
                if opcode == OPCODE_WATCH {
                    // The flag stands in the place of the name.
                    return user.check(
                        CommandId::of(b"watch").command(),
                        args.rest(1),
                        selected(database),
                    );
                }
                for args in executor::commands(opcode, args) {
                    let command = CommandId::of(args.at(0)).command();
                    database = selected_by(command, args).unwrap_or(database);
                    user.check(command, args, selected(database))?;
                }
                Ok(())
            },
        );
        true
    }

    /// Answers the first request, for which the user has lost a permission.
    async fn deny_first(&mut self, denied: Denied) {
        let error = self.state.login.deny(denied, &self.server.users, &self.client);
        let text = match self.batch.first_role() {
            Role::Transaction { .. } => format!("{DISCARDED}: {error}"),
            _ => error.to_string(),
        };
        self.refuse_first(&Miss::denied(text)).await;
    }

    /// Delays the replies to writes while the store throttles its writers.
    ///
    /// The pause follows the write, because only then is its size known. It holds no in-flight
    /// permits and counts toward no timeout. It precedes the reply, so that a client which connects
    /// for each write is slowed too.
    async fn pause_for_writes(&mut self, written: usize, started: Instant) {
        if written > 0
            && let Some(pause) = self.state.route.store().engine().pause_for(written)
        {
            Box::pin(self.sit_out_throttle(pause, started)).await;
        }
    }

    async fn sit_out_throttle(&mut self, mut pause: Pause, started: Instant) {
        // The requests that queue up meanwhile are backpressure, and no reason to shed load.
        self.gate.skip_timing();
        self.place.end_writing();

        while let Some(sleep) = pause.next_sleep() {
            if self.server.shutdown.is_asked() {
                return;
            }
            tokio::time::sleep(sleep).await;
            self.close_if_abandoned(started).await;
        }
    }

    /// Ends the connection if its client has left, because that client may have written again
    /// elsewhere. Within the write timeout it goes on, since a client may close only its sending
    /// side and still wait for the replies.
    pub(super) async fn close_if_abandoned(&self, started: Instant) {
        if started.elapsed() > self.server.write_timeout() && self.stream.has_closed().await {
            self.close().await;
        }
    }

    /// Answers the first request, or prepares it for another attempt.
    async fn resolve(&mut self, stop: Stop, first_started: Instant) {
        match stop {
            Stop::Closed(closed) => self.resolve_closed(closed).await,
            Stop::NoScript => {
                let command = self.batch.first_command();
                let Some(source) = self.server.scripts.source_for_leader(command.args().at(1))
                else {
                    return self.refuse_first(&Miss::denied(NO_SCRIPT)).await;
                };
                self.batch.replace_first_command(with_source(command.args(), &source).args());
            }
            Stop::LargeRead => {
                let is_stamped = self.state.is_proxied && self.batch.has_first_receipt();
                self.read_first().await;

                // The read has left no receipt, so no later write may run before it is answered.
                if is_stamped {
                    self.leave().await;
                }
            }
            Stop::Paused => self.wait_for_leaders_pause().await,
            Stop::Congested => self.wait_for_leaders_window().await,
            Stop::MemoryBusy => self.wait_for_leaders_memory(first_started).await,
            Stop::OtherUsers => users::await_same_users(self).await,
            Stop::Blocked => unreachable!("the caller waits for the delivery"),
        }
    }

    /// Deals with the first request, which was not executed because of a slot that is not open.
    async fn resolve_closed(&mut self, closed: Closed) {
        let may_have_published =
            self.batch.roles().any(|role| matches!(role, Role::MaybePublished));
        let needs_proxy = !self.state.route.is_sharded() && !self.state.is_proxied;

        let waited = match self.batch.first_role() {
            Role::Unrouted => {
                self.batch.note_closed(closed);
                Err(closed.into())
            }
            _ if self.state.proxy.is_some() && !may_have_published => {
                return forwarding::hand_over(self).await;
            }
            _ if needs_proxy => return forwarding::hand_over_first(self).await,
            _ => self.wait_until_open(closed).await,
        };
        if let Err(miss) = waited {
            self.refuse_first(&miss).await;
        }
    }

    /// Waits before the next attempt at a write that the leader's `CLIENT PAUSE` has held back.
    async fn wait_for_leaders_pause(&mut self) {
        self.gate.skip_timing();
        let retry_at = Instant::now() + PAUSED_RETRY_INTERVAL;
        while Instant::now() < retry_at || self.server.is_paused(true) {
            // A client that has left may have written again elsewhere. Do not overwrite that.
            if self.send().await.is_err() || self.stream.has_closed().await {
                self.close().await;
            }
            self.sit_out_pause().await;
        }
    }

    /// Waits before the next attempt at a request for which the leader had no memory.
    async fn wait_for_leaders_memory(&mut self, started: Instant) {
        self.gate.skip_timing();
        self.send_what_fits();

        let mebibytes = u32::try_from(self.batch.held_len() >> 20).expect("a batch is bounded");
        tokio::time::sleep(MEMORY_RETRY_INTERVAL * (1 + mebibytes)).await;
        self.close_if_abandoned(started).await;
    }

    /// Waits until the earlier messages of the group have reached the other nodes.
    async fn wait_for_leaders_window(&mut self) {
        self.place.end_writing();
        self.gate.skip_timing();
        self.send_what_fits();

        let started = Instant::now();
        let store = self.state.route.store();
        self.server.message_feeds.backpressure.wait_for_leader(&self.server, store).await;
        self.close_if_abandoned(started).await;
    }

    /// Answers the first request with an error. Neither it nor a later one has been executed.
    pub(super) async fn refuse_first(&mut self, miss: &Miss) {
        lanes::return_if_needed(self, miss).await;
        self.fail_first(&miss.text);
    }

    /// Answers the first request with an error.
    pub(super) fn fail_first(&mut self, text: &str) {
        // The client may not look at the reply before it sends `EXEC`.
        if let Role::Watch { guard, .. } = self.batch.first_role() {
            self.state.session.break_watch(guard.ticket());
        }
        self.server.stats.count_error(text);

        let reply = encode_error(text);
        if let Some(proxy) = &mut self.state.proxy {
            proxy.note_replies(&reply, 1);
        }
        self.batch.answer(1, &reply, &mut self.output);
    }

    /// Answers the first request, which may or may not have been executed.
    pub(super) fn fail_as_unknown(&mut self) {
        self.server.stats.unknown_outcomes.fetch_add(1, Ordering::Relaxed);
        let delays = self.state.route.get().map(|store| store.group().delays());
        match delays.map(|delays| delays.explain(Refusal::NoQuorum)) {
            Some(cause @ Refusal::HungDisk(_)) => self.fail_first(&format!("{UNKNOWN}; {cause}")),
            _ => self.fail_first(UNKNOWN),
        }
    }

    /// Executes the first request, which is a read, on the committed state.
    async fn read_first(&mut self) {
        if let Err(miss) = self.make_readable().await {
            return self.refuse_first(&miss).await;
        }
        if !self.review_batch() {
            self.close().await;
        }
        if let Some(denied) = self.batch.first_denial() {
            return self.deny_first(denied).await;
        }

        let command = self.batch.first_command();
        let database = self.batch.first_header().database;
        let (reads, long) = self.read_or_stream(&[(database.into(), command.args())], false).await;
        if let Some(closed) = reads.closed
            && !self.state.route.is_sharded()
        {
            drop(long);
            return Box::pin(self.resolve_closed(closed)).await;
        }
        if let Some(long) = long
            && !self.batch.is_first_muted()
        {
            long.send(self).await;
        }
        self.batch.answer(1, &reads.replies, &mut self.output);
    }

    /// Answers the requests of a proposal that has failed.
    async fn fail_batch(&mut self, failure: &Failure, wait: Option<Wait>) {
        // A blocked command can be served even if the replies of its proposal are lost.
        let delivery = wait.and_then(|wait| wait.abandon(failure));
        if delivery.is_none() && self.state.is_proxied {
            lanes::return_failed_batch(self, failure).await;
        }
        if delivery.is_none() && self.is_sent_away(failure) {
            return self.send_away().await;
        }

        let count = delivery.as_ref().map_or(usize::MAX, |delivery| delivery.position);
        // Reads continue while a disk is full or has failed, or too few replicas are in sync.
        let can_read = self.server.role.can_read_after(failure);
        let is_due_to_disk =
            *failure == Failure::Refused(Refusal::Overloaded) && self.is_disk_hung();

        for _ in 0..count.min(self.batch.roles().count()) {
            // A read that has found its slot closed may have handed the whole batch over.
            if self.batch.is_empty() {
                return;
            }

            // A client that has left may send its requests again, so these must not run later.
            if forwarding::may_hand_over(self, failure) && !self.stream.has_closed().await {
                return forwarding::hand_over(self).await;
            }
            match (self.batch.first_role(), failure) {
                (Role::Read, _) if can_read => self.read_first().await,
                (Role::MaybePublished, _) => self.fail_as_unknown(),
                (_, Failure::Refused(_)) if is_due_to_disk => self.fail_first(DISK_HUNG),
                (_, Failure::Refused(refusal)) => {
                    let group = self.state.route.get().map(|store| store.group());
                    let text =
                        self.server.fit_advice(Miss::of_refusal(&self.server, group, refusal).text);
                    self.fail_first(&text);
                }
                (Role::Read | Role::Watch { .. }, Failure::Unknown) => self.fail_first(UNCONFIRMED),
                (_, Failure::Unknown) => self.fail_as_unknown(),
            }
        }
        if let Some(delivery) = delivery {
            blocking::accept_delivery(self, &delivery, 0);
        }
    }

    /// Returns whether the whole batch was refused because this node is losing its replica.
    fn is_sent_away(&self, failure: &Failure) -> bool {
        let is_losing = match failure {
            Failure::Refused(Refusal::Leaving) => true,
            Failure::Refused(Refusal::Closed) => {
                self.state.route.is_sharded() || forwarding::may_borrow_proxy(self)
            }
            _ => false,
        };
        let needs_reply = |role: &Role| matches!(role, Role::Unrouted | Role::MaybePublished);
        is_losing && self.state.proxy.is_none() && !self.batch.roles().any(needs_reply)
    }

    /// Redirects the first request, or in an unsharded database makes the client reconnect.
    async fn send_away(&mut self) {
        if forwarding::may_borrow_proxy(self) {
            return forwarding::hand_over_first(self).await;
        }
        if !self.state.route.is_sharded() {
            self.leave().await;
        }

        let slot = self.batch.first_header().slot;
        if let Err(miss) = self.wait_for_slot(slot).await {
            self.fail_first(&miss.text);
        }
    }

    /// Makes a large batch wait for the earlier large ones before its timeout starts. Otherwise many
    /// heavy writers would fill the group's queue, in which every write would then time out.
    ///
    /// Returns `None` if the batch cannot start in time, or has no `turn` by the `deadline`.
    async fn admit_large(
        &mut self,
        turn: &mut Option<Turn>,
        deadline: Option<Instant>,
    ) -> Option<Flight> {
        let window = self.state.route.store().window();
        let len = self.batch.held_len();

        // Like a pause, this wait is backpressure, and no reason to shed load.
        if !window.has_turn_for(len) {
            self.gate.skip_timing();
        }

        // Most clients treat a refusal as a failure, so a long delay is better.
        let (taken, flight) = window.enter(len, deadline, self.server.job_timeout()).await?;
        *turn = Some(taken);
        Some(flight)
    }

    /// Whether writes pile up because this node's disk completes none.
    fn is_disk_hung(&self) -> bool {
        self.state.route.store().fitness().fault() == Some(Fault::HungDisk)
            || self.server.monitor.observed().service.is_hung
    }

    /// Proposes the batch, and returns the outcome with the wait of its blocking commands. A large
    /// batch leaves its permit in `turn`.
    ///
    /// Requests that a change of leader has refused were certainly not executed, so they are
    /// proposed again. Most clients then notice a failover only as a pause.
    async fn propose(
        &mut self,
        started: Instant,
        turn: &mut Option<Turn>,
    ) -> (Completion, Option<Wait>) {
        // If a blocking pop is answered with `UNKNOWN`, its element may be lost.
        let may_block = self.batch.roles().any(|role| matches!(role, Role::Blocking { .. }));
        let is_script = |role: &Role| {
            matches!(role, Role::Script | Role::Transaction { has_scripts: true, .. })
        };
        let is_job = may_block || self.batch.roles().any(is_script);
        let timeout = if is_job { self.server.job_timeout() } else { self.server.write_timeout() };

        let is_large = self.batch.held_len() >= LARGE_BATCH_LEN;
        let mut began = started;
        let mut flight = None;
        if is_large {
            flight = Box::pin(self.admit_large(turn, None)).await;
            if flight.is_none() {
                return (failed(Failure::Refused(Refusal::Overloaded)), None);
            }
            self.close_if_abandoned(started).await;
            began = Instant::now();
        }

        let first_began = began;
        let mut deadline = Deadline::new(timeout, self.server.excused_delays());
        let mut full_refusals = 0;
        loop {
            // The caller checks the batch again, and then proposes what is still allowed.
            if self.state.login.users_version() != self.server.users.version() {
                return (failed(Failure::Refused(Refusal::Deferred)), None);
            }

            // The proxy may have given this lane up, and have repeated its requests long ago.
            if self.state.lane.is_remote() && !self.state.route.store().is_leader() {
                return (failed(Failure::Refused(Refusal::NoLeader)), None);
            }

            let wait = may_block.then(|| blocking::begin_wait(self));
            let group = self.state.route.store().group();
            let protocol = self.state.protocol;
            let completion =
                self.proposer.propose(group, &mut self.batch, protocol, began, timeout).await;
            if let Some(flight) = flight.take().filter(|_| completion.failure.is_none()) {
                // On a full link, each node takes the queues of the others for a fixed delay, and
                // they would outbid each other. A slow disk needs its large window.
                let limit = self.server.write_timeout() / 2;
                let is_busy = group.since_busy().is_some_and(|since| since < began.elapsed());
                flight.complete(if is_busy { limit } else { Duration::MAX });
            }

            // A follower concludes from its log that a proposal was lost with the leader. Messages
            // are not logged, so they may have been delivered all the same.
            let may_have_published = matches!(
                completion.failure,
                Some(Failure::Refused(Refusal::Overwritten | Refusal::LeaderLost))
            ) && self.server.role.forwards_writes()
                && !(self.state.lane.is_remote() || self.state.lane.has_repeated)
                && self.batch.mark_maybe_published();
            if may_have_published && !wait.as_ref().is_some_and(Wait::is_served) {
                let failure = Some(Failure::Refused(Refusal::Deferred));
                return (Completion { failure, ..completion }, wait);
            }

            let is_transient = match &completion.failure {
                // The disk filled up while the round ran, so its deletions were refused too. The
                // next round refuses only the requests that add data.
                Some(Failure::Refused(Refusal::DiskFull)) => {
                    full_refusals += 1;
                    full_refusals <= FULL_RETRIES_MAX
                }
                Some(Failure::Refused(refusal)) => refusal.is_due_to_election(),
                _ => false,
            };

            if is_transient
                && !canary!("server/slow-work-uses-up-retries")
                && deadline.restarts(first_began.elapsed(), began.elapsed(), &group.delays())
            {
                began = Instant::now();
            }

            // The last attempt needs enough time, or a certain refusal would turn into `UNKNOWN`.
            let retry = Retry::since(began, timeout * 2 / 3);
            let is_repeated = is_transient
                && !retry.is_over()
                && !self.server.shutdown.is_asked()
                && !wait.as_ref().is_some_and(Wait::is_served);
            if !is_repeated {
                return (completion, wait);
            }
            if let Some(wait) = wait {
                wait.forget();
            }

            // Without a leader, the batches behind this one would otherwise time out one by one.
            *turn = None;
            retry.pause().await;
            if is_large {
                let queued = Instant::now();
                flight = Box::pin(self.admit_large(turn, Some(retry.deadline()))).await;
                if flight.is_none() {
                    return (completion, None);
                }

                // Without a leader, the time must still run out.
                if self.state.route.store().group().status().leader.is_some() {
                    began += queued.elapsed();
                }
            }

            // A client that has timed out may send its requests again, so these must not run much
            // later.
            if first_began.elapsed() > self.server.write_timeout() && self.stream.has_closed().await
            {
                return (completion, None);
            }
        }
    }
}
