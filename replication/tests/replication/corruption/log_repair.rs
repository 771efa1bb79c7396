//! Replicas whose logs are corrupt, and repaired by others.
#![allow(clippy::unwrap_used)]

use crate::common;

use std::path::Path;

use common::{Applied, Cluster, DIR, Once, Recorder, options, voters};
use strandline_replication::{
    Body, Envelope, Event, Index, Message, Options, RecoveryStatus, Replica, ReplicaId, Term,
};

/// Everything stays in the log, and tables are rare.
pub(crate) fn cluster(seed: u64, scrub_bytes_per_tick: u32) -> Cluster {
    let mut cluster = Cluster::empty(seed);
    for id in 1..=3 {
        let mut options = options(id, &voters(&[1, 2, 3]), seed);
        options.db.engine.memtable_size = 8 << 20;
        cluster.add(Options { scrub_bytes_per_tick, ..options });
    }
    cluster
}

/// Writes until the log has some segments; everything is acknowledged and applied everywhere.
pub(crate) fn fill(cluster: &mut Cluster) {
    let leader = cluster.elect();
    for at in 0..150_u32 {
        cluster.propose(leader, &[&at.to_le_bytes(), &[5; 1000]]);
        cluster.round();
    }
    cluster.converge();
}

/// Damages the middle of a segment of a replica's log: all groups there, whatever their lengths.
fn corruption(cluster: &Cluster, id: u64, segment: u64) {
    let path = Path::new(DIR).join(format!("groups/1/log/{segment:016}.segment"));
    for offset in (20 << 10..44 << 10).step_by(4096) {
        cluster.nodes[&id].disk.corrupt(&path, offset, &[0xa5; 300]);
    }
}

pub(crate) fn repaired(cluster: &Cluster, id: u64) -> u64 {
    cluster.replica(id).status().repaired
}

#[test]
fn corruption_at_rest_is_found_and_repaired() {
    let mut cluster = cluster(1, 8 << 10);
    fill(&mut cluster);
    corruption(&cluster, 2, 4);
    cluster.until("repaired", |cluster| repaired(cluster, 2) > 0);
    assert_eq!(cluster.replica(2).status().corrupt, 0);
    assert!(cluster.replica(2).db().log().damages().is_empty());
    cluster.converge();
    // The log is read again from the beginning.
    cluster.reopen(2, true);
    assert!(!cluster.replica(2).status().is_log_corrupt);
    cluster.elect();
    cluster.converge();
}

#[test]
fn a_replica_that_opens_with_corruption_is_repaired_before_it_takes_part() {
    let mut cluster = cluster(2, 0);
    fill(&mut cluster);
    cluster.crash(2, true);
    corruption(&cluster, 2, 3);
    // Segments side by side are repaired together.
    corruption(&cluster, 2, 5);
    corruption(&cluster, 2, 6);
    cluster.open(2).unwrap();
    let status = cluster.replica(2).status();
    assert!(status.is_log_corrupt && status.corrupt > 0, "{status:?}");
    cluster.step(2, Event::Campaign);
    cluster.until("whole", |cluster| !cluster.replica(2).status().is_log_corrupt);
    assert!(repaired(&cluster, 2) > 0);
    cluster.elect();
    cluster.converge();
}

/// Sectors of the log that the disk cannot read are corruption like any other, found by the scrub or when the replica is
/// opened.
#[test]
fn what_cannot_be_read_is_repaired() {
    for is_open in [true, false] {
        let mut cluster = cluster(10, if is_open { 8 << 10 } else { 0 });
        fill(&mut cluster);
        if !is_open {
            cluster.crash(2, true);
        }
        let path = Path::new(DIR).join("groups/1/log/0000000000000004.segment");
        for offset in (20 << 10..44 << 10).step_by(4096) {
            cluster.nodes[&2].disk.make_unreadable(&path, offset);
        }
        if !is_open {
            cluster.open(2).unwrap();
            assert!(cluster.replica(2).status().is_log_corrupt);
        }
        cluster.until("repaired", |cluster| repaired(cluster, 2) > 0);
        cluster.reopen(2, true);
        assert!(!cluster.replica(2).status().is_log_corrupt);
        cluster.elect();
        cluster.converge();
    }
}

/// More of the segment went bad after the corruption in it had been found. The records for what was known were refused,
/// because they did not cover the rest; nobody looked for that, and the replica stayed wounded. Found by the cluster
/// simulator, profile `corruption`, seed 42069287.
#[test]
fn corruption_that_grows_before_it_is_repaired_is_looked_for() {
    // Right in front of what was found, at the start of the segment, and behind.
    for beside in [12 << 10..20 << 10, 4 << 10..8 << 10, 48 << 10..56 << 10] {
        let mut cluster = cluster(2, 0);
        fill(&mut cluster);
        cluster.crash(2, true);
        corruption(&cluster, 2, 5);
        cluster.isolate(2);
        cluster.open(2).unwrap();
        assert!(cluster.replica(2).status().is_log_corrupt);
        // What an opening looks for it has found.
        for _ in 0..20 {
            cluster.round();
        }
        let path = Path::new(DIR).join("groups/1/log/0000000000000005.segment");
        for offset in beside.clone().step_by(4096) {
            cluster.nodes[&2].disk.corrupt(&path, offset, &[0xa5; 300]);
        }
        cluster.heal();
        cluster.until("whole", |cluster| !cluster.replica(2).status().is_log_corrupt);
        cluster.elect();
        cluster.converge();
        cluster.reopen(2, true);
        assert!(!cluster.replica(2).status().is_log_corrupt, "corrupt at {beside:?}, too");
    }
}

/// Each replica has what another lacks; together they have everything, and lose none of it.
#[test]
fn all_are_corrupt_each_elsewhere() {
    let mut cluster = cluster(3, 0);
    fill(&mut cluster);
    for id in 1..=3 {
        cluster.crash(id, true);
        corruption(&cluster, id, id + 3);
    }
    for id in 1..=3 {
        cluster.open(id).unwrap();
        assert!(cluster.replica(id).status().is_log_corrupt, "{id}");
    }
    cluster.until("all are whole", |cluster| {
        (1..=3).all(|id| !cluster.replica(id).status().is_log_corrupt)
    });
    cluster.elect();
    cluster.converge();
}

/// Nobody has it: they stay apart, and do not pretend.
#[test]
fn the_same_corruption_on_a_quorum_stops_the_group() {
    let mut cluster = cluster(4, 0);
    fill(&mut cluster);
    for id in 1..=3 {
        cluster.crash(id, true);
        for segment in 3..=5 {
            corruption(&cluster, id, segment);
        }
    }
    for id in 1..=3 {
        cluster.open(id).unwrap();
    }
    cluster.rounds(300);
    for id in 1..=3 {
        let status = cluster.replica(id).status();
        assert!(status.is_log_corrupt && status.corrupt > 0, "{status:?}");
    }
    assert!(cluster.leader().is_none());
}

/// A peer that is behind is fed from a corrupt segment: the leader repairs it and goes on.
#[test]
fn a_read_that_fails_has_the_log_searched() {
    let mut cluster = cluster(5, 0);
    let leader = cluster.elect();
    let away = (1..=3).find(|id| *id != leader).unwrap();
    cluster.isolate(away);
    fill_apart(&mut cluster, leader, away);
    cluster.crash(leader, true);
    corruption(&cluster, leader, 4);
    cluster.heal();
    cluster.open(leader).unwrap();
    cluster.until("whole", |cluster| !cluster.replica(leader).status().is_log_corrupt);
    cluster.elect();
    cluster.converge();
}

fn fill_apart(cluster: &mut Cluster, leader: u64, away: u64) {
    for at in 0..150_u32 {
        cluster.propose(leader, &[&at.to_le_bytes(), &[5; 1000]]);
        cluster.round();
    }
    cluster.until("the other two have it", |cluster| {
        let last = cluster.replica(leader).status().last;
        (1..=3).filter(|id| *id != away).all(|id| cluster.replica(id).status().applied == last)
    });
}

/// What is missing has been trimmed everywhere else: the leader sends its state instead.
#[test]
fn who_cannot_be_repaired_is_sent_a_snapshot() {
    let mut cluster = cluster(6, 0);
    let leader = cluster.elect();
    let away = (1..=3).find(|id| *id != leader).unwrap();
    for id in (1..=3).filter(|id| *id != away) {
        cluster.node(id).options.retention_bytes_max = 128 << 10;
        cluster.node(id).options.db.engine.memtable_size = 16 << 10;
        cluster.reopen(id, false);
    }
    cluster.elect();
    fill(&mut cluster);
    cluster.crash(away, true);
    corruption(&cluster, away, 4);
    let leader = cluster.elect();
    for at in 0..200_u32 {
        cluster.propose(leader, &[&at.to_le_bytes(), &[6; 1000]]);
        cluster.round();
    }
    let first = cluster.replica(leader).status().first;
    cluster.open(away).unwrap();
    let status = cluster.replica(away).status();
    assert!(status.is_log_corrupt && status.last < first, "{status:?}, {first}");
    cluster.until("it goes on", |cluster| !cluster.replica(away).status().is_log_corrupt);
    assert_eq!(cluster.replica(away).status().repaired, 0);
    cluster.converge();
    assert_eq!(cluster.replica(away).status().recovery_status, RecoveryStatus::Normal);
}

/// What is corrupt was never committed: a leader that was cut off had written it, and nobody else has it.
/// The replica asked for it for ever, and took part in nothing. Found by the cluster simulator, profile
/// `default`, seed 769396000935.
#[test]
fn corruption_in_what_was_never_committed_is_dropped() {
    let mut cluster = cluster(7, 0);
    let first = cluster.elect();
    cluster.rounds(20);
    cluster.isolate(first);
    for at in 0..200_u32 {
        cluster.propose(first, &[&at.to_le_bytes(), &[7; 1000]]);
        cluster.turn_disks();
        cluster.replica(first).db().work().unwrap();
    }
    cluster.crash(first, true);
    cluster.queue.clear();
    corruption(&cluster, first, 1);
    cluster.heal();
    cluster.until("another leader", |cluster| cluster.leader().is_some());
    cluster.open(first).unwrap();
    let status = cluster.replica(first).status();
    assert!(status.is_log_corrupt && status.last.0 > 20, "{status:?}");
    cluster.until("it goes on", |cluster| !cluster.replica(first).status().is_log_corrupt);
    cluster.converge();
    assert_eq!(cluster.replica(first).status().recovery_status, RecoveryStatus::Normal);
}

/// What is committed is given only to who has the same entry behind the corruption or, where nothing stands there,
/// before it. It was put behind an entry that was never committed, and before one, which so looked as if the
/// leader had it, and was applied. Found by the cluster simulator, profile `corruption`, seeds 31118427 and 31127943.
#[test]
fn what_is_committed_is_not_put_beside_what_is_not() {
    let mut cluster = cluster(9, 0);
    let leader = cluster.elect();
    for at in 0..10_u32 {
        cluster.propose(leader, &[&at.to_le_bytes()]);
        cluster.round();
    }
    cluster.converge();
    let asker = (1..=3).find(|id| *id != leader).unwrap();
    let term = cluster.replica(leader).status().term;
    let mut given = |before_term, end_term| {
        cluster.queue.clear();
        let (from, to, group) = (ReplicaId(asker), ReplicaId(leader), 1);
        let (first, end) = (Index(5), Index(7));
        let body = Body::RepairRequest { first, end, before_term, end_term, is_tail: false };
        let message = Message { term, body };
        cluster.step(leader, Event::Received(Envelope { from, to, group, message }));
        cluster.queue.drain(..).find_map(|envelope| match envelope.message.body {
            Body::Repair { entries, .. } => Some(entries.len()),
            _ => None,
        })
    };
    let (unknown, other) = (Term(0), Term(term.0 + 1));
    assert_eq!(given(term, unknown), Some(2), "what follows the same entry");
    assert_eq!(given(other, unknown), Some(0), "what follows another one");
    assert_eq!(given(unknown, unknown), Some(0));
    assert_eq!(given(unknown, term), Some(2), "what the same entry follows");
    assert_eq!(given(term, other), Some(0), "what another one follows");
}

/// All that the log held was corrupt, and the segment after it was empty yet: no term of it was known, and
/// the consensus panicked. Found by the cluster simulator, profile `corruption`, seed 5501703.
#[test]
fn a_log_without_any_sound_entry_opens() {
    let mut cluster = Cluster::new(1, 8);
    cluster.elect();
    let path = Path::new(DIR).join(format!("groups/1/log/{:016}.segment", 1));
    let mut wounded = 0;
    for at in 0..90_u32 {
        cluster.propose(1, &[&at.to_le_bytes(), &[7; 1000]]);
        cluster.replica(1).db().work().unwrap();
        while cluster.nodes[&1].disk.complete_one().is_some() {
            let disk = cluster.nodes[&1].disk.fork(1);
            disk.kill();
            disk.set_stepped(false);
            for offset in (4096..60 << 10).step_by(4096) {
                disk.corrupt(&path, offset, &[0xa5; 300]);
            }
            let machine = Recorder { applied: Applied::default(), once: Once::default(), count: 0 };
            let options = cluster.nodes[&1].options.clone();
            let opened = Replica::open(disk.mount(), Path::new(DIR), options, Box::new(machine));
            wounded += u32::from(opened.is_ok_and(|replica| replica.status().is_log_corrupt));
            cluster.step(1, Event::LogMoved);
        }
    }
    assert!(wounded > 0);
}

/// Three with more in the log than a leader keeps in memory, of which one has a part only. No table holds it.
fn too_much_for_memory(seed: u64) -> (Cluster, [u64; 3]) {
    let mut cluster = Cluster::empty(seed);
    for id in 1..=3 {
        let mut options = options(id, &voters(&[1, 2, 3]), seed);
        options.db.engine.memtable_size = 64 << 20;
        options.db.wal.segment_size = 1 << 20;
        options.db.wal.group_size_max = 256 << 10;
        options.db.wal.pending_size_max = 512 << 10;
        let (message_len_max, uncommitted_len_max) = (256 << 10, 64 << 20);
        cluster.add(Options { message_len_max, uncommitted_len_max, ..options });
    }
    let leader = cluster.elect();
    cluster.replica(leader).db().request_flush();
    cluster.until("it is in tables", |cluster| cluster.replica(leader).db().flushed().0 > 0);
    let others: Vec<u64> = (1..=3).filter(|id| *id != leader).collect();
    (cluster, [leader, others[0], others[1]])
}

fn propose_much(cluster: &mut Cluster, leader: u64, between: impl Fn(&mut Cluster)) {
    for at in 0..450_u32 {
        cluster.propose(leader, &[&at.to_le_bytes(), &[5; 50_000]]);
        between(cluster);
    }
}

/// The leader could not read an entry that one voter lacked and the other, which was lost, had had. No table held it, and
/// nothing that was committed any more had one written. Found by reading.
#[test]
fn who_lacks_what_nobody_can_read_is_sent_the_state() {
    let (mut cluster, [leader, lost, away]) = too_much_for_memory(11);
    cluster.isolate(away);
    propose_much(&mut cluster, leader, Cluster::round);
    cluster.until("both have it", |cluster| {
        let last = cluster.replica(leader).status().last;
        [leader, lost].iter().all(|id| cluster.replica(*id).status().applied == last)
    });
    cluster.crash(lost, true);
    corruption(&cluster, leader, 4);
    cluster.heal();
    let token = cluster.propose(leader, &[b"after"]);
    cluster.until("acknowledged", |cluster| cluster.acknowledged.contains(&token));
    cluster.converge();
}

/// A leader could not read an entry that nobody had yet. It led on, and nothing was committed any more. Found by reading.
#[test]
fn a_leader_that_cannot_read_what_nobody_has_lets_others_lead() {
    let (mut cluster, [leader, ..]) = too_much_for_memory(12);
    propose_much(&mut cluster, leader, |cluster| {
        cluster.turn_disks();
        cluster.queue.clear();
    });
    corruption(&cluster, leader, 4);
    cluster.until("another one leads", |cluster| cluster.leader().is_some_and(|id| id != leader));
    cluster.converge();
}

/// A replica had stood for election in vain before it was wounded, so its term was above the leader's. It could not follow
/// that one, nor drop its log by its word, and nobody heard of the term. Found by reading.
#[test]
fn who_is_wounded_in_a_later_term_goes_on() {
    let mut cluster = Cluster::empty(13);
    for id in 1..=3 {
        let mut options = options(id, &voters(&[1, 2, 3]), 13);
        options.db.engine.memtable_size = if id == 3 { 8 << 20 } else { 16 << 10 };
        cluster.add(Options { scrub_bytes_per_tick: 0, retention_bytes_max: 128 << 10, ..options });
    }
    let leader = cluster.elect();
    if leader == 3 {
        cluster.step(3, Event::Transfer { to: ReplicaId(1) });
        cluster.until("1 leads", |cluster| cluster.leader() == Some(1));
    }
    fill(&mut cluster);
    let leader = cluster.leader().unwrap();
    let term = cluster.replica(leader).status().term;
    cluster.isolate(leader);
    cluster.paused = leader;
    (1..=3)
        .filter(|id| *id != leader)
        .for_each(|id| cluster.step(id, Event::Lost(ReplicaId(leader))));
    while cluster.replica(3).hard_state().term == term {
        cluster.step(3, Event::Tick);
        cluster.deliver();
    }
    cluster.crash(3, true);
    cluster.queue.clear();
    cluster.paused = 0;
    cluster.heal();
    corruption(&cluster, 3, 4);
    for at in 0..200_u32 {
        cluster.propose(leader, &[&at.to_le_bytes(), &[6; 1000]]);
        cluster.round();
    }
    assert_eq!(cluster.replica(leader).status().term, term);
    cluster.open(3).unwrap();
    assert!(cluster.replica(3).status().is_log_corrupt);
    cluster.until("it goes on", |cluster| !cluster.replica(3).status().is_log_corrupt);
    cluster.converge();
}
