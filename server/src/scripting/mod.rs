//! Lua scripts: `EVAL`, `EVALSHA`, their read-only forms, and `SCRIPT`.
//!
//! Scripts run on one thread per group, on the node that the client is connected to, outside the state machine.
//! Only their write commands are logged and replicated, so a script that loops or exhausts its memory
//! cannot harm a replica.
//!
//! ```text
//! connections --Request--> runner: confirm that this node's state is current
//!                                  execute the waiting requests back to back, as one trial
//!                                  propose their writes as one guarded transaction
//!             <--Response--        reply once it is applied; start again if a guard failed
//! ```

#[cfg(feature = "lua")]
mod cache;
#[cfg(feature = "lua")]
mod execute;
#[cfg(feature = "lua")]
mod runner;

use std::sync::Arc;

use strandline_node::LogId;
use strandline_redis::acl::User;
use strandline_redis::resp::{Protocol, Reply};
use strandline_redis::session::{OwnedArgs, Transaction};

use crate::runtime::store::Store;

#[cfg(feature = "lua")]
pub use runner::{Scripts, run};

/// One scripting command, or a transaction that contains one.
#[derive(Debug)]
pub struct Request {
    /// The store to execute in. Only `SCRIPT` works without one.
    pub store: Option<Arc<Store>>,
    /// The commands, each with the number of its database.
    pub commands: Vec<(usize, OwnedArgs)>,
    /// Whether this is a transaction, whose reply is an array.
    pub is_transaction: bool,
    /// The guards of the transaction's watched keys, if there are any.
    pub watches: Option<Transaction>,
    /// The protocol of the reply.
    pub protocol: Protocol,
    /// The user whose permissions apply to the commands that scripts call.
    pub user: Option<Arc<User>>,
}

/// The outcome of a [`Request`].
#[derive(Debug)]
pub struct Response {
    /// The encoded reply.
    pub reply: Vec<u8>,
    /// The entry that holds the request's writes, or the default if it made none.
    pub last_write: LogId,
}

impl Response {
    /// A response with an error reply.
    pub fn error(text: &str) -> Self {
        let mut reply = Vec::new();
        Reply::new(&mut reply, Protocol::Resp2).error(text);
        Self { reply, last_write: LogId::default() }
    }
}

/// A server that is built without Lua has no scripts.
#[cfg(not(feature = "lua"))]
#[derive(Debug, Default)]
pub struct Scripts {}

#[cfg(not(feature = "lua"))]
impl Scripts {
    /// Does nothing, because there are no script threads.
    pub fn release(&self, _: strandline_node::GroupId) {}

    /// Returns the number of scripts in the cache.
    pub fn cached_count(&self) -> usize {
        0
    }
}

/// Refuses the first request, because this server is built without Lua.
#[cfg(not(feature = "lua"))]
pub async fn run(_: &Arc<crate::runtime::server::Server>, _: &[Arc<Request>]) -> Vec<Response> {
    let text = "ERR scripts are not available: this server was built without the feature 'lua'";
    vec![Response::error(text)]
}
