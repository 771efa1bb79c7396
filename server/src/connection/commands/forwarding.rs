//! Hands the data commands of a connection to its [`Proxy`].
//!
//! A client of `forward-port` always has a proxy. Any other client has one while its database has
//! prefixes that are spread over several groups, or on trial for that. It also gets one temporarily
//! for a request that was in flight when its keys moved.
//!
//! A command bypasses the proxy if it is outside a transaction, does not block, and can be executed
//! by a replica on this node. It then joins the connection's own batch, as on the client port. If
//! that replica refuses it, the proxy takes over the rest of the batch. The connection and its
//! proxy never both have a batch at the same time.

use std::cell::Cell;
use std::future::poll_fn;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use strandline_client::{IMPORT_LIBRARY, split_array};
use strandline_node::platform::clock::Instant;
use strandline_node::platform::task;
use strandline_node::{Copies, Failure};
use strandline_redis::clients::{Interrupt, OwnedArgs, Ticket, Waiters};
use strandline_redis::commands::{BlockingRequest, Command, Trait};
use strandline_redis::resp::Args;
use strandline_replication::cluster::DEFAULT_DATABASE;
use tokio::sync::mpsc;
use tokio::time::sleep_until;

use super::{blocking, copies, messages, transaction};
use crate::clients::{ReplyMode, Wait};
use crate::cluster::roles::parse_wait;
use crate::connection::batch::{ReadyReplies, Role};
use crate::connection::event_loop::Inbox;
use crate::connection::{Connection, Step, admission};
use crate::core::client::Client;
use crate::core::memory::NO_ROOM;
use crate::core::routing::{Division, Miss};
use crate::core::trials::{Example, FindingKind};
use crate::core::{CommandId, Core};
use crate::net::socket::Pipe;
use crate::proxy::{
    Caller, Cluster, OK, Opening, Outcome, OwnCommands, PUBLISHED, Proxy, ReplyPiece, Scope, array,
    encode_error,
};

/// The interval at which a blocked client that has sent further requests is checked for having left.
const CHECK_INTERVAL: Duration = Duration::from_millis(20);

/// Gives a client of the ordinary port a proxy, or takes it away.
///
/// A new proxy continues an open transaction. It cannot continue a watch, which therefore stays with
/// the replica until a prefix is apart.
pub(in crate::connection) fn adjust_proxy(connection: &mut Connection) -> Option<Step> {
    let state = &connection.state;
    let is_fixed = state.is_forward_port || state.is_proxied || state.is_sentinel;
    let is_in_use = |proxy: &Proxy| proxy.is_watching() || proxy.in_transaction();
    let may_stay = state.route.is_direct() && !state.route.division().is_spread();
    let has_watch = state.session.is_watching() && may_stay;
    if is_fixed || has_watch || state.proxy.as_deref().is_some_and(is_in_use) {
        return None;
    }
    if connection.is_collecting() || state.proxy.as_ref().is_some_and(|proxy| proxy.has_batch()) {
        return Some(Step::CommitFirst);
    }

    connection.state.proxy = state.route.needs_proxy().then(|| adopting_proxy(connection));
    None
}

/// Returns a proxy that has taken over the transaction and the watches of the connection.
fn adopting_proxy(connection: &mut Connection) -> Box<Proxy> {
    let mut proxy = new_proxy(connection);
    let was_open = connection.state.session.in_transaction();
    let (queue, watches) = connection.state.session.end_transaction(&connection.client);

    if !watches.is_empty() {
        proxy.adopt_broken_watch();
    }
    if was_open {
        proxy.adopt_transaction(scope(connection), queue.commands());
    }
    if queue.is_aborted {
        proxy.abort_transaction();
    }
    proxy
}

fn new_proxy(connection: &Connection) -> Box<Proxy> {
    let mut proxy = Box::<Proxy>::default();
    let tracker = connection.state.session.tracker.as_ref();
    proxy.set_tracking(tracker.and_then(|tracker| tracker.token_for_proxy()));
    proxy
}

/// Returns the way in which the proxy plans the client's present commands.
fn scope(connection: &Connection) -> Scope<'_> {
    Scope::new(&connection.server, connection.state.route.division(), connection.state.database)
}

/// Counts the current request if it would be refused, or work differently, after the trial of a
/// prefix.
fn try_request(connection: &mut Connection, command: &Command) {
    let Connection { server, client, state, input, is_tried, .. } = connection;
    let was_tried = std::mem::replace(is_tried, true);
    let Some(proxy) = state.proxy.as_mut().filter(|_| !was_tried) else { return };

    let scope = Scope::new(server, state.route.division(), state.database);
    let mut findings = proxy.try_side_effects(scope, command, input.args());
    for (kind, found) in [
        (FindingKind::Conflict, proxy.conflict(scope, command, input.args())),
        (FindingKind::SlowPipeline, proxy.try_pipeline(scope, command, input.args())),
    ] {
        findings.extend(found.map(|(slots, example)| (kind, slots, example)));
    }

    for (kind, slots, example) in findings {
        if client.identity().library != IMPORT_LIBRARY {
            server.note_finding(kind, state.route.database(), slots, || example.clone());
        }
    }
}

/// Like [`try_request`], for a `command` that may have been blocked since before the trial. Returns
/// whether it counts in the present trial, which the next call gets as `is_counted`.
pub(super) fn try_waiter(connection: &Connection, command: Args<'_>, is_counted: bool) -> bool {
    let Connection { server, state, .. } = connection;
    let database = state.route.database();
    if database == DEFAULT_DATABASE && !server.has_had_rules() {
        return false;
    }

    let division = server.division(database);
    let Some(tried) = division.tried() else { return false };
    let slots = tried.slots_of(state.database, CommandId::of(command.at(0)).command(), command);
    if slots.are_several && !is_counted {
        server.note_conflict(database, slots, || Example::of(command));
    }
    slots.are_several
}

/// Adds the current request to the proxy's batch. Returns `None` if this node must execute or
/// refuse it.
pub(in crate::connection) fn step_proxy(connection: &mut Connection) -> Option<Step> {
    let args = connection.input.args();
    let proxy = connection.state.proxy.as_deref()?;
    let id = CommandId::for_client(args.at(0)).filter(|id| {
        let command = id.command();
        proxy.handles(command, args, connection.state.route.is_sharded())
            && admission::admit(command, args, &connection.state).is_ok()
            && connection.state.check(command, args, connection.state.next_database()).is_ok()
            && connection.state.refused_while_listening(command).is_none()
    });
    let Some(id) = id else {
        if proxy.has_batch() || connection.is_collecting() {
            return Some(Step::CommitFirst);
        }

        // The users, the channels and everything else that server commands need are at home.
        if connection.state.route.is_away_from_home() {
            connection.refresh_route();
        }
        return None;
    };
    let command = id.command();
    // A removed node no longer learns where the slots are.
    if connection.server.shutdown.is_removed() {
        return Some(Step::Leave);
    }

    let runs_alone = proxy.runs_alone(command, args);
    let is_simple = command.has_data()
        && !runs_alone
        && proxy.may_be_bypassed()
        && !proxy.must_see(scope(connection), command, args);
    if connection.state.route.division().tried().is_some() {
        try_request(connection, command);
    }
    let is_local = is_simple && connection.enter_own_replica(command);
    let Connection { server, state, input, .. } = connection;
    let proxy = state.proxy.as_mut()?;
    if proxy.is_bypassed(is_local, input.is_last()) {
        let scope = Scope::new(server, state.route.division(), state.database);
        proxy.note_request(scope, command, input.args());
        return None;
    }

    let args = connection.input.args();
    let proxy = connection.state.proxy.as_deref()?;

    // An import has sorted its writes by their slots, so their order means nothing.
    let must_follow = proxy.must_follow_batch(scope(connection), command, args)
        && connection.client.identity().library != IMPORT_LIBRARY;
    if connection.is_collecting() || must_follow || runs_alone && proxy.has_batch() {
        return Some(Step::CommitFirst);
    }
    if proxy.writes(command, args).is_some_and(|writes| connection.server.is_paused(writes)) {
        return Some(Step::Paused);
    }
    let kept_len = if proxy.queues(command) {
        Some(connection.input.request_len())
    } else {
        let blocking = runs_alone.then(|| BlockingRequest::parse(command, args)).flatten();
        blocking.map(|request| request.held_len(args))
    };
    if kept_len.is_some_and(|len| !connection.may_keep(len)) {
        // The error must follow the replies of the batch.
        return Some(if proxy.has_batch() {
            Step::CommitFirst
        } else {
            connection.refuse(NO_ROOM)
        });
    }

    // The nodes that execute the command log it too, but this one has the rest of the client's log.
    if !proxy.in_transaction() {
        connection.audit(command, args);
    }

    // The groups see only the `INSLOT` that encloses such a command.
    let visits_groups = proxy.visits_groups(scope(connection), command, args);
    if visits_groups {
        connection.server.stats.count_call(id.index());
    } else {
        connection.server.stats.count_proxied(id.index());
    }

    // Unless the database is sharded, a monitor sees the commands of its own node's clients.
    let route = &connection.state.route;
    if (visits_groups || !route.is_sharded()) && route.broker(&connection.server).has_monitors() {
        proxy.for_each_executed(command, args, |args| connection.show_to_monitors(args));
    }

    connection.client.last_command.store(id.index() + 1, Ordering::Relaxed);
    let shortened = copies::shorten(connection, command, args);
    let mut proxy = connection.state.proxy.take()?;
    proxy.add(scope(connection), command, shortened.as_ref().map_or(args, OwnedArgs::args));
    let is_full = runs_alone || proxy.is_full();
    connection.state.proxy = Some(proxy);
    messages::note_collected(connection, command);
    connection.count_memory();
    Some(if is_full { Step::DoneThenCommit } else { Step::Done })
}

/// Forwards the proxy's batch, if there is one, and appends its replies to the output.
pub(in crate::connection) async fn forward_batch(connection: &mut Connection) {
    let Some(mut proxy) = connection.state.proxy.take_if(|proxy| proxy.has_batch()) else { return };
    connection.send_what_fits();
    connection.reads.release_view();

    // The futures are large, and most connections never need them.
    let own = proxy.take_own_commands();
    if !own.is_empty() {
        return Box::pin(forward_and_merge(connection, proxy, own)).await;
    }
    if proxy.is_blocking() {
        let command = OwnedArgs::new(connection.input.args().from(0));
        let cluster = cluster(connection, &proxy).await;
        let reply = Box::pin(forward_blocking(connection, &mut proxy, &cluster, &command)).await;
        deliver(connection, vec![ReplyPiece::End(reply)], &mut 0).await;
    } else {
        Box::pin(forward(connection, &mut proxy)).await;
    }
    connection.state.proxy = Some(proxy);

    // A later read on this node must see these writes.
    connection.forget_state();
}

/// Tells the client's proxy that the connection's batch has published a message. In a lane, this
/// must precede the replies.
pub(in crate::connection) fn report_published(connection: &mut Connection) {
    let Connection { state, output, .. } = connection;
    if let Some(proxy) = &mut state.proxy {
        proxy.note_published(state.route.store().id());
    } else if state.is_proxied && !state.route.is_sharded() {
        output.extend_from_slice(PUBLISHED);
    }
}

/// Returns whether the connection has a proxy that may repeat its whole batch after `failure`.
pub(in crate::connection) fn may_hand_over(connection: &Connection, failure: &Failure) -> bool {
    let may_repeat = |role: &Role| match failure {
        _ if matches!(role, Role::Unrouted | Role::MaybePublished) => false,
        Failure::Unknown => matches!(role, Role::Read),
        Failure::Refused(refusal) => Miss::from(refusal).cause.passes(),
    };
    connection.state.proxy.is_some() && connection.batch.roles().all(may_repeat)
}

/// Lets the proxy execute the connection's batch, which has had no effect on this node.
pub(in crate::connection) async fn hand_over(connection: &mut Connection) {
    let mut proxy = connection.state.proxy.take().expect("the caller has seen the proxy");
    assert!(!proxy.has_batch(), "no command bypasses a proxy that has a batch");
    proxy.take_back();

    while !connection.batch.is_empty() {
        let scope = scope(connection);
        for words in connection.batch.commands() {
            let args = words.args();
            let command = CommandId::of(args.at(0)).command();
            if proxy.is_full() || proxy.must_follow_batch(scope, command, args) {
                break;
            }
            proxy.add(scope, command, args);
        }

        forward(connection, &mut proxy).await;
        if connection.send().await.is_err() {
            connection.close().await;
        }
    }
    connection.state.proxy = Some(proxy);
}

/// Returns whether a client can stay although its replica is leaving this node, because prefixes
/// have been spread since it sent its request.
pub(in crate::connection) fn may_borrow_proxy(connection: &Connection) -> bool {
    let Connection { server, state, slot, .. } = connection;
    !state.is_proxied
        && !server.shutdown.is_leaving()
        && !slot.is_dismissed()
        && state.route.get().is_some_and(|one| one.group().is_leaving() || one.group().is_closed())
        && matches!(server.division(state.route.database()), Division::Prefixes(_))
}

/// Executes the first request of the batch with a borrowed proxy. It has had no effect on this node.
pub(in crate::connection) async fn hand_over_first(connection: &mut Connection) {
    let number = connection.batch.first_header().database.into();
    let command = match connection.batch.first_role() {
        // The client repeats its transaction, and has a proxy of its own by then.
        Role::Watch { guard, .. } => {
            connection.state.session.break_watch(guard.ticket());
            return connection.batch.answer(1, OK, &mut connection.output);
        }
        Role::Transaction { watch: Some(_), .. } => {
            let conflict = connection.encode_reply(|reply| reply.null_array());
            return connection.batch.answer(1, &conflict, &mut connection.output);
        }
        Role::Transaction { .. } => {
            let (commands, ready) = connection.batch.first_transaction();
            let [multi, exec] = ["multi", "exec"].map(|name| OwnedArgs::new([name.as_bytes()]));
            let commands: Vec<_> = [multi].into_iter().chain(commands).chain([exec]).collect();

            let reply = forward_borrowed(connection, number, &commands).await;
            let reply = with_ready_replies(&reply, &ready);
            return connection.batch.answer(1, &reply, &mut connection.output);
        }
        Role::Blocking { deadline, .. } => {
            let deadline = *deadline;
            blocking::resume(&connection.batch.first_command(), deadline)
        }
        _ => connection.batch.first_command(),
    };

    let reply = forward_borrowed(connection, number, &[command]).await;
    connection.batch.answer(1, &reply, &mut connection.output);
}

/// Inserts the replies that were made in advance into the reply of a transaction.
fn with_ready_replies(reply: &[u8], ready: &ReadyReplies) -> Vec<u8> {
    let Some(mut elements) = split_array(reply) else { return reply.to_vec() };
    for (position, element) in ready {
        elements.insert(*position, element);
    }

    array(elements)
}

/// Continues a blocking read with a borrowed proxy, and returns its reply. The proxy waits under
/// another ticket than `ticket`.
pub(super) async fn forward_read(
    connection: &mut Connection,
    ticket: &Ticket,
    command: &OwnedArgs,
    deadline: Option<Instant>,
) -> Vec<u8> {
    ticket.conclude(false);
    let number = connection.state.database;
    Box::pin(forward_borrowed(connection, number, &[blocking::resume(command, deadline)])).await
}

/// Asks all groups for the reply to `args`, a `WAIT` or `WAITAOF` in a transaction. Unlike
/// [`forward_blocking`], this delivers no messages, which would end up inside the reply to `EXEC`.
pub(super) async fn count_copies_now(
    connection: &mut Connection,
    wait: Wait,
    args: Args<'_>,
) -> Vec<u8> {
    let wait = Wait { replicas: 0, timeout_ms: 1, ..wait };
    let request = OwnedArgs::new(args.from(0).take(args.len() - 2).chain([&b"0"[..], b"1"]));
    let mut proxy = new_proxy(connection);
    proxy.add(scope(connection), CommandId::of(args.at(0)).command(), request.args());

    let cluster = cluster(connection, &proxy).await;
    let deadline = copies::deadline_of_proxy(&connection.server, wait).expect("it has a timeout");
    let counted = tokio::time::timeout_at(deadline, forward_whole(&mut proxy, &cluster)).await;
    counted.unwrap_or_else(|_| reply_to_timeout(connection, Some(wait)))
}

/// Forwards one command or one transaction to the database with this `number`.
async fn forward_borrowed(
    connection: &mut Connection,
    number: usize,
    commands: &[OwnedArgs],
) -> Vec<u8> {
    connection.is_route_stale = true;
    let mut proxy = new_proxy(connection);
    let division = connection.server.division(connection.state.route.database());
    let scope = Scope::new(&connection.server, &division, number);
    for args in commands.iter().map(OwnedArgs::args) {
        proxy.add(scope, CommandId::of(args.at(0)).command(), args);
    }

    let mut cluster = cluster(connection, &proxy).await;
    cluster.caller.number = number;
    if proxy.is_blocking() {
        return forward_blocking(connection, &mut proxy, &cluster, &commands[0]).await;
    }
    forward_whole(&mut proxy, &cluster).await
}

/// Opens a lane to this node's own replica. The thread of `inbox` serves the other end.
pub(in crate::connection) fn open_lane(
    core: &Core,
    inbox: &Inbox,
    opening: Opening,
) -> Option<(Pipe, Arc<Client>)> {
    if core.shutdown.is_asked() {
        return None;
    }

    let client = core.clients.admit_lane(opening.address.clone());
    let [near, far] = Pipe::pair();
    inbox.connect_lane(far, client.clone(), opening);
    Some((near, client))
}

/// Forwards a batch that does not block, and sends its replies while they arrive.
async fn forward(connection: &mut Connection, proxy: &mut Proxy) {
    let cluster = cluster(connection, proxy).await;
    let (sender, mut receiver) = mpsc::channel(1);
    let mut forwarding = std::pin::pin!(proxy.forward(&cluster, Some(&sender)));
    let mut started_len = 0;

    let last = loop {
        tokio::select! {
            biased;
            Some(pieces) = receiver.recv() => {
                deliver(connection, pieces, &mut started_len).await;
                if connection.send().await.is_err() {
                    connection.close().await;
                }
            }
            last = &mut forwarding => break last,
            // A client that has left may have written again elsewhere. Do not overwrite that.
            () = async {
                tokio::time::sleep(connection.server.write_timeout()).await;
                await_close(connection).await;
            } => connection.close().await,
        }
    };

    deliver(connection, receiver.try_recv().unwrap_or_default(), &mut started_len).await;
    deliver(connection, last, &mut started_len).await;
}

/// Appends pieces of replies to the output. They answer the connection's own batch if that has been
/// handed over. `started_len` counts the bytes of an incomplete reply.
async fn deliver(connection: &mut Connection, pieces: Vec<ReplyPiece>, started_len: &mut usize) {
    for piece in pieces {
        let before = connection.output.len();
        match piece {
            ReplyPiece::Start(bytes) => {
                let is_muted = if connection.is_collecting() {
                    connection.batch.is_first_muted()
                } else {
                    connection.state.reply_mode != ReplyMode::On
                };
                if !is_muted {
                    *started_len += bytes.len();
                    connection.output.extend_from_slice(&bytes);
                }
                if connection.check_output_limit(*started_len).is_err() {
                    connection.close().await;
                }
            }
            ReplyPiece::End(bytes) => {
                *started_len = 0;
                if connection.is_collecting() {
                    connection.batch.answer(1, &bytes, &mut connection.output);
                } else {
                    connection.respond(|reply| reply.raw(&bytes));
                }
            }
            ReplyPiece::Broken => connection.depart().await,
        }

        // The lane has charged these bytes to the rate limits.
        connection.gate.note_prepaid(connection.output.len() - before);
    }
}

/// Forwards the batch, and returns the whole reply to its last command.
async fn forward_whole(proxy: &mut Proxy, cluster: &Cluster) -> Vec<u8> {
    proxy.forward(cluster, None).await.pop().expect("the batch has a command").into_whole()
}

/// Forwards a transaction, and then runs its server commands.
async fn forward_and_merge(connection: &mut Connection, mut proxy: Box<Proxy>, own: OwnCommands) {
    let cluster = cluster(connection, &proxy).await;
    let reply = forward_whole(&mut proxy, &cluster).await;

    // The lane may now be in another database than the client.
    let is_select =
        |args: &OwnedArgs| CommandId::of(args.args().at(0)).command().has(Trait::Selects);
    if own.iter().any(|(_, args)| is_select(args)) {
        proxy.disconnect();
    }
    connection.state.proxy = Some(proxy);
    connection.forget_state();

    let is_muted = connection.state.take_muting();
    let before = connection.output.len();
    let stays_open = transaction::merge_forwarded(connection, &reply, own).await;
    if is_muted {
        connection.output.truncate(before);
    } else {
        connection.gate.note_prepaid(reply.len());
    }
    if !stays_open {
        connection.depart().await;
    }
}

/// The reason why a blocked command is withdrawn.
enum Recall {
    /// The client gets this reply instead.
    Reply(Vec<u8>),
    /// Another client has sent `CLIENT UNBLOCK`.
    Unblock(Interrupt),
    /// `WAIT` has reached its timeout without an answer from every group.
    Timeout,
    /// The client must reconnect to another node.
    Leave,
}

/// Forwards a command that may wait without a limit. Meanwhile the client receives messages,
/// and can leave, be unblocked or lose its permission.
async fn forward_blocking(
    connection: &mut Connection,
    proxy: &mut Proxy,
    cluster: &Cluster,
    command: &OwnedArgs,
) -> Vec<u8> {
    let ticket = Arc::<Waiters>::default().register(1);
    connection.client.activity().waiter = Some(ticket.waiter().clone());
    connection.gate.skip_timing();
    connection.place.end_writing();
    connection.prepare_to_wait();

    // A client that has closed its end may still read the reply of `WAIT`.
    let is_counting = proxy.is_counting_copies();
    let linger = if is_counting { connection.server.write_timeout() } else { Duration::ZERO };
    let mut closes_at = None;

    let server = connection.server.clone();
    let wait = is_counting.then(|| parse_wait(&server, command.args()).ok()).flatten();
    let wait = wait.map(|wait| wait.after(connection.held_for));
    let deadline = wait.and_then(|wait| copies::deadline_of_proxy(&server, wait));

    let mut forwarding = Box::pin(forward_whole(proxy, cluster));
    let mut recall = None;
    let reply = loop {
        if recall.is_none() {
            recall = reason_to_recall(connection, &ticket, command.args());
            cluster.is_recalled.set(recall.is_some());
        }
        // `WAIT` takes nothing, so it need not be withdrawn.
        if is_counting && recall.is_some() {
            break None;
        }
        if closes_at.is_some_and(|time| Instant::now() >= time) {
            recall = Some(Recall::Leave);
            break None;
        }

        tokio::select! {
            biased;
            reply = &mut forwarding => break Some(reply),
            () = poll_fn(|context| ticket.poll_woken(context)) => {}
            () = connection.server.shutdown.leaving(), if recall.is_none() => {}
            () = await_close(connection), if closes_at.is_none() => {
                closes_at = Some(Instant::now() + linger);
            }
            () = connection.state.session.message_ready() => {}
            () = connection.state.invalidation_ready(&connection.client) => {}
            () = connection.count_while_blocked() => connection.evict_blocked().await,
            () = sleep_until(deadline.unwrap_or_else(Instant::now)), if deadline.is_some() => {
                recall = Some(Recall::Timeout);
            }
            () = tokio::time::sleep(blocking::CHECK_INTERVAL) => {}
        }
        if !connection.take_messages().await || connection.send().await.is_err() {
            connection.close().await;
        }
    };
    drop(forwarding);
    connection.client.activity().waiter = None;

    // A command that was cancelled has no outcome, and its client gets no reply to it.
    let outcome = if reply.is_some() { proxy.last_outcome() } else { Outcome::NotExecuted };
    if let Outcome::Unknown(Some((group, stamp))) = outcome {
        task::spawn(blocking::abandon(connection, command.clone()).settle(group, stamp.receipt()));
    }

    // The lane can notice before this loop that the node is leaving, or has given its replica up.
    let is_unknown = matches!(outcome, Outcome::Unknown(_));
    let has_given_up = || connection.server.stores().iter().any(|one| one.fitness().is_given_up());
    if connection.server.shutdown.is_leaving() || is_unknown && has_given_up() {
        recall = Some(Recall::Leave);
    }

    // A lane would otherwise pop an element for a client that has left.
    if reply.is_none() {
        proxy.disconnect();
    }

    let is_unserved = outcome == Outcome::NotExecuted;
    match recall {
        // As in Redis, the command gets no reply. A worker would report an error as a failure.
        Some(Recall::Leave) if is_unserved || is_unknown => connection.leave().await,
        Some(Recall::Reply(instead)) if is_unserved => instead,
        Some(Recall::Timeout) => reply_to_timeout(connection, wait),
        Some(Recall::Unblock(interrupt)) if is_unserved => {
            ticket.conclude(true);
            match interrupt {
                Interrupt::Timeout => reply_to_timeout(connection, wait),
                Interrupt::Error => encode_error(blocking::UNBLOCKED),
            }
        }
        _ => reply.expect("only a recalled command has no reply"),
    }
}

/// Returns the reply to a command whose time is up. If it is a `wait` for copies, some group has
/// confirmed none, and the lowest count is the reply.
fn reply_to_timeout(connection: &Connection, wait: Option<Wait>) -> Vec<u8> {
    match wait {
        Some(wait) => copies::encode_copies(connection, wait, Copies::default()),
        None => connection.encode_reply(|reply| reply.null_array()),
    }
}

/// Returns the reason why a command that is blocked in a lane must be withdrawn.
fn reason_to_recall(
    connection: &mut Connection,
    ticket: &Ticket,
    args: Args<'_>,
) -> Option<Recall> {
    if connection.server.shutdown.is_leaving() {
        return Some(Recall::Leave);
    }

    // The leader may be another node, which does not know the users of this node's settings.
    let command = CommandId::of(args.at(0)).command();
    connection.state.login.refresh(&connection.server.users, &connection.client);
    if let Err(error) = connection.authorize(command, args, connection.state.database) {
        return Some(Recall::Reply(encode_error(&error.to_string())));
    }
    connection.client.activity().allowed_version = connection.state.login.users_version();

    ticket.interrupt().map(Recall::Unblock)
}

async fn await_close(connection: &Connection) {
    while connection.stream.readable().await.is_ok_and(|ready| !ready.is_read_closed()) {
        tokio::time::sleep(CHECK_INTERVAL).await;
    }
}

/// Describes the client to its proxy. If its user has been deleted, the connection closes instead.
async fn cluster(connection: &Connection, proxy: &Proxy) -> Cluster {
    let Some(user) = connection.state.login.user().cloned() else { connection.close().await };

    let caller = Caller {
        user,
        database: connection.state.route.database().to_owned(),
        number: connection.state.database,
        protocol: connection.state.protocol,
        tracking_token: proxy.tracking_token(),
    };
    Cluster {
        core: connection.server.core.clone(),
        tunnels: connection.server.tunnels.clone(),
        open_lane: connection.open_lane.clone(),
        client: connection.client.clone(),
        caller,
        is_recalled: Cell::new(false),
    }
}
