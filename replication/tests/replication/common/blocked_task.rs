//! An apply task that is blocked inside the state machine, and so holds the store's apply lock.
//!
//! The script commands `block-apply` and `resume-apply` use it to check that a replica keeps
//! stepping during a slow command. A step that took the lock would hang until the timeout below.

use std::sync::mpsc::{Sender, channel};
use std::thread::JoinHandle;
use std::time::Duration;

use strandline_replication::{Applied, Event};

use super::{BEFORE_APPLY, Cluster};

pub struct BlockedTask {
    id: u64,
    resume: Sender<()>,
    thread: JoinHandle<Applied>,
}

impl BlockedTask {
    /// Commits a command and blocks node `id` while it applies it.
    pub fn start(cluster: &mut Cluster, id: u64) -> Self {
        cluster.converge();
        cluster.apply_hangs = id;
        cluster.propose(cluster.leader().unwrap(), &[b"slow"]);
        cluster.until("an apply task", |cluster| cluster.nodes[&id].task.is_some());
        let task = cluster.node(id).task.take().unwrap();
        let ((entered, has_entered), (resume, resumed)) = (channel(), channel());
        let thread = std::thread::spawn(move || {
            BEFORE_APPLY.set(Some(Box::new(move || {
                entered.send(()).unwrap();
                let waited = resumed.recv_timeout(Duration::from_secs(300));
                waited.expect("a step is blocked by the apply task");
            })));
            task.run()
        });
        has_entered.recv().unwrap();
        Self { id, resume, thread }
    }

    pub fn finish(self, cluster: &mut Cluster) {
        self.resume.send(()).unwrap();
        cluster.apply_hangs = 0;
        cluster.step(self.id, Event::Applied(self.thread.join().unwrap()));
    }
}
