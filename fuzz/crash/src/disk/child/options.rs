//! Chooses the options of the store for one life.

use std::path::Path;
use std::time::Duration;

use strandline::{CachePriority, Compression, Db, Durability, MemoryBudget, Options};
use strandline_disk::random::Random;
use strandline_disk::real::probe::PREFERENCE_ORDER;
use strandline_disk::{Disk, RealDisk, SyncMethod};

use super::store::DATA;
use crate::disk::life::{Plan, Task};

const KIB: usize = 1 << 10;
const MIB: usize = 1 << 20;

pub(super) fn pick<T: Copy>(random: &mut Random, choices: &[T]) -> T {
    choices[random.index(choices.len())]
}

/// Caches and memtables are small, so that even a short run flushes, compacts and reads from files.
pub(super) fn choose(plan: &Plan, durability: Durability, random: &mut Random) -> Options {
    // Small memtables would spend the time on compaction.
    if plan.task == Task::Fill {
        return Db::options().durability(durability).memtable_size(32 * MIB);
    }

    let mut options = Db::options()
        .durability(durability)
        .sync_interval(Duration::from_millis(pick(random, &[5, 100, 1000])))
        .memtable_size(pick(random, &[MIB, 4 * MIB, 8 * MIB, 16 * MIB]))
        .scrub_rate(pick(random, &[0, 1 << 20, 16 << 20]))
        .retain_commits(pick(random, &[0, 0, 1000]));
    if random.chance(200) {
        options = options.memory_budget(MemoryBudget::new(pick(random, &[16 * MIB, 32 * MIB])));
    }
    if random.chance(500) {
        options = options
            .compression(pick(random, &DATA), Compression::None)
            .cache_priority(pick(random, &DATA), CachePriority::High)
            .prefix_filter(pick(random, &DATA), plan.workload.writer(0).prefix(0).len());
    }

    // A power cut must test the sync method that the user's own store would get. Replicas would
    // all probe the methods in the same directory.
    let varies_method = !plan.has_witness && plan.replicas.is_none() && random.chance(300);
    let sync_method = varies_method.then(|| other_sync_method(&plan.dir, random)).flatten();
    options.with_engine(|options| {
        options.sync_method = sync_method;
        options.wal.segment_size = pick(random, &[16 << 20, 32 << 20]);
        options.wal.group_size_max = pick(random, &[64 * KIB, MIB]);
        options.engine.block_cache_size = pick(random, &[0, MIB, 8 * MIB, 16 * MIB]);
        options.engine.block_size = pick(random, &[KIB, 4 * KIB, 16 * KIB]);
        options.engine.table_size = pick(random, &[2 << 20, 8 << 20, 32 << 20]);
        options.engine.level_0_trigger = pick(random, &[2, 4, 8]);
        options.engine.large_value_len_min = pick(random, &[256, KIB, KIB, 16 * KIB]);
    })
}

/// Returns the method that the store would choose, or one that demands less of the file system.
fn other_sync_method(dir: &Path, random: &mut Random) -> Option<SyncMethod> {
    let best = RealDisk::open(dir, None).ok()?.profile().sync_method;
    let first = PREFERENCE_ORDER.iter().position(|method| *method == best)?;
    Some(pick(random, &PREFERENCE_ORDER[first..]))
}
