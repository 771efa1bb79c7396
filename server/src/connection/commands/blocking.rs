//! Waits for the reply to a blocking command.
//!
//! A command that removes an element, such as `BLPOP`, waits in the leader's executor, and its
//! reply arrives in a log entry. The wait can also end without a reply, for example by a timeout or
//! because the node stops or leaves the cluster. The connection then first withdraws the command
//! from the executor, and makes sure that no reply is on its way. Otherwise an element could be
//! popped for a client that never receives it.
//!
//! A node that is cut off from the leader cannot withdraw a command. It lets the client go, and
//! [puts back](super::put_back) an element that arrives later.
//!
//! `XREAD` removes nothing, so it needs no leader. It reads this node's state again whenever one of
//! its keys has changed.

use std::sync::atomic::Ordering;
use std::time::Duration;

use strandline_disk::canary;
use strandline_node::platform::clock::Instant;
use strandline_node::platform::task;
use strandline_node::{Failure, GroupHandle, LogId};
use strandline_redis::clients::{Delivery, Interrupt, OwnedArgs, Ticket};
use strandline_redis::commands::{BlockingRequest, table};
use strandline_redis::encoding::slot::slot_of;
use tokio::io::AsyncReadExt;
use tokio::time::{sleep, sleep_until, timeout_at};

use super::put_back::Abandoned;
use super::{Reads, forwarding, lanes};
use crate::clients::state::TicketGuard;
use crate::connection::batch::Role;
use crate::connection::{Connection, admission};
use crate::core::CommandId;
use crate::core::routing::{Cause, Miss};
use crate::core::stores::{admission_flags, release_request};
use crate::peers::Retry;
use crate::proxy::{RECALL, encode_error, last_entry_id, last_entry_request};

/// The interval at which a blocked client checks its permissions and the role of the node.
pub(super) const CHECK_INTERVAL: Duration = Duration::from_millis(500);
/// The most bytes of further requests that are buffered while a client is blocked.
const INPUT_LEN_MAX: usize = 1 << 20;
/// The time that a node spends on withdrawing a wait if it is stopping or cannot serve. It ends
/// before the connections are aborted, and outlasts an election.
const LAST_WITHDRAWAL_MAX: Duration = Duration::from_secs(3);

pub(super) const UNBLOCKED: &str = "UNBLOCKED client unblocked via CLIENT UNBLOCK";
const WITHDRAWN: &str = "TRYAGAIN the wait has been withdrawn; the command was not executed";
const CLOSED: &str = "UNBLOCKED the replica on this node has been closed; repeat the command";
const DEMOTED: &str =
    "UNBLOCKED force unblock from blocking operation, instance state changed (master -> replica?)";

/// The registration under which a command of the batch may block.
#[derive(Debug)]
pub(in crate::connection) struct Wait {
    ticket: Ticket,
    guard: TicketGuard,
    /// The number of snapshots that this node had installed. A later one may skip the reply.
    restores: u64,
}

impl Wait {
    /// Ends a registration under which no command waits.
    pub(in crate::connection) fn forget(self) {
        self.guard.forget();
    }

    pub(in crate::connection) fn is_served(&self) -> bool {
        self.ticket.has_delivery()
    }

    /// Ends the registration of a proposal that has failed, and returns the reply if one has
    /// arrived.
    pub(in crate::connection) fn abandon(self, failure: &Failure) -> Option<Delivery> {
        if matches!(failure, Failure::Refused(_)) {
            self.guard.forget();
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

impl From<Interrupt> for End {
    fn from(interrupt: Interrupt) -> Self {
        match interrupt {
            Interrupt::Timeout => End::Timeout,
            Interrupt::Error => End::Error(UNBLOCKED.into()),
        }
    }
}

fn deadline_after(timeout_ms: u64) -> Option<Instant> {
    (timeout_ms > 0).then(|| Instant::now().checked_add(Duration::from_millis(timeout_ms)))?
}

/// Returns a blocking command with the time that is left until `deadline`.
pub(super) fn resume(command: &OwnedArgs, deadline: Option<Instant>) -> OwnedArgs {
    let args = command.args();
    let request = BlockingRequest::parse(CommandId::of(args.at(0)).command(), args);
    let Some((request, deadline)) = request.zip(deadline) else { return command.clone() };

    let left = deadline.saturating_duration_since(Instant::now());
    request.resume(args, Duration::from_millis(request.timeout_ms).saturating_sub(left))
}

fn is_null(reply: &[u8]) -> bool {
    matches!(reply, b"*-1\r\n" | b"_\r\n")
}

/// Registers a wait for the blocking commands of the batch, before it is proposed.
pub(in crate::connection) fn begin_wait(connection: &mut Connection) -> Wait {
    let id = connection.draw_ticket();
    let store = connection.state.route.store();
    connection.batch.set_ticket(id);
    Wait {
        ticket: store.redis().waiters.register(id),
        guard: TicketGuard::new(store, id),
        restores: store.redis().restores.load(Ordering::Acquire),
    }
}

/// Waits for the reply to the first request of the batch, which the executor of `term` has
/// queued. The request stays in the batch if it must be proposed again.
pub(in crate::connection) async fn await_delivery(
    connection: &mut Connection,
    wait: Wait,
    term: u64,
) {
    let Role::Blocking { timeout_ms, deadline } = connection.batch.first_role() else {
        unreachable!("only a blocking command has a ticket")
    };
    *deadline = deadline.or_else(|| deadline_after(*timeout_ms));
    let deadline = *deadline;
    let command = connection.batch.first_command();
    let input_len_max = begin_blocking(connection, &wait.ticket, &command);
    connection.batch.forget_receivers();

    let mut is_counted = false;
    let mut end = None;
    while end.is_none() && !wait.is_served() {
        is_counted = forwarding::try_waiter(connection, command.args(), is_counted);
        end = reason_to_end(connection, &wait.ticket, &command, deadline);
        end = end.or_else(|| reason_to_withdraw(connection, &wait, term));
        if end.is_none()
            && !wait_for_change(connection, &wait.ticket, deadline, input_len_max).await
        {
            connection.close().await;
        }
        // A stopped store accepts the command again, so this check follows the wait, or the
        // connection would spin. A store that resumes still delivers every reply.
        let group = connection.state.route.store().group();
        if group.failure().is_some() && !group.can_resume() {
            end = end.or(Some(End::Lost));
        }
    }
    let is_settled = wait.is_served() || withdraw_in_time(connection, &wait).await;
    connection.client.activity().waiter = None;
    connection.state.route.stop_waiting();

    // `CLIENT UNBLOCK` ends only a wait that has certainly taken nothing. That includes one which
    // would otherwise be proposed again, as after an empty delivery.
    let delivery = wait.ticket.take_delivery();
    let is_unserved = delivery.as_ref().map_or(is_settled, |delivery| delivery.reply.is_empty());
    let interrupt = wait.ticket.interrupt().filter(|_| is_unserved);
    wait.ticket.conclude(interrupt.is_some());

    match (delivery.filter(|_| interrupt.is_none()), interrupt.map(End::from).or(end)) {
        (Some(delivery), _) => accept_delivery(connection, &delivery, term),
        (None, end) if !is_unserved => {
            // The proxy gets the element from its receipt, so it must not be put back too.
            lanes::break_if_stamped(connection).await;

            let group = connection.state.route.store().group().clone();
            task::spawn(settle_later(group, wait, abandon(connection, command)));

            // Workers reconnect after a closed connection, but fail a job after an error. A lane
            // leaves that choice to its proxy.
            if matches!(end, Some(End::Leave))
                || connection.state.is_proxied
                || cannot_serve(connection)
            {
                connection.close().await;
            }
            return connection.fail_as_unknown();
        }
        (None, Some(End::Leave)) if connection.state.is_proxied => {
            wait.guard.forget();
            lanes::end(connection, &Miss::new(Cause::Withdrawn, WITHDRAWN)).await;
        }
        (None, Some(End::Leave)) => {
            wait.guard.forget();
            if !forwarding::may_borrow_proxy(connection) {
                connection.leave().await;
            }
            return Box::pin(forwarding::hand_over_first(connection)).await;
        }
        (None, Some(End::Timeout)) => {
            let reply = connection.encode_reply(|reply| reply.null_array());
            connection.batch.answer(1, &reply, &mut connection.output);
        }
        (None, Some(End::Error(text))) => connection.fail_first(&text),
        // The client may have gone to the new leader long ago, without this node noticing. Only
        // a client that is still there follows the redirection.
        (None, _) if connection.state.lane.is_remote() => {
            wait.guard.forget();
            lanes::end(connection, &Miss::new(Cause::Withdrawn, WITHDRAWN)).await;
        }
        (None, _) if connection.state.route.needs_leader() => {
            let slot = connection.batch.first_header().slot;
            let redirection = connection.wait_for_slot(slot).await.err();
            let miss = redirection
                .unwrap_or_else(|| connection.state.route.moved_here(&connection.server, slot));
            connection.fail_first(&miss.text);
        }
        (None, _) => {}
    }
    wait.guard.forget();
    while !connection.batch.is_empty() && connection.server.is_paused(true) {
        connection.sit_out_pause().await;
    }
}

/// Answers the first request of the batch, unless the executor has sent it back.
pub(in crate::connection) fn accept_delivery(
    connection: &mut Connection,
    delivery: &Delivery,
    term: u64,
) {
    if !delivery.reply.is_empty() {
        connection.note_write(LogId { index: delivery.index, term });
        connection.batch.answer(1, &delivery.reply, &mut connection.output);
    }
}

/// Shows the client as blocked. Returns the length of the input at which reading stops.
fn begin_blocking(connection: &mut Connection, ticket: &Ticket, command: &OwnedArgs) -> usize {
    let id = CommandId::of(command.args().at(0));
    connection.client.last_command.store(id.index() + 1, Ordering::Relaxed);
    connection.client.activity().waiter = Some(ticket.waiter().clone());
    connection.gate.skip_timing();
    connection.prepare_to_wait();
    connection.input.len() + INPUT_LEN_MAX
}

/// Returns the reason why any kind of wait must end, if there is one.
fn reason_to_end(
    connection: &mut Connection,
    ticket: &Ticket,
    command: &OwnedArgs,
    deadline: Option<Instant>,
) -> Option<End> {
    let args = command.args();
    connection.state.login.refresh(&connection.server.users, &connection.client);
    let login = &connection.state.login;
    if !login.is_authenticated() {
        return Some(End::Error(admission::NO_AUTH.into()));
    }
    let command = table::find(args.at(0))?;
    if let Err(error) = connection.authorize(command, args, connection.state.database) {
        return Some(End::Error(error.to_string()));
    }
    connection.client.activity().allowed_version = login.users_version();

    match ticket.interrupt() {
        Some(interrupt) => Some(interrupt.into()),
        None if must_leave(connection) => Some(End::Leave),
        None => deadline.filter(|deadline| Instant::now() >= *deadline).map(|_| End::Timeout),
    }
}

/// Returns whether this node, its replica or the client's proxy is going away. A replica stops
/// leading before it leaves, which redirects a client that needs the leader.
fn must_leave(connection: &Connection) -> bool {
    let route = &connection.state.route;
    connection.server.shutdown.is_asked()
        || cannot_serve(connection)
        || connection.state.is_proxied && connection.input.ends_with(RECALL)
        || !route.needs_leader() && route.store().group().is_leaving()
}

/// Returns whether this node or its replica has been unable to serve for too long.
fn cannot_serve(connection: &Connection) -> bool {
    connection.slot.is_dismissed() || connection.state.route.store().fitness().is_given_up()
}

/// Returns the reason why a wait in the executor of `term` cannot continue, if there is one.
fn reason_to_withdraw(connection: &Connection, wait: &Wait, term: u64) -> Option<End> {
    if connection.server.admission_flags() & admission_flags::READ_ONLY != 0 {
        return Some(End::Error(DEMOTED.into()));
    }
    let store = connection.state.route.store();

    // As for the waiters of a follower, no element goes to a node that may be cut off.
    let is_suspected = |peer| connection.server.routing().liveness().suspected.contains(&peer);
    let is_lost = store.term() > term
        || connection.state.lane.peer.is_some_and(is_suspected)
        || store.group().is_closed()
        || store.redis().restores.load(Ordering::Acquire) != wait.restores
        || connection.state.route.needs_leader() && !store.is_leader();
    is_lost.then_some(End::Lost)
}

/// Like [`withdraw`], but gives up soon after the node has been found unable to serve.
async fn withdraw_in_time(connection: &Connection, wait: &Wait) -> bool {
    let watching = async {
        let mut left = LAST_WITHDRAWAL_MAX;
        // The reply can also arrive without the log, which is all that `withdraw` waits for.
        while !wait.is_served() && !left.is_zero() {
            sleep(CHECK_INTERVAL).await;
            if cannot_serve(connection) {
                left = left.saturating_sub(CHECK_INTERVAL);
            }
        }
        wait.is_served()
    };

    tokio::select! {
        biased;
        is_settled = withdraw(connection, wait) => is_settled,
        is_served = watching => is_served,
    }
}

/// Describes the client's blocking `command`, so that it can be undone after the client has left.
pub(super) fn abandon(connection: &Connection, command: OwnedArgs) -> Abandoned {
    Abandoned {
        core: connection.server.core.clone(),
        database: connection.state.route.database().to_owned(),
        number: u16::try_from(connection.state.database).expect("there are 16 databases"),
        command,
    }
}

/// Withdraws the wait of a client that has been given up, however long that takes, and puts back
/// what the leader has popped for it.
async fn settle_later(group: GroupHandle, wait: Wait, abandoned: Abandoned) {
    let request = release_request(wait.guard.ticket());
    let withdrawn = async {
        while group.propose(&request).outcome().await.is_err()
            || group.confirm_read().await.is_err()
            // The pop may be among the writes that take effect when the store resumes.
            || group.failure().is_some()
        {
            sleep(CHECK_INTERVAL).await;
        }
    };
    let ended = async {
        while !wait.is_served() && !group.is_closed() {
            sleep(CHECK_INTERVAL).await;
        }
    };

    tokio::select! {
        () = withdrawn => {}
        () = ended => {}
    }
    wait.guard.forget();

    if let Some(delivery) = wait.ticket.take_delivery() {
        abandoned.put_back(&delivery.reply).await;
    }
}

/// Removes a wait from the executor. Returns true if the reply has arrived or never will.
async fn withdraw(connection: &Connection, wait: &Wait) -> bool {
    let store = connection.state.route.store();
    let request = release_request(wait.guard.ticket());
    let group = store.group();
    let is_stopping = connection.server.shutdown.is_asked();
    let patience = if is_stopping { LAST_WITHDRAWAL_MAX } else { connection.server.job_timeout() };
    let mut retry = Retry::within(patience);
    while !retry.is_over() && !group.is_closed() && !wait.is_served() {
        match timeout_at(retry.deadline(), group.propose(&request).outcome()).await {
            Ok(Ok(was_waiting)) if was_waiting == b":1\r\n" => return true,
            // The reply, if there is one, is in an entry that is committed by now.
            Ok(Ok(_)) if connection.confirm_read().await.is_ok() => {
                let restores = store.redis().restores.load(Ordering::Acquire);
                return restores == wait.restores && group.failure().is_none();
            }
            _ => retry.pause().await,
        }
        if group.since_busy().is_some_and(|elapsed| elapsed < connection.server.write_timeout()) {
            retry = Retry::within(patience);
        }
    }
    false
}

/// Executes the current request, which is an `XREAD` that may block. Returns false if the
/// connection must close.
pub(in crate::connection) async fn read_blocking(
    connection: &mut Connection,
    request: BlockingRequest,
) -> bool {
    let id = connection.draw_ticket();
    let args = connection.input.args();
    let keys: Vec<_> = request.keys.clone().map(|at| args.at(at).to_vec()).collect();
    let words: Vec<_> = args.from(0).map(<[u8]>::to_vec).collect();
    // Registering before the first read makes sure that no change is missed.
    let waiters = &connection.state.route.store().redis().waiters;
    let ticket = waiters.register_reader(id, connection.state.database, keys);

    let outcome = match resolve_last_ids(connection, words, &request).await {
        Ok(command) => await_entries(connection, &ticket, &command, &request).await,
        Err(miss) => Err(miss),
    };
    connection.client.activity().waiter = None;
    connection.holdings.blocked_len = 0;
    connection.forget_state();
    if let Err(miss) = &outcome {
        lanes::return_if_needed(connection, miss).await;
    }

    let outcome = outcome.unwrap_or_else(|miss| Some(encode_error(&miss.text)));
    outcome.map(|bytes| connection.respond(|reply| reply.raw(&bytes))).is_some()
}

/// Replaces each `$` by the id of the last entry of its stream. Every later entry has a greater
/// id.
async fn resolve_last_ids(
    connection: &mut Connection,
    mut words: Vec<Vec<u8>>,
    request: &BlockingRequest,
) -> Result<OwnedArgs, Miss> {
    connection.make_readable().await?;
    for (key_at, id_at) in request.keys.clone().zip(request.keys.end..) {
        if words[id_at] != b"$" {
            continue;
        }
        let last = OwnedArgs::new(last_entry_request(b"xread", &words[key_at]));
        let reads =
            connection.read_together(&[(connection.state.database, last.args())], false).await;
        if let Some(closed) = reads.closed {
            // The proxy that takes the command over resolves the remaining ids.
            if !connection.state.route.is_sharded() && !connection.state.is_proxied {
                break;
            }
            return Err(Miss::moving(closed.slot));
        }

        let refusal = || Miss::denied(String::from_utf8_lossy(reads.replies[1..].trim_ascii_end()));
        words[id_at] = last_entry_id(&reads.replies).ok_or_else(refusal)?.to_vec();
    }
    Ok(OwnedArgs::new(words.iter().map(Vec::as_slice)))
}

/// Alternates between reading and waiting. Returns `None` if the connection must close.
async fn await_entries(
    connection: &mut Connection,
    ticket: &Ticket,
    command: &OwnedArgs,
    request: &BlockingRequest,
) -> Result<Option<Vec<u8>>, Miss> {
    let deadline = deadline_after(request.timeout_ms);
    let mut input_len_max = None;
    let mut is_counted = false;
    loop {
        while connection.server.is_paused(false) {
            connection.sit_out_pause().await;
        }
        connection.server.users.await_confirmation().await;
        if canary!("server/reader-fails-with-group")
            && connection.state.route.store().group().is_closed()
        {
            return Err(Miss::denied(CLOSED));
        }

        let end = reason_to_end(connection, ticket, command, deadline);
        if let Some(interrupt) = ticket.interrupt() {
            ticket.conclude(true);
            return match interrupt {
                Interrupt::Timeout => Ok(Some(connection.encode_reply(|reply| reply.null_array()))),
                Interrupt::Error => Err(Miss::denied(UNBLOCKED)),
            };
        }
        if let Some(End::Error(text)) = end {
            return Err(Miss::denied(text));
        }
        if let Some(End::Leave) = end {
            if forwarding::may_borrow_proxy(connection) {
                break;
            }
            connection.leave().await;
        }
        let route = &connection.state.route;
        if route.store().group().is_closed() && !route.is_sharded() {
            // The keys may have moved to another group before this one was retired.
            if connection.state.is_proxied {
                lanes::end(connection, &Miss::new(Cause::Withdrawn, WITHDRAWN)).await;
            }
            if forwarding::may_borrow_proxy(connection) {
                break;
            }
            return Err(Miss::denied(CLOSED));
        }

        let Reads { replies: reply, closed, .. } =
            connection.read_together(&[(connection.state.database, command.args())], false).await;
        if let Some(closed) = closed {
            if !connection.state.route.is_sharded() && !connection.state.is_proxied {
                break;
            }
            connection.wait_until_open(closed).await?;
            continue;
        }
        if connection.state.route.store().group().is_closed() {
            connection.wait_for_slot(slot_of(command.args().at(request.keys.start))).await?;
            continue;
        }
        connection.state.route.stop_waiting();
        // As in Redis, a value of another type is an error only before the wait begins.
        let is_replaced = input_len_max.is_some() && reply.starts_with(b"-WRONGTYPE");
        if !is_null(&reply) && !is_replaced {
            let is_allowed = connection.state.login.is_reliable(&connection.server);
            return if is_allowed {
                Ok(Some(reply))
            } else {
                Err(Miss::unavailable(super::users::UNCONFIRMED))
            };
        }
        if end.is_some() {
            return Ok(Some(connection.encode_reply(|reply| reply.null_array())));
        }

        let len_max = input_len_max.unwrap_or_else(|| begin_blocking(connection, ticket, command));
        input_len_max = Some(len_max);
        is_counted = forwarding::try_waiter(connection, command.args(), is_counted);
        if !wait_for_change(connection, ticket, deadline, len_max).await {
            return Ok(None);
        }
    }

    // The keys may be in another group now, which a proxy finds.
    Ok(Some(forwarding::forward_read(connection, ticket, command, deadline).await))
}

/// Waits for a wake-up, the deadline or the next check. Returns false if the connection must
/// close.
async fn wait_for_change(
    connection: &mut Connection,
    ticket: &Ticket,
    deadline: Option<Instant>,
    input_len_max: usize,
) -> bool {
    if !connection.take_messages().await
        || connection.send().await.is_err()
        || connection.stream.has_closed().await
    {
        return false;
    }
    let check = Instant::now() + CHECK_INTERVAL;
    // Reading is the only prompt way to notice that the client has disconnected.
    let reads = connection.input.len() < input_len_max;
    if reads {
        connection.input.make_room();
    }

    connection.slot.idle.set(true);
    let invalidated = connection.state.invalidation_ready(&connection.client);
    let over_budget = connection.count_while_blocked();
    let received = tokio::select! {
        biased;
        () = std::future::poll_fn(|context| ticket.poll_woken(context)) => None,
        len = connection.stream.read_buf(connection.input.buffer()), if reads => Some(len.unwrap_or(0)),
        () = connection.state.session.message_ready() => None,
        () = invalidated => None,
        () = connection.slot.dismissed() => None,
        () = over_budget => connection.evict_blocked().await,
        () = sleep_until(deadline.map_or(check, |deadline| deadline.min(check))) => None,
    };
    connection.slot.idle.set(false);
    if let Some(len) = received {
        connection.count_input(len);
        connection.input.note_arrival();
    }
    received != Some(0)
}
