//! The two ways in which the servers of a cluster talk to each other.
//!
//! | | carries | after a loss |
//! |---|---|---|
//! | a [`call()`] | one typed [`Request`] and its response | the caller gets an error |
//! | a [`Stream`] | messages in both directions, in order | it ends on both nodes |
//!
//! Repeating a request is up to the caller, under the policy of [`Retry`]. See
//! `docs/format/peer-protocol.md` for the encoding.

mod call;
mod retry;
mod service;
mod stream;

pub(crate) use call::{
    Answers, Bytes, Json, Request, call, call_behind, call_within, encode, notify, requests, serve,
    serve_async,
};
pub(crate) use retry::Retry;
pub(crate) use service::Service;
pub(crate) use stream::{Purpose, Stream, Streams};

use std::time::Duration;

use strandline_node::{Node, NodeId};
use strandline_replication::cluster::Health;
use tokio::time::sleep;

/// How long a command waits for the other nodes. A frozen node is suspected by then.
pub(crate) const ANSWER_MAX: Duration = Duration::from_secs(2);
/// The interval at which a task that waits for another node looks at that node's health.
pub(crate) const HEALTH_INTERVAL: Duration = Duration::from_millis(50);

/// Waits until `peer` does not seem to run.
pub(crate) async fn until_suspected(node: &Node, peer: NodeId) {
    let is_heard = || {
        let liveness = node.liveness();
        liveness.health(peer) == Health::Up && !liveness.suspected.contains(&peer)
    };
    while peer == node.id() || is_heard() {
        sleep(HEALTH_INTERVAL).await;
    }
}

/// Waits for `work`, but gives up if `peer` is suspected once `patience` has passed.
pub(crate) async fn while_up<T>(
    node: &Node,
    peer: NodeId,
    patience: Duration,
    work: impl Future<Output = Option<T>>,
) -> Option<T> {
    let is_gone = async {
        sleep(patience).await;
        until_suspected(node, peer).await;
    };

    tokio::select! {
        biased;
        result = work => result,
        () = is_gone => None,
    }
}
