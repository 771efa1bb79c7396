//! Scenarios in which a file is replaced by an older copy. The tests in `recovery` share them with
//! `canaries.rs`.

use std::path::{Path, PathBuf};

use strandline_disk::replace_file;
use strandline_disk::simulated::Fault;
use strandline_replication::{
    COMMIT_POINT_FILE, Error, Event, HardState, ReplicaId, stored_commit_point,
};

use super::{Cluster, DIR, corrupt_log, corrupt_state, group_file, remove_files};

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

/// The only replica leads in a term of which a power cut leaves no entry. Its hard state is then put
/// back together with the watermark, so the log shows that it is outdated, but not by how much.
pub fn forget_a_term(seed: u64) {
    let mut cluster = Cluster::of(&[1], seed, |options| options.is_only_replica = true);
    let mut old = copy_files(&cluster, 1, "hard-state");
    old.extend(copy_files(&cluster, 1, "hard-state.watermark"));
    cluster.reopen(1, true);
    cluster.elect();
    cluster.converge();
    let logged = cluster.status(1).last_term;

    // The next term's first entry hangs. A power cut may keep it, so the log is put back too.
    cluster.crash(1, true);
    old.extend(["log", COMMIT_POINT_FILE].iter().flat_map(|name| copy_files(&cluster, 1, name)));
    cluster.open(1).unwrap();
    cluster.hangs = 1;
    cluster.until("it leads again", |cluster| cluster.leader().is_some());
    let forgotten = cluster.status(1).term;
    assert!(forgotten > logged);

    cluster.crash(1, true);
    cluster.hangs = 0;
    remove_files(cluster.disk(1), "/log/");
    for (path, bytes) in &old {
        replace_file(&**cluster.disk(1), path, bytes).unwrap();
    }
    cut_each_operation_of_opening(&mut cluster, 1, |state, at| {
        assert!(state.term >= forgotten, "the term goes back after a cut at operation {at}");
    });
    cluster.elect();
    assert!(cluster.status(1).term > forgotten, "term {forgotten} is repeated");
}

/// The only replica is elected, but the first entry of its term hangs. Its files are then put back.
/// Nothing shows that, so it leads in the same term again.
pub fn repeat_an_unlogged_term(seed: u64) {
    let mut cluster = Cluster::of(&[1], seed, |options| options.is_only_replica = true);
    cluster.elect();
    cluster.converge();
    cluster.crash(1, true);
    let names = ["hard-state", "hard-state.watermark", "log", COMMIT_POINT_FILE];
    let old: Vec<_> = names.iter().flat_map(|name| copy_files(&cluster, 1, name)).collect();

    cluster.open(1).unwrap();
    cluster.hangs = 1;
    cluster.until("it leads again", |cluster| cluster.leader().is_some());
    let unlogged = cluster.status(1);
    assert_eq!(unlogged.established_leader(), None);

    cluster.crash(1, true);
    cluster.hangs = 0;
    remove_files(cluster.disk(1), "/log/");
    for (path, bytes) in &old {
        replace_file(&**cluster.disk(1), path, bytes).unwrap();
    }
    cluster.open(1).unwrap();
    cluster.until("it is established", |cluster| cluster.status(1).established_leader().is_some());
    assert_eq!(cluster.status(1).term, unlogged.term);
}

/// How the older copy of a log ends.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum OldLog {
    /// Before the commit point.
    Shorter,
    /// With uncommitted entries beyond that point.
    Longer,
    /// Likewise, but the last entry is corrupt.
    LongerWithCorruptEnd,
    /// Likewise, and so is the entry at the point.
    LongerWithCorruptPoint,
}

/// The whole log is put back, and the tables reach beyond both it and the commit point, which a
/// power cut has taken back.
pub fn put_back_a_log_behind_the_tables(seed: u64, kind: OldLog) {
    let is_longer = kind != OldLog::Shorter;
    let mut cluster = corrupt_state::cluster(seed);
    let victim = cluster.elect();
    cluster.converge();
    cluster.isolate(victim);
    if is_longer {
        for _ in 0..20 {
            cluster.propose(victim, &[b"uncommitted"]);
        }
    }
    cluster.until("another leader", |cluster| cluster.leader().is_some_and(|id| id != victim));
    let old_last = cluster.status(victim).last;
    let is_corrupt = matches!(kind, OldLog::LongerWithCorruptEnd | OldLog::LongerWithCorruptPoint);
    if is_corrupt {
        // Recovery would find corruption in the active segment, and report a loss for that reason.
        cluster.replica(victim).engine().log().seal().unwrap();
        cluster.rounds(5);
    }
    let old_log = copy_files(&cluster, victim, "log");

    cluster.heal();
    corrupt_state::write(&mut cluster, 2);
    cluster.converge();
    cluster.rounds(5);
    let group = cluster.nodes[&victim].options.db.group;
    let point = stored_commit_point(&**cluster.disk(victim), Path::new(DIR), group);
    let point = point.unwrap().unwrap().index;
    assert_eq!(old_last.0 > point, is_longer);
    let old_point = copy_files(&cluster, victim, COMMIT_POINT_FILE);

    corrupt_state::fill(&mut cluster);
    assert!(cluster.replica(victim).engine().flushed() > old_last);
    cluster.crash(victim, false);
    remove_files(cluster.disk(victim), "/log/");
    for (path, bytes) in old_log.iter().chain(&old_point) {
        replace_file(&**cluster.disk(victim), path, bytes).unwrap();
    }
    if is_corrupt {
        corrupt_log::entry(&cluster, victim, old_last.0);
    }
    if kind == OldLog::LongerWithCorruptPoint {
        corrupt_log::entry(&cluster, victim, point);
    }

    // Opening empties the log, so a later opening can know of the loss only if it was saved first.
    cut_each_operation_of_opening(&mut cluster, victim, |state, at| {
        assert!(state.has_lost_log, "the loss goes unnoticed after a cut at operation {at}");
    });
    cluster.converge();
}

/// Cuts the power at each disk operation of an opening in turn, until one completes. `check` gets
/// the hard state after the next opening, and the number of the operation.
fn cut_each_operation_of_opening(cluster: &mut Cluster, id: u64, check: impl Fn(HardState, u64)) {
    let original = cluster.disk(id).clone();
    for at in 1.. {
        let disk = original.fork(at);
        disk.fail_at(disk.operations() + at, Fault::PowerCut);
        cluster.node(id).replica = None;
        cluster.node(id).disk = disk.clone();
        let is_cut = cluster.open(id).is_err();
        disk.clear_faults();

        cluster.reopen(id, true);
        check(cluster.replica(id).hard_state(), at);
        if !is_cut {
            break;
        }
    }
}

/// The content of the group's file `name`, or of the files in its directory of that name.
fn copy_files(cluster: &Cluster, id: u64, name: &str) -> Vec<(PathBuf, Vec<u8>)> {
    let disk = cluster.disk(id);
    let files = disk.files().into_iter().filter(|file| file.path.starts_with(group_file(name)));
    files.map(|file| (file.path.clone(), disk.visible_content(&file.path).unwrap())).collect()
}
