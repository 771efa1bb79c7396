//! Changes the replicated users for `ACL SETUSER` and `ACL DELUSER`.

use strandline_redis::clients::OwnedArgs;
use strandline_replication::cluster::DEFAULT_DATABASE;

use super::encode_failure;
use crate::cluster::commands;
use crate::connection::Connection;
use crate::core::routing::{NO_REPLICA, peers};

/// Changes the replicated users with a request of `ACL`, and appends the reply. That waits for the
/// other nodes, because one of them may execute the next command of a user who has lost a right.
pub(in crate::connection) async fn change_users(
    connection: &mut Connection,
    opcode: u16,
    arguments: &[String],
) {
    let arguments: Vec<_> = arguments.iter().map(String::as_bytes).collect();
    if connection.server.is_sharded(DEFAULT_DATABASE) {
        let args = OwnedArgs::new([&b""[..]].into_iter().chain(arguments));
        let changed = commands::change_users(&connection.server, opcode, args.args()).await;
        let reply = changed.unwrap_or_else(|failure| encode_failure(&connection.server, failure));
        if !reply.starts_with(b"-") {
            connection.state.login.mark_verified();
            peers::await_same_users(&connection.server).await;
        }
        return connection.output.extend_from_slice(&reply);
    }

    let Some(store) = connection.server.main_store() else {
        return connection.answer_error(NO_REPLICA);
    };
    connection.enter(store, None);
    let (reply, _) = connection.execute_built(opcode, &arguments).await;
    connection.output.extend_from_slice(&reply);

    // The leader can reply before this node has applied the change. Wait for that, so a revoked
    // permission is already gone here. A failure does not undo the change.
    if connection.confirm_read().await.is_ok() && !reply.starts_with(b"-") {
        connection.state.login.mark_verified();
        peers::await_same_users(&connection.server).await;
    }
    connection.state.route.begin(&connection.server);
}
