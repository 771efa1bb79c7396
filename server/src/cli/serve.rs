//! `strandline serve`: runs a node until it is told to stop.

use std::io::Write;
use std::path::PathBuf;

use super::ConfigArguments;
use super::error::{Error, Result};
use crate::config::Origin;
use crate::connection::descriptors;
use crate::runtime::shutdown::Signals;
use crate::runtime::start;

/// Flags of `serve`. They go over the environment, which goes over the file.
#[derive(Debug, clap::Args)]
pub(super) struct Arguments {
    #[command(flatten)]
    config: ConfigArguments,
    /// Directory of the data; created if it is missing.
    #[arg(long, value_name = "DIR")]
    dir: Option<PathBuf>,
    /// Where to listen; port 0 takes any.
    #[arg(long, value_name = "HOST:PORT")]
    listen: Option<String>,
    /// Password that clients must give.
    #[arg(long, value_name = "PASSWORD")]
    requirepass: Option<String>,
    /// Primary to follow: as 'HOST PORT', or as two words.
    #[arg(long, alias = "slaveof", value_names = ["HOST", "PORT"], num_args = 1..=2)]
    replicaof: Option<Vec<String>>,
    /// The primary's password.
    #[arg(long, value_name = "PASSWORD")]
    masterauth: Option<String>,
    /// Listen beyond loopback without a password.
    #[arg(long)]
    insecure: bool,
    /// This node's number in the cluster.
    #[arg(long, value_name = "ID")]
    node_id: Option<String>,
    /// All nodes of the cluster, the same list on each: 1=HOST:PORT@PEERPORT,2=...,3=...+witness.
    #[arg(long, value_name = "NODES")]
    cluster: Option<String>,
    /// Which cluster that is, as `cluster init` has numbered it; 1 if nobody has.
    #[arg(long, value_name = "NUMBER")]
    cluster_id: Option<String>,
    /// A new node that waits until `cluster add` takes it in; --cluster names this node alone.
    #[arg(long)]
    join: bool,
    /// File with the secret that the nodes have in common; needed beyond loopback.
    #[arg(long, value_name = "FILE")]
    cluster_secret_file: Option<String>,
    /// This node's certificate, PEM; links to the others then go over TLS. Together with the next two.
    #[arg(long, value_name = "FILE")]
    cluster_tls_cert: Option<String>,
    /// The key of that certificate, PEM.
    #[arg(long, value_name = "FILE")]
    cluster_tls_key: Option<String>,
    /// The certificate of the authority that has signed those of all nodes, PEM.
    #[arg(long, value_name = "FILE")]
    cluster_tls_ca: Option<String>,
    /// How durable writes are made: auto, io_uring, pwritev2, direct-fdatasync, buffered-fdatasync,
    /// fsync.
    #[arg(long, value_name = "SYNC_METHOD")]
    wal_sync_method: Option<String>,
    /// When writes are acknowledged: disk (default) or memory.
    #[arg(long, value_name = "LEVEL")]
    durability: Option<String>,
}

pub(super) fn run(arguments: &Arguments) -> Result<()> {
    let log = tracing_subscriber::fmt().with_writer(std::io::stderr).with_target(false);
    // A line that cannot be written (a full disk, a pipe or a terminal that is gone) must not end the thread that says it.
    let log = log.log_internal_errors(false);
    // A second subscriber in one process is a test's; it keeps the first.
    let _ = log.with_max_level(log_level()).try_init();

    let mut config = arguments.config.load()?;
    let dir = match &arguments.dir {
        Some(dir) => Some(
            dir.to_str()
                .ok_or_else(|| Error::Usage { reason: "--dir is not valid UTF-8".into() })?,
        ),
        None => None,
    };
    let replicaof = arguments.replicaof.as_ref().map(|words| words.join(" "));
    let flags = [
        ("--replicaof", "replicaof", replicaof.as_deref()),
        ("--masterauth", "masterauth", arguments.masterauth.as_deref()),
        ("--dir", "dir", dir),
        ("--listen", "listen", arguments.listen.as_deref()),
        ("--requirepass", "requirepass", arguments.requirepass.as_deref()),
        ("--insecure", "insecure", arguments.insecure.then_some("yes")),
        ("--node-id", "node-id", arguments.node_id.as_deref()),
        ("--cluster", "cluster", arguments.cluster.as_deref()),
        ("--cluster-id", "cluster-id", arguments.cluster_id.as_deref()),
        ("--join", "join", arguments.join.then_some("yes")),
        ("--cluster-secret-file", "cluster-secret-file", arguments.cluster_secret_file.as_deref()),
        ("--cluster-tls-cert", "cluster-tls-cert", arguments.cluster_tls_cert.as_deref()),
        ("--cluster-tls-key", "cluster-tls-key", arguments.cluster_tls_key.as_deref()),
        ("--cluster-tls-ca", "cluster-tls-ca", arguments.cluster_tls_ca.as_deref()),
        ("--wal-sync-method", "wal-sync-method", arguments.wal_sync_method.as_deref()),
        ("--durability", "durability", arguments.durability.as_deref()),
    ];
    for (flag, name, value) in flags {
        if let Some(value) = value {
            config.set(name, value, Origin::Flag(flag))?;
        }
    }

    descriptors::raise(config.size("maxclients"));
    let node = start::start(config)?;
    // From here on to the end: one that comes while the node opens again is not lost.
    let no_signals = |source| Error::System { what: "signal handlers", source };
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    let runtime = runtime.map_err(no_signals)?;
    let mut signals = runtime.block_on(async { Signals::new() }).map_err(no_signals)?;
    for address in node.addresses() {
        // Whoever waits for it may be gone.
        let _ = writeln!(std::io::stdout(), "ready on {address}");
    }
    // Whoever waits for the line reads a pipe: it must not stay in the buffer.
    let _ = std::io::stdout().flush();
    let mut node = node;
    loop {
        let is_signalled = runtime.block_on(wait_for_signals(&node, &mut signals));
        if is_signalled || !node.server().shutdown.is_restart() {
            return Ok(node.finish()?);
        }
        node = node.restart()?;
    }
}

fn log_level() -> tracing::Level {
    let wanted = std::env::var("STRANDLINE_LOG").ok();
    wanted.and_then(|level| level.parse().ok()).unwrap_or(tracing::Level::INFO)
}

/// Returns when anybody has asked the node to stop; whether it was a signal.
async fn wait_for_signals(node: &start::Node, signals: &mut Signals) -> bool {
    tokio::select! {
        () = signals.came() => {
            tracing::info!("stopping: finishing what was received");
            node.server().shutdown.ask();
            true
        }
        () = node.server().shutdown.asked() => false,
    }
}
