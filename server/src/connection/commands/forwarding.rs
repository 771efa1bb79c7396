//! Hands the data commands of a connection on `forward-port` to its [`Proxy`].
//!
//! A data command outside a transaction that does not block, and that a replica on this node can
//! execute, takes the same path as on the client port. If that replica then refuses it, the proxy
//! takes over the rest of the connection's batch. Only one of the two has a batch at any time.

use std::io::{self, ErrorKind};
use std::sync::atomic::Ordering;
use std::time::Duration;

use strandline_client::{Cause, Failure};
use strandline_redis::commands::BlockingRequest;
use tokio::sync::mpsc;

use crate::clients::ReplyMode;
use crate::connection::batch::Role;
use crate::connection::event_loop::Inbox;
use crate::connection::{Connection, Step, admission};
use crate::core::memory::NO_ROOM;
use crate::core::routing::refusal_text;
use crate::core::{CommandId, Core};
use crate::net::socket::{Accepted, Address, Pipe, Stream};
use crate::proxy::{Cluster, Proxy};

/// The interval at which a blocked client that has sent further requests is checked for having left.
const CHECK_INTERVAL: Duration = Duration::from_millis(20);

/// Adds the current request to the proxy's batch. Returns `None` if this node must execute or
/// refuse it.
pub(in crate::connection) fn step_proxy(connection: &mut Connection) -> Option<Step> {
    let args = connection.input.args();
    let proxy = connection.state.proxy.as_deref()?;
    let id = CommandId::for_client(args.at(0)).filter(|id| {
        let command = id.command();
        proxy.handles(command, connection.state.route.is_sharded())
            && admission::admit(command, args, &connection.state).is_ok()
            && connection.state.login.check(command, args, connection.state.database).is_ok()
            && connection.state.refused_while_listening(command).is_none()
    });
    let Some(id) = id else {
        return (proxy.has_batch() || connection.is_collecting()).then_some(Step::CommitFirst);
    };
    let command = id.command();
    // A removed node no longer learns where the slots are.
    if connection.server.shutdown.is_removed() {
        return Some(Step::Leave);
    }

    let runs_alone = proxy.runs_alone(command, args);
    let is_simple = command.has_data() && !runs_alone && proxy.may_be_bypassed();
    let is_local = is_simple && connection.enter_own_replica(command);
    if connection.state.proxy.as_mut()?.is_bypassed(is_local, connection.input.is_last()) {
        return None;
    }

    let args = connection.input.args();
    let proxy = connection.state.proxy.as_deref()?;
    let must_follow = connection.state.route.is_sharded() && proxy.must_follow_batch(command, args);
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

    // The nodes that execute the command log it too, but only this one knows the client's address.
    if !proxy.in_transaction() {
        connection.audit(command, args);
    }

    connection.client.last_command.store(id.index() + 1, Ordering::Relaxed);
    let mut proxy = connection.state.proxy.take()?;
    proxy.add(&cluster(connection), command, args);
    let is_full = runs_alone || proxy.is_full();
    connection.state.proxy = Some(proxy);
    connection.count_memory();
    Some(if is_full { Step::DoneThenCommit } else { Step::Done })
}

/// Forwards the proxy's batch, if there is one, and appends its replies to the output.
pub(in crate::connection) async fn forward_batch(connection: &mut Connection) {
    let Some(mut proxy) = connection.state.proxy.take_if(|proxy| proxy.has_batch()) else { return };
    connection.send_what_fits();
    connection.reads.release_view();
    // The future is large, and most connections never need it.
    let replies = Box::pin(forward_until_closed(connection, &mut proxy)).await;
    connection.state.proxy = Some(proxy);

    // A later read on this node must see these writes.
    connection.forget_state();
    let before = connection.output.len();
    for bytes in replies {
        connection.respond(|reply| reply.raw(&bytes));
    }
    connection.gate.note_prepaid(connection.output.len().saturating_sub(before));
}

/// Returns whether the connection has a proxy that may repeat its whole batch after `failure`.
pub(in crate::connection) fn may_hand_over(
    connection: &Connection,
    failure: &strandline_node::Failure,
) -> bool {
    let may_repeat = |role: &Role| match failure {
        _ if matches!(role, Role::Unrouted | Role::MaybePublished) => false,
        strandline_node::Failure::Unknown => matches!(role, Role::Read),
        strandline_node::Failure::Refused(refusal) => {
            Failure::of(&refusal_text(refusal)) == Failure::NotExecuted(Cause::Unavailable)
        }
    };
    connection.state.proxy.is_some() && connection.batch.roles().all(may_repeat)
}

/// Lets the proxy execute the connection's batch, which has had no effect on this node.
pub(in crate::connection) async fn hand_over(connection: &mut Connection) {
    let mut proxy = connection.state.proxy.take().expect("the client is on the forward port");
    assert!(!proxy.has_batch(), "no command bypasses a proxy that has a batch");

    while !connection.batch.is_empty() {
        for words in connection.batch.commands() {
            let args = words.args();
            let command = CommandId::of(args.at(0)).command();
            if proxy.has_batch() && (proxy.is_full() || proxy.must_follow_batch(command, args)) {
                break;
            }
            proxy.add(&cluster(connection), command, args);
        }

        let replies = proxy.forward(&cluster(connection)).await;
        let before = connection.output.len();
        for reply in replies {
            connection.batch.answer(1, &reply, &mut connection.output);
        }
        connection.gate.note_prepaid(connection.output.len() - before);

        if connection.send().await.is_err() {
            connection.close().await;
        }
    }
    connection.state.proxy = Some(proxy);
}

/// Connects the proxy to its own node. The thread of `inbox` serves the other end.
pub(in crate::connection) fn open_pipe(core: &Core, inbox: &Inbox) -> io::Result<Stream> {
    if core.shutdown.is_asked() {
        return Err(ErrorKind::ConnectionRefused.into());
    }

    // A pipe needs no descriptor, and its client has already been admitted.
    let address = Address::Unix("proxy".into());
    let client = core.clients.admit(address.clone(), address, usize::MAX, true);
    let [near, far] = Pipe::pair();
    inbox.connect(Accepted::Pipe(far), client.expect("there is no limit"));
    Ok(Stream::Pipe(near))
}

async fn forward_until_closed(connection: &mut Connection, proxy: &mut Proxy) -> Vec<Vec<u8>> {
    let may_relay = proxy.is_single_read() && connection.state.reply_mode == ReplyMode::On;
    if !proxy.is_blocking() && !may_relay {
        return proxy.forward(&cluster(connection)).await;
    }
    // A blocked client receives invalidations, and a long reply is sent while it arrives, so the
    // command must not borrow the connection.
    let server = connection.server.clone();
    let database = connection.state.route.database().to_owned();
    let open_pipe = connection.open_pipe.clone();
    let Cluster { number, protocol, is_tls, .. } = cluster(connection);
    let cluster = Cluster {
        core: &server,
        breakers: &server.breakers,
        open_pipe: &*open_pipe,
        database: &database,
        number,
        protocol,
        is_tls,
    };

    if may_relay {
        return relay_read(connection, proxy, &cluster).await;
    }
    connection.prepare_to_wait();

    // A client that has closed its end may still read the reply of `WAIT`.
    let is_counting = proxy.is_counting_copies();
    let linger = is_counting.then(|| server.write_timeout());
    let is_withdrawn = |reply: &Vec<u8>| {
        server.shutdown.is_leaving()
            && matches!(Failure::of_encoded(reply), Some(Failure::NotExecuted(_)))
    };

    let mut forwarding = Box::pin(proxy.forward(&cluster));
    loop {
        tokio::select! {
            biased;
            replies = &mut forwarding => {
                if replies.iter().any(is_withdrawn) {
                    break;
                }
                return replies;
            }
            // `WAIT` takes nothing, so it need not be withdrawn.
            () = server.shutdown.leaving(), if is_counting => break,
            () = await_close(connection, linger) => break,
            () = connection.state.invalidation_ready(&connection.client) => {}
            () = connection.count_while_blocked() => connection.evict_blocked().await,
        }
        connection.take_invalidations();
        if connection.send().await.is_err() {
            break;
        }
    }

    // The node would otherwise pop an element for a client that has left.
    drop(forwarding);
    proxy.disconnect();

    // As in Redis, the command gets no reply. A worker would report an error as a failure.
    connection.leave().await;
    Vec::new()
}

/// Forwards a single read. If its reply is long, this sends its start, and returns only the end.
async fn relay_read(
    connection: &mut Connection,
    proxy: &mut Proxy,
    cluster: &Cluster<'_>,
) -> Vec<Vec<u8>> {
    let (relay, mut pieces) = mpsc::channel::<Vec<u8>>(1);
    proxy.set_relay(Some(relay));
    let forwarding = async {
        let replies = proxy.forward(cluster).await;
        proxy.set_relay(None);
        replies
    };
    let sending = async {
        let mut len = 0;
        while let Some(piece) = pieces.recv().await {
            len += piece.len();
            connection.gate.note_prepaid(piece.len());
            if connection.check_output_limit(len).is_err()
                || connection.send_piece(&piece).await.is_err()
            {
                connection.close().await;
            }
        }
    };

    let (replies, ()) = tokio::join!(forwarding, sending);
    if replies.iter().any(Vec::is_empty) {
        connection.close().await;
    }
    replies
}

async fn await_close(connection: &Connection, linger: Option<Duration>) {
    while connection.stream.readable().await.is_ok_and(|ready| !ready.is_read_closed()) {
        tokio::time::sleep(CHECK_INTERVAL).await;
    }
    if let Some(linger) = linger {
        tokio::time::sleep(linger).await;
    }
}

fn cluster(connection: &Connection) -> Cluster<'_> {
    Cluster {
        core: &connection.server,
        breakers: &connection.server.breakers,
        open_pipe: &*connection.open_pipe,
        database: connection.state.route.database(),
        number: connection.state.database,
        protocol: connection.state.protocol,
        is_tls: connection.state.route.is_tls(),
    }
}
