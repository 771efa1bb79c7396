//! Answering those who call: who may wait how long to say who he is, and one link for each node.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use strandline_replication::group::NodeId;
use tokio::net::TcpStream;
use tokio::task::AbortHandle;

use super::failures::Subject;
use super::{Direction, Inbox, Shared};
use crate::transport::link::Link;

/// How many callers may not have proven yet who they are. When one more comes, the one who has waited
/// longest goes: a node proves itself within milliseconds, who only holds places does not.
pub(super) const UNAUTHENTICATED_MAX: usize = 64;

/// Those who have called and are connected.
#[derive(Debug, Default)]
pub(super) struct Incoming {
    /// Numbers given out.
    count: AtomicU64,
    calls: Mutex<Calls>,
}

#[derive(Debug, Default)]
struct Calls {
    /// By number, so the first has waited longest. Invariant: `UNPROVEN_MAX` at the most.
    unauthenticated: BTreeMap<u64, AbortHandle>,
    /// By the node that they are from.
    authenticated: BTreeMap<NodeId, (u64, AbortHandle)>,
}

impl Incoming {
    /// A number for a call.
    pub(super) fn number(&self) -> u64 {
        self.count.fetch_add(1, Ordering::Relaxed)
    }

    /// Somebody has called, and nobody knows who it is.
    pub(super) fn admit(&self, number: u64, task: AbortHandle) {
        let mut calls = self.lock();
        if calls.unauthenticated.len() >= UNAUTHENTICATED_MAX
            && let Some((_, longest)) = calls.unauthenticated.pop_first()
        {
            longest.abort();
        }
        calls.unauthenticated.insert(number, task);
    }

    /// The caller has proven to be this node. An older link from it ends.
    fn prove(&self, number: u64, peer: NodeId) {
        let mut calls = self.lock();
        // Who was sent away does not run any more, and so does not come here.
        let task = calls.unauthenticated.remove(&number).expect("every caller is admitted first");
        if let Some((_, older)) = calls.authenticated.insert(peer, (number, task)) {
            older.abort();
        }
    }

    /// Ends the links from nodes that are not to call any more.
    pub(super) fn dismiss(&self, is_gone: impl Fn(NodeId) -> bool) {
        self.lock().authenticated.retain(|peer, (_, task)| {
            let is_kept = !is_gone(*peer);
            if !is_kept {
                task.abort();
            }
            is_kept
        });
    }

    /// The call is over.
    fn forget(&self, number: u64) {
        let mut calls = self.lock();
        calls.unauthenticated.remove(&number);
        calls.authenticated.retain(|_, (other, _)| *other != number);
    }

    fn lock(&self) -> MutexGuard<'_, Calls> {
        self.calls.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Says so when the link from a node is dropped.
struct Ended<'a>(&'a Shared, NodeId);

impl Drop for Ended<'_> {
    fn drop(&mut self) {
        self.0.has_ended(self.1, Direction::From);
    }
}

/// Finds out who calls, and hands his frames to the inbox until the link ends.
pub(super) async fn answer(
    shared: Arc<Shared>,
    incoming: Arc<Incoming>,
    number: u64,
    stream: TcpStream,
    inbox: Inbox,
) {
    let mut caller = None;
    let error = match Link::accept(stream, &shared.identity, &mut caller).await {
        Ok(link) => {
            let peer = link.peer;
            incoming.prove(number, peer);
            shared.failures.clear(Subject::From(Some(peer)));
            // Also if a newer link takes its place, and this task is ended.
            let _ended = Ended(&shared, peer);
            link.receive_into(|frame| inbox(peer, frame)).await
        }
        Err(error) => error,
    };
    incoming.forget(number);
    shared.failures.report(Subject::From(caller), &error);
}

#[cfg(test)]
mod tests {
    use tokio::task::JoinHandle;

    use super::*;

    /// Calls that end only when they are ended.
    fn keep_connected(incoming: &Incoming) -> (u64, JoinHandle<()>) {
        let number = incoming.number();
        let task = tokio::spawn(std::future::pending());
        incoming.admit(number, task.abort_handle());
        (number, task)
    }

    fn in_runtime(test: impl Future<Output = ()>) {
        tokio::runtime::Builder::new_current_thread().build().unwrap().block_on(test);
    }

    #[test]
    fn who_has_waited_longest_makes_room() {
        in_runtime(async {
            let incoming = Incoming::default();
            let mut calls: Vec<_> =
                (0..=UNAUTHENTICATED_MAX).map(|_| keep_connected(&incoming)).collect();
            let (_, first) = calls.remove(0);
            assert!(first.await.unwrap_err().is_cancelled());
            assert_eq!(incoming.lock().unauthenticated.len(), UNAUTHENTICATED_MAX);
            // Who has proven himself, or has gone, takes no place any more.
            incoming.prove(calls[0].0, NodeId(1));
            incoming.forget(calls[1].0);
            let more = [keep_connected(&incoming), keep_connected(&incoming)];
            tokio::task::yield_now().await;
            assert!(calls.iter().chain(&more).all(|(_, task)| !task.is_finished()));
        });
    }

    #[test]
    fn of_two_links_from_one_node_the_newer_stays() {
        in_runtime(async {
            let incoming = Incoming::default();
            let [(older, older_task), (newer, newer_task), (other, other_task)] =
                std::array::from_fn(|_| keep_connected(&incoming));
            incoming.prove(older, NodeId(1));
            incoming.prove(other, NodeId(2));
            incoming.prove(newer, NodeId(1));
            assert!(older_task.await.unwrap_err().is_cancelled());
            // What is left of the older must not forget the newer.
            incoming.forget(older);
            assert_eq!(incoming.lock().authenticated.len(), 2);
            assert!(!newer_task.is_finished() && !other_task.is_finished());
        });
    }
}
