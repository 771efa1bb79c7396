//! Controls the simulated disks of a cluster.

use strandline_disk::{Disk as _, SimulatedDisk};
use strandline_replication::Event;

use super::Cluster;

/// Deletes all segments of the log.
pub fn remove_log(disk: &SimulatedDisk) {
    let files = disk.files().into_iter().map(|file| file.path);
    for path in files.filter(|path| path.to_string_lossy().contains("/log/")) {
        disk.remove(&path).unwrap();
    }
}

impl Cluster {
    /// Restarts a node without its log. It keeps its identity and its tables.
    pub fn lose_log(&mut self, id: u64) {
        self.crash(id, true);
        remove_log(&self.nodes[&id].disk);
        self.open(id).unwrap();
    }

    /// Completes pending writes, each with the chance `disk_speed`.
    pub fn turn_disks(&mut self) {
        let ids: Vec<u64> = self.nodes.keys().copied().filter(|id| *id != self.hangs).collect();
        for id in ids {
            let mut ended = false;
            for _ in 0..self.nodes[&id].disk.in_flight().len() {
                let speed = if self.slow == id { self.disk_speed / 10 } else { self.disk_speed };
                if self.random.chance(speed) {
                    ended |= self.nodes[&id].disk.complete_one().is_some();
                }
            }
            if ended {
                self.step(id, Event::LogMoved);
            }
        }
    }
}
