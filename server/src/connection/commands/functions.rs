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
use crate::proxy::{
    ALL_LIBRARIES, changed_library, combine_function_replies, confirm_libraries, encode_error,
};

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
    for store in &stores {
        replies.push(everywhere::execute_unsealed(connection, store.clone(), args).await);
    }
    let reply = combine_function_replies(replies);
    let Some(library) = changed_library(args, &reply).filter(|_| stores.len() > 1) else {
        return reply;
    };

    let mut digests = Vec::new();
    for store in &stores {
        digests.push(digest_of(connection, store, library).await.ok());
    }
    confirm_libraries(reply, digests.into_iter().collect())
}

/// Returns a reply that is the same in two groups only if they have the same code for `library`,
/// or both lack it.
pub(super) async fn digest_of(
    connection: &mut Connection,
    store: &Arc<Store>,
    library: &[u8],
) -> Result<Vec<u8>, Miss> {
    connection.enter(store.clone(), None);
    connection.confirm_read().await?;

    let all = functions::libraries(&store.view())
        .map_err(|failure| Miss::denied(connection.server.error_of(failure).to_string()))?;
    let wanted =
        all.iter().filter(|(name, _)| library == ALL_LIBRARIES || library == name.as_bytes());
    let digests: String = wanted.map(|(_, functions)| functions[0].digest.as_str()).collect();
    Ok(connection.encode_reply(|reply| reply.bulk(digests.as_bytes())))
}

fn manage_without_slots(connection: &Connection, args: Args<'_>) -> Vec<u8> {
    connection.encode_reply(|reply| {
        if !functions::is_change(args) {
            functions::inspect(None, &Budget::default(), args, reply)
                .unwrap_or_else(|failure| reply.raw(&encode_failure(&connection.server, failure)))
        } else if args.is(1, "flush") || args.is(1, "restore") {
            // `redis-cli --cluster add-node` restores the libraries of the cluster on a new node.
            if args.is(1, "restore") {
                tracing::warn!(
                    "FUNCTION RESTORE has no effect on a node without slots; it will receive the \
                     cluster's libraries together with its first slots"
                );
            }
            reply.ok()
        } else {
            reply.error(NO_SLOTS)
        }
    })
}
