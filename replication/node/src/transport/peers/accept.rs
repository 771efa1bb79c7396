//! Accepts peer connections, limits pending handshakes, and keeps one connection for each
//! stripe of a node.
//!
//! A connection is *pending* until it has authenticated. It then becomes either a call, which is
//! answered and closed, or a link, whose frames are received on the thread of its stripe.
//!
//! A *call* is one request with its answer, and a *link* is a lasting connection. A peer can have
//! up to four links to this node, its *stripes*. The transport's accept loop spawns `answer` for
//! each connection. A node without a cluster has no transport yet, and runs `answer_calls` instead.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::convert::Infallible;
use std::net::IpAddr;
use std::sync::{Arc, Mutex};

use strandline_replication::group::NodeId;
use tokio::task::{AbortHandle, JoinHandle};

use super::delivery::Delivery;
use super::failures::{FailureLog, Subject};
use super::{Direction, EXHAUSTED_PAUSE, LinkId, PeerEvent, Security, Transport, pass_on_panic};
use crate::platform::net::{Port, TcpStream};
use crate::platform::task;
use crate::sync::lock;
use crate::transport::calls::{self, Greeter};
use crate::transport::link::{self, Identity, Link};
use crate::transport::{Frame, NO_NODE};

/// The most pending handshakes. A new connection closes the oldest one of the address that has the
/// most, so a flood from one machine does not interrupt the handshake of a node on another.
pub(super) const UNAUTHENTICATED_MAX: usize = 64;

/// The accepted connections.
#[derive(Debug, Default)]
pub(super) struct Incoming(Mutex<Connections>);

/// The tasks of all accepted connections, whether they are links or calls.
#[derive(Debug, Default)]
struct Connections {
    last_number: u64,
    /// By connection number, so the first is the oldest, with the remote address.
    unauthenticated: BTreeMap<u64, (IpAddr, AbortHandle)>,
    /// By peer and stripe, with the connection number.
    authenticated: BTreeMap<LinkId, (u64, AbortHandle)>,
}

impl Connections {
    /// Closes the oldest pending handshake of the address that has the most.
    fn evict(&mut self) {
        let mut counts: BTreeMap<IpAddr, usize> = BTreeMap::new();
        for (address, _) in self.unauthenticated.values() {
            *counts.entry(*address).or_default() += 1;
        }

        let pending = self.unauthenticated.iter();
        let ranked = pending.map(|(number, (address, _))| (Reverse(counts[address]), *number));
        let evicted = ranked.min().and_then(|(_, number)| self.unauthenticated.remove(&number));
        if let Some((_, task)) = evicted {
            task.abort();
        }
    }
}

impl Incoming {
    /// Registers a connection that has not authenticated yet. `start` gets its number, and spawns
    /// its task.
    pub(super) fn admit(&self, address: IpAddr, start: impl FnOnce(u64) -> AbortHandle) {
        let mut connections = lock(&self.0);
        if connections.unauthenticated.len() >= UNAUTHENTICATED_MAX {
            connections.evict();
        }

        connections.last_number += 1;
        let number = connections.last_number;
        connections.unauthenticated.insert(number, (address, start(number)));
        assert!(connections.unauthenticated.len() <= UNAUTHENTICATED_MAX, "eviction makes room");
    }

    /// Records that a connection has authenticated, and calls `start` to receive on it. The older
    /// connection of that stripe is closed first. A long frame of it that is still being decoded,
    /// and the frames behind that one, may be delivered after those of the new connection.
    fn prove<T>(
        &self,
        number: u64,
        link_id: LinkId,
        start: impl FnOnce() -> JoinHandle<T>,
    ) -> JoinHandle<T> {
        let mut connections = lock(&self.0);
        // An evicted connection's task was aborted, so it cannot get here.
        connections.unauthenticated.remove(&number).expect("every caller is admitted first");
        if let Some((_, older)) = connections.authenticated.remove(&link_id) {
            older.abort();
        }

        let task = start();
        connections.authenticated.insert(link_id, (number, task.abort_handle()));
        task
    }

    /// Closes the connections from nodes that have been removed.
    pub(super) fn dismiss(&self, is_gone: impl Fn(NodeId) -> bool) {
        lock(&self.0).authenticated.retain(|(peer, _), (_, task)| {
            let is_kept = !is_gone(*peer);
            if !is_kept {
                task.abort();
            }
            is_kept
        });
    }

    /// Forgets a connection that has ended.
    fn forget(&self, number: u64) {
        let mut connections = lock(&self.0);
        connections.unauthenticated.remove(&number);
        connections.authenticated.retain(|_, (other, _)| *other != number);
    }
}

/// Reports the end of a peer's connection when it is dropped.
struct Ended(Arc<Transport>, LinkId);

impl Ended {
    /// Passes a frame of the connection to the inbox.
    fn deliver(&self, frame: Frame) {
        let Ended(shared, (peer, _)) = self;
        (shared.inbox)(*peer, PeerEvent::Frame(frame));
    }
}

impl Drop for Ended {
    fn drop(&mut self) {
        self.0.has_ended(self.1, Direction::From);
    }
}

/// Authenticates a connection, and passes its frames to the inbox until it ends.
pub(super) async fn answer(
    shared: Arc<Transport>,
    incoming: Arc<Incoming>,
    number: u64,
    stream: TcpStream,
) {
    let mut caller = None;
    let greeter = shared.greeter.clone();
    let ended = match accept_link(stream, &shared.identity, greeter, &mut caller).await {
        Ok(None) => None,
        Ok(Some(link)) => {
            let link_id = (link.peer, link.stripe);
            if link.stripe.is_first() {
                shared.datagrams.accept_from(link.peer, link.session.clone());
            }
            shared.failures.clear(Subject::From(Some(link.peer)));

            let runtime = shared.threads.runtime(link.stripe);
            // The guard also runs if the task is aborted in favour of a newer connection.
            let ended = Ended(shared.clone(), link_id);
            let start = || runtime.spawn(receive(link, ended));
            pass_on_panic(incoming.prove(number, link_id, start).await)
        }
        Err(error) => Some(error),
    };

    incoming.forget(number);
    if let Some(error) = ended {
        shared.failures.report(Subject::From(caller), &error);
    }
}

/// Runs on the thread of the link's stripe, until the connection ends.
async fn receive(mut link: Link, ended: Ended) -> link::Error {
    if !link.stripe.is_first()
        && let Err(error) = link.move_to_this_thread()
    {
        return error;
    }

    let shared = ended.0.clone();
    let peer = link.peer;
    let on_congestion = move || (shared.inbox)(peer, PeerEvent::Congested);

    // The callback owns `ended`, so the end of the connection is reported only after its last frame
    // has been delivered.
    let delivery = Delivery::new(move |frame| ended.deliver(frame));
    link.receive_into(|frame| delivery.push(frame), on_congestion).await
}

/// Performs the handshake, and returns the link unless the connection was a call. A call counts as
/// a pending handshake until it has been answered.
async fn accept_link(
    stream: TcpStream,
    identity: &Identity,
    greeter: Arc<dyn Greeter>,
    caller: &mut Option<NodeId>,
) -> link::Result<Option<Link>> {
    let local = calls::local_ip(&stream)?;
    let remote = stream.peer_addr().map_err(link::io_error("set up the connection"))?;
    let link = Link::accept(stream, identity, caller).await.inspect_err(|error| {
        // Count the failure, but do not delay the answer. Unlike a wrong secret, a missing
        // credential or an invalid certificate is not a guess.
        if error.lacks_credential() {
            identity.security.logins.fail("peer", remote.ip());
        }
    })?;
    if link.is_call {
        calls::serve(link, local, greeter).await.map(|()| None)
    } else {
        Ok(Some(link))
    }
}

/// Answers calls for a node that has no cluster, and so no links. It ends only with an error.
pub(crate) async fn answer_calls(
    listener: Port,
    security: Security,
    greeter: Arc<dyn Greeter>,
) -> std::io::Result<Infallible> {
    let listener = listener.attach()?;

    let identity = Identity::without_cluster(NO_NODE, security);
    let state = Arc::new((identity, Incoming::default(), FailureLog::default()));
    loop {
        let Ok((stream, remote)) = listener.accept().await else {
            tokio::time::sleep(EXHAUSTED_PAUSE).await;
            continue;
        };

        let shared = state.clone();
        let greeter = greeter.clone();
        let answer = move |number| async move {
            let (identity, incoming, failures) = &*shared;
            if let Err(error) = accept_link(stream, identity, greeter, &mut None).await {
                failures.report(Subject::From(None), &error);
            }
            incoming.forget(number);
        };
        state.1.admit(remote.ip(), |number| task::spawn(answer(number)).abort_handle());
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::transport::Stripe;

    /// Registers a connection whose task runs until it is aborted.
    fn connect_from(incoming: &Incoming, host: u8) -> (u64, JoinHandle<()>) {
        let task = tokio::spawn(std::future::pending());
        incoming.admit(IpAddr::from([10, 0, 0, host]), |_| task.abort_handle());
        (lock(&incoming.0).last_number, task)
    }

    fn connect(incoming: &Incoming) -> (u64, JoinHandle<()>) {
        connect_from(incoming, 1)
    }

    /// Authenticates a connection, and returns the task that receives on it.
    fn prove(incoming: &Incoming, number: u64, node: u64, stripe: u8) -> JoinHandle<()> {
        let link_id = (NodeId(node), Stripe::new(stripe, 2).unwrap());
        incoming.prove(number, link_id, || tokio::spawn(std::future::pending()))
    }

    #[tokio::test]
    async fn the_oldest_pending_handshake_is_evicted() {
        let incoming = Incoming::default();
        let mut connections: Vec<_> =
            (0..=UNAUTHENTICATED_MAX).map(|_| connect(&incoming)).collect();
        let (_, first) = connections.remove(0);
        assert!(first.await.unwrap_err().is_cancelled());
        assert_eq!(lock(&incoming.0).unauthenticated.len(), UNAUTHENTICATED_MAX);
        // Authenticated and closed connections no longer count towards the limit.
        drop(prove(&incoming, connections[0].0, 1, 0));
        incoming.forget(connections[1].0);
        let more = [connect(&incoming), connect(&incoming)];
        tokio::task::yield_now().await;
        assert!(connections.iter().chain(&more).all(|(_, task)| !task.is_finished()));
    }

    #[tokio::test]
    async fn a_flood_does_not_evict_the_handshake_from_another_address() {
        let incoming = Incoming::default();
        let (number, _) = connect_from(&incoming, 2);
        for _ in 0..2 * UNAUTHENTICATED_MAX {
            connect(&incoming);
        }
        assert_eq!(lock(&incoming.0).unauthenticated.len(), UNAUTHENTICATED_MAX);
        assert!(lock(&incoming.0).unauthenticated.contains_key(&number));
    }

    #[tokio::test]
    async fn a_newer_connection_from_a_node_replaces_the_older_one_of_its_stripe() {
        let incoming = Incoming::default();
        let [older, newer, other] = std::array::from_fn(|_| connect(&incoming).0);
        let older_task = prove(&incoming, older, 1, 0);
        let other_task = prove(&incoming, other, 1, 1);
        let newer_task = prove(&incoming, newer, 1, 0);
        assert!(older_task.await.unwrap_err().is_cancelled());
        // Cleaning up the older connection must not remove the newer one.
        incoming.forget(older);
        assert_eq!(lock(&incoming.0).authenticated.len(), 2);
        assert!(!newer_task.is_finished() && !other_task.is_finished());
    }
}
