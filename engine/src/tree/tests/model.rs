//! Checks that every reader sees what a sorted map would show at its index, whatever the order of
//! applying, sealing, flushing, compacting, dropping, installing and reopening. Random steps run on
//! both the tree and the map, and each view is kept with a copy of the map.

use super::*;
use crate::Value;
use crate::testing::random_range;

const STEPS: usize = 1200;
const KEYSPACES: u64 = 4;
const VIEWS_MAX: usize = 6;

/// Installs a checkpoint in a replica that is `lag` entries behind it, and which then replays the
/// rest.
fn check_checkpoint(source: &Store, lag: usize) {
    let checkpoint = source.tree.checkpoint();
    let (included, rest) = source.log.split_at(checkpoint.index().0 as usize);
    let (applied, missed) = included.split_at(included.len().saturating_sub(lag));

    let mut replica = Store::new(1);
    for entry in applied {
        replica.append(entry.clone());
        // Flush twice, so that the checkpoint replaces tables as well as a memtable.
        if [10, 30].contains(&(applied.len() - replica.log.len())) {
            replica.flush();
        }
    }

    replica.install_checkpoint(&checkpoint).unwrap();
    replica.log.extend_from_slice(missed);
    for entry in rest {
        replica.append(entry.clone());
    }
    source.model.check(&replica.tree.view());
}

/// Looks up `key` in each keyspace.
fn check_key(model: &Model, key: &[u8], get: impl Fn(KeyspaceId) -> Result<Option<Value>>) {
    for id in (0..KEYSPACES as u32).map(KeyspaceId) {
        let expected = model.0.get(id.0 as usize).and_then(|(_, pairs)| pairs.as_ref()?.get(key));
        assert_eq!(get(id).unwrap().as_deref(), expected.map(Vec::as_slice), "{id:?}, {key:?}");
    }
}

/// Runs one random operation. The ranges in the `match` are percentages.
fn step(store: &mut Store, views: &mut Vec<(View, Model)>, random: &mut Random) {
    let tree = &store.tree;
    let key = random_key(random);
    match random.below(100) {
        0..40 => store.write(random_batch(random, KEYSPACES, 6)),
        40..42 => store.append(Logged::Create(format!("keyspace {}", random.below(3)))),
        42 => store.append(Logged::Drop(KeyspaceId(1 + random.below(3) as u32))),
        43..50 => seal(tree),
        50..60 => {
            // The parts of flushes and compactions start and finish in any order, as they do on
            // several threads.
            for _ in 0..random.below(40) {
                let budget = 1 + random.index(400);
                tree.flush_in(random.index(tree.workers), tree.applied(), budget).unwrap();
                tree.compact_in(random.index(tree.workers), None, budget).unwrap();
            }
        }
        60..75 => {
            let synced = Index(tree.applied().0.saturating_sub(random.below(5)));
            for _ in 0..random.below(8) {
                tree.work(synced).unwrap();
            }
            assert!(tree.flushed() <= synced.max(tree.trimmable()));
        }
        75..77 => work_all(tree).unwrap(),
        // An idle store merges more eagerly.
        77 => store.disk.advance_clock(std::time::Duration::from_secs(random.below(4))),
        78..83 if views.len() < VIEWS_MAX => views.push((tree.view(), store.model.clone())),
        83..86 if !views.is_empty() => drop(views.swap_remove(random.index(views.len()))),
        86..97 if !views.is_empty() => {
            let (view, model) = &views[random.index(views.len())];
            model.read(view, &random_range(random, random_key)).unwrap();
            check_key(model, &key, |id| view.get(id, &key));
        }
        97 => {
            // The end of the process takes its views with it.
            views.clear();
            store.disk.kill();
            store.reopen();
        }
        98 if random.chance(400) => check_checkpoint(store, random.index(60)),
        _ => check_key(&store.model, &key, |id| tree.get(id, &key)),
    }
}

#[test]
fn the_engine_reads_like_a_sorted_map() {
    for seed in seeds(0..24).step_by(sweep_stride(1, 3)) {
        println!("seed {seed}");
        let mut store = Store::new(seed);
        let mut random = Random::new(seed);
        let mut views = Vec::new();
        for _ in 0..STEPS {
            step(&mut store, &mut views, &mut random);
        }
        store.check();

        let digest = store.digest();
        drop(views);
        store.settle();
        store.check();
        assert_eq!(store.digest(), digest, "the digest does not depend on the layout");
        assert!(store.tree.verify().manifest);

        store.disk.kill();
        store.reopen();
        store.check();
        assert_eq!((store.tree.flushed(), store.digest()), (store.tree.applied(), digest));

        // Only the live tables, one manifest and `CURRENT` may remain.
        assert_eq!(store.tree.stats().obsolete_tables, 0);
        assert_eq!(store.disk.files().len(), store.tree.state().version.tables().count() + 2);
    }
}

#[test]
fn replicas_with_different_layouts_have_equal_digests() {
    // Equal seeds give both stores the same writes.
    let [mut in_memory, mut compacted] = [7, 7].map(Store::new);
    in_memory.write_random(400);
    for _ in 0..20 {
        compacted.write_random(20);
        compacted.settle();
    }
    assert!(compacted.tree.stats().compactions > 0);
    assert_eq!(in_memory.digest(), compacted.digest());

    in_memory.write(batch(b"one more", b""));
    assert_ne!(in_memory.digest(), compacted.digest());
}

/// Regression: a pair had the same digest as an empty keyspace.
#[test]
fn digest_depends_on_keyspaces() {
    let [mut with_keyspace, mut with_pair] = [1, 2].map(Store::new);
    with_keyspace.append(Logged::Create("x".into()));
    // This pair has the same bytes as the number and the name of that keyspace.
    with_pair.write(batch(&1_u32.to_le_bytes(), b"x"));
    assert_ne!(with_keyspace.digest(), with_pair.digest());
}

#[test]
fn a_view_outlives_the_engine_and_keeps_its_files() {
    let mut store = Store::new(3);
    let [(view, model), _] = [(); 2].map(|()| {
        for _ in 0..5 {
            store.write_random(30);
            store.settle();
        }
        (store.tree.view(), store.model.clone())
    });

    assert!(store.tree.stats().obsolete_tables > 0, "the view holds tables that were replaced");
    model.check(&view);
    drop(store);
    model.check(&view);
}

/// Regression: obsolete tables were not removed while there was something to compact, and the disk
/// filled up.
#[test]
fn obsolete_tables_are_removed_between_compactions() {
    let mut store = Store::new(3);
    let mut random = Random::new(3);
    // Each flush writes one table.
    store.tree.workers = 1;
    for _ in 0..150 {
        for _ in 0..10 {
            store.write(random_batch(&mut random, 1, 4));
        }
        store.flush();
    }

    let mut most = 0;
    while store.tree.compact_work().unwrap() == Worked::Done {
        most = most.max(store.tree.stats().obsolete_tables);
    }
    assert!((1..50).contains(&most), "{most} of {}", store.tree.stats().tables_removed);
}

/// Regression: one open view made flushes and compactions keep every later version.
#[test]
fn an_open_view_costs_only_the_versions_that_it_sees() {
    let mut store = Store::new(4);
    store.put(0, 0, 8);
    store.settle();
    let view = store.tree.view();
    let model = store.model.clone();
    for _ in 0..20 {
        for _ in 0..10 {
            store.put(0, 0, 8);
        }
        store.settle();
    }

    let cells: u64 = store.tree.state().version.tables().map(|table| table.meta().cells).sum();
    assert!(cells <= 2, "{cells} versions");
    model.check(&view);

    let files = tables(&store.disk).len();
    drop(view);
    store.settle();
    assert_eq!(tables(&store.disk).len(), files - 1);
}

/// Regression: a view at the previous index already showed the new keyspace.
#[test]
fn a_keyspace_is_visible_from_the_entry_that_created_it() {
    let tree = Store::new(1).tree;
    tree.create_keyspace(Index(1), "x").unwrap();
    assert_eq!((tree.view().index(), tree.view().keyspaces().len()), (Index(1), 2));
}
