//! Scenarios in which a cluster grows from one voter, which then loses entries.

use strandline_replication::{Event, MemberRole, MembershipChange, ReplicaId};

use super::log_groups::log_groups;
use super::{Cluster, options, set};

/// Node 1 starts alone, adds node 2 as a voter, and both acknowledge an entry. Both then lose
/// power. Node 1 loses its log from that change on, plus whatever `corruption` destroys, and is the
/// only one to restart.
pub fn lose_membership_change(seed: u64, corruption: impl FnOnce(&Cluster)) -> Cluster {
    let mut cluster = Cluster::new(1, seed);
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
    cluster.await_recovery(2);
    cluster.rounds(20);
    let change = cluster.status(1).last.0 + 1;
    let token = cluster.change(vec![set(2, MemberRole::Voter)]);
    done(&mut cluster, token);
    let token = cluster.propose(1, &[b"kept"]);
    done(&mut cluster, token);
    cluster.crash(2, true);
    cluster.crash(1, true);
    cut_log(&cluster, 1, change);
    corruption(&cluster);
    cluster.open(1).unwrap();
    assert!(cluster.status(1).last.0 < change);
    cluster
}

/// Node 2 never learns that its removal is complete. The cluster then grows, and node 1 loses its
/// log and reaches only node 2, for which it is the only other voter.
pub fn campaign_after_removal(seed: u64) {
    let mut cluster = Cluster::new(2, seed);
    let first = cluster.elect();
    let removed = 3 - first;
    cluster.rounds(5);
    cluster.change(vec![MembershipChange::Remove(ReplicaId(removed))]);
    while cluster.status(first).membership.contains(ReplicaId(removed)) {
        cluster.deliver_oldest();
        cluster.turn_disks();
    }
    cluster.crash(removed, false);
    cluster.queue.clear();
    cluster.rounds(5);
    [3, 4].into_iter().for_each(|id| cluster.add(options(id, &[], seed)));
    cluster.change(vec![set(3, MemberRole::Voter), set(4, MemberRole::Voter)]);
    cluster.rounds(20);
    cluster.commit(first, &[b"kept"]);
    [3, 4].into_iter().for_each(|id| cluster.crash(id, false));
    cluster.lose_log(first);
    cluster.open(removed).unwrap();
    let led = cluster.leaders.len();
    cluster.rounds(200);
    assert_eq!(cluster.leaders.len(), led, "a removed node was elected");
    cluster.crash(removed, false);
    [3, 4].into_iter().for_each(|id| cluster.open(id).unwrap());
    cluster.settle();
}

/// Node 4 replaces a voter, which is cut off before it learns that the change is committed. The
/// leader then loses its disk and the third voter its log. All voters that the replaced one knows
/// would elect it, although only node 4 has an acknowledged write.
pub fn campaign_with_old_voters(seed: u64) {
    let mut cluster = Cluster::new(3, seed);
    let leader = cluster.elect();
    let (behind, other) = (leader % 3 + 1, (leader + 1) % 3 + 1);
    cluster.add(options(4, &[], seed));
    cluster.change(vec![set(4, MemberRole::Learner)]);
    cluster.rounds(30);
    let change = cluster.status(leader).last.0 + 1;
    cluster.change(vec![set(4, MemberRole::Voter), MembershipChange::Remove(ReplicaId(behind))]);
    while cluster.status(behind).last.0 < change {
        cluster.deliver_oldest();
    }
    cluster.isolate(behind);
    while cluster.status(leader).committed.0 <= change {
        cluster.deliver_oldest();
        cluster.turn_disks();
    }
    cluster.isolate(other);
    cluster.commit(leader, &[b"kept"]);
    [leader, 4].into_iter().for_each(|id| cluster.crash(id, false));
    cluster.queue.clear();
    cluster.lose_log(other);
    cluster.heal();
    let lost_disk = || Event::DisksLost([ReplicaId(leader)].into());
    cluster.step(behind, lost_disk());
    let led = cluster.leaders.len();
    cluster.rounds(200);
    assert_eq!(cluster.leaders.len(), led, "the old voters elected a leader");
    cluster.crash(behind, false);
    cluster.open(4).unwrap();
    cluster.step(4, lost_disk());
    assert_eq!(cluster.elect(), 4);
    cluster.converge();
}

/// Corrupts all groups of a replica's log that start at or after the index `from`.
fn cut_log(cluster: &Cluster, id: u64, from: u64) {
    for group in log_groups(cluster, id).into_iter().filter(|group| group.first >= from) {
        // The first group keeps its header, so the loss is detected. Later ones lose theirs.
        let at = group.offset + if group.first == from { 100 } else { 0 };
        cluster.nodes[&id].disk.corrupt(&group.path, at, &[0xff; 100]);
    }
}
