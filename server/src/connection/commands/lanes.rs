//! The receiving end of a lane, which executes the requests of a proxy.
//!
//! A *lane* is a connection that the proxy of this or another node has opened for one of its
//! clients. It uses one group, starts with its client's user, and is not listed as a client. It
//! differs from other connections in two more ways:
//!
//! - A request can have a *stamp*, which identifies it so that the executor runs it at most once.
//! - Instead of replying with an error that a retry may avoid, the lane sends a *farewell* and
//!   closes. That last message promises that no unanswered request was executed, so the proxy can
//!   repeat them all in their order.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use strandline_node::{Failure, GroupId, NodeId};
use strandline_redis::acl::User;
use strandline_redis::commands::Trait;
use strandline_redis::encoding::databases::DATABASE_COUNT;
use strandline_redis::resp::Protocol;

use crate::clients::LaneState;
use crate::clients::state::TicketGuard;
use crate::connection::batch::Role;
use crate::connection::event_loop::Slot;
use crate::connection::routing::UNCONFIRMED;
use crate::connection::{Connection, Step};
use crate::core::CommandId;
use crate::core::routing::{Cause, Miss, NO_REPLICA, Reach, UNKNOWN};
use crate::proxy::{Opening, STAMP, Stamp, encode_error, farewell};

/// A lane closes after this many seconds without a request, unless it watches keys.
const IDLE_MAX_S: u64 = 10;

const UNKNOWN_USER: &str = "TRYAGAIN the leader does not know the user yet";
const UNKNOWN_DATABASE: &str = "TRYAGAIN the leader does not know the database yet";

/// Makes a new connection a lane, or ends it. `peer` is its client's node, if that is another one.
pub(in crate::connection) async fn begin(
    connection: &mut Connection,
    opening: &Opening,
    peer: Option<NodeId>,
) {
    if let Err(reason) = take_state(connection, opening, peer) {
        end(connection, &Miss::unavailable(reason)).await;
    }
}

/// Gives a new connection the state of the client.
fn take_state(
    connection: &mut Connection,
    opening: &Opening,
    peer: Option<NodeId>,
) -> Result<(), &'static str> {
    let Connection { server, client, state, .. } = connection;
    state.is_proxied = true;
    state.lane = LaneState { peer, ..LaneState::default() };
    let is_remote = peer.is_some();

    let user = User::from_description(&opening.user).ok_or(UNKNOWN_USER)?;
    let is_foreign = is_remote && (opening.is_local_user || server.users.is_from_file(user.name()));
    if is_foreign {
        state.login.borrow_from_peer(Arc::new(user), client);
    } else {
        // This node's own version of the user follows later changes, also while a command waits.
        state.login.set(Some(server.users.current(&user).ok_or(UNKNOWN_USER)?), client);
        state.login.mark_verified();
    }

    state.route.set_reach(Reach::Lane { group: GroupId(opening.group), is_remote });
    state.route.select(server, &opening.database).map_err(|_| UNKNOWN_DATABASE)?;
    state.route.end();
    state.database =
        Some(opening.number).filter(|n| *n < DATABASE_COUNT).ok_or(UNKNOWN_DATABASE)?;
    state.protocol = if opening.is_resp3 { Protocol::Resp3 } else { Protocol::Resp2 };
    state.session.proxied_token = opening.tracking_token;

    client.identity().name.clone_from(&opening.name);
    client.no_evict.store(opening.no_evict, Ordering::Relaxed);
    Ok(())
}

/// Waits until a lane has been idle for too long.
pub(in crate::connection) async fn idle_for_long(slot: &Slot) {
    for _ in 0..IDLE_MAX_S {
        slot.next_second().await;
    }
}

/// Takes a stamp, or applies it. Returns `None` if the current request must take its usual path.
pub(in crate::connection) fn step_lane(connection: &mut Connection) -> Option<Step> {
    let args = connection.input.args();
    let lane = &mut connection.state.lane;
    if lane.must_end {
        return Some(Step::Leave);
    }
    if args.at(0) == STAMP {
        lane.stamp = args.get(1).and_then(Stamp::decode);
        lane.has_repeated |= lane.is_repeated();
        return Some(Step::Done);
    }

    // The watch has ended with an earlier lane. The executor aborts a transaction whose watch it
    // does not know, but only after it has looked for the receipt.
    let has_lost_watch = lane.stamp.is_some_and(|stamp| stamp.is_repeated && stamp.is_watched)
        && CommandId::for_client(args.at(0)).is_some_and(|id| id.command().has(Trait::Commits))
        && connection.state.session.watches.is_empty();
    if has_lost_watch {
        let ticket = connection.draw_ticket();
        let state = &mut connection.state;
        let Some(store) = state.route.get() else {
            return Some(Step::Return(Miss::unavailable(NO_REPLICA)));
        };
        state.session.watches.guard = Some(TicketGuard::new(store, ticket).into());
        state.session.watches.user = state.login.user().cloned();
    }
    None
}

/// Returns whether the connection is a lane that must end instead of replying to a request that
/// it has not executed.
///
/// An earlier attempt at a repeated request may have been. And a refusal leaves no receipt, so if
/// the lane went on and then broke, the repetition of this request would follow the later ones.
pub(in crate::connection) fn must_return(connection: &Connection, cause: Cause) -> bool {
    let lane = &connection.state.lane;
    let may_be_stamped = lane.stamp.is_some() || lane.is_remote() && connection.is_collecting();
    connection.state.is_proxied && (lane.has_repeated || may_be_stamped || cause.passes())
}

/// Ends a lane if it [must](must_return), and then never returns. No request that is left without a
/// reply may have had an effect.
pub(in crate::connection) async fn return_if_needed(connection: &mut Connection, miss: &Miss) {
    let may_have_published = |role: &Role| matches!(role, Role::MaybePublished);
    if must_return(connection, miss.cause) && !connection.batch.roles().any(may_have_published) {
        Box::pin(end(connection, miss)).await;
    }
}

/// Returns the reply to a transaction that the connection refuses with `reply`, without asking the
/// executor for its receipt.
pub(super) fn refuse_unrecorded(connection: &mut Connection, reply: Vec<u8>) -> Vec<u8> {
    let lane = &mut connection.state.lane;
    lane.must_end |= lane.stamp.is_some();
    if lane.is_repeated() { encode_error(UNKNOWN) } else { reply }
}

/// Returns whether the node sends this connection away because it cannot serve. That does not
/// concern the clients of other nodes, for which it may still lead a group.
pub(in crate::connection) fn is_let_go(connection: &Connection) -> bool {
    connection.server.shutdown.is_letting_go() && !connection.state.lane.is_remote()
}

/// Leaves the batch of a lane to the proxy, if another attempt can do better than `failure`.
pub(in crate::connection) async fn return_failed_batch(
    connection: &mut Connection,
    failure: &Failure,
) {
    let is_read = |role: &Role| matches!(role, Role::Read | Role::Watch { .. });
    let may_block = |role: &Role| matches!(role, Role::Blocking { .. });
    match failure {
        Failure::Refused(refusal) => {
            return_if_needed(connection, &refusal.into()).await;
        }
        Failure::Unknown if connection.batch.roles().all(is_read) => {
            return_if_needed(connection, &Miss::unavailable(UNCONFIRMED)).await;
        }
        // The proxy may have to disconnect a worker instead of replying, so it must know.
        Failure::Unknown if connection.batch.roles().all(may_block) => break_off(connection).await,
        Failure::Unknown => break_if_stamped(connection).await,
    }
}

/// Closes a lane without a farewell if its writes have stamps, and then never returns. The proxy
/// asks the group for the outcome that this node has not learnt.
pub(in crate::connection) async fn break_if_stamped(connection: &mut Connection) {
    let lane = &connection.state.lane;
    if lane.is_remote() || lane.has_repeated {
        break_off(connection).await;
    }
}

/// Closes a lane without a farewell, which says that the outcome is unknown. It never returns.
async fn break_off(connection: &mut Connection) {
    let _ = connection.send().await;
    connection.close().await;
}

/// Sends the finished replies and a farewell with `reason`, and closes. It never returns.
pub(in crate::connection) async fn end(connection: &mut Connection, reason: &Miss) {
    assert!(connection.state.is_proxied, "only a proxy understands a farewell");
    connection.output.extend(farewell(reason));
    connection.depart().await;
}
