//! Segments whose blocks are only reserved, and the zeros that are written ahead of small groups.

use crate::common::model::resizing;
use crate::common::scenarios::{self, GROWING};
use crate::common::*;

/// The length of a slice of zeros with the options [`small`].
const SLICE_LEN: u64 = 32 << 10;

fn reserving_disk(seed: u64) -> Arc<SimulatedDisk> {
    let disk = SimulatedDisk::new(seed);
    disk.set_reserves_zeros(true);
    disk
}

/// Regression: each resize filled three segments, which made 22 MiB of zeros for a log of 8 MiB.
#[test]
fn a_growing_log_writes_about_as_many_zeros_as_small_groups() {
    let wal = open(&reserving_disk(1), Options { background: false, ..Options::default() });
    for _ in 0..1500 {
        write(&wal, b"small");
        wal.prepare(false).unwrap();
    }

    let stats = wal.stats();
    assert!(stats.segment_size > 1 << 20, "{stats:?}");
    assert!(stats.preallocated_bytes.abs_diff(stats.device_bytes) < 2 << 20, "{stats:?}");
}

#[test]
fn only_a_small_group_gets_zeros_also_after_a_restart() {
    let disk = reserving_disk(1);
    let wal = open(&disk, resizing(small()));
    let zeros_for = |wal: &Wal, count| {
        let before = wal.stats().preallocated_bytes;
        GROWING.write(wal, count);
        wal.stats().preallocated_bytes - before
    };
    assert_eq!(zeros_for(&wal, 1), 0);
    assert_eq!(zeros_for(&wal, SLICE_LEN / BLOCK), SLICE_LEN);
    assert_eq!(zeros_for(&wal, 1), SLICE_LEN);

    disk.kill();
    assert_eq!(zeros_for(&open(&disk, resizing(small())), 1), SLICE_LEN);
}

#[test]
fn after_failed_zeros_the_group_goes_to_another_segment_without_any() {
    let disk = reserving_disk(1);
    let wal = open(&disk, resizing(small()));
    GROWING.write(&wal, 1);
    let before = wal.stats();

    disk.fail_at(disk.operations() + 1, Fault::Eio);
    GROWING.write(&wal, 1);
    let after = wal.stats();
    assert_eq!((after.rewrites, after.segments), (1, before.segments + 1));
    assert_eq!(after.preallocated_bytes, before.preallocated_bytes + SLICE_LEN);

    lose_unsynced(&disk);
    assert_eq!(GROWING.read(&open(&disk, resizing(small())), 1).unwrap(), 2);
}

#[test]
fn zeros_never_land_on_a_later_group() {
    for seed in 0..extent(10, 100) {
        let _case = Case(format!("seed {seed}"));
        scenarios::reordered_zeros(seed);
    }
}

#[test]
fn a_fault_at_any_operation_loses_no_record_of_a_reserved_segment() {
    for (survival, is_stepped) in [(Survival::NOTHING, false), (Survival::of(500), true)] {
        let _case = Case(format!("{survival:?}"));
        at_every_operation(&Fault::ALL, stride(3, 1), |injection| {
            let disk = reserving_disk(injection.at);
            disk.set_survival(survival);
            disk.set_stepped(is_stepped);
            let wal = open(&disk, resizing(small()));

            // These records reach a second reserved segment.
            let _ = injection.run(&disk, || -> Result<()> {
                (0..45).try_for_each(|_| GROWING.commit(&wal).and_then(|_| wal.prepare(false)))
            });
            let acknowledged = wal.durable();
            reboot(&disk);

            // The next process writes zeros behind the records that it has recovered.
            let wal = open(&disk, resizing(small()));
            assert!(wal.last() >= acknowledged, "{} after {acknowledged}", wal.last());
            let last = GROWING.commit(&wal).unwrap();
            disk.power_cut();
            assert_eq!(GROWING.read(&open(&disk, resizing(small())), 1).unwrap(), last.0);
        });
    }
}
