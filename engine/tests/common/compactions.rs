//! Workloads that keep several compactions of one tree, and several parts of each, in progress.
//!
//! A *part* is a key range of a compaction, which a manifest edit installs when it is finished.
//! Each call of `compact_work` does one short *slice* of work, on the parts in turn, so one thread
//! can interleave them. `integration/simulation.rs` expects these workloads to pass, and
//! `canaries.rs` expects them to detect injected bugs.

use std::path::Path;

use strandline_disk::simulated::{Random, SimulatedDisk};
use strandline_engine::{Batch, Index, Options, Result, Tree, Worked};

use super::{KEYSPACE, Pairs, contents};

/// Writes faster than it compacts, so that several levels and the value files are due together.
/// Returns the number of compactions, or as an error the first difference from a sorted map, or the
/// first inconsistency.
pub(crate) fn run(seed: u64) -> std::result::Result<u64, String> {
    let options = Options {
        table_size: 1 << 10,
        level_0_trigger: 2,
        large_value_len_min: 40,
        garbage_percent_max: 20,
        ..Options::default()
    };
    let text = |error: strandline_engine::Error| error.to_string();
    let tree = Tree::open(SimulatedDisk::new(seed), Path::new("/tree"), options).map_err(text)?;
    let mut random = Random::new(seed);
    let mut expected = Pairs::new();

    for round in 1..=80 {
        let len = |random: &mut Random, _| random.index(100);
        write_with(&tree, &mut random, &mut expected, (30, 600), len).map_err(text)?;
        for _ in 0..random.below(16) {
            tree.compact_work().map_err(text)?;
        }
        if round % 10 == 0 {
            check(&tree, &expected, round)?;
        }
    }
    Ok(tree.stats().compactions)
}

/// Flushes `count` puts and deletes among `keys` keys. `len` chooses the length of a key's value.
fn write_with(
    tree: &Tree,
    random: &mut Random,
    expected: &mut Pairs,
    (count, keys): (usize, u64),
    len: impl Fn(&mut Random, u64) -> usize,
) -> Result<()> {
    let mut batch = Batch::new();
    for _ in 0..count {
        let number = random.below(keys);
        let key = format!("key{number:05}").into_bytes();
        if random.chance(200) {
            batch.delete(KEYSPACE, &key)?;
            expected.remove(&key);
        } else {
            let mut value = vec![0; len(random, number)];
            random.fill(&mut value);
            batch.put(KEYSPACE, &key, &value)?;
            expected.insert(key, value);
        }
    }

    tree.apply(Index(tree.applied().0 + 1), &batch);
    tree.seal(Vec::new());
    while tree.flush_work(tree.applied())? == Worked::Done {}
    Ok(())
}

/// Runs flushes and compactions whose parts take several slices, and so end in any order. Between
/// two slices the power may fail or the disk may fill up. Returns the number of those faults that
/// met a compaction between two of its parts.
pub(crate) fn run_in_parts(seed: u64) -> std::result::Result<u64, String> {
    let options = Options { table_size: 1 << 20, level_0_trigger: 2, ..Options::default() };
    let text = |error: strandline_engine::Error| error.to_string();
    let disk = SimulatedDisk::new(seed);
    let open = || Tree::open(disk.mount(), Path::new("/tree"), options.clone()).map_err(text);
    let mut tree = open()?;
    let mut random = Random::new(seed);
    let mut expected = Pairs::new();
    let mut interrupted = 0;

    for round in 1..=12 {
        // Tiny cells make a part slow for its size, so that later parts overtake it.
        let len = |random: &mut Random, key: u64| match key / 500 % 4 {
            0 => 0,
            _ if random.chance(20) => 2000,
            _ => 300,
        };
        write_with(&tree, &mut random, &mut expected, (4000, 12_000), len).map_err(text)?;

        let before = tree.stats();
        for _ in 0..random.below(14) {
            tree.compact_work().map_err(text)?;
        }
        let after = tree.stats();
        let is_between_parts = after.compactions == before.compactions
            && after.compaction_written_bytes > before.compaction_written_bytes;

        match random.below(4) {
            0 => {
                disk.power_cut();
                tree = open()?;
            }
            1 => {
                disk.set_full(true);
                while matches!(tree.compact_work(), Ok(Worked::Done)) {}
                disk.set_full(false);
            }
            _ => continue,
        }
        interrupted += u64::from(is_between_parts);
        check(&tree, &expected, round)?;
    }

    while tree.compact_work().map_err(text)? == Worked::Done {}
    check(&tree, &expected, 13)?;
    Ok(interrupted)
}

fn check(tree: &Tree, expected: &Pairs, round: u32) -> std::result::Result<(), String> {
    if let Some(error) = tree.verify().corruption.first() {
        return Err(format!("verify: {error}"));
    }
    if contents(&tree.view()).map_err(|error| error.to_string())? != *expected {
        return Err(format!("a scan shows another state in round {round}"));
    }
    Ok(())
}
