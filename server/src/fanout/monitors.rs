//! Brings the commands of the other nodes to a client that has run `MONITOR`.
//!
//! Each other node queues its lines for that client as for a monitor of its own, with the same
//! limit, and sends them in a stream. The client is disconnected as soon as it may have missed a
//! line: if a queue overflows, a stream ends, or a further node comes up.

use std::future::poll_fn;
use std::sync::Arc;
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use serde::{Deserialize, Serialize};
use strandline_node::platform::clock::Randomness;
use strandline_node::{Node, NodeId};
use strandline_redis::clients::{Broker, Subscriber};
use strandline_redis::resp::{Args, Protocol, Reply};
use strandline_replication::cluster::Health;
use tokio::time::sleep;

use crate::clients::pubsub;
use crate::clients::state::Task;
use crate::clients::{Context, Result, coded_error};
use crate::core::Core;
use crate::peers::{ANSWER_MAX, Answers, Purpose, Service, Stream, while_up};

/// The interval at which a monitor looks for further nodes.
const CHECK_INTERVAL: Duration = Duration::from_millis(500);
/// A message ends with the line that takes it beyond this many bytes.
const BATCH_LEN_MAX: usize = 1 << 20;

/// Each message has lines of this database, encoded as replies.
#[derive(Serialize, Deserialize)]
struct MonitorFeed {
    database: String,
}

impl Purpose for MonitorFeed {
    const SERVICE: Service = Service::MonitorFeed;
}

pub(super) fn attach(core: &Arc<Core>, node: &Node) {
    core.streams.accept(node, core, |core, stream, MonitorFeed { database }| {
        // The highest bit keeps the id apart from those of clients.
        let id = Randomness::new().draw() | 1 << 63;
        let subscriber = Subscriber::new(core.broker_of(&database), id);
        subscriber.set_monitor(true);
        Some(send_lines(subscriber, stream))
    });
}

async fn send_lines(mut subscriber: Subscriber, stream: Stream) -> Option<()> {
    loop {
        stream.while_open(poll_fn(|context| subscriber.poll_ready(context))).await?;
        if subscriber.has_overflowed() {
            return None;
        }

        let mut lines = Vec::new();
        subscriber.take(&mut Reply::new(&mut lines, Protocol::Resp2), BATCH_LEN_MAX);
        stream.send(lines).await?;
    }
}

/// Returns the other nodes that may be serving clients, even if this one does not hear them.
fn serving_peers(core: &Core) -> Vec<NodeId> {
    let own = core.node().map(Node::id);
    let routing = core.routing();
    let peers = routing.map().into_iter().flat_map(|map| map.nodes.keys().copied());
    peers.filter(|id| Some(*id) != own && routing.liveness().health(*id) != Health::Down).collect()
}

/// Passes the lines of all nodes to the client `id`, and cuts it off when some may be missing.
async fn follow(core: Arc<Core>, streams: Vec<Stream>, broker: Arc<Broker>, id: u64) {
    let pass_on = async |stream: &Stream| {
        while let Some(lines) = stream.receive().await {
            broker.send_to_monitor(id, &lines);
        }
    };
    let mut followers: FuturesUnordered<_> = streams.iter().map(pass_on).collect();

    let is_followed = |peer: &NodeId| streams.iter().any(|stream| stream.peer() == *peer);
    let outgrown = async {
        while serving_peers(&core).iter().all(is_followed) {
            sleep(CHECK_INTERVAL).await;
        }
    };

    tokio::select! {
        biased;
        Some(()) = followers.next() => {}
        () = outgrown => {}
    }
    broker.cut_off_monitor(id);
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

    let core = context.core;
    let database = context.state.route.database();
    let open = |peer| async move {
        let node = core.node()?;
        let feed = MonitorFeed { database: database.to_owned() };
        while_up(node, peer, ANSWER_MAX, core.streams.open(node, peer, feed)).await
    };
    let streams = Answers::gather(serving_peers(core), open).await;
    if let Some(peer) = streams.silent {
        return Err(coded_error(format!("TRYAGAIN node {peer} does not report its commands")));
    }

    let broker = context.state.route.broker(core).clone();
    let next = pubsub::monitor(context, args, reply)?;
    let following = follow(core.clone(), streams.into_values(), broker, context.client.id);
    context.state.session.monitor_feed = Some(Task::spawn(following));
    Ok(next)
}
