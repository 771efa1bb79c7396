//! Scenarios in which a file is replaced by an older copy. The tests in `recovery` share them with
//! `canaries.rs`.

use strandline_disk::replace_file;
use strandline_replication::{Error, Event, ReplicaId};

use super::{Cluster, group_file};

/// A replica votes, and its file from before that vote is put back. No entry of the new term has
/// reached its log, so only the watermark shows that it could now vote twice.
pub fn forget_a_vote(seed: u64) {
    let mut cluster = Cluster::new(3, seed);
    let (leader, voter) = cluster.elect_with_follower();
    cluster.converge();
    let path = group_file("hard-state");
    let old = cluster.disk(voter).visible_content(&path).unwrap();

    let term = cluster.status(leader).term;
    let to = cluster.others(leader).into_iter().find(|id| *id != voter).unwrap();
    cluster.step(leader, Event::Transfer { to: ReplicaId(to) });
    while cluster.replica(voter).hard_state().term == term {
        assert!(!cluster.queue.is_empty(), "the transfer starts an election");
        cluster.deliver_oldest();
    }
    assert_eq!(cluster.status(voter).last_term, term);

    cluster.crash(voter, false);
    replace_file(&**cluster.disk(voter), &path, &old).unwrap();
    for _ in 0..2 {
        assert!(matches!(cluster.open(voter), Err(Error::Outdated { .. })));
    }
}
