//! Carries a [lane](super::lane) to another node.
//!
//! A tunnel is a [`Stream`] with a pipe in memory at each end. When it ends, the proxy repeats the
//! requests that have no reply.

use std::sync::{Arc, Weak};
use std::time::Duration;

use strandline_node::{Node, NodeId, service};
use strandline_replication::cluster::Health;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::sync::{Mutex, mpsc};
use tokio::time::sleep;

use super::lane::{Opening, farewell, leaving};
use crate::core::Core;
use crate::core::routing::Miss;
use crate::net::socket::{self, Pipe};
use crate::peers::{Purpose, Service, Stream};

/// The bounds of the size of one read from the pipe.
const READ_LEN_MIN: usize = 4 << 10;
const READ_LEN_MAX: usize = 64 << 10;
/// A node accepts no further tunnels while it has this many streams.
const TUNNELS_MAX: usize = 1 << 16;

/// The interval at which a tunnel checks the health of its peer.
const CHECK_INTERVAL: Duration = Duration::from_millis(500);
/// The interval at which a node that is about to be removed checks for running requests.
const DEPARTURE_INTERVAL: Duration = Duration::from_millis(5);

const TOO_MANY: &str = "TRYAGAIN the leader serves too many clients of other nodes";

impl Purpose for Opening {
    const SERVICE: Service = Service::Lane;
    const WINDOW_LEN: u64 = 256 << 10;
}

/// The tunnels of a node.
#[derive(Debug)]
pub(crate) struct Tunnels {
    /// The tunnels that peers have opened. [`TUNNELS_MAX`] bounds their number.
    arrived: mpsc::UnboundedSender<(Box<Opening>, Tunnel)>,
    arrivals: Mutex<mpsc::UnboundedReceiver<(Box<Opening>, Tunnel)>>,
    /// Each batch that is being forwarded holds a clone.
    batches: Arc<()>,
}

impl Default for Tunnels {
    fn default() -> Self {
        let (arrived, arrivals) = mpsc::unbounded_channel();
        Self { arrived, arrivals: arrivals.into(), batches: Arc::default() }
    }
}

impl Tunnels {
    /// Starts to accept the tunnels of other nodes.
    pub(crate) fn attach(self: &Arc<Self>, core: &Arc<Core>, node: &Node) {
        let departing = (Arc::downgrade(self), Arc::downgrade(core));
        node.serve(service::DEPARTURE, move |_, request| {
            depart(departing.0.clone(), departing.1.clone(), request == [1])
        });

        let arrived = self.arrived.clone();
        core.streams.accept(node, core, move |core, stream, opening| {
            let is_full = core.streams.count() > TUNNELS_MAX;
            let is_stopping = core.shutdown.is_asked();
            let node = core.node()?.clone();
            let arrived = arrived.clone();

            Some(async move {
                if is_full || is_stopping {
                    let miss = if is_full { Miss::unavailable(TOO_MANY) } else { leaving() };
                    return stream.send(farewell(&miss)).await;
                }
                arrived.send((Box::new(opening), Tunnel { node, stream })).ok()
            })
        });
    }

    /// Returns a guard that delays the removal of this node, which would end its tunnels.
    pub(super) fn delay_removal(&self) -> Arc<()> {
        self.batches.clone()
    }

    /// Waits for a tunnel that a peer has opened. The connection threads take turns.
    pub(crate) async fn accept(&self) -> (Box<Opening>, Tunnel) {
        self.arrivals.lock().await.recv().await.expect("the sender is never dropped")
    }
}

/// Makes the proxy's clients leave, and waits for the requests that they have begun. Without
/// `is_leaving`, it lets them in again.
async fn depart(
    tunnels: Weak<Tunnels>,
    core: Weak<Core>,
    is_leaving: bool,
) -> Result<Vec<u8>, String> {
    core.upgrade().ok_or("the server has stopped")?.shutdown.expect_removal(is_leaving);

    while is_leaving
        && tunnels.upgrade().is_some_and(|tunnels| Arc::strong_count(&tunnels.batches) > 1)
    {
        sleep(DEPARTURE_INTERVAL).await;
    }
    Ok(Vec::new())
}

/// One end of a tunnel. Dropping it closes the other end too.
pub(crate) struct Tunnel {
    node: Node,
    stream: Stream,
}

impl Tunnel {
    /// Opens a tunnel to `peer`, and pumps it on this thread. Returns `None` if there is no link.
    pub(super) fn open(core: &Core, peer: NodeId, opening: Opening) -> Option<Pipe> {
        let node = core.node()?.clone();
        let stream = core.streams.open_at_once(&node, peer, opening)?;

        let [near, far] = Pipe::pair();
        tokio::task::spawn_local(Self { node, stream }.pump(far));
        Some(near)
    }

    /// Returns the node at the other end.
    pub(crate) fn peer(&self) -> NodeId {
        self.stream.peer()
    }

    /// Moves bytes between `pipe` and the other end, until either of them closes.
    ///
    /// A failure in one direction does not stop the other, which can still have the last replies.
    pub(crate) async fn pump(self, pipe: Pipe) {
        let (mut reader, mut writer) = tokio::io::split(socket::Stream::Pipe(pipe));
        let receiving = async {
            while let Some(bytes) = self.stream.receive().await {
                let _ = writer.write_all(&bytes).await;
            }
        };

        let sending = async {
            let mut bytes = Vec::with_capacity(READ_LEN_MIN);
            while let Ok(len @ 1..) = reader.read_buf(&mut bytes).await {
                self.stream.send(bytes).await;
                bytes = Vec::with_capacity((4 * len).clamp(READ_LEN_MIN, READ_LEN_MAX));
            }
        };

        let watching = async {
            loop {
                sleep(CHECK_INTERVAL).await;
                if self.node.liveness().health(self.peer()) == Health::Down {
                    self.stream.end();
                }
            }
        };

        tokio::select! {
            biased;
            () = receiving => {}
            () = sending => {}
            () = watching => {}
        }
    }
}
