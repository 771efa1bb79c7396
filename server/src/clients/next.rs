//! The work that a command leaves to its connection after the command's handler has returned.
//!
//! A handler never waits. If its reply depends on another node or on the disk, it returns a future
//! with [`Next::reply_later`]. The other variants are for work that needs the connection itself.

use std::borrow::Cow;
use std::pin::Pin;
use std::time::Duration;

use strandline_redis::clients::OwnedArgs;
use strandline_redis::error::{CommandError, Failure};
use strandline_redis::resp::Reply;

use crate::clients::pubsub::feeds::Interest;
use crate::clients::takeover::Takeover;
use crate::config::Edit;

/// The result of a handler, or of a part of one.
pub(crate) type Result<T = Next, E = Failure> = std::result::Result<T, E>;

/// Returns an error reply with the general code `ERR`.
pub(crate) fn error(reason: impl std::fmt::Display) -> Failure {
    coded_error(format!("ERR {reason}"))
}

/// Returns an error reply whose text starts with its code.
pub(crate) fn coded_error(text: impl Into<Cow<'static, str>>) -> Failure {
    CommandError::Other(text.into()).into()
}

/// Writes the reply of a command that has waited.
pub(crate) type Answer = Box<dyn FnOnce(&mut Reply<'_>)>;

/// The arguments of `WAIT` or `WAITAOF`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Wait {
    /// The number of replicas to wait for.
    pub(crate) replicas: usize,
    /// For `WAITAOF`, whether to wait for the leader's disk too. `None` for `WAIT`.
    pub(crate) local: Option<bool>,
    /// The timeout, or 0 to wait forever.
    pub(crate) timeout_ms: u64,
}

impl Wait {
    /// Returns the timeout, if there is one.
    pub(crate) fn timeout(self) -> Option<Duration> {
        (self.timeout_ms > 0).then(|| Duration::from_millis(self.timeout_ms))
    }

    /// Returns the wait that remains after `waited`.
    pub(crate) fn after(self, waited: Duration) -> Wait {
        let waited_ms = u64::try_from(waited.as_millis()).unwrap_or(u64::MAX);
        let left_ms = self.timeout_ms.saturating_sub(waited_ms).max(1);
        Wait { timeout_ms: left_ms.min(self.timeout_ms), ..self }
    }
}

/// The connection's next action after a connection or administration command.
pub(crate) enum Next {
    /// Executes the next request.
    Continue,
    /// Executes the next request with a new view and the current time.
    Refresh,
    /// Sends the replies and closes the connection.
    Close,
    /// Stops the server, and closes the connection.
    Shutdown,
    /// Waits for the future, and writes its answer.
    Later(Pin<Box<dyn Future<Output = Answer>>>),
    /// Hands the socket to a stream, and closes the connection when that ends.
    Stream(Box<dyn Takeover>),
    /// Executes the open transaction.
    Exec,
    /// Executes a command that reads the connection's state while it waits for other nodes.
    Cluster(OwnedArgs),
    /// Executes a server command on all nodes, for a client of the forward port.
    AllNodes(OwnedArgs),
    /// Waits for the future before the reply, which has been written, is sent. The earlier writes
    /// of the pipeline may still be in the batch.
    Hold(Pin<Box<dyn Future<Output = ()>>>),
    /// Executes a command that concerns all groups that the node leads, or all nodes.
    Everywhere(OwnedArgs),
    /// Changes subscriptions once these feeds have delivered the earlier messages.
    Subscribe(OwnedArgs, Box<Interest>),
    /// Passes a pause of this many milliseconds, or its end, to the other nodes, and replies.
    Pause(u64),
    /// Waits until enough replicas have the client's writes, and replies with their number.
    Replicas(Wait),
    /// Saves a change of this server's own settings, and sends the reply.
    SaveConfig(Edit),
    /// Changes the replicated users or settings with this request, and sends the reply. If that
    /// succeeds, it also applies the changes in `own` to this node's settings.
    Propose { opcode: u16, arguments: Vec<String>, own: Vec<(String, String)> },
}

impl Next {
    /// Waits for `result`, and then replies with its value or its error. The future starts when the
    /// connection has sent the earlier replies, and is dropped if the client is killed.
    pub(crate) fn reply_later<T: 'static>(
        result: impl Future<Output = Result<T, String>> + 'static,
        write: fn(&mut Reply<'_>, T),
    ) -> Next {
        Next::Later(Box::pin(async move {
            let result = result.await;
            let answer: Answer = Box::new(move |reply| match result {
                Ok(value) => write(reply, value),
                Err(text) => reply.error(&text),
            });
            answer
        }))
    }

    /// Like [`reply_later`](Self::reply_later), for a command that replies with `OK`.
    pub(crate) fn ok_later(result: impl Future<Output = Result<(), String>> + 'static) -> Next {
        Next::reply_later(result, |reply, ()| reply.ok())
    }
}
