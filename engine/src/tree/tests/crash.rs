//! Checks that no fault makes the tree lose flushed data, show data that was not applied, or fail
//! to open.
//!
//! A workload runs once to count its disk operations, and then once for each operation and each
//! kind of fault. After a restart and a further power cut, the tree must match the model at its
//! flushed index, and after replay at the last index.

use super::*;

/// Generates the entries for a seed.
fn entries(seed: u64) -> Vec<Logged> {
    let mut random = Random::new(seed);
    (0..110)
        .map(|number| match number {
            5 => Logged::Create("a".into()),
            40 => Logged::Create("b".into()),
            70 => Logged::Drop(KeyspaceId(1)),
            _ => Logged::Batch(random_batch(&mut random, 3, 5)),
        })
        .collect()
}

/// Ignores the errors that a fault may cause.
fn tolerate<T>(disk: &SimulatedDisk, result: Result<T>) -> Option<T> {
    match result {
        Err(Error::Wal(WalError::Io { .. }) | Error::ReadOnly { .. }) => None,
        Err(_) if disk.is_down() => None,
        result => Some(result.unwrap()),
    }
}

/// Runs the workload until it ends or crashes, and returns the index that it has flushed. Failed
/// background work is retried later, as the owner of a tree would do.
fn run(disk: &Arc<SimulatedDisk>, log: &[Logged]) -> Index {
    let opened = (0..3).find_map(|_| tolerate(disk, Store::open(disk, tiny(), &[])));
    let Some(mut store) = opened else { return Index(0) };

    for (number, entry) in (1..).zip(log).take_while(|_| !disk.is_down()) {
        store.append(entry.clone());
        if number % 9 == 0 {
            seal(&store.tree);
        }
        for _ in 0..4 {
            // The log counts as synced only after every fourth entry, so flushes have to wait for
            // it.
            tolerate(disk, store.tree.work(Index(number - number % 4)));
        }
    }
    store.tree.flushed()
}

/// Opens the tree as after a crash and compares it with the model.
fn check(disk: &Arc<SimulatedDisk>, log: &[Logged], flushed: Index) {
    let store = Store::open(disk, tiny(), log).unwrap();
    assert!(store.tree.flushed() >= flushed, "{flushed} was flushed");
    store.settle();
    store.check();
}

fn run_with_fault(seed: u64, at: u64, fault: Fault) {
    println!("seed {seed}, {fault:?} at operation {at}");
    let log = entries(seed);
    let disk = SimulatedDisk::new(seed ^ at);
    disk.fail_at(at, fault);
    let flushed = run(&disk, &log);
    disk.clear_faults();
    if disk.counters().faults == 0 {
        // This fault does not apply to the operation; for example, a read needs no free space.
        return;
    }
    if disk.restart().is_none() {
        disk.kill();
    }
    check(&disk.fork(at), &log, flushed);

    // The state that an opening has seen must survive a further power cut.
    let flushed = Tree::open(disk.mount(), Path::new(DIR), tiny()).unwrap().flushed();
    disk.power_cut();
    check(&disk, &log, flushed);
}

#[test]
fn flushed_data_survives_any_fault_at_any_operation() {
    for seed in seeds(11..12) {
        let disk = SimulatedDisk::new(seed);
        run(&disk, &entries(seed));
        let last = disk.operations();
        assert!(last > 200, "the workload is too short: {last}");

        for at in (1..=last).step_by(sweep_stride(if cfg!(debug_assertions) { 3 } else { 1 }, 17)) {
            for fault in Fault::ALL {
                run_with_fault(seed, at, fault);
            }
        }
    }
}

#[test]
fn a_full_disk_stops_work_and_nothing_else() {
    let mut store = Store::new(5);
    for (number, entry) in (1..).zip(entries(5)) {
        store.append(entry);
        if number % 9 == 0 {
            seal(&store.tree);
        }
        store.disk.set_full(number > 20 && number % 50 > 10);
        if let Err(error) = store.tree.work(Index(number)) {
            assert!(error.is_full(), "{error}");
        }
    }
    store.disk.set_full(true);
    store.model.check(&store.tree.view());

    // The tree also opens on a full disk.
    let flushed = store.tree.flushed();
    store.disk.power_cut();
    store.reopen();
    assert_eq!(store.tree.flushed(), flushed);

    store.disk.set_full(false);
    store.settle();
    store.check();
    assert_eq!(store.tree.trimmable(), store.tree.applied());
    assert_eq!(store.tree.stats().obsolete_tables, 0);
}
