//! Checks that this node's proxy can reach the client ports of the other nodes.
//!
//! The failure detector watches only the peer ports. A firewall or a wrong announced address can
//! therefore cut the proxy off from a node that is up. Each address is tried once, and then only
//! while connections to it fail, so a healthy cluster sees no extra connections.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use strandline_replication::cluster::Health;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::time::{sleep, timeout};

use crate::monitor::state::Monitor;
use crate::proxy::dial;

/// The pause between two rounds of checks.
const INTERVAL: Duration = Duration::from_millis(500);

/// Keeps the list of unreachable nodes up to date. It never returns.
pub(super) async fn watch(monitor: Arc<Monitor>) {
    let is_tls_only = monitor.core.config().is_tls_only();
    let mut tried = BTreeSet::new();
    loop {
        sleep(INTERVAL).await;
        let routing = monitor.core.routing();

        let mut checks = Vec::new();
        for (id, node) in routing.map().into_iter().flat_map(|map| &map.nodes) {
            let is_up =
                routing.liveness().health(*id) == Health::Up && monitor.core.peers.knows(*id);
            let is_own = monitor.core.node().is_some_and(|own| own.id() == *id);
            if !is_up || is_own || node.is_witness || node.is_proxy {
                continue;
            }
            let is_new = tried.insert(node.address.clone());
            for is_tls in [false, true] {
                let has_failed = monitor.breakers.has_failed(&node.address, is_tls);
                if has_failed || is_new && is_tls == is_tls_only {
                    let result = check(&monitor, &node.address, is_tls);
                    // One failure is not reported, because the node may only be starting.
                    let reason = async move { result.await.err().filter(|_| has_failed) };
                    checks.push(async move { Some((id.0, reason.await?)) });
                }
            }
        }

        let unreachable: BTreeMap<_, _> = join_all(checks).await.into_iter().flatten().collect();
        monitor.observed().unreachable = unreachable;
    }
}

/// Connects as the proxy would. Any reply will do, even an error.
async fn check(monitor: &Monitor, address: &str, is_tls: bool) -> Result<(), String> {
    let exchange = async {
        let mut stream = dial(&monitor.core, address, is_tls).await?;
        stream.write_all(b"PROXIED\r\n").await?;
        stream.flush().await?;

        // Closing a socket with unread bytes would reset the connection.
        let mut reply = [0; 256];
        let len = stream.read(&mut reply).await?;
        match reply[..len] {
            [b'+' | b'-', ..] => Ok(()),
            _ => Err(io::Error::other("the port does not answer commands")),
        }
    };
    let result = timeout(monitor.core.write_timeout(), exchange).await;
    let result = result.unwrap_or_else(|elapsed| Err(elapsed.into()));

    monitor.breakers.record(address, is_tls, result.is_ok());
    result.map_err(|error| if is_tls { format!("with TLS: {error}") } else { error.to_string() })
}
