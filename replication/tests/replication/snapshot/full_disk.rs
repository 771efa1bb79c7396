//! Groups whose own data fills the disks of some or all replicas.
//!
//! `fill_and_empty(nodes, seed)` gives those nodes small disks, overfills them, deletes the data
//! and checks that writes resume. It returns whether the leader, node 1, has refused any write. The
//! *reserve* is the space that a store keeps for flushes and compactions. A follower is *stalled*
//! if its log can take no entries.

use strandline_replication::{Body, Event, PeerState, PeerStatus, Refusal};

use crate::common::full_disks::{self, fill_and_empty, spend_the_reserve_of_a_follower};
use crate::common::transfers::{cluster_with, left_behind};
use crate::common::{Cluster, IDLE};

#[test]
fn replicas_that_fill_together_can_delete_and_resume() {
    assert!(fill_and_empty(&[1, 2, 3], 1));
}

#[test]
fn a_leader_with_space_refuses_growth_that_its_followers_cannot_store() {
    assert!(fill_and_empty(&[2, 3], 2));
}

/// The follower cannot store the entries before the deletion, so it needs a snapshot.
#[test]
fn a_full_follower_does_not_stop_writes_and_catches_up_after_deletions() {
    assert!(!fill_and_empty(&[3], 3));
}

/// Regression test: a follower whose log was full dropped every message, including the offer of the
/// snapshot that would have freed its disk.
#[test]
fn a_follower_whose_log_is_stuck_catches_up_from_a_snapshot() {
    spend_the_reserve_of_a_follower(4);
}

#[test]
fn a_stalled_follower_learns_of_a_new_leader() {
    full_disks::a_stalled_follower_learns_of_a_new_leader(1);
}

#[test]
fn a_stalled_follower_keeps_its_leader_in_office() {
    full_disks::a_stalled_follower_keeps_its_leader_in_office(1);
}

#[test]
fn a_stalled_follower_fetches_a_snapshot() {
    full_disks::a_stalled_follower_fetches_a_snapshot(1);
}

/// Regression test: the leader accepted growth that no quorum could store, and deletions then
/// waited behind it.
#[test]
fn a_follower_that_awaits_a_snapshot_does_not_stand_in_for_a_full_one() {
    let mut cluster = cluster_with(1, |_| {});
    cluster.drops = |body| matches!(body, Body::Snapshot(_));
    let (leader, away) = left_behind(&mut cluster);
    cluster.until("a snapshot is offered", |cluster| {
        let awaits_it = |peer: &PeerStatus| peer.is_active && peer.state == PeerState::Snapshotting;
        cluster.status(leader).peers.iter().any(awaits_it)
    });

    let full = cluster.others(leader).into_iter().find(|id| *id != away).unwrap();
    let term = cluster.status(leader).term;
    cluster.forge(full, leader, term, Body::DiskFull { room: 0, spare: 0 });

    let token = cluster.propose(leader, &[b"more"]);
    assert_eq!(cluster.refusal(leader, token), Some(Refusal::DiskFull));
}

/// Regression test: the follower spent its whole reserve, and then had no room for any snapshot.
#[test]
fn a_follower_keeps_its_reserve_until_the_leader_has_its_report() {
    full_disks::outrun_the_report_of_a_follower(1);
}

#[test]
fn a_snapshot_that_cannot_fit_leaves_the_reserve_alone() {
    full_disks::offer_too_large_a_snapshot(1);
}

/// Regression test: for each answer to a heartbeat, the leader read an append from its disk and
/// then withheld it.
#[test]
fn a_leader_reads_no_entries_for_a_full_follower_that_lags_beyond_the_cache() {
    const LAG: u64 = 22 << 20;

    let mut cluster = Cluster::new(3, 5);
    let (leader, full) = cluster.elect_with_follower();
    cluster.converge();
    let term = cluster.status(leader).term;
    let report = |cluster: &mut Cluster| {
        cluster.forge(full, leader, term, Body::DiskFull { room: 0, spare: 0 });
    };
    let peer = |cluster: &Cluster| -> PeerStatus {
        cluster.status(leader).peers.into_iter().find(|peer| peer.id.0 == full).unwrap()
    };

    // These commands write nothing, so no table is read either.
    let command = [IDLE, &[7; 16 << 10]].concat();
    let has_lag = (0..10_000).any(|_| {
        report(&mut cluster);
        cluster.propose(leader, &[&command]);
        cluster.round();
        peer(&cluster).lag_bytes > LAG
    });
    assert!(has_lag, "the others take writes");
    for _ in 0..10 {
        report(&mut cluster);
        cluster.round();
    }

    let before = cluster.disk(leader).counters().bytes_read;
    for _ in 0..100 {
        report(&mut cluster);
        for id in cluster.ids() {
            cluster.step(id, Event::Tick);
        }
        cluster.exchange();
        cluster.exchange();
    }
    assert_eq!(cluster.disk(leader).counters().bytes_read, before);
    assert!(peer(&cluster).is_active, "its answers still count");

    // The reports have ended, as they do when there is space again.
    let matched = peer(&cluster).matched;
    cluster.until("the follower gets entries", |cluster| peer(cluster).matched > matched);
    assert!(cluster.disk(leader).counters().bytes_read > before, "they come from the disk");
}
