//! Hands the data commands of a connection on `forward-port` to its [`Proxy`].

use std::sync::atomic::Ordering;
use std::time::Duration;

use strandline_client::Failure;
use tokio::io::Interest;

use crate::connection::{Connection, Step, admission};
use crate::core::CommandId;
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
    let Some(id) = id else { return proxy.has_batch().then_some(Step::CommitFirst) };
    let command = id.command();
    // A removed node no longer learns where the slots are.
    if connection.server.shutdown.is_removed() {
        return Some(Step::Leave);
    }

    let runs_alone = proxy.runs_alone(command, args);
    let must_follow = connection.state.route.is_sharded() && proxy.must_follow_batch(command, args);
    if connection.is_collecting() || must_follow || runs_alone && proxy.has_batch() {
        return Some(Step::CommitFirst);
    }
    if proxy.writes(command, args).is_some_and(|writes| connection.server.is_paused(writes)) {
        return Some(Step::Paused);
    }

    connection.client.last_command.store(id.index() + 1, Ordering::Relaxed);
    let mut proxy = connection.state.proxy.take()?;
    proxy.add(&cluster(connection), command, args);
    let is_full = runs_alone || proxy.is_full();
    connection.state.proxy = Some(proxy);
    Some(if is_full { Step::DoneThenCommit } else { Step::Done })
}

/// Forwards the proxy's batch, if there is one, and appends its replies to the output.
pub(in crate::connection) async fn forward_batch(connection: &mut Connection) {
    let Some(mut proxy) = connection.state.proxy.take_if(|proxy| proxy.has_batch()) else { return };
    connection.send_what_fits();
    // The future is large, and most connections never need it.
    let replies = Box::pin(forward_until_closed(connection, &mut proxy)).await;
    connection.state.proxy = Some(proxy);
    for bytes in replies {
        connection.respond(|reply| reply.raw(&bytes));
    }
}

async fn forward_until_closed(connection: &mut Connection, proxy: &mut Proxy) -> Vec<Vec<u8>> {
    if !proxy.is_blocking() {
        return proxy.forward(&cluster(connection)).await;
    }
    // A blocked client receives invalidations, so the command must not borrow the connection.
    let server = connection.server.clone();
    let database = connection.state.route.database().to_owned();
    let Cluster { number, protocol, is_tls, .. } = cluster(connection);
    let cluster = Cluster {
        core: &server,
        breakers: &server.breakers,
        database: &database,
        number,
        protocol,
        is_tls,
    };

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

async fn await_close(connection: &Connection, linger: Option<Duration>) {
    while connection
        .stream
        .ready(Interest::READABLE)
        .await
        .is_ok_and(|ready| !ready.is_read_closed())
    {
        tokio::time::sleep(CHECK_INTERVAL).await;
    }
    if let Some(linger) = linger {
        tokio::time::sleep(linger).await;
    }
}

fn cluster(connection: &Connection) -> Cluster<'_> {
    let number = connection.state.database;
    let protocol = connection.state.protocol;
    let database = connection.state.route.database();
    let is_tls = connection.state.route.is_tls();
    Cluster {
        core: &connection.server,
        breakers: &connection.server.breakers,
        database,
        number,
        protocol,
        is_tls,
    }
}
