//! Checks that the addresses which this node gives to its clients lead to the right nodes.
//!
//! The failure detector watches only the peer ports. A firewall, a wrong announced address or a bad
//! certificate can therefore cut clients off from a node that is up. This node connects as its own
//! clients would, with and without TLS, and asks `ISNODE`, which needs no login.

use std::collections::BTreeMap;
use std::io::{self, ErrorKind};
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use strandline_node::NodeId;
use strandline_node::platform::clock::Instant;
use strandline_replication::cluster::Health;
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::time::{sleep, timeout};

use super::TICK;
use crate::core::Core;
use crate::monitor::state::Monitor;
use crate::net::socket::Stream;

/// An address that has failed is checked again after this time.
const RETRY_AFTER: Duration = Duration::from_secs(1);
/// One that works is checked again after this many seconds, or one for each node if that is more.
const RECHECK_S_MIN: usize = 10;
/// The time for one check.
const CHECK_MAX: Duration = Duration::from_secs(3);
/// The most bytes of a reply that are read.
const REPLY_LEN_MAX: u64 = 200;

/// A node and the address that it announces.
pub(super) type Target = (NodeId, String);

/// The last check of a target.
#[derive(Debug)]
struct Checked {
    at: Instant,
    has_failed: bool,
}

/// Returns the nodes whose addresses this node checks: the others that are up.
///
/// Many networks do not let a machine reach its own translated address, so only a node without
/// peers checks itself.
pub(super) fn targets(core: &Core) -> Vec<Target> {
    let routing = core.routing();
    let Some((own, map)) = core.node().zip(routing.map()) else { return Vec::new() };
    if !core.config().cluster_check_addresses {
        return Vec::new();
    }

    let is_checked = |id: NodeId| {
        routing.liveness().health(id) == Health::Up && (id != own.id() || map.nodes.len() == 1)
    };
    let nodes = map.nodes.iter().filter(|(id, node)| is_checked(**id) && !node.address.is_empty());
    nodes.map(|(id, node)| (*id, node.address.clone())).collect()
}

/// Keeps the results in [`Observed::ports`](super::state::Observed) up to date. It never returns.
pub(super) async fn watch(monitor: Arc<Monitor>) {
    let core = &monitor.core;
    let mut checked = BTreeMap::<Target, Checked>::new();

    loop {
        sleep(TICK).await;
        let targets = targets(core);
        // A node that returns is checked at once.
        checked.retain(|target, _| targets.contains(target));
        forget_removed(&monitor);

        let recheck = Duration::from_secs(RECHECK_S_MIN.max(targets.len()) as u64);
        let is_due = |target: &Target| {
            let pause = |last: &Checked| if last.has_failed { RETRY_AFTER } else { recheck };
            core.peers.knows(target.0)
                && checked.get(target).is_none_or(|last| last.at.elapsed() >= pause(last))
        };
        let due: Vec<_> = targets.into_iter().filter(is_due).collect();
        let results = join_all(due.iter().map(|target| check_node(core, target))).await;

        for (target, result) in due.into_iter().zip(results) {
            let now = Checked { at: Instant::now(), has_failed: result.is_err() };
            let had_failed = checked.insert(target.clone(), now).is_some_and(|one| one.has_failed);

            // One failure is not reported, because the node may be starting or stopping.
            if result.is_ok() || had_failed {
                monitor.observed().ports.insert(target, result.err());
            }
        }
    }
}

fn forget_removed(monitor: &Monitor) {
    let routing = monitor.core.routing();
    let is_current = |(id, address): &Target| routing.address(*id) == Some(address.as_str());
    monitor.observed().ports.retain(|target, _| is_current(target));
}

/// Checks the address that each kind of client of this node is given for `node`.
async fn check_node(core: &Core, (node, announced): &Target) -> Result<(), String> {
    let has_plain = !core.config().is_tls_only();
    let has_tls = core.config().tls_port != 0;

    for is_tls in has_plain.then_some(false).into_iter().chain(has_tls.then_some(true)) {
        let address = core.peers.address(*node, announced, is_tls);
        let result = timeout(CHECK_MAX, check(core, *node, &address, is_tls)).await;
        let silent = || io::Error::other(format!("no answer within {} s", CHECK_MAX.as_secs()));

        match result.unwrap_or_else(|_| Err(silent())) {
            // Without an authority, this node cannot know whom its clients trust.
            Err(error) if is_untrusted(&error) && core.config().tls_ca_cert_file.is_none() => {}
            Err(error) if is_tls => return Err(format!("with TLS at {address}: {error}")),
            Err(error) if address != *announced => return Err(format!("at {address}: {error}")),
            Err(error) => return Err(error.to_string()),
            Ok(()) => {}
        }
    }
    Ok(())
}

async fn check(core: &Core, node: NodeId, address: &str, is_tls: bool) -> io::Result<()> {
    let cluster = core.node().expect("only a cluster node has targets").cluster_id().0;
    let tls = is_tls.then(|| core.config().outgoing_tls()).transpose().map_err(io::Error::other)?;

    let mut stream = Stream::connect(address, tls).await.map_err(explain)?;
    stream.write_all(format!("ISNODE {cluster} {}\r\n", node.0).as_bytes()).await?;
    stream.flush().await?;

    let mut reply = Vec::new();
    let mut reader = BufReader::new(stream.take(REPLY_LEN_MAX));
    reader.read_until(b'\n', &mut reply).await.map_err(explain)?;

    let problem = match reply.trim_ascii_end() {
        b":1" => return Ok(()),
        b":0" => "another node answers there, or it is not a client port".to_owned(),
        [] => return Err(explain(ErrorKind::UnexpectedEof.into())),
        // This begins an alert of TLS.
        [0x15, 3, ..] => "the port expects TLS".to_owned(),
        other => format!("the server there replies \"{}\"", other.escape_ascii()),
    };
    Err(io::Error::other(problem))
}

/// Names the usual cause of a connection that ends without a reason.
fn explain(error: io::Error) -> io::Error {
    match error.kind() {
        ErrorKind::UnexpectedEof | ErrorKind::ConnectionReset => {
            io::Error::other("the connection was closed; check whether the port uses TLS")
        }
        _ => error,
    }
}

#[cfg(feature = "tls")]
fn is_untrusted(error: &io::Error) -> bool {
    use tokio_rustls::rustls::{CertificateError, Error};

    let cause = error.get_ref().and_then(|cause| cause.downcast_ref());
    matches!(cause, Some(Error::InvalidCertificate(CertificateError::UnknownIssuer)))
}

#[cfg(not(feature = "tls"))]
fn is_untrusted(_: &io::Error) -> bool {
    false
}
