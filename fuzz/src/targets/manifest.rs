//! Fuzzes opening a store with a corrupt manifest, `CURRENT` file or table.
//!
//! An input is either a replacement manifest or a corruption to apply to one file of a small store.
//! The target inspects and verifies the files, then opens, reads, writes, flushes and compacts the
//! store. After corruption that a disk can cause, the store must either keep all its data or return
//! an error.

use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock};

use strandline_disk::{Disk, SimulatedDisk};
use strandline_engine::{
    Batch, Durability, Engine, Error, KeyspaceId, Worked, inspect_manifest, inspect_table,
    state_dir, verify_state,
};

use crate::corruption::{Corruption, edit, files, replace};
use crate::{Choices, seal, store};

/// A valid, closed store.
struct Fixture {
    disk: Arc<SimulatedDisk>,
    /// The digest of its contents.
    digest: u64,
}

/// Runs the `manifest` target on one input.
pub(crate) fn run(input: &[u8]) {
    let mut choices = Choices::new(input);
    let fixtures = fixtures();
    let choice = choices.below(fixtures.len() + 1);
    let fixture = &fixtures[choice.saturating_sub(1)];
    let disk = fixture.disk.fork(1);

    // Choice 0 replaces the manifest by the rest of the input, with recomputed checksums if
    // `is_sealed`. The other choices corrupt a file of one fixture.
    if choice == 0 {
        let is_sealed = choices.any::<bool>();
        let mut file = choices.rest().to_vec();
        if is_sealed {
            seal::manifest(&mut file);
        }
        replace(&disk, &manifest_of(&disk), &file);
        exercise(&disk);
        return;
    }
    let corruption = corruption(&disk, &mut choices);
    let digest = exercise(&disk);
    match corruption {
        // An edit with valid checksums can change the contents without being detectable.
        Corruption::Forged => {}
        Corruption::None => assert_eq!(digest, Some(fixture.digest), "a good store opens"),
        _ => {
            assert!(digest.is_none_or(|digest| digest == fixture.digest), "data was silently lost")
        }
    }
}

fn corruption(disk: &SimulatedDisk, choices: &mut Choices<'_>) -> Corruption {
    let tables = files(disk, ".table");
    let (path, seal): (PathBuf, fn(&mut [u8])) = match choices.below(6) {
        0 => (state_dir(Path::new(store::DIR)).join("CURRENT"), seal::current),
        1 if !tables.is_empty() => (tables[choices.below(tables.len())].clone(), seal::table),
        _ => (manifest_of(disk), seal::manifest),
    };
    let mut file = disk.visible_content(&path).expect("it is there");
    let corruption = edit(choices, &mut file, 64, seal);
    replace(disk, &path, &file);
    corruption
}

fn manifest_of(disk: &SimulatedDisk) -> PathBuf {
    let manifests = files(disk, "MANIFEST-");
    manifests.into_iter().next_back().expect("a store has a manifest")
}

/// Exercises the store. Returns the digest of its contents if it could be opened and read.
fn exercise(disk: &Arc<SimulatedDisk>) -> Option<u64> {
    let dyn_disk: Arc<dyn Disk> = Arc::clone(disk) as _;
    let text = inspect_manifest(&**disk, &manifest_of(disk)).expect("it can be read");
    assert!(text.ends_with("end\n"), "the description is incomplete");
    for table in files(disk, ".table") {
        let _ = inspect_table(&dyn_disk, &table);
    }
    let verified = verify_state(&dyn_disk, &state_dir(Path::new(store::DIR)));
    let verified = verified.expect("the directory can be listed");
    let db = store::open(disk).ok()?;
    assert!(verified.manifest, "open accepted a manifest that verify rejected");
    let Ok(digest) = db.digest() else {
        assert!(!verified.is_clean(), "verify missed corruption that a read found");
        return None;
    };
    assert!(db.verify().is_ok_and(|report| !verified.is_clean() || report.is_clean()));
    // Compaction panics on unsorted cells with valid checksums, so only compact a verified store.
    if verified.is_clean() {
        let after = write_and_compact(&db).expect("a store that verifies takes writes");
        drop(db);
        let db = store::open(disk).expect("a cleanly closed store reopens");
        assert_eq!(db.digest().ok(), Some(after), "reopening changed the contents");
    }
    Some(digest)
}

/// Writes, flushes, compacts and closes the store, and returns its digest.
fn write_and_compact(db: &Engine) -> Result<u64, Error> {
    for number in 0..6_u8 {
        let mut batch = Batch::new();
        batch.put(KeyspaceId::DEFAULT, &[b'k', number], &[number; 300])?;
        batch.delete(KeyspaceId::DEFAULT, &[b'c', number])?;
        db.write(&batch, Durability::Disk)?;
        db.flush()?;
    }
    let mut slices = 0;
    while db.work()? == Worked::Done {
        slices += 1;
        assert!(slices < 10_000, "compaction does not terminate");
    }
    let digest = db.digest()?;
    db.close()?;
    Ok(digest)
}

/// Returns the valid stores, which are built once.
fn fixtures() -> &'static [Fixture] {
    static FIXTURES: OnceLock<Vec<Fixture>> = OnceLock::new();
    FIXTURES.get_or_init(|| vec![fixture(false), fixture(true)])
}

/// Builds a store with several keyspaces, levels and manifest records. It ends either with a flush
/// or with entries that are only in the WAL.
fn fixture(ends_with_entries: bool) -> Fixture {
    let disk = SimulatedDisk::new(1);
    let write = || -> Result<u64, Error> {
        let db = store::open(&disk)?;
        let users = db.create_keyspace("users")?;
        let gone = db.create_keyspace("gone")?;
        for round in 0..5_u8 {
            for number in 0..12_u8 {
                let mut batch = Batch::new();
                batch.put(KeyspaceId::DEFAULT, &[b'c', number], &[round; 90])?;
                batch.put(users, &[b'u', number, round], &[number; 30])?;
                batch.delete(users, &[b'u', number, round.wrapping_sub(2)])?;
                batch.put(gone, &[round], b"gone")?;
                db.write(&batch, Durability::Disk)?;
            }
            db.flush()?;
            while db.work()? == Worked::Done {}
        }
        db.drop_keyspace(gone)?;
        db.flush()?;
        while db.work()? == Worked::Done {}
        if ends_with_entries {
            db.put(users, b"last", b"words")?;
        }
        let digest = db.digest()?;
        db.close()?;
        Ok(digest)
    };
    let digest = write().expect("a disk without faults");
    Fixture { disk, digest }
}

/// Returns the first file of a valid store whose path contains `part`.
pub(crate) fn sample(part: &str) -> Vec<u8> {
    let disk = &fixtures()[0].disk;
    let files = files(disk, part);
    disk.visible_content(&files[0]).expect("it was listed")
}
