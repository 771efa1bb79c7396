//! One file of a node at a time is replaced by an older copy of itself. The node must refuse to
//! open, or have every write and lead in a new term.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use strandline::{Db, Error, Result};

use crate::cluster::{Cluster, store, voters};
use crate::{contents, wait_for};

type Files = BTreeMap<PathBuf, Vec<u8>>;

/// Returns the files of a closed node, except the one that only reserves space.
fn files_of(dir: &Path) -> Files {
    let _ = std::fs::remove_file(dir.join("RESERVE"));
    contents(dir)
}

/// Makes `files` the only files in `dir`.
fn put_back(dir: &Path, files: &Files) {
    std::fs::remove_dir_all(dir).unwrap();
    for (path, bytes) in files {
        std::fs::create_dir_all(path.parent().unwrap()).unwrap();
        std::fs::write(path, bytes).unwrap();
    }
}

fn term(db: &Db) -> u64 {
    db.group().unwrap().status().unwrap().term
}

/// Runs a cluster of one four times. Returns its files after the first run and after the last,
/// and its last term.
fn run_alone(cluster: &Cluster) -> (Files, Files, u64) {
    let run = |balance: u32| {
        let node = cluster.node(1);
        let db = store(&node, "default");
        db.put("balance", "").unwrap();
        db.compact_range(..).unwrap();
        db.put("balance", balance.to_string()).unwrap();
        if balance == 2 {
            // This changes the cluster map.
            store(&node, "orders");
        }

        let term = term(&db);
        node.close().unwrap();
        (files_of(&cluster.dir(1)), term)
    };

    let [(old, _), .., (current, term)] = [1, 2, 3, 4].map(run);
    (old, current, term)
}

/// Opens a cluster of one with these files, and checks that it has forgotten nothing.
fn reopen_alone(cluster: &Cluster, files: &Files, last_term: u64) -> Result<()> {
    put_back(&cluster.dir(1), files);
    let db = cluster.open_with(1, cluster.options(1))?;

    assert_eq!(db.get("balance").unwrap().as_deref(), Some(&b"4"[..]));
    assert!(term(&db) > last_term, "the term has gone back from {last_term} to {}", term(&db));
    db.close()
}

#[test]
#[ignore = "slow"]
fn a_cluster_of_one_refuses_or_repairs_each_outdated_file() {
    let cluster = Cluster::new(1);
    let (old, current, last_term) = run_alone(&cluster);

    let mut refused = Vec::new();
    for (path, bytes) in old.iter().filter(|(path, bytes)| current.get(*path) != Some(bytes)) {
        let mut files = current.clone();
        files.insert(path.clone(), bytes.clone());
        let result = reopen_alone(&cluster, &files, last_term);
        println!("{}: {result:?}", path.display());

        if let Err(error) = result {
            assert!(matches!(error, Error::Corruption(_)), "{error:?}");
            let mut tables =
                current.keys().filter(|path| path.to_string_lossy().ends_with("table"));
            assert!(tables.all(|path| path.exists()), "a refused node deletes no table");
            refused.push(path.file_name().unwrap());
        }
    }
    assert!(refused.contains(&"cluster-map".as_ref()) && !refused.contains(&"hard-state".as_ref()));
}

/// Regression: the newer tables were deleted as orphans before the store was refused.
#[test]
fn a_store_with_an_outdated_manifest_loses_no_table() {
    let cluster = Cluster::new(1);
    let opens: [&dyn Fn() -> Result<Db>; 2] =
        [&|| Db::open(cluster.dir(0)), &|| cluster.open_with(1, cluster.options(1))];

    for (id, open) in (0..).zip(opens) {
        // An open store may be deleting its old tables, so no other file is read.
        let named = |part: &str| -> Files {
            let entries = std::fs::read_dir(cluster.dir(id).join("groups/1/state")).unwrap();
            let entries = entries.map(Result::unwrap);
            let named = entries.filter(|entry| entry.file_name().to_string_lossy().contains(part));
            named.map(|entry| (entry.path(), std::fs::read(entry.path()).unwrap())).collect()
        };
        let db = open().unwrap();
        db.put("key", "old").unwrap();
        db.compact_range(..).unwrap();
        let manifests = named("MANIFEST");

        db.put("key", "new").unwrap();
        db.compact_range(..).unwrap();
        db.close().unwrap();
        let tables = named("table");

        for (path, bytes) in manifests {
            std::fs::write(path, bytes).unwrap();
        }

        // A replica whose log is still complete rebuilds its tables.
        match open() {
            Ok(db) => assert_eq!(db.get("key").unwrap().as_deref(), Some(&b"new"[..])),
            Err(_) => assert!(!tables.is_empty() && tables.keys().all(|path| path.exists())),
        }
    }
}

/// Regression: the term went back, and the first read could be stale.
#[test]
#[ignore = "slow"]
fn a_cluster_of_one_notices_files_that_are_put_back_with_their_watermarks() {
    let cluster = Cluster::new(1);
    let (old, current, last_term) = run_alone(&cluster);
    let with_old = |part: &str| -> Files {
        let is_old = |path: &Path| path.to_string_lossy().contains(part);
        let kept = current.iter().filter(|(path, _)| !is_old(path));
        let all = kept.chain(old.iter().filter(|(path, _)| is_old(path)));
        all.map(|(path, bytes)| (path.clone(), bytes.clone())).collect()
    };

    reopen_alone(&cluster, &with_old("groups/1/hard-state"), last_term).unwrap();
    let error = reopen_alone(&cluster, &with_old("groups/1/log/"), last_term).unwrap_err();
    assert!(error.to_string().contains("log is outdated"), "{error}");
}

#[test]
#[ignore = "slow"]
fn a_replica_with_an_outdated_hard_state_returns_under_a_new_id() {
    let cluster = Cluster::new(3);
    let path = cluster.dir(3).join("groups/1/hard-state");
    let run = |key: &str| {
        let stores = [1, 2, 3].map(|id| cluster.open(id));
        for db in &stores {
            db.put(key, "").unwrap();
        }
        for db in stores {
            db.close().unwrap();
        }
        std::fs::read(&path).unwrap()
    };
    let [old, _] = ["first", "second"].map(run);
    std::fs::write(&path, &old).unwrap();

    let [first, second, third] = [1, 2, 3].map(|id| cluster.open(id));
    assert!(third.get("second").unwrap().is_some());
    wait_for(|| (voters(&third) == [1, 2, 3] && third.put("third", "").is_ok()).then_some(()));

    // Bytes 24 to 31 of a slot are the replica's id.
    assert_ne!(std::fs::read(&path).unwrap()[24..32], old[24..32]);
    assert!(first.get("third").unwrap().is_some() && second.get("third").unwrap().is_some());
}

/// Regression: the node gave up its id, and the other one could never admit it again.
#[test]
#[ignore = "slow"]
fn one_of_two_replicas_refuses_an_outdated_hard_state_until_the_current_one_is_back() {
    let cluster = Cluster::new(2);
    let path = cluster.dir(2).join("groups/1/hard-state");
    let run = |key: &str| {
        let stores = [1, 2].map(|id| cluster.open(id));
        for db in &stores {
            db.put(key, "").unwrap();
        }
        for db in stores {
            db.close().unwrap();
        }
        std::fs::read(&path).unwrap()
    };
    let [old, current] = ["first", "second"].map(run);

    std::fs::write(&path, old).unwrap();
    let error = cluster.open_with(2, cluster.options(2)).unwrap_err();
    assert!(error.to_string().contains("hard-state is outdated"), "{error}");

    std::fs::write(&path, current).unwrap();
    run("third");
}
