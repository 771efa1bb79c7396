//! Finds listed servers that are running without a cluster, and so have no peer port.
//!
//! Such a *single server* may have data, which the operator is about to bring into the new cluster
//! by restarting it. Only a founder can bring data, so a cluster that was founded without that
//! server would refuse it.
//!
//! If the peer port of a listed server is unreachable, this module connects to its client port. An
//! open client port is enough to keep the node waiting, and that check needs no password.
//!
//! A *listed* server is one in the setting `join`. A node without a cluster calls `objection` each
//! time that it has called the listed nodes and found no cluster among them. `Trigger::Periodic`
//! stands for such a periodic attempt, as opposed to `cluster init`.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Mutex;
use std::time::Duration;

use strandline_replication::cluster::joining::{Introduction, Replies, Trigger};

use crate::platform::net::TcpStream;
use crate::platform::task::JoinSet;
use crate::sync::lock;

/// The timeout for connecting to a client port.
const CONNECT_MAX: Duration = Duration::from_secs(3);

/// The client ports of the listed nodes.
#[derive(Debug)]
pub(super) struct SingleServers {
    /// The client address of each listed server, by its peer address.
    addresses: BTreeMap<String, String>,
    /// The peer addresses of those that have been found running, and have not answered since.
    seen: Mutex<BTreeSet<String>>,
}

impl SingleServers {
    pub(super) fn new(addresses: BTreeMap<String, String>) -> Self {
        Self { addresses, seen: Mutex::default() }
    }

    /// Returns why the node must wait for a server with data, given the peers' `replies`.
    pub(super) async fn objection(&self, replies: &Replies, trigger: Trigger) -> Option<String> {
        let is_silent = |peer: &String| {
            let failure = replies.get(peer).and_then(|reply| reply.as_ref().err());
            failure.is_some_and(|failure| failure.is_unreachable)
        };

        let mut probes = JoinSet::new();
        for (peer, address) in self.addresses.clone().into_iter().filter(|one| is_silent(&one.0)) {
            probes.spawn(async move {
                TcpStream::connect(&address, CONNECT_MAX).await.is_ok().then_some(peer)
            });
        }
        let running: BTreeSet<_> = probes.join_all().await.into_iter().flatten().collect();

        let mut seen = lock(&self.seen);
        seen.retain(is_silent);
        seen.extend(running.iter().cloned());

        if let Some(peer) = running.first() {
            return Some(format!(
                "a server that may have data is running at {}, but its peer port {peer} does not \
                 answer; restart it with the same join setting, or open that port",
                self.addresses[peer]
            ));
        }

        // The remaining checks only improve the message, which would otherwise suggest
        // `cluster init`. They do not apply when the operator has already run that command.
        let silent = self.addresses.keys().find(|peer| is_silent(peer));
        let silent = silent.filter(|_| trigger == Trigger::Periodic)?;

        let has_data = |node: &&Introduction| node.applicant().is_some_and(|one| one.has_data);
        if let Some(holder) = replies.values().flatten().find(has_data) {
            return Some(format!(
                "{} has data, and founds the cluster when all listed nodes answer; there is no \
                 answer from {silent}",
                holder.label()
            ));
        }

        // The server is probably restarting.
        let peer = seen.first()?;
        Some(format!(
            "no answer from {peer}, where a server that may have data has been running; start it \
             with the same join setting"
        ))
    }
}
