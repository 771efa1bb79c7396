//! Helpers for tests that corrupt a replica's tables or manifest.

use std::path::{Path, PathBuf};

use strandline_disk::simulated::{Fault, Random, Survival};
use strandline_replication::Event;

use super::Cluster;

/// Three replicas with small tables and short logs.
pub fn cluster(seed: u64) -> Cluster {
    cluster_of(&[1, 2, 3], seed)
}

/// Like [`cluster`], with these members.
pub fn cluster_of(ids: &[u64], seed: u64) -> Cluster {
    let mut cluster = Cluster::of(ids, seed, |options| {
        options.db.engine.memtable_size = 16 << 10;
        options.db.engine.table_size = 16 << 10;
        options.retention_bytes_max = 64 << 10;
    });
    for node in cluster.nodes.values_mut() {
        node.may_be_corrupt = true;
    }
    cluster
}

pub fn write(cluster: &mut Cluster, count: u32) {
    let leader = cluster.elect();
    for at in 0..count {
        // Incompressible keys fill several tables.
        let mut random = Random::new(cluster.token);
        let key: Vec<u8> = (0..100).flat_map(|_| random.next_u64().to_le_bytes()).collect();
        cluster.propose(leader, &[&key, &at.to_le_bytes()]);
        cluster.round();
    }
}

/// Writes until every log has been trimmed, so that no replica can rebuild its state by replay.
pub fn fill(cluster: &mut Cluster) {
    write(cluster, 200);
    cluster.converge();
    assert!(cluster.ids().into_iter().all(|id| cluster.status(id).first.0 > 1));
}

/// The paths and lengths of an open replica's tables.
pub fn tables(cluster: &Cluster, id: u64) -> Vec<(PathBuf, u64)> {
    let db = cluster.replica(id).engine();
    // The first file of a checkpoint is its manifest.
    let files = db.checkpoint().files().into_iter().skip(1);
    files.map(|file| (db.files()[&file.name].clone(), file.len)).collect()
}

/// The tables, the manifest and `CURRENT`.
pub fn files(cluster: &Cluster, id: u64) -> Vec<(PathBuf, u64)> {
    let mut files = tables(cluster, id);
    let all = cluster.disk(id).files().into_iter();
    let is_manifest = |path: &Path| {
        let name = path.file_name().unwrap().display().to_string();
        name.starts_with("MANIFEST") || name == "CURRENT"
    };
    let manifests = all.filter(|file| is_manifest(&file.path));
    files.extend(manifests.map(|file| (file.path, file.len)));
    files
}

pub fn is_corrupt(cluster: &Cluster, id: u64) -> bool {
    cluster.status(id).state_corruption.is_some()
}

/// How often the replica has replaced a corrupt state with a snapshot since it was opened.
pub fn replaced(cluster: &Cluster, id: u64) -> u64 {
    cluster.status(id).states_replaced
}

/// Reads the whole state, which detects any corruption in it.
pub fn read_all(cluster: &Cluster, id: u64) {
    let _ = cluster.replica(id).engine().digest();
}

/// Checks that all replicas converge and that the state of this one verifies.
pub fn check_valid(cluster: &mut Cluster, id: u64, context: &str) {
    cluster.settle();
    assert!(cluster.replica(id).engine().verify().unwrap().is_clean(), "{context}");
}

/// Cuts the power of a replica, and flips a bit in one of its tables. `offset` maps the table's
/// length to the byte to damage. Returns the table's path.
pub fn corrupt_table(
    cluster: &mut Cluster,
    id: u64,
    table: usize,
    offset: fn(u64) -> u64,
) -> PathBuf {
    let (path, len) = tables(cluster, id).swap_remove(table);
    cluster.crash(id, true);
    cluster.disk(id).flip_bit(&path, 8 * offset(len));
    path
}

/// Lets `damage` crash a follower and spoil one of its files. The power then fails during the
/// replacement of the state, later in each run until a replacement completes before it.
///
/// The cuts start at disk operation `first` and are `6 * stride()` operations apart. Callers give
/// each kind of damage another `first`, so that they try different operations.
pub fn cut_power_throughout(
    seed: u64,
    first: u64,
    damage: impl Fn(&mut Cluster, u64) -> PathBuf,
    check: impl Fn(&mut Cluster, u64, &Path, &str),
) {
    for at in (first..2000).step_by(6 * super::stride()) {
        let mut cluster = cluster(seed);
        fill(&mut cluster);
        let id = cluster.follower();
        let path = damage(&mut cluster, id);
        cluster.open(id).unwrap();
        read_all(&cluster, id);

        let disk = cluster.disk(id).clone();
        disk.set_survival(Survival::of(500));
        disk.fail_at(disk.operations() + 1 + at, Fault::PowerCut);
        cluster.rounds(100);
        let was_replaced = replaced(&cluster, id) > 0;

        cluster.revive(id);
        read_all(&cluster, id);
        cluster.step(id, Event::Tick);
        cluster.until("the state is replaced", |cluster| !is_corrupt(cluster, id));
        check(&mut cluster, id, &path, &format!("{} at {at}", path.display()));
        if was_replaced {
            return;
        }
    }
    panic!("no replacement has completed");
}
