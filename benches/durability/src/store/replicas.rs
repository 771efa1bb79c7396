//! Opens three replicas of a store in this process, for the benchmark's rows "3 replicas". They
//! talk over loopback and share one disk.

use std::net::{Ipv4Addr, SocketAddr, TcpListener};
use std::path::PathBuf;

use strandline::replicated::NodeOptions;
use strandline::{Db, Options};
use strandline_cli_common::error::{Error, Result};

use crate::measure::in_parallel;

/// Opens the replicas of an empty store, and returns them with the leader first.
pub(super) fn open(options: &Options, dirs: &[PathBuf]) -> Result<Vec<Db>> {
    // A store opens only once its cluster is founded, which needs all three nodes.
    let addresses: Vec<String> = free_addresses(3)?.iter().map(ToString::to_string).collect();
    let mut replicas = in_parallel(3, |index| {
        let node = NodeOptions::new(&addresses[index], &addresses.join(","));
        Ok(options.clone().replicated(node).open(&dirs[index])?)
    })?;

    // A write waits for the election. It must leave no key behind that a scan would find.
    replicas[0].delete("first")?;

    // Only the leader has the key `false`, which sorts first.
    replicas.sort_by_cached_key(|db| {
        let status = db.group().and_then(|group| group.status().ok());
        status.is_none_or(|status| status.leader != Some(status.node))
    });
    Ok(replicas)
}

/// Returns `count` loopback addresses that are currently unused.
fn free_addresses(count: usize) -> Result<Vec<SocketAddr>> {
    let taken = |source| Error::System { what: "a free port", source };
    let listeners = (0..count)
        .map(|_| TcpListener::bind((Ipv4Addr::LOCALHOST, 0)))
        .collect::<std::io::Result<Vec<_>>>()
        .map_err(taken)?;
    listeners.iter().map(|listener| listener.local_addr().map_err(taken)).collect()
}
