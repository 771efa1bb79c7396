//! Changes the replicated users for `ACL SETUSER` and `ACL DELUSER`.

use strandline_redis::session::OwnedArgs;
use strandline_replication::cluster::DEFAULT_DATABASE;

use super::error_text;
use crate::cluster::commands;
use crate::connection::Connection;
use crate::core::routing::NO_REPLICA;

/// Changes the replicated users with a request of `ACL`, and appends the reply.
pub(in crate::connection) async fn change_users(
    connection: &mut Connection,
    opcode: u16,
    arguments: &[String],
) {
    if connection.server.is_sharded(DEFAULT_DATABASE) {
        let args = OwnedArgs::new(
            [""].into_iter()
                .chain(arguments.iter().map(|argument| &argument[..]))
                .map(str::as_bytes),
        );
        return match commands::change_users(&connection.server, opcode, args.args()).await {
            Ok(reply) => {
                if !reply.starts_with(b"-") {
                    connection.state.login.mark_verified();
                }
                connection.output.extend_from_slice(&reply);
            }
            Err(failure) => connection.answer_error(&error_text(&connection.server, failure)),
        };
    }

    let Some(store) = connection.server.main_store() else {
        return connection.answer_error(NO_REPLICA);
    };
    connection.enter(store, None);
    let arguments: Vec<_> = arguments.iter().map(String::as_bytes).collect();
    let (reply, _) = connection.execute_built(opcode, &arguments).await;
    connection.output.extend_from_slice(&reply);

    // The leader can reply before this node has applied the change. Wait for that, so a revoked
    // permission is already gone here. A failure does not undo the change.
    if connection.confirm_read().await.is_ok() && !reply.starts_with(b"-") {
        connection.state.login.mark_verified();
    }
    connection.state.route.begin(&connection.server);
}
