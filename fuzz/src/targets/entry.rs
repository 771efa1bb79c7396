//! Fuzzes the decoding of log entries: the entry header and write batches.
//!
//! Every accepted input must encode back to the same bytes. A store that finds an arbitrary entry
//! in its log must apply it or return an error, and must do the same after a restart.

use std::sync::{Arc, OnceLock};

use strandline_disk::SimulatedDisk;
use strandline_engine::{Batch, ENTRY_HEADER_LEN, Entry, Index, Result};

use crate::{Choices, store};

/// Runs the `entry` target on one input.
pub(crate) fn run(input: &[u8]) {
    let mut choices = Choices::new(input);
    if choices.below(2) == 0 {
        return batch(choices.rest());
    }

    let payload = choices.rest();
    if let Ok(entry) = Entry::decode(Index(1), payload) {
        let header = &payload[..ENTRY_HEADER_LEN];
        assert_eq!(entry.header.encode(), header, "the header does not round-trip");
        batch(entry.command);
    }
    replayed(payload);
}

fn batch(bytes: &[u8]) {
    let ops: Result<Vec<_>> = Batch::decode(bytes).collect();
    let mut loaded = Batch::new();
    assert_eq!(loaded.load(bytes).is_ok(), ops.is_ok(), "load and decode disagree");
    let Ok(ops) = ops else {
        assert!(loaded.is_empty(), "a malformed batch was partly loaded");
        return;
    };
    let mut made = Batch::new();
    for op in &ops {
        made.push(*op).expect("a decoded operation exceeds the limits");
    }
    assert_eq!(
        (made.encoded(), made.len()),
        (bytes, loaded.len()),
        "the batch does not round-trip"
    );
    assert!(loaded.ops().eq(ops));
}

/// Puts the payload into a store's log and checks that a restart has the same outcome.
fn replayed(payload: &[u8]) {
    static NEW: OnceLock<Arc<SimulatedDisk>> = OnceLock::new();
    let new = NEW.get_or_init(|| {
        let disk = SimulatedDisk::new(1);
        drop(store::open(&disk).expect("a new store opens"));
        disk
    });
    let disk = new.fork(1);
    let db = store::open(&disk).expect("a new store opens");
    // Bypass `Db::append`, which rejects entries that cannot be applied.
    let is_applied = db.log().append(payload).is_ok_and(|lsn| {
        let index = Index(lsn.0);
        db.wait(index).is_ok() && db.applied() == index
    });
    let digest = db.digest();
    let _ = db.close();
    drop(db);
    match store::open(&disk) {
        Ok(db) => {
            assert!(is_applied, "recovery skipped an entry that could not be applied");
            let digest = digest.expect("nothing is corrupt");
            assert_eq!(db.digest().expect("nothing is corrupt"), digest);
        }
        Err(_) => assert!(!is_applied, "recovery failed on an entry that was applied"),
    }
}
