//! Sends `FUNCTION` to the executors of the groups that this node serves.
//!
//! Each group has its own copy of the libraries. As in Redis Cluster, a client sends a change to
//! every node that has slots, and the node passes it to all groups that it leads. A group receives
//! the libraries of another when its first slots move to it from there.

use std::sync::Arc;

use strandline_redis::commands::functions;
use strandline_redis::resp::Args;
use strandline_redis::state::budget::Budget;

use super::{encode_failure, everywhere, lanes};
use crate::connection::Connection;
use crate::connection::admission::READ_ONLY;
use crate::core::Store;
use crate::core::routing::{Miss, NO_REPLICA};
use crate::proxy::{combine_function_replies, encode_error};

const NO_SLOTS: &str =
    "ERR this node has no slots; it will receive the libraries together with its first slots";

/// Executes a subcommand that needs the executor in `stores`, and returns the reply.
pub(super) async fn manage_functions(
    connection: &mut Connection,
    mut stores: Vec<Arc<Store>>,
    args: Args<'_>,
) -> Vec<u8> {
    let is_change = functions::is_change(args);
    let route = &connection.state.route;
    let refusal = if !route.is_sharded() {
        stores.is_empty().then(|| Miss::unavailable(NO_REPLICA))
    } else if is_change && stores.iter().any(|store| !store.is_leader()) {
        Some(Miss::denied(READ_ONLY))
    } else {
        route.check_all(&connection.server, is_change).err()
    };
    if let Some(miss) = refusal {
        lanes::return_if_needed(connection, &miss).await;
        return encode_error(&miss.text);
    }
    if stores.is_empty() {
        return manage_without_slots(connection, args);
    }

    if !is_change {
        stores.truncate(1);
    }
    let mut replies = Vec::new();
    for store in stores {
        replies.push(everywhere::execute_unsealed(connection, store, args).await);
    }
    combine_function_replies(replies)
}

fn manage_without_slots(connection: &Connection, args: Args<'_>) -> Vec<u8> {
    connection.encode_reply(|reply| {
        if !functions::is_change(args) {
            functions::inspect(None, &Budget::default(), args, reply)
                .unwrap_or_else(|failure| reply.raw(&encode_failure(&connection.server, failure)))
        } else if args.is(1, "flush") || args.is(1, "restore") {
            // `redis-cli --cluster add-node` restores the libraries of the cluster on a new node.
            reply.ok()
        } else {
            reply.error(NO_SLOTS)
        }
    })
}
