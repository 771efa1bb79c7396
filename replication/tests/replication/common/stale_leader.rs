//! A scenario in which a unanimously elected leader resumes after it has been deposed.

use strandline_replication::Event;

use super::Cluster;

/// The command that the second leader commits with the follower that then loses its disk.
pub const PRECIOUS: &[u8] = b"precious";

/// The first leader is paused while the others elect a second and commit an entry. Then the second
/// leader crashes, its follower loses its disk, and the first leader resumes. Finally all three
/// run.
pub fn resume_with_replaced_disk(seed: u64) -> Cluster {
    let mut cluster = Cluster::new(3, seed);
    let first = cluster.elect();
    cluster.rounds(20);
    let second = cluster.pause_leader();
    let token = cluster.propose(second, &[PRECIOUS]);
    cluster.until("acknowledged", |cluster| cluster.acknowledged.contains(&token));
    let replaced = (1..=3).find(|id| ![first, second].contains(id)).unwrap();
    cluster.crash(second, true);
    // No trace of the second leader remains.
    cluster.queue.clear();
    cluster.replace_disk(replaced);
    cluster.heal();
    cluster.propose(first, &[b"in its place"]);
    cluster.wake_slowly(first);
    cluster.paused = 0;
    cluster.rounds(30);
    cluster.open(second).unwrap();
    cluster.elect();
    cluster
}

impl Cluster {
    /// Partitions the leader and stops its clock. Returns the leader that the others elect.
    pub fn pause_leader(&mut self) -> u64 {
        let first = self.leader().unwrap();
        self.isolate(first);
        self.paused = first;
        self.until("another leader", |cluster| cluster.leader() != Some(first));
        self.leader().unwrap()
    }

    /// Resumes a paused leader with a slow clock, so that it does not step down at once.
    pub fn wake_slowly(&mut self, id: u64) {
        for _ in 0..6 {
            self.step(id, Event::Tick);
            self.rounds(4);
        }
    }
}
