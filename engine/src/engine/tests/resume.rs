//! Tests of continuing after a disk error, without reopening the store.

use super::*;

/// The outage begins at each operation of a flush in turn, so it stops the WAL or the manifest.
#[test]
fn a_resumed_store_flushes_again_and_keeps_the_writes_from_memory() {
    let mut failed_manifests = 0;
    for start in 0.. {
        let setup = Setup::new();
        let engine = setup.open();
        write(&engine, b"disk", Durability::Disk).unwrap();
        write(&engine, b"memory", Durability::Memory).unwrap();

        setup.disk.fail_writes_from(setup.disk.operations() + start, u64::MAX);
        if engine.flush().is_ok() {
            break;
        }
        failed_manifests += u32::from(matches!(engine.flush(), Err(Error::ReadOnly { .. })));
        let _ = engine.resume();
        assert!(has(&engine, b"disk") && has(&engine, b"memory"));

        setup.disk.clear_faults();
        engine.resume().unwrap();
        write(&engine, b"later", Durability::Disk).unwrap();
        engine.flush().unwrap();

        setup.disk.power_cut();
        let engine = setup.open();
        assert!(has(&engine, b"disk") && has(&engine, b"memory") && has(&engine, b"later"));
        assert!(engine.verify().unwrap().is_clean());
    }
    assert!(failed_manifests > 0);
}
