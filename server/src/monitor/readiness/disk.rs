//! Notices a disk that hangs while nothing is being written, without writing to it.
//!
//! An empty write waits for a frozen file system, and the sync after it waits for the device. Both
//! use a file without a name, so the directory does not change.

use std::sync::Arc;
use std::time::Duration;

use strandline_node::platform::clock::Instant;
use strandline_node::platform::{disk, task};

use crate::monitor::state::Monitor;

/// The pause between two probes.
const INTERVAL: Duration = Duration::from_secs(1);

/// Probes the disk while the logs are idle. It never returns.
pub(in crate::monitor) async fn probe_disk(monitor: Arc<Monitor>) {
    let mut file = None;
    let mut before = 0;

    loop {
        tokio::time::sleep(INTERVAL).await;
        let stores = monitor.core.stores();
        let durable: u64 = stores.into_iter().map(|store| store.engine().durable().0).sum();
        if std::mem::replace(&mut before, durable) != durable {
            continue;
        }

        let dir = monitor.core.config().dir.clone();
        monitor.observed().probing_since = Some(Instant::now());
        let opened = file.take();
        file = task::spawn_blocking(move || disk::probe(&dir, opened)).await.ok().flatten();
        monitor.observed().probing_since = None;
    }
}
