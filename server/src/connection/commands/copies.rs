//! `WAIT` and `WAITAOF`, which wait until enough replicas have a client's writes.

use std::sync::Arc;
use std::time::Duration;

use strandline_node::Copies;
use strandline_node::platform::clock::Instant;
use strandline_redis::clients::{Interrupt, OwnedArgs, Waiters};
use strandline_redis::commands::Command;
use strandline_redis::resp::Args;

use super::blocking::UNBLOCKED;
use super::{everywhere, lanes};
use crate::clients::Wait;
use crate::cluster::roles::parse_wait;
use crate::connection::Connection;
use crate::connection::parts::LastWrites;
use crate::connection::routing::ONLY_ONE_SHARD;
use crate::core::Core;
use crate::core::routing::{Miss, Need};
use crate::proxy::encode_error;

/// The reply to `WAIT` when the leader is unknown or does not respond.
const NO_LEADER: &str = "CLUSTERDOWN the leader cannot be reached to count replicas: try again";

/// A proxy gives its groups this much more than the timeout to report their counts.
pub(super) const GRACE: Duration = Duration::from_millis(200);
/// It adds this many round trips: to open a lane, to confirm a read, and two to count the copies.
const GRACE_ROUND_TRIPS: u32 = 4;

/// Returns the time at which a proxy stops waiting for groups that do not answer, if there is one.
pub(super) fn deadline_of_proxy(core: &Core, wait: Wait) -> Option<Instant> {
    let round_trip = core.round_trips().values().max().copied().unwrap_or_default();
    Instant::now().checked_add(wait.timeout()? + GRACE + round_trip * GRACE_ROUND_TRIPS)
}

/// Returns the current request with the timeout that remains, if it is a `WAIT` or `WAITAOF` that
/// was held back until the node's users were confirmed.
pub(super) fn shorten(
    connection: &Connection,
    command: &Command,
    args: Args<'_>,
) -> Option<OwnedArgs> {
    if connection.held_for.is_zero() || !everywhere::is_wait(command) {
        return None;
    }

    let wait = parse_wait(&connection.server, args).ok()?.after(connection.held_for);
    let timeout = wait.timeout_ms.to_string();
    Some(OwnedArgs::new(args.from(0).take(args.len() - 1).chain([timeout.as_bytes()])))
}

/// Executes `WAIT` or `WAITAOF` for a client without a proxy, which counts as blocked meanwhile.
pub(in crate::connection) async fn count_copies_for_client(
    connection: &Connection,
    wait: Wait,
) -> Result<Vec<u8>, Miss> {
    let client = &connection.client;
    let ticket = Arc::<Waiters>::default().register(1);
    // The command returns no data, so a change of the users need not wait for its client.
    let allowed_version = std::mem::replace(&mut client.activity().allowed_version, u64::MAX);
    client.activity().waiter = Some(ticket.waiter().clone());

    let is_unblocked = || ticket.interrupt().is_some();
    let counted = count_copies(connection, wait, &connection.last_writes, is_unblocked).await;
    client.activity().waiter = None;
    client.activity().allowed_version = allowed_version;

    let interrupt = ticket.interrupt();
    ticket.conclude(interrupt.is_some());
    if interrupt == Some(Interrupt::Error) { Ok(encode_error(UNBLOCKED)) } else { counted }
}

/// Waits for copies of `writes`, and returns the encoded reply to `WAIT` or `WAITAOF`.
pub(super) async fn count_copies(
    connection: &Connection,
    wait: Wait,
    writes: &LastWrites,
    is_unblocked: impl Fn() -> bool,
) -> Result<Vec<u8>, Miss> {
    let wanted = Copies { replicas: wait.replicas, on_leader: wait.local == Some(true) };
    let store = connection.state.route.get();
    let shutdown = &connection.server.shutdown;
    let must_stop = || {
        shutdown.is_asked()
            || shutdown.is_removed()
            || lanes::is_let_go(connection)
            || is_unblocked()
    };
    let stream = &connection.stream;
    let counting =
        writes.wait(&connection.server, store, wanted, wait.timeout(), stream, must_stop);
    let copies = tokio::select! {
        biased;
        copies = counting => copies,
        () = connection.count_while_blocked() => connection.evict_blocked().await,
    };

    // A shutdown ends the wait early, but a proxy can continue it on the next leader.
    let copies = copies.filter(|_| !(connection.state.is_proxied && must_stop()));
    Ok(encode_copies(connection, wait, copies.ok_or_else(|| Miss::unavailable(NO_LEADER))?))
}

pub(super) fn encode_copies(connection: &Connection, wait: Wait, copies: Copies) -> Vec<u8> {
    connection.encode_reply(|reply| {
        if wait.local.is_some() {
            reply.array(2);
            reply.integer(i64::from(copies.on_leader));
        }
        reply.count(copies.replicas);
    })
}

/// The client of a proxy may have written through a connection that is gone, so the positions
/// of its writes are not known. All that the group has acknowledged is counted instead.
pub(in crate::connection) async fn count_copies_for_proxy(
    connection: &mut Connection,
    wait: Wait,
) -> Result<Vec<u8>, Miss> {
    if connection.state.route.is_sharded() {
        return Err(Miss::denied(ONLY_ONE_SHARD));
    }

    let found = connection.state.route.find(&connection.server, 0, Need::Replica);
    connection.enter(found?, None);
    let began = Instant::now();
    connection.confirm_read().await?;
    count_copies(connection, wait.after(began.elapsed()), &LastWrites::default(), || false).await
}
