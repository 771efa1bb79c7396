//! A poisoned log continues with all its records once the disk works again.

use crate::common::model::Family;
use crate::common::scenarios::resume_after_outages;
use crate::common::*;

#[test]
fn a_resumed_log_loses_nothing_despite_further_faults() {
    for family in Family::ALL {
        let mut poisonings = 0;
        for seed in 0..extent(10, 60) {
            let _case = Case(format!("{family:?} with seed {seed}"));
            poisonings += resume_after_outages(seed, family);
        }
        assert!(poisonings > 0);
    }
}

#[test]
fn outages_leave_no_files_behind() {
    let (disk, wal) = create(1, small());
    for _ in 0..20 {
        disk.fail_writes_from(0, u64::MAX);
        assert!(matches!(commit(&wal, b"record"), Err(Error::Poisoned { .. })));
        for _ in 0..5 {
            wal.resume().unwrap_err();
        }

        disk.clear_faults();
        wal.resume().unwrap();
        wal.trim(wal.last());
        wal.prepare(false).unwrap();
    }

    let names = disk.list(Path::new(DIR)).unwrap();
    assert!(names.len() < 10, "{names:?}");
}
