//! Tests of whom a node follows.
#![allow(clippy::unwrap_used)]

use std::path::Path;

use strandline_wal::disk::SimulatedDisk;

use super::*;

fn open(disk: &Arc<SimulatedDisk>, last: u64, setting: &str) -> ReplicationState {
    let file = StateFile::open(disk.clone(), Path::new("/node"), 7).unwrap();
    let standing = ReplicationState::new(Some(file));
    standing.begin(Index(last), setting, "").unwrap();
    standing
}

fn target(text: &str) -> Target {
    Target::parse(text).unwrap()
}

#[test]
fn every_opening_of_a_primary_is_a_generation_of_its_own() {
    let disk = SimulatedDisk::new(1);
    let first = open(&disk, 0, "").lineage().newest().unwrap();
    let lineage = open(&disk, 10, "").lineage();
    assert_eq!(lineage.list().len(), 2);
    assert_eq!(lineage.at(Index(10)), Some(first));
    // Entries of the second that were lost were perhaps seen by others: the name is not used again.
    let again = open(&disk, 10, "").lineage();
    assert_ne!(again.newest(), lineage.newest());
    assert_eq!(again.list().len(), 2);
}

#[test]
fn what_was_typed_last_counts_until_the_setting_changes() {
    let disk = SimulatedDisk::new(1);
    let standing = open(&disk, 0, "a 1");
    assert_eq!(standing.follows(), Some(target("a 1")));
    assert_eq!(standing.gate(), gate::READ_ONLY);
    assert!(standing.lineage().list().is_empty(), "a backup begins no generation");
    standing.lead(|| Ok(Index(5))).unwrap();
    assert_eq!((standing.follows(), standing.gate()), (None, 0));
    assert_eq!(open(&disk, 5, "a 1").follows(), None);
    assert_eq!(open(&disk, 5, "").follows(), None);
    assert_eq!(open(&disk, 5, "b 2").follows(), Some(target("b 2")));
    let standing = open(&disk, 5, "b 2");
    standing.follow(target("c 3"), "tide", Some(7)).unwrap();
    assert_eq!(standing.wait_for_order().unwrap().leave, Some(7));
    let standing = open(&disk, 5, "b 2");
    let order = standing.wait_for_order().unwrap();
    assert_eq!(
        (order.target, order.leave),
        (target("c 3"), None),
        "the leave ends with the process"
    );
    assert_eq!(order.password, "tide");
}

#[test]
fn an_order_ends_when_there_is_another() {
    let disk = SimulatedDisk::new(1);
    let standing = open(&disk, 0, "a 1");
    let order = standing.wait_for_order().unwrap();
    assert!(standing.is_current(order.epoch));
    standing.follow(target("b 2"), "", None).unwrap();
    assert!(!standing.is_current(order.epoch));
    assert!(!standing.stage(order.epoch, Index(4), TimelineHistory::default()).unwrap());
    let order = standing.wait_for_order().unwrap();
    assert!(standing.stage(order.epoch, Index(4), TimelineHistory::default()).unwrap());
    standing.stop();
    assert!(standing.wait_for_order().is_none());
}

/// A node that had told its backup to lead, and then could not write down that it follows it, or was started again, led as well.
/// Found by reading.
#[test]
fn who_hands_over_is_a_backup_before_the_other_is_told() {
    let disk = SimulatedDisk::new(1);
    let standing = open(&disk, 0, "");
    let lineage = standing.lineage();
    disk.set_full(true);
    standing.keep(target("b 2"), "", None).unwrap_err();
    assert_eq!((standing.follows(), standing.gate()), (None, 0));
    disk.set_full(false);
    standing.keep(target("b 2"), "", None).unwrap();
    let again = open(&disk.fork(2), 0, "");
    assert_eq!((again.follows(), again.gate()), (Some(target("b 2")), gate::READ_ONLY));
    // The other one refuses.
    standing.stay().unwrap();
    assert_eq!((standing.follows(), standing.gate()), (None, 0));
    assert_eq!(standing.lineage(), lineage);
}
