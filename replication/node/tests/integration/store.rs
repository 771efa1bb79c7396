//! The embedded store in normal operation and during failover.

use std::time::Duration;

use strandline_node::{
    CommitRule, Error, GroupHandle, Joining, KeyspaceId, Mode, NodeId, Refusal, Route,
};

use crate::cluster::{Cluster, PATIENCE, Writes, get, term, wait_for, wait_until};

fn id(position: usize) -> NodeId {
    NodeId(u64::try_from(position).expect("it is small") + 1)
}

#[test]
#[ignore = "slow"]
fn a_group_can_be_founded_as_a_chain_that_waits_for_all_members() {
    let mode = Mode { route: Route::Chain, commit: CommitRule::All, min_in_sync: 3 };
    let mut cluster = Cluster::new(3);
    let set_mode = |cluster: &mut Cluster, mode| {
        for node in &mut cluster.nodes {
            node.settings.mode = mode;
        }
    };
    set_mode(&mut cluster, Mode { min_in_sync: 4, ..mode });
    let too_many = cluster.start_joining();
    let names_setting = |node: &Joining| match node.wait(Duration::ZERO) {
        Err(Error::Waiting(reason)) => reason.contains("min-in-sync"),
        _ => false,
    };
    wait_until(|| too_many.iter().any(names_setting));
    drop(too_many);

    set_mode(&mut cluster, mode);
    cluster.start_all();
    wait_for(|| cluster.groups[0].put("key", b"value").ok());
    let index = cluster.groups.iter().map(|group| group.engine().applied()).max().unwrap();
    assert!(cluster.groups.iter().all(|group| group.engine().durable() >= index));
    let status = |group: &GroupHandle| group.mode_status().unwrap();
    // In a chain of three, every node but the last sends to exactly one other.
    let is_link = |group: &&GroupHandle| status(group).downstream.len() == 1;
    wait_until(|| cluster.groups.iter().filter(is_link).count() == 2);
}

#[test]
#[ignore = "slow"]
fn every_node_writes_and_reads_and_the_data_survives_a_restart() {
    let mut cluster = Cluster::start(3);
    for (number, group) in (0_u8..).zip(&cluster.groups) {
        group.put("key", &[number]).unwrap();
        for other in &cluster.groups {
            assert_eq!(get(other, "key"), Some(vec![number]));
        }
    }
    assert_eq!(cluster.groups[0].execute(b"count").unwrap(), [1]);
    for group in &cluster.groups {
        group.engine().flush().unwrap();
    }
    cluster.start_all();
    assert_eq!(get(&cluster.groups[0], "key"), Some(vec![2]));
    assert_eq!(cluster.groups[1].execute(b"count").unwrap(), [2]);
}

#[test]
#[ignore = "slow"]
fn a_command_that_outlasts_the_election_timeout_causes_no_election() {
    let cluster = Cluster::start(3);
    for group in &cluster.groups {
        group.execute(b"count").unwrap();
    }
    let before: Vec<u64> = cluster.groups.iter().map(term).collect();
    for group in &cluster.groups[..2] {
        group.execute(b"slow").unwrap();
    }
    assert!(cluster.groups.iter().all(|group| get(group, "count") == Some(vec![5])));
    assert_eq!(cluster.groups.iter().map(term).collect::<Vec<_>>(), before);
}

#[test]
#[ignore = "slow"]
fn a_follower_serves_bounded_stale_reads_by_itself() {
    let cluster = Cluster::start(3);
    let follower = &cluster.groups[(cluster.leader() + 1) % 3];
    follower.put("key", b"value").unwrap();
    wait_for(|| {
        follower.catch_up(Duration::from_secs(5)).unwrap();
        let is_local = follower.status().cluster.unwrap().stale_reads > 0;
        follower.engine().get(KeyspaceId::DEFAULT, b"key").unwrap().filter(|_| is_local)
    });
}

#[test]
#[ignore = "slow"]
fn closing_a_leader_without_a_quorum_releases_its_pending_writes() {
    let cluster = Cluster::start(2);
    cluster.groups[0].put("key", b"value").unwrap();
    let position = cluster.leader();
    let leader = &cluster.groups[position];
    cluster.groups[1 - position].close().unwrap();
    let mut entry = strandline_node::Batch::new();
    entry.delete(KeyspaceId::DEFAULT, b"key").unwrap();
    let proposed = leader.propose(entry.as_entry());
    leader.close().unwrap();
    // The write's own timeout is longer than this test waits, so only the close can have ended it.
    let (sender, outcome) = std::sync::mpsc::channel();
    std::thread::spawn(move || sender.send(proposed.wait(2 * PATIENCE)));
    assert!(outcome.recv_timeout(PATIENCE).unwrap().is_err());
}

#[test]
#[ignore = "slow"]
fn a_node_joins_takes_over_leadership_and_removes_another() {
    let cluster = Cluster::start(3);
    cluster.groups[0].put("key", b"value").unwrap();
    let position = cluster.leader();
    let (leader, follower) = (&cluster.groups[position], &cluster.groups[(position + 1) % 3]);
    let new = cluster.group(&cluster.open(4));
    get(follower, "key");
    let refused = follower.transfer_leadership(NodeId(1));
    assert!(matches!(refused, Err(Error::Refused(Refusal::NotLeader(at))) if at == id(position)));

    assert_eq!(get(&new, "key"), Some(b"value".to_vec()));
    wait_for(|| (leader.status().cluster?.replica.membership.voters().len() == 4).then_some(()));
    leader.transfer_leadership(NodeId(4)).unwrap();
    wait_until(|| new.status().is_leader);
    new.put("key", b"new").unwrap();
    new.remove_node(id(position), false).unwrap();
    assert_eq!(new.status().cluster.unwrap().nodes.all().count(), 3);
    assert_eq!(get(follower, "key"), Some(b"new".to_vec()));
}

#[cfg(feature = "tls")]
#[test]
fn nodes_replicate_over_tls() {
    let mut cluster = Cluster::new(3);
    for node in &mut cluster.nodes {
        node.security.tls = Some(crate::cluster::tls());
    }
    cluster.start_all();
    cluster.groups[0].put("key", b"value").unwrap();
    assert_eq!(get(&cluster.groups[2], "key"), Some(b"value".to_vec()));
}
