//! Brings the commands of the other nodes to a client that has run `MONITOR`.
//!
//! Each other node queues its lines for that client as for a monitor of its own, with the same
//! limit, and the client's node polls them. The client is disconnected as soon as it may have
//! missed a line: if a queue overflows, a poll fails, or a further node comes up.

use std::collections::BTreeMap;
use std::future::poll_fn;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures_util::future::select_all;
use serde::{Deserialize, Serialize};
use strandline_node::platform::clock::{Instant, Randomness};
use strandline_node::{Node, NodeId};
use strandline_redis::clients::{Broker, Subscriber};
use strandline_redis::resp::{Args, Protocol, Reply};
use tokio::time::{sleep, timeout};

use super::{Answer, Answers, ask, encode, notify};
use crate::clients::state::{Task, pubsub};
use crate::clients::{Context, Result, coded_error};
use crate::core::Core;
use crate::core::routing::peers::running_peers;
use crate::sync::lock;

/// A poll is answered after this long even if there is no line.
const POLL_WAIT: Duration = Duration::from_millis(500);
/// A poll has failed after this long, and a queue that nobody has polled for as long is dropped.
const IDLE_MAX: Duration = Duration::from_secs(5);
/// An answer ends with the line that takes it beyond this many bytes.
const BATCH_LEN_MAX: usize = 1 << 20;

#[derive(Debug, Serialize, Deserialize)]
pub(super) enum Request {
    /// Starts to queue the lines of a database under a random token.
    Open { token: u64, database: String },
    /// Asks for the lines of this token, encoded as replies.
    Poll(u64),
    /// Drops the queue of this token.
    Close(u64),
}

/// The queue for a monitor on another node.
struct Outlet {
    subscriber: Subscriber,
    polled: Instant,
}

/// The queues for the monitors on other nodes, by their tokens.
#[derive(Default)]
pub(super) struct Outlets(Mutex<BTreeMap<u64, Outlet>>);

impl Outlets {
    pub(super) fn start(node: &Node) -> Arc<Self> {
        let outlets = Arc::<Self>::default();
        let swept = outlets.clone();
        node.spawn(async move {
            loop {
                sleep(IDLE_MAX).await;
                lock(&swept.0).retain(|_, outlet| outlet.polled.elapsed() < IDLE_MAX);
            }
        });
        outlets
    }

    pub(super) async fn answer(&self, core: &Core, request: Request) -> Answer {
        match request {
            Request::Open { token, database } => {
                let subscriber = Subscriber::new(core.broker_of(&database), token);
                subscriber.set_monitor(true);
                lock(&self.0).insert(token, Outlet { subscriber, polled: Instant::now() });
            }
            Request::Poll(token) => return self.poll(token).await,
            Request::Close(token) => drop(lock(&self.0).remove(&token)),
        }
        Ok(Vec::new())
    }

    async fn poll(&self, token: u64) -> Answer {
        let ready = poll_fn(|context| match lock(&self.0).get(&token) {
            Some(outlet) => outlet.subscriber.poll_ready(context),
            None => std::task::Poll::Ready(()),
        });
        let _ = timeout(POLL_WAIT, ready).await;

        let mut outlets = lock(&self.0);
        let outlet = outlets.get_mut(&token).filter(|outlet| !outlet.subscriber.has_overflowed());
        let outlet = outlet.ok_or("the monitor has missed lines")?;
        outlet.polled = Instant::now();

        let mut lines = Vec::new();
        outlet.subscriber.take(&mut Reply::new(&mut lines, Protocol::Resp2), BATCH_LEN_MAX);
        drop(outlets);
        Ok(encode(&lines))
    }
}

/// The queues of one monitor on the other nodes. Dropping this closes them.
struct Feed {
    core: Arc<Core>,
    peers: Vec<NodeId>,
    token: u64,
}

impl Drop for Feed {
    fn drop(&mut self) {
        notify(&self.core, &self.peers, &super::Request::Monitors(Request::Close(self.token)));
    }
}

impl Feed {
    /// Passes the lines of all nodes to the client `id`, and cuts it off when some may be missing.
    async fn run(self, broker: Arc<Broker>, id: u64) {
        let followers = self.peers.iter().map(|peer| Box::pin(self.follow(*peer, &broker, id)));
        let failed = async {
            if self.peers.is_empty() {
                return std::future::pending().await;
            }
            select_all(followers).await;
        };
        let outgrown = async {
            while running_peers(&self.core).iter().all(|peer| self.peers.contains(peer)) {
                sleep(POLL_WAIT).await;
            }
        };

        tokio::select! {
            () = failed => {}
            () = outgrown => {}
        }
        broker.cut_off_monitor(id);
    }

    async fn follow(&self, peer: NodeId, broker: &Broker, id: u64) {
        let request = super::Request::Monitors(Request::Poll(self.token));
        while let Some(lines) = ask::<Vec<u8>>(&self.core, peer, &request, IDLE_MAX).await {
            if !lines.is_empty() {
                broker.send_to_monitor(id, &lines);
            }
        }
    }
}

/// `MONITOR` on all nodes.
pub(crate) async fn monitor(
    context: &mut Context<'_>,
    args: Args<'_>,
    reply: &mut Reply<'_>,
) -> Result {
    if context.state.session.is_monitor {
        return pubsub::monitor(context, args, reply);
    }

    // The highest bit keeps the token apart from the ids of clients.
    let token = Randomness::new().draw() | 1 << 63;
    let core = context.core;
    let feed = Feed { core: core.clone(), peers: running_peers(core), token };
    let database = context.state.route.database().to_owned();
    let open = super::Request::Monitors(Request::Open { token, database });
    if let Some(peer) = Answers::<()>::of(core, feed.peers.clone(), &open).await.silent {
        return Err(coded_error(format!("TRYAGAIN node {peer} does not report its commands")));
    }

    let broker = context.state.route.broker(core).clone();
    let next = pubsub::monitor(context, args, reply)?;
    context.state.session.monitor_feed = Some(Task::spawn(feed.run(broker, context.client.id)));
    Ok(next)
}
