//! Shared parts of the unit tests.

use std::net::TcpListener;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use strandline_disk::SimulatedDisk;
use strandline_disk::runtime::Stepped;

use crate::api::replicated::NodeOptions;
use crate::{Db, Options};

const PATIENCE: Duration = Duration::from_secs(60);

pub(crate) fn wait_until(mut condition: impl FnMut() -> bool) {
    let deadline = Instant::now() + PATIENCE;
    while !condition() {
        assert!(Instant::now() < deadline, "the condition never held");
        std::thread::sleep(Duration::from_millis(5));
    }
}

/// Returns options with which a store on `disk` has no threads, and runs no upkeep unless it waits.
pub(crate) fn stepped(disk: &Arc<SimulatedDisk>) -> Options {
    let runtime = Stepped::new(Arc::clone(disk), 1).runtime();
    Options { runtime, ..Db::options() }.with_engine(|engine| engine.background = false)
}

/// Opens the only node of a cluster, with a small memtable. It has no peers, so it announces a
/// dummy address and listens on any free port.
pub(crate) fn open_replicated(dir: &Path) -> Db {
    open_replicated_with(dir, &Db::options())
}

pub(crate) fn open_replicated_with(dir: &Path, options: &Options) -> Db {
    let open = || {
        let port = TcpListener::bind("127.0.0.1:0").unwrap().local_addr().unwrap();
        let node = NodeOptions::new("127.0.0.1:1", "127.0.0.1:1").listen(port.to_string());
        let node = node.init(true).request_timeout(PATIENCE);
        options.clone().memtable_size(64 << 10).replicated(node).open(dir)
    };

    // Another process may take the port first.
    open().or_else(|_| open()).unwrap()
}
