//! Segments whose zeros are reserved instead of written.

use super::*;

#[test]
fn a_log_of_large_groups_writes_few_zeros_and_is_recovered() {
    const COUNT: u8 = 12;
    let dir = tempfile::tempdir().unwrap();
    let disk = Arc::new(RealDisk::open(dir.path(), None).unwrap());
    let probe = disk.open(&dir.path().join("probe"), OpenMode::CreateLog).unwrap();
    let can_reserve = probe.reserve_zeros(4096).unwrap();

    let options = Options { background: false, ..Options::default() };
    let open = || Wal::open(disk.clone(), &dir.path().join("log"), options.clone());

    let (wal, _) = open().unwrap();
    for number in 1..=COUNT {
        wal.append(&vec![number; 1 << 20]).and_then(|lsn| wal.wait(lsn)).unwrap();
    }
    assert_eq!(wal.stats().preallocated_bytes < 1 << 20, can_reserve);

    // Zeros precede this group.
    wal.append(b"small").unwrap();
    wal.close().unwrap();

    let (wal, recovery) = open().unwrap();
    assert!(matches!(recovery.tail, Tail::Clean), "{recovery:?}");
    for number in 1..=COUNT {
        assert!(wal.read(Lsn(number.into())).unwrap() == Some(vec![number; 1 << 20]));
    }
    assert_eq!(wal.read(wal.last()).unwrap().unwrap(), b"small");
}
