//! Tests of whom a node follows.
#![allow(clippy::unwrap_used)]

use std::path::Path;

use strandline_wal::disk::SimulatedDisk;

use super::*;

fn open(disk: &Arc<SimulatedDisk>, last: u64, setting: &str) -> ReplicationState {
    let file = StateFile::open(disk.clone(), Path::new("/node"), 7).unwrap();
    let replication = ReplicationState::new(Some(file));
    replication.begin(Index(last), setting, "").unwrap();
    replication
}

fn target(text: &str) -> Target {
    Target::parse(text).unwrap()
}

#[test]
fn every_opening_of_a_primary_is_a_timeline_of_its_own() {
    let disk = SimulatedDisk::new(1);
    let first = open(&disk, 0, "").history().newest().unwrap();
    let history = open(&disk, 10, "").history();
    assert_eq!(history.list().len(), 2);
    assert_eq!(history.at(Index(10)), Some(first));
    // Entries of the second that were lost were perhaps seen by others: the name is not used again.
    let again = open(&disk, 10, "").history();
    assert_ne!(again.newest(), history.newest());
    assert_eq!(again.list().len(), 2);
}

#[test]
fn what_was_typed_last_counts_until_the_setting_changes() {
    let disk = SimulatedDisk::new(1);
    let replication = open(&disk, 0, "a 1");
    assert_eq!(replication.follows(), Some(target("a 1")));
    assert_eq!(replication.admission_flags(), admission_flags::READ_ONLY);
    assert!(replication.history().list().is_empty(), "a replica begins no timeline");
    replication.lead(|| Ok(Index(5))).unwrap();
    assert_eq!((replication.follows(), replication.admission_flags()), (None, 0));
    assert_eq!(open(&disk, 5, "a 1").follows(), None);
    assert_eq!(open(&disk, 5, "").follows(), None);
    assert_eq!(open(&disk, 5, "b 2").follows(), Some(target("b 2")));
    let replication = open(&disk, 5, "b 2");
    replication.follow(target("c 3"), "tide", Some(7)).unwrap();
    assert_eq!(replication.wait_for_assignment().unwrap().discard_for, Some(7));
    let replication = open(&disk, 5, "b 2");
    let assignment = replication.wait_for_assignment().unwrap();
    assert_eq!(
        (assignment.target, assignment.discard_for),
        (target("c 3"), None),
        "the discard_for ends with the process"
    );
    assert_eq!(assignment.password, "tide");
}

#[test]
fn an_order_ends_when_there_is_another() {
    let disk = SimulatedDisk::new(1);
    let replication = open(&disk, 0, "a 1");
    let assignment = replication.wait_for_assignment().unwrap();
    assert!(replication.is_current(assignment.epoch));
    replication.follow(target("b 2"), "", None).unwrap();
    assert!(!replication.is_current(assignment.epoch));
    assert!(!replication.stage(assignment.epoch, Index(4), TimelineHistory::default()).unwrap());
    let assignment = replication.wait_for_assignment().unwrap();
    assert!(replication.stage(assignment.epoch, Index(4), TimelineHistory::default()).unwrap());
    replication.stop();
    assert!(replication.wait_for_assignment().is_none());
}

/// A node that had told its backup to lead, and then could not write down that it follows it, or was started again, led as well.
/// Found by reading.
#[test]
fn who_hands_over_is_a_backup_before_the_other_is_told() {
    let disk = SimulatedDisk::new(1);
    let replication = open(&disk, 0, "");
    let history = replication.history();
    disk.set_full(true);
    replication.keep(target("b 2"), "", None).unwrap_err();
    assert_eq!((replication.follows(), replication.admission_flags()), (None, 0));
    disk.set_full(false);
    replication.keep(target("b 2"), "", None).unwrap();
    let again = open(&disk.fork(2), 0, "");
    assert_eq!(
        (again.follows(), again.admission_flags()),
        (Some(target("b 2")), admission_flags::READ_ONLY)
    );
    // The other one refuses.
    replication.stay().unwrap();
    assert_eq!((replication.follows(), replication.admission_flags()), (None, 0));
    assert_eq!(replication.history(), history);
}
