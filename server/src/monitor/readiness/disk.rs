//! Notices a disk that hangs while nothing is being written, without writing to it.
//!
//! An empty write waits for a frozen file system, and the sync after it waits for the device. Both
//! use a file without a name, so the directory does not change.

use std::os::fd::OwnedFd;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use rustix::fs::{Mode, OFlags};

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
        let durable: u64 = stores.into_iter().map(|store| store.db().durable().0).sum();
        if std::mem::replace(&mut before, durable) != durable {
            continue;
        }

        let dir = monitor.core.config().dir.clone();
        monitor.observed().probing_since = Some(Instant::now());
        let opened = file.take();
        file = tokio::task::spawn_blocking(move || probe(&dir, opened)).await.ok().flatten();
        monitor.observed().probing_since = None;
    }
}

/// Returns the file for the next probe. Only the time matters, because the log reports errors.
fn probe(dir: &Path, file: Option<OwnedFd>) -> Option<OwnedFd> {
    let flags = OFlags::WRONLY | OFlags::TMPFILE | OFlags::CLOEXEC;
    let file = file.or_else(|| rustix::fs::open(dir, flags, Mode::WUSR).ok())?;

    let _ = rustix::io::write(&file, &[]);
    let _ = rustix::fs::fdatasync(&file);
    Some(file)
}
