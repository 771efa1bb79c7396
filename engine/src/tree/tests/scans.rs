//! Checks that the work of a scan does not depend on old versions and tombstones, and that skipping
//! them never changes a result. Work is counted in cursor moves.

use std::cell::Cell as Counter;
use std::ops::Bound;

use super::*;
use crate::tree::visible::Visible;
use crate::types::key::Cell;
use crate::types::range_tombstones::RangeTombstone;
use crate::{ScanItem, Value};

/// Counts the moves of a cursor.
struct Counting<'a, C>(C, &'a Counter<usize>);

impl<C> Counting<'_, C> {
    fn moved(&mut self) -> &mut C {
        self.1.set(self.1.get() + 1);
        &mut self.0
    }
}

impl<C: Cursor> Cursor for Counting<'_, C> {
    fn seek(&mut self, key: &[u8], index: Index) -> Result<()> {
        self.moved().seek(key, index)
    }

    fn seek_before(&mut self, key: &[u8], index: Index) -> Result<()> {
        self.moved().seek_before(key, index)
    }

    fn first(&mut self) -> Result<()> {
        self.moved().first()
    }

    fn next(&mut self) -> Result<()> {
        self.moved().next()
    }

    fn prev(&mut self) -> Result<()> {
        self.moved().prev()
    }

    fn cell(&self) -> Option<Cell<'_>> {
        self.0.cell()
    }

    fn share_value(&self, place: &mut Option<Value>) {
        self.0.share_value(place);
    }

    fn skip_hidden(&mut self, tombstone: &RangeTombstone, direction: Direction) -> Result<()> {
        self.moved().skip_hidden(tombstone, direction)
    }
}

/// Reads up to `limit` pairs, and returns them with the number of cursor moves.
fn scan(view: &View, direction: Direction, limit: usize) -> (Vec<(u32, u32)>, usize) {
    let moves = Counter::new(0);
    let state = view.state();
    let plan = view.plan(KEYSPACE, &Range { direction, ..Range::all() });
    let pairs = Visible::new(Counting(state.cursor(&plan), &moves), state, plan);
    let pairs = pairs.take(limit).map(Result::unwrap);
    (pairs.map(|(key, value)| (decode(&key), decode(&value))).collect(), moves.get())
}

/// Encodes a number in big-endian order, so that keys sort like their numbers.
fn encode(number: u32) -> [u8; 4] {
    number.swap_bytes().to_le_bytes()
}

fn decode(bytes: &[u8]) -> u32 {
    u32::from_le_bytes(bytes.try_into().unwrap()).swap_bytes()
}

/// Applies one entry that puts or deletes each of `keys`.
fn write(store: &mut Store, keys: impl IntoIterator<Item = u32>, value: Option<u32>) {
    let mut batch = Batch::new();
    for key in keys {
        match value {
            Some(value) => batch.put(KEYSPACE, &encode(key), &encode(value)).unwrap(),
            None => batch.delete(KEYSPACE, &encode(key)).unwrap(),
        }
    }
    store.write(batch);
}

fn delete_range(store: &mut Store, keys: std::ops::Range<u32>) {
    store.delete_range(&Range::half_open(&encode(keys.start), Some(&encode(keys.end))));
}

#[test]
fn scans_seek_past_old_and_new_versions() {
    let mut store = Store::with(Options::default());
    let mut views = Vec::new();
    for round in 0..1000 {
        write(&mut store, 0..20, Some(round));
        if round % 333 == 0 {
            views.push((store.tree.view(), round));
        }
    }
    // The earlier views keep the memtable, which has every version.
    store.flush();
    views.push((store.tree.view(), 999));
    for (view, round) in &views {
        for direction in [Direction::Forward, Direction::Backward] {
            let (mut pairs, moves) = scan(view, direction, usize::MAX);
            pairs.sort_unstable();
            assert!(pairs.into_iter().eq((0..20).map(|key| (key, *round))));
            assert!(moves <= 20 * 20, "{moves} moves {direction:?} in round {round}");
        }
    }
}

/// Each round appends a key, reads the first one and deletes it. The tombstones pile up in front of
/// the first key, and the scan must seek past them (see `dead_ranges.rs`).
#[test]
fn the_cost_of_a_queue_does_not_grow() {
    for direction in [Direction::Forward, Direction::Backward] {
        for (is_flushed, lag) in [(false, 0), (true, 0), (false, 5)] {
            let mut store = Store::with(Options::default());
            let key = |at: u32| if direction == Direction::Forward { at } else { u32::MAX - at };
            write(&mut store, (0..100).map(key), Some(0));
            for round in 0..3000 {
                write(&mut store, [key(round + 100)], Some(0));
                let view = store.tree.view();
                // Other writers may be ahead of the reader.
                for _ in 0..lag {
                    write(&mut store, [key(1 << 20)], Some(0));
                }
                let (first, moves) = scan(&view, direction, 1);
                assert_eq!(first, [(key(round), 0)]);
                assert!(moves <= 100, "{moves} moves {direction:?} in round {round}");
                write(&mut store, [key(round)], None);
                if is_flushed && round % 500 == 499 {
                    store.flush();
                }
            }
        }
    }
}

#[test]
fn a_bounded_scan_pauses_and_resumes() {
    for direction in [Direction::Forward, Direction::Backward] {
        let mut store = Store::with(Options::default());
        write(&mut store, 0..30_000, Some(0));
        write(&mut store, (0..30_000).filter(|key| key % 10_000 != 7), None);
        let view = store.tree.view();
        let mut range = Some(Range { direction, ..Range::all() });
        let mut keys = Vec::new();
        let mut pauses = 0;
        while let Some(rest) = range.take() {
            for item in view.range_bounded(KEYSPACE, rest.clone(), 100) {
                match item.unwrap() {
                    ScanItem::Pair((key, _)) => keys.push(decode(&key)),
                    ScanItem::Paused { resume_at } => {
                        pauses += 1;
                        let bound = Bound::Included(resume_at);
                        range = Some(match direction {
                            Direction::Forward => Range { start: bound, ..rest.clone() },
                            Direction::Backward => Range { end: bound, ..rest.clone() },
                        });
                    }
                }
            }
        }
        keys.sort_unstable();
        // The scan pauses after every 100 of the 29,997 deleted keys.
        assert_eq!((keys, pauses), (vec![7, 10_007, 20_007], 299));
    }
}

#[test]
fn only_the_first_scan_after_a_mass_deletion_steps_over_it() {
    let mut store = Store::with(Options::default());
    write(&mut store, 0..=300_000, Some(0));
    write(&mut store, 0..300_000, None);
    let [first, second] = [(); 2].map(|()| scan(&store.tree.view(), Direction::Forward, 1));
    assert_eq!(second.0, [(300_000, 0)]);
    assert!(first.1 > 300_000 && second.1 < 100, "{} and {} moves", first.1, second.1);
}

#[test]
fn even_the_first_scan_seeks_past_a_deleted_range() {
    for direction in [Direction::Forward, Direction::Backward] {
        for is_flushed in [false, true] {
            let options = Options { table_size: 8 << 10, level_0_trigger: 2, ..Options::default() };
            let mut store = Store::with(options);
            for _ in 0..3 {
                write(&mut store, 0..10_000, Some(0));
                store.flush();
            }
            store.settle();
            write(&mut store, 0..10_000, Some(0));
            store.flush();

            delete_range(&mut store, 1..9999);
            write(&mut store, [5000], Some(1));
            if is_flushed {
                store.flush();
            }

            let (mut pairs, moves) = scan(&store.tree.view(), direction, usize::MAX);
            pairs.sort_unstable();
            assert_eq!(pairs, [(0, 0), (5000, 1), (9999, 0)]);
            assert!(moves < 50, "{moves} moves {direction:?}");
        }
    }
}

/// Long ranges of keys are deleted and single keys are put back into them, while old and new views
/// scan.
#[test]
#[ignore = "slow"]
fn skipping_dead_ranges_matches_a_sorted_map() {
    for seed in seeds(0..40).step_by(sweep_stride(1, 5)) {
        println!("seed {seed}");
        let mut store = Store::with(Options { memtable_size: 1 << 20, ..tiny() });
        let mut random = Random::new(seed);
        let mut views = vec![(store.tree.view(), store.model.clone())];
        for step in 0..1500 {
            let start = random.below(400) as u32;
            let run = start..start + random.below(150) as u32;
            match random.below(100) {
                0..5 => write(&mut store, run, None),
                5..10 => delete_range(&mut store, run),
                10..13 => write(&mut store, run, Some(step)),
                13..35 => write(&mut store, [start], Some(step)),
                35 => store.flush(),
                36 => {
                    for _ in 0..random.below(10) {
                        store.tree.compact_work().unwrap();
                    }
                }
                37..60 => {
                    if views.len() == 4 {
                        views.remove(random.index(4));
                    }
                    views.push((store.tree.view(), store.model.clone()));
                }
                choice => {
                    let (view, model) = &views[random.index(views.len())];
                    let range =
                        if choice % 2 == 0 { Range::all().backward() } else { Range::all() };
                    model.read(view, &range).unwrap();
                }
            }
        }
    }
}

/// A scan remembers the ranges that it has found empty, except for the keys in a short log of
/// recent puts (see `dead_ranges.rs`). Here the scan's view is older than that log.
#[test]
fn an_old_view_does_not_hide_keys_that_were_put_since() {
    let mut store = Store::with(Options::default());
    write(&mut store, 0..100, None);
    let old = store.tree.view();
    // This scan meets enough tombstones to switch the log on.
    assert_eq!(scan(&old, Direction::Forward, 1).0, []);
    write(&mut store, 100..200, None);
    let old = store.tree.view();
    // The put of key 150 is pushed out of the log by the others. The old view still sees the key as
    // deleted, and must not make the next scan skip it.
    write(&mut store, [150].into_iter().chain(1000..20_000), Some(1));
    assert_eq!(scan(&old, Direction::Forward, 1).0, []);
    assert_eq!(scan(&store.tree.view(), Direction::Forward, 1).0, [(150, 1)]);
}

#[test]
fn a_scan_leaves_out_an_empty_memtable_and_keeps_its_state_while_that_fills() {
    let mut store = Store::with(Options::default());
    store.put(0, 1, 10);
    store.put(0, 2, 10);
    store.tree.seal(Vec::new());

    let view = store.tree.view();
    let model = store.model.clone();
    let active = &view.state().active;
    let holders = Arc::strong_count(active);
    let started = view.scan(KEYSPACE, &Range::all());
    assert_eq!(Arc::strong_count(active), holders, "no cursor holds the empty memtable");

    // A range deletion adds no cell, and a deletion adds no value.
    store.delete_range(&Range::half_open(&key(1), Some(&key(2))));
    store.model.check(&store.tree.view());
    store.tree.seal(Vec::new());
    let mut deletion = Batch::new();
    deletion.delete(KEYSPACE, &key(2)).unwrap();
    store.write(deletion);
    store.model.check(&store.tree.view());

    assert_eq!(started.count(), 2);
    model.check(&view);
}
