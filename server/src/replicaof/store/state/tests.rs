//! Tests of role changes and their persistence.
#![allow(clippy::unwrap_used)]

use std::path::Path;

use strandline_disk::SimulatedDisk;

use super::*;

fn open(disk: &Arc<SimulatedDisk>, last: u64, setting: &str) -> ReplicationState {
    let replication = ReplicationState::new(crate::fixture::state_file(disk.clone()).unwrap());
    replication.begin(Index(last), setting, "", "").unwrap();
    replication
}

fn target(text: &str) -> Target {
    Target::parse(text).unwrap()
}

#[test]
fn every_start_of_a_primary_begins_a_new_timeline() {
    let disk = SimulatedDisk::new(1);
    let first = open(&disk, 0, "").history().newest().unwrap();
    let history = open(&disk, 10, "").history();
    assert_eq!(history.list().len(), 2);
    assert_eq!(history.at(Index(10)), Some(first));
    // Replicas may have seen lost entries of the second timeline, so its id is not reused.
    let again = open(&disk, 10, "").history();
    assert_ne!(again.newest(), history.newest());
    assert_eq!(again.list().len(), 2);
}

#[test]
fn the_last_command_applies_until_the_setting_changes() {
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
    assert_eq!(assignment.target, target("c 3"));
    assert_eq!(assignment.discard_for, None, "the permission to discard ends with the process");
    assert_eq!(assignment.password, "tide");
}

#[test]
fn a_new_assignment_ends_the_previous_one() {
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

/// A primary that crashed after promoting its replica used to restart as a second primary.
#[test]
fn a_failover_demotes_the_primary_before_promoting_the_replica() {
    let disk = SimulatedDisk::new(1);
    let replication = open(&disk, 0, "");
    let history = replication.history();
    disk.set_full(true);
    replication.hand_over(target("b 2"), "").unwrap_err();
    assert_eq!((replication.follows(), replication.admission_flags()), (None, 0));
    disk.set_full(false);
    replication.hand_over(target("b 2"), "").unwrap();
    let again = open(&disk.fork(2), 0, "");
    assert_eq!(again.follows(), Some(target("b 2")));
    assert_eq!(again.admission_flags(), admission_flags::READ_ONLY);
    assert!(again.wait_for_assignment().unwrap().hands_over);
    // An entry of the new primary shows that it was promoted.
    let timeline = Timeline { id: 9, first: Index(1) };
    again.begin_timeline(timeline).unwrap();
    assert!(!again.wait_for_assignment().unwrap().hands_over);

    // The replica refuses the promotion.
    replication.stay().unwrap();
    assert_eq!((replication.follows(), replication.admission_flags()), (None, 0));
    assert_eq!(replication.history(), history);
}

#[test]
fn a_scrub_restores_a_corrupt_or_missing_file() {
    let path = Path::new("/node/groups/1/replication-state");
    let damages: [fn(&SimulatedDisk, &Path); 2] = [
        |disk, path| disk.flip_bit(path, 100),
        |disk, path| strandline_disk::Disk::remove(disk, path).unwrap(),
    ];
    for damage in damages {
        let disk = SimulatedDisk::new(1);
        let replication = open(&disk, 0, "");
        let saved = disk.durable_content(path).unwrap();
        assert!(!replication.scrub().unwrap());

        damage(&disk, path);
        assert!(replication.scrub().unwrap());
        assert_eq!(disk.durable_content(path).unwrap(), saved);
    }
}
