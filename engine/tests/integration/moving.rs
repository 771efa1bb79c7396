//! Tests of the disk reserve during a *move*, which copies data before it deletes the original, on
//! a disk that is nearly full. The server does this when it moves keys to other slots or groups.
//!
//! `Reserve::admit_move` returns the room for such copies, or `None` if the move must wait. A move
//! may take all space but the reserve, so clients' writes would be refused as soon as a compaction
//! used some more. During a move, the reserve therefore lends them some of its space: the *loan*.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use strandline_disk::reserve::Reserve;
use strandline_disk::simulated::{Random, SimulatedDisk};
use strandline_disk::{Disk, OpenMode};
use strandline_engine::{Batch, Durability, Engine, Result, with_reserve};

use crate::common::{DIR, KEYSPACE, defaults, work};

const CAPACITY: u64 = 32 << 20;
const VALUE_LEN: usize = 8 << 10;
const KEYS: u64 = 1000;

struct Store {
    disk: Arc<SimulatedDisk>,
    engine: Engine,
}

impl Store {
    fn filled() -> Self {
        let disk = SimulatedDisk::new(1);
        disk.set_capacity(Some(CAPACITY));
        let dir = Path::new(DIR);
        let engine =
            Engine::open_on_disk(with_reserve(disk.mount(), dir), dir, defaults()).unwrap();

        let store = Self { disk, engine };
        for key in 0..KEYS {
            store.put(key).unwrap();
        }
        store.engine.flush().unwrap();
        work(&store.engine).unwrap();
        store
    }

    fn reserve(&self) -> &Reserve {
        self.engine.reserve().unwrap()
    }

    fn put(&self, key: u64) -> Result<()> {
        let mut value = vec![0; VALUE_LEN];
        Random::new(key).fill(&mut value);
        let mut batch = Batch::new();
        batch.put(KEYSPACE, format!("{key:08}").as_bytes(), &value)?;
        self.engine.write(&batch, Durability::Disk)?;
        work(&self.engine)
    }

    /// Takes all the room for moves, and `more` bytes. No time passes.
    fn take_room(&self, more: u64) {
        let room = self.reserve().admit_move(1).unwrap() + 1;
        let file = self.disk.open(Path::new("/copies"), OpenMode::Create).unwrap();
        file.allocate(room + more).unwrap();
    }
}

#[test]
fn the_room_for_a_move_is_never_stale() {
    let store = Store::filled();
    store.take_room(0);
    assert_eq!(store.reserve().admit_move(1), None);
}

#[test]
fn a_compaction_beside_a_move_gets_no_write_refused() {
    let store = Store::filled();
    // The additional bytes stand for the output of a running compaction.
    store.take_room(store.reserve().working_space() / 4);
    for key in 0..5 {
        store.disk.advance_clock(Duration::from_secs(5));
        assert_eq!(store.reserve().admit_move(1), None);
        store.put(key).unwrap();
    }

    // The loan ends with the move, and one that cannot begin does not renew it.
    store.disk.advance_clock(Duration::from_secs(60));
    assert_eq!(store.reserve().admit_move(1), None);
    store.disk.advance_clock(Duration::from_secs(1));
    assert!(store.put(0).unwrap_err().is_full());
}

/// Regression: clients filled the loan with new data, and the log then had no room for deletions.
#[test]
fn new_data_cannot_take_the_reserve_while_a_move_waits() {
    let store = Store::filled();
    let working = store.reserve().working_space();
    store.take_room(working / 12);

    let mut added = 0;
    while store.reserve().admit_move(1).is_none() && store.put(KEYS + added).is_ok() {
        added += 1;
    }
    assert!(store.reserve().is_full());
    assert!((1..working / 10).contains(&(added * VALUE_LEN as u64)), "{added} values");

    // The next loan is whole again.
    store.disk.remove(Path::new("/copies")).unwrap();
    store.take_room(working / 4);
    assert_eq!(store.reserve().admit_move(1), None);
    store.put(0).unwrap();
}

/// Regression: a relocation waited for ever when its room was less than the tolerated garbage.
#[test]
fn a_few_percent_of_garbage_in_every_value_file_can_be_freed() {
    let store = Store::filled();
    let mut batch = Batch::new();
    for key in (0..KEYS).step_by(25) {
        batch.delete(KEYSPACE, format!("{key:08}").as_bytes()).unwrap();
    }
    store.engine.write(&batch, Durability::Disk).unwrap();

    while store.engine.free_garbage(&[KEYSPACE]).unwrap() {}
    let values = store.engine.stats().0.values;
    assert!(values.live_bytes < KEYS * VALUE_LEN as u64 / 100 * 97, "{values:?}");
    assert!(values.garbage_bytes < values.live_bytes / 90, "{values:?}");
}
