//! Waits for the reply to a blocking command.
//!
//! A command that takes something waits in the leader's executor, and its reply arrives in a log
//! entry. To end such a wait for any other reason, the connection first withdraws it from the
//! executor and makes sure that no reply is on its way. A timeout therefore never loses an element,
//! and neither does a node that stops or leaves.
//!
//! `XREAD` takes nothing. It reads this node's state again whenever one of its keys has changed.

use std::sync::atomic::Ordering;
use std::time::Duration;

use strandline_client::split_array;
use strandline_node::{Failure, LogId};
use strandline_redis::commands::{BlockingRequest, table};
use strandline_redis::resp::Reply;
use strandline_redis::session::{Delivery, Interrupt, OwnedArgs, Ticket};
use strandline_redis::slots::Closed;
use tokio::io::AsyncReadExt;
use tokio::time::{Instant, sleep, sleep_until, timeout_at};

use crate::commands::proxy::RECALL;
use crate::commands::session::Claim;
use crate::connection::batch::Role;
use crate::connection::proposal::ELECTION_PAUSE;
use crate::connection::{Connection, admission};
use crate::state::stores::replication::state::admission_flags;

/// The interval at which a blocked client checks its permissions and the role of the node.
const CHECK_INTERVAL: Duration = Duration::from_millis(500);
/// The most bytes of further requests that are buffered while a client is blocked.
const INPUT_LEN_MAX: usize = 1 << 20;
/// The time that a stopping node spends on withdrawing a wait. It ends before the connections are
/// aborted, and outlasts an election.
const LAST_WITHDRAWAL_MAX: Duration = Duration::from_secs(3);

const UNBLOCKED: &str = "UNBLOCKED client unblocked via CLIENT UNBLOCK";
const CLOSED: &str = "UNBLOCKED the replica on this node has been closed; repeat the command";
const DEMOTED: &str =
    "UNBLOCKED force unblock from blocking operation, instance state changed (master -> replica?)";

/// The registration under which a command of the batch may block.
#[derive(Debug)]
pub(in crate::connection) struct Wait {
    ticket: Ticket,
    claim: Claim,
    /// The number of snapshots that this node had installed. A later one may skip the reply.
    restores: u64,
}

impl Wait {
    /// Ends a registration under which no command waits.
    pub(in crate::connection) fn forget(self) {
        self.claim.forget();
    }

    pub(in crate::connection) fn is_served(&self) -> bool {
        self.ticket.has_delivery()
    }

    /// Ends the registration of a proposal that has failed, and returns the reply if one has
    /// arrived.
    pub(in crate::connection) fn abandon(self, failure: &Failure) -> Option<Delivery> {
        if matches!(failure, Failure::Refused(_)) {
            self.claim.forget();
        }
        self.ticket.take_delivery()
    }
}

/// The reason why a wait ends without a reply.
enum End {
    Timeout,
    Error(String),
    /// The executor may have lost the wait.
    Lost,
    /// The client must reconnect to another node.
    Leave,
}

fn deadline_after(timeout_ms: u64) -> Option<Instant> {
    (timeout_ms > 0).then(|| Instant::now().checked_add(Duration::from_millis(timeout_ms)))?
}

fn is_null(reply: &[u8]) -> bool {
    matches!(reply, b"*-1\r\n" | b"_\r\n")
}

impl Connection {
    /// Registers a wait for the blocking commands of the batch, before it is proposed.
    pub(in crate::connection) fn begin_wait(&mut self) -> Wait {
        let (id, store) = (self.draw_ticket(), self.state.route.store());
        self.batch.set_ticket(id);
        Wait {
            ticket: store.redis().waiters.register(id),
            claim: Claim::new(store, id),
            restores: store.redis().restores.load(Ordering::Acquire),
        }
    }

    pub(super) fn draw_ticket(&mut self) -> u64 {
        self.randomness.draw().max(1)
    }

    /// Waits for the reply to the first request of the batch, which the executor of `term` has
    /// queued. The request stays in the batch if it must be proposed again.
    pub(in crate::connection) async fn await_delivery(&mut self, wait: Wait, term: u64) {
        let Role::Blocking { timeout_ms, deadline } = self.batch.first_role() else {
            unreachable!("only a blocking command has a ticket")
        };
        *deadline = deadline.or_else(|| deadline_after(*timeout_ms));
        let (deadline, command) = (*deadline, self.batch.first_command());
        let input_len_max = self.begin_blocking(&wait.ticket, &command);
        self.batch.forget_receivers();

        let mut end = None;
        while end.is_none() && !wait.is_served() {
            end = self.reason_to_end(&wait.ticket, &command, deadline);
            end = end.or_else(|| self.reason_to_withdraw(&wait, term));
            if end.is_none() && !self.wait_for_change(&wait.ticket, deadline, input_len_max).await {
                self.close().await;
            }
        }
        let is_settled = wait.is_served() || self.withdraw(&wait).await;
        self.client.activity().waiter = None;
        self.state.route.stop_waiting();

        match (wait.ticket.take_delivery(), end) {
            (Some(delivery), _) => self.accept_delivery(&delivery, term),
            // Workers reconnect after a closed connection, but fail a job after an error.
            (None, Some(End::Leave)) if !is_settled => self.close().await,
            _ if !is_settled => return self.fail_as_unknown(),
            (None, Some(End::Leave)) => {
                wait.claim.forget();
                self.leave().await;
            }
            (None, Some(End::Timeout)) => {
                let reply = self.encode_reply(|reply| reply.null_array());
                self.batch.answer(1, &reply, &mut self.output);
            }
            (None, Some(End::Error(text))) => self.fail_first(&text),
            // The client may have gone to the new leader long ago, without this node noticing. Only
            // a client that is still there follows the redirection.
            (None, _) if self.state.route.is_sharded() => {
                let slot = self.batch.first_header().slot;
                let redirection = self.wait_for_slot(slot).await.err();
                let text =
                    redirection.unwrap_or_else(|| self.state.route.moved_here(&self.server, slot));
                self.fail_first(&text);
            }
            (None, _) => {}
        }
        wait.claim.forget();
        while !self.batch.is_empty() && self.server.is_paused(true) {
            self.sit_out_pause().await;
        }
    }

    /// Answers the first request of the batch, unless the executor has sent it back.
    pub(in crate::connection) fn accept_delivery(&mut self, delivery: &Delivery, term: u64) {
        if !delivery.reply.is_empty() {
            self.note_write(LogId { index: delivery.index, term });
            self.batch.answer(1, &delivery.reply, &mut self.output);
        }
    }

    /// Shows the client as blocked. Returns the length of the input at which reading stops.
    fn begin_blocking(&mut self, ticket: &Ticket, command: &OwnedArgs) -> usize {
        let place = table::index_of(command.args().at(0)).expect("the command was found before");
        self.client.last_command.store(place + 1, Ordering::Relaxed);
        self.client.activity().waiter = Some(ticket.waiter().clone());
        self.gate.skip_timing();
        self.input.len() + INPUT_LEN_MAX
    }

    /// Returns the reason why any kind of wait must end, if there is one.
    fn reason_to_end(
        &mut self,
        ticket: &Ticket,
        command: &OwnedArgs,
        deadline: Option<Instant>,
    ) -> Option<End> {
        let (args, login) = (command.args(), &mut self.state.login);
        login.refresh(&self.server.users, &self.client);
        if !login.is_authenticated() {
            return Some(End::Error(admission::NO_AUTH.into()));
        }
        if let Err(denied) = login.check(table::find(args.at(0))?, args, self.state.database) {
            return Some(End::Error(
                login.deny(denied, &self.server.users, &self.client).to_string(),
            ));
        }
        match ticket.interrupt() {
            Some(Interrupt::Error) => Some(End::Error(UNBLOCKED.into())),
            Some(Interrupt::Timeout) => Some(End::Timeout),
            None if self.must_leave() => Some(End::Leave),
            None => deadline.filter(|deadline| Instant::now() >= *deadline).map(|_| End::Timeout),
        }
    }

    /// Returns whether this node, its replica or the client's proxy is going away. In a sharded
    /// database, a replica stops leading before it leaves, which redirects the client.
    fn must_leave(&self) -> bool {
        let route = &self.state.route;
        self.server.shutdown.is_asked()
            || self.state.is_proxied && self.input.ends_with(RECALL)
            || !route.is_sharded() && route.store().group().is_leaving()
    }

    /// Returns the reason why a wait in the executor of `term` cannot continue, if there is one.
    fn reason_to_withdraw(&self, wait: &Wait, term: u64) -> Option<End> {
        if self.server.admission_flags() & admission_flags::READ_ONLY != 0 {
            return Some(End::Error(DEMOTED.into()));
        }
        let store = self.state.route.store();
        let is_lost = store.term() > term
            || store.group().is_closed()
            || store.group().failure().is_some()
            || store.redis().restores.load(Ordering::Acquire) != wait.restores
            || self.state.route.is_sharded() && !store.is_leader();
        is_lost.then_some(End::Lost)
    }

    /// Removes a wait from the executor. Returns true if the reply has arrived or never will.
    async fn withdraw(&self, wait: &Wait) -> bool {
        let (store, request) = (self.state.route.store(), wait.claim.release_request());
        let group = store.group();
        let is_stopping = self.server.shutdown.is_asked();
        let patience = if is_stopping { LAST_WITHDRAWAL_MAX } else { self.server.job_timeout() };
        let mut deadline = Instant::now() + patience;
        while Instant::now() < deadline && !group.is_closed() && !wait.is_served() {
            match timeout_at(deadline, group.propose(&request).outcome()).await {
                Ok(Ok(was_waiting)) if was_waiting == b":1\r\n" => return true,
                // The reply, if there is one, is in an entry that is committed by now.
                Ok(Ok(_)) if self.confirm_read().await.is_ok() => {
                    let restores = store.redis().restores.load(Ordering::Acquire);
                    return restores == wait.restores && group.failure().is_none();
                }
                _ => sleep(ELECTION_PAUSE).await,
            }
            if group.since_busy().is_some_and(|elapsed| elapsed < self.server.write_timeout()) {
                deadline = Instant::now() + patience;
            }
        }
        false
    }

    /// Executes the current request, which is an `XREAD` that may block. Returns false if the
    /// connection must close.
    pub(in crate::connection) async fn read_blocking(&mut self, request: BlockingRequest) -> bool {
        let id = self.draw_ticket();
        let args = self.input.args();
        let keys: Vec<_> = request.keys.clone().map(|at| args.at(at).to_vec()).collect();
        let words: Vec<_> = args.from(0).map(<[u8]>::to_vec).collect();
        // Registering before the first read makes sure that no change is missed.
        let waiters = &self.state.route.store().redis().waiters;
        let ticket = waiters.register_reader(id, self.state.database, keys);

        let outcome = match self.resolve_last_ids(words, &request).await {
            Ok(command) => self.await_entries(&ticket, &command, &request).await,
            Err(text) => {
                let closed = Closed::parse(format!("-{text}").as_bytes());
                Err(closed.map_or(text, |closed| Closed { is_sealed: true, ..closed }.to_string()))
            }
        };
        self.client.activity().waiter = None;
        self.forget_state();
        let outcome =
            outcome.unwrap_or_else(|text| Some(self.encode_reply(|reply| reply.error(&text))));
        outcome.map(|bytes| self.respond(|reply| reply.raw(&bytes))).is_some()
    }

    /// Replaces each `$` by the id of the last entry of its stream. Every later entry has a greater
    /// id.
    async fn resolve_last_ids(
        &mut self,
        mut words: Vec<Vec<u8>>,
        request: &BlockingRequest,
    ) -> Result<OwnedArgs, String> {
        if !self.is_readable() {
            self.confirm_read().await?;
        }
        for (key_at, id_at) in request.keys.clone().zip(request.keys.end..) {
            if words[id_at] != b"$" {
                continue;
            }
            let last =
                OwnedArgs::new([&b"xrevrange"[..], &words[key_at], b"+", b"-", b"count", b"1"]);
            let reply =
                self.read_together(&[(self.state.database, last.args())], false).await.replies;
            let Some(entries) = split_array(&reply) else {
                return Err(String::from_utf8_lossy(reply[1..].trim_ascii_end()).into_owned());
            };
            let id = entries.first().and_then(|entry| split_array(entry)?.first().copied());
            let id = id.and_then(|bulk| bulk.split(|byte| *byte == b'\n').nth(1));
            words[id_at] = id.map_or(&b"0-0"[..], <[u8]>::trim_ascii_end).to_vec();
        }
        Ok(OwnedArgs::new(words.iter().map(Vec::as_slice)))
    }

    /// Alternates between reading and waiting. Returns `None` if the connection must close.
    async fn await_entries(
        &mut self,
        ticket: &Ticket,
        command: &OwnedArgs,
        request: &BlockingRequest,
    ) -> Result<Option<Vec<u8>>, String> {
        let deadline = deadline_after(request.timeout_ms);
        let mut input_len_max = None;
        loop {
            while self.server.is_paused(false) {
                self.sit_out_pause().await;
            }
            let end = self.reason_to_end(ticket, command, deadline);
            if let Some(End::Error(text)) = end {
                return Err(text);
            }
            if let Some(End::Leave) = end {
                self.leave().await;
            }
            if self.state.route.store().group().is_closed() && !self.state.route.is_sharded() {
                return Err(CLOSED.into());
            }

            let reply =
                self.read_together(&[(self.state.database, command.args())], false).await.replies;
            let slot =
                || strandline_redis::encoding::slot::slot_of(command.args().at(request.keys.start));
            if self.state.route.store().group().is_closed() || Closed::parse(&reply).is_some() {
                self.wait_for_slot(slot()).await?;
                continue;
            }
            self.state.route.stop_waiting();
            // As in Redis, a value of another type is an error only before the wait begins.
            let is_replaced = input_len_max.is_some() && reply.starts_with(b"-WRONGTYPE");
            if !is_null(&reply) && !is_replaced {
                return Ok(Some(reply));
            }
            if end.is_some() {
                return Ok(Some(self.encode_reply(|reply| reply.null_array())));
            }

            let len_max = input_len_max.unwrap_or_else(|| self.begin_blocking(ticket, command));
            input_len_max = Some(len_max);
            if !self.wait_for_change(ticket, deadline, len_max).await {
                return Ok(None);
            }
        }
    }

    /// Waits for a wake-up, the deadline or the next check. Returns false if the connection must
    /// close.
    async fn wait_for_change(
        &mut self,
        ticket: &Ticket,
        deadline: Option<Instant>,
        input_len_max: usize,
    ) -> bool {
        if !self.take_messages() || self.send().await.is_err() || self.stream.has_closed().await {
            return false;
        }
        let check = Instant::now() + CHECK_INTERVAL;
        // Reading is the only prompt way to notice that the client has disconnected.
        let reads = self.input.len() < input_len_max;
        if reads {
            self.input.make_room();
        }

        self.slot.idle.set(true);
        let (invalidated, over_budget) = (self.invalidation_ready(), self.count_while_blocked());
        let received = tokio::select! {
            biased;
            () = std::future::poll_fn(|context| ticket.poll_woken(context)) => None,
            len = self.stream.read_buf(self.input.buffer()), if reads => Some(len.unwrap_or(0)),
            () = self.state.session.message_ready() => None,
            () = invalidated => None,
            () = self.slot.dismissed() => None,
            () = over_budget => {
                self.evict_blocked().await;
                None
            }
            () = sleep_until(deadline.map_or(check, |deadline| deadline.min(check))) => None,
        };
        self.slot.idle.set(false);
        if let Some(len) = received {
            self.count_input(len);
            self.input.note_arrival();
        }
        received != Some(0)
    }

    /// Returns one reply in the client's protocol.
    pub(in crate::connection) fn encode_reply(
        &self,
        write: impl FnOnce(&mut Reply<'_>),
    ) -> Vec<u8> {
        let mut bytes = Vec::new();
        write(&mut Reply::new(&mut bytes, self.state.protocol));
        bytes
    }
}
