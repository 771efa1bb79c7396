//! A scenario in which a cluster grows from one node, which then loses its log tail.

use strandline_replication::{MemberRole, RecoveryStatus};

use super::log_groups::log_groups;
use super::{Cluster, options, set, voters};

/// Node 1 starts alone, adds node 2 as a voter, and both acknowledge an entry. Both then lose
/// power. Node 1 loses its log from that change on, plus whatever `corruption` destroys, and is the
/// only one to restart.
pub fn lose_membership_change(seed: u64, corruption: impl FnOnce(&Cluster)) -> Cluster {
    let mut cluster = Cluster::empty(seed);
    cluster.add(options(1, &voters(&[1]), seed));
    assert_eq!(cluster.elect(), 1);
    cluster.add(options(2, &[], seed));
    let done = |cluster: &mut Cluster, token: u64| {
        cluster.until("acknowledged", |cluster| {
            cluster.acknowledged.contains(&token) && !cluster.replica(1).is_changing()
        });
    };
    let token = cluster.change(vec![set(2, MemberRole::Learner)]);
    done(&mut cluster, token);
    let token = cluster.propose(1, &[b"early"]);
    done(&mut cluster, token);
    cluster.until("recovery has finished", |cluster| {
        cluster.replica(2).hard_state().recovery_status == RecoveryStatus::Normal
    });
    cluster.rounds(20);
    let change = cluster.replica(1).status().last.0 + 1;
    let token = cluster.change(vec![set(2, MemberRole::Voter)]);
    done(&mut cluster, token);
    let token = cluster.propose(1, &[b"kept"]);
    done(&mut cluster, token);
    cluster.crash(2, true);
    cluster.crash(1, true);
    cut_log(&cluster, 1, change);
    corruption(&cluster);
    cluster.open(1).unwrap();
    assert!(cluster.replica(1).status().last.0 < change);
    cluster
}

/// Corrupts all groups of a replica's log that start at or after the index `from`.
fn cut_log(cluster: &Cluster, id: u64, from: u64) {
    for group in log_groups(cluster, id).into_iter().filter(|group| group.first >= from) {
        // The first group keeps its header, so the loss is detected. Later ones lose theirs.
        let at = group.offset + if group.first == from { 100 } else { 0 };
        cluster.nodes[&id].disk.corrupt(&group.path, at, &[0xff; 100]);
    }
}
