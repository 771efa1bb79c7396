//! Tests how the real disk chooses its sync method by *probing*: making test writes in its
//! directory.

use strandline_disk::{ProbeResult, probe};

use super::*;

#[test]
fn probing_chooses_a_sync_method_and_leaves_no_files() {
    for place in test_directories() {
        let parent = tempfile::tempdir_in(&place).unwrap();
        let dir = parent.path().join("made/by/open");
        let disk = RealDisk::open(&dir, None).unwrap();
        eprintln!("{}: {} because {}", place.display(), disk.profile().sync_method, disk.why());
        assert!(!disk.why().is_empty());
        assert!(disk.list(&dir).unwrap().is_empty(), "the probe left a file");
        let report = probe(&dir).unwrap();
        eprintln!("{report}");
        assert!(report.sync_methods.iter().map(|one| one.sync_method).eq(PREFERENCE_ORDER));
        let chosen =
            report.sync_methods.iter().find(|one| one.sync_method == report.chosen).unwrap();
        assert!(matches!(chosen.result, ProbeResult::Works(_)));
        assert!(disk.list(&dir).unwrap().is_empty(), "the probe left a file");
    }
}

#[test]
fn an_unavailable_method_is_rejected_and_fsync_creates_nothing() {
    let parent = tempfile::tempdir().unwrap();
    let refused = RealDisk::open(parent.path(), Some(SyncMethod::Simulated)).unwrap_err();
    assert!(matches!(refused, Error::InvalidOption { .. }), "{refused}");
    let missing = parent.path().join("missing");
    RealDisk::open(&missing, Some(SyncMethod::PortableFsync)).unwrap();
    assert!(!missing.exists());
    assert!(probe(&missing).unwrap_err().is_not_found());
}
