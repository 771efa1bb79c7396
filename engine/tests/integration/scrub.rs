//! Checks that an open store notices corrupt and missing files that nothing reads.

use std::path::Path;
use std::time::{Duration, Instant};

use strandline_disk::{Disk, SimulatedDisk};
use strandline_engine::{Engine, EngineOptions, Index};

use crate::common::{KEYSPACE, files, open, options};

/// Writes one table and one value file, and more than one segment of the WAL.
fn fill(engine: &Engine) {
    engine.keep_from(Some(Index(1)));
    for key in 0..15 {
        engine.put(KEYSPACE, &[key], &[key; 2000]).unwrap();
    }
    engine.flush().unwrap();
    engine.put(KEYSPACE, b"last", &[7; 2000]).unwrap();
}

/// Waits for something that the background scrub does.
fn wait_until(engine: &Engine, is_done: impl Fn() -> bool) {
    let deadline = Instant::now() + Duration::from_secs(120);
    while !is_done() {
        assert!(Instant::now() < deadline, "{:?}", engine.findings());
        std::thread::sleep(Duration::from_millis(20));
    }
}

fn damage(disk: &SimulatedDisk, path: &Path, offset: u64, is_removed: bool) {
    if is_removed { disk.remove(path).unwrap() } else { disk.flip_bit(path, 8 * offset) }
}

fn scrub_once(engine: &Engine) {
    while !engine.scrub(1000) {}
}

#[test]
fn corrupt_and_missing_tables_value_files_and_segments_are_reported() {
    // Each case has a file suffix, a position among those files, and the byte to damage. The second
    // `.table` file is the value file.
    for (part, place, offset) in [(".table", 0, 50), (".table", 1, 50), (".segment", 0, 4200)] {
        for is_removed in [false, true] {
            let disk = SimulatedDisk::new(1);
            let engine = open(&disk, &options()).unwrap();
            fill(&engine);
            scrub_once(&engine);
            assert!(engine.findings().is_empty());

            let path = &files(&disk, part)[place];
            damage(&disk, path, offset, is_removed);
            scrub_once(&engine);

            let findings = engine.findings();
            let names_it =
                |finding: &_| ToString::to_string(finding).contains(path.to_str().unwrap());
            assert!(findings.iter().any(names_it), "{path:?}, {is_removed}: {findings:?}");
        }
    }
}

#[test]
fn a_corrupt_or_missing_manifest_is_written_again() {
    for part in ["MANIFEST", "CURRENT"] {
        for is_removed in [false, true] {
            let disk = SimulatedDisk::new(2);
            let engine = open(&disk, &options()).unwrap();
            fill(&engine);
            damage(&disk, &files(&disk, part)[0], 10, is_removed);

            // On a full disk the repair fails, so each pass must still report the damage.
            disk.set_full(true);
            for _ in 0..2 {
                scrub_once(&engine);
                assert_eq!(engine.findings().len(), 1, "{part}, {is_removed}");
            }

            disk.set_full(false);
            scrub_once(&engine);
            assert_eq!((engine.findings().len(), engine.stats().0.scrub_repairs), (0, 1));

            let digest = engine.digest().unwrap();
            disk.power_cut();
            assert_eq!(open(&disk, &options()).unwrap().digest().unwrap(), digest);
        }
    }
}

#[test]
#[ignore = "slow"]
fn a_store_scrubs_in_the_background() {
    let disk = SimulatedDisk::new(3);
    let engine = open(&disk, &EngineOptions { background: true, ..options() }).unwrap();
    fill(&engine);
    disk.flip_bit(&files(&disk, ".table")[0], 8 * 50);
    wait_until(&engine, || !engine.findings().is_empty());
}

/// The WAL is the only durable copy of these writes, and the memtable the only good one.
#[test]
fn writes_in_a_corrupt_or_missing_segment_are_saved_from_memory() {
    for (count, is_removed) in [(3, false), (12, false), (12, true)] {
        println!("{count} writes, removed: {is_removed}");
        let disk = SimulatedDisk::new(4);
        let mut options = EngineOptions { background: true, ..options() };
        options.engine.memtable_size = 1 << 20;
        options.scrub_bytes_per_second = 100 << 20;
        let open = || open(&disk, &options).unwrap();
        let put = |engine: &Engine, key| engine.put(KEYSPACE, &[key], &[key; 8000]).unwrap();

        let engine = open();
        for key in 0..count {
            put(&engine, key);
        }
        let path = &files(&disk, ".segment")[0];
        damage(&disk, path, 9000, is_removed);

        wait_until(&engine, || engine.stats().0.scrub_repairs > 0);
        let passes = engine.scrub_passes();
        wait_until(&engine, || engine.scrub_passes() > passes);
        assert!(engine.findings().is_empty());

        // These would go to the damaged file if it were recycled.
        for key in count..60 {
            put(&engine, key);
        }
        disk.power_cut();
        drop(engine);

        let engine = open();
        for key in 0..60 {
            let value = engine.get(KEYSPACE, &[key]).unwrap();
            assert_eq!(value.as_deref(), Some(&[key; 8000][..]), "{count}, {is_removed}");
        }
    }
}
