//! Stores that keep their own backups, with `Options::backups`.

use std::fs;
use std::path::Path;
use std::time::{Duration, SystemTime};

use strandline::backup::{self, Point, Retention, Target};
use strandline::replicated::{self, Node};
use strandline::{Db, Error, Options, ProblemKind};

use crate::cluster::{Cluster, store};
use crate::monitoring::find;
use crate::{keys, wait_for};

const WEEK: Retention = Retention { every: Duration::from_secs(24 * 3600), keep: 7 };

fn target_at(path: &Path) -> Target {
    Target::open(path.to_str().unwrap()).unwrap()
}

fn options(backups: &Path, retention: Retention) -> Options {
    Db::options().backups(target_at(backups), retention)
}

fn restored_keys(backups: &Path) -> String {
    let dir = tempfile::tempdir().unwrap();
    backup::restore(&target_at(backups), &dir, &Point::Latest).unwrap();
    keys(Db::open(&dir).unwrap().iter())
}

fn backup_names(backups: &Path) -> Vec<String> {
    let archive = target_at(backups).only_store().unwrap().remove(0);
    archive.catalog().unwrap().backups.iter().map(|backup| backup.name()).collect()
}

/// Waits until the writes so far can be restored. This does not wake the schedule.
fn wait_until_archived(db: &Db) {
    let now = SystemTime::now();
    wait_for(|| (db.statistics().unwrap().archived_until > Some(now)).then_some(()));
}

#[test]
fn a_brief_run_leaves_a_backup_and_later_runs_continue_it() {
    let dir = tempfile::tempdir().unwrap();
    let [data, backups] = ["data", "backups"].map(|name| dir.path().join(name));
    let open = || options(&backups, WEEK).open(&data).unwrap();

    let db = open();
    wait_for(|| db.statistics().unwrap().last_backup);
    db.put("a", "").unwrap();
    db.close().unwrap();
    let first = backup_names(&backups);

    // Dropping the last handle must also release the directory.
    for key in ["b", "c"] {
        open().put(key, "").unwrap();
    }
    assert_eq!(restored_keys(&backups), "a b c");
    assert_eq!(backup_names(&backups), first);
}

#[test]
#[ignore = "slow"]
fn every_kind_of_commit_wakes_the_schedule_of_an_idle_store() {
    let writes: [fn(&Db) -> strandline::Result<()>; 4] = [
        |db| db.put("key", ""),
        |db| futures_lite::future::block_on(db.put_async("key", "")),
        |db| db.transact(|tx| tx.put(db, "key", "")),
        |db| {
            let mut batch = db.batch();
            batch.set_durability(strandline::Durability::Memory);
            batch.put(db, "key", "")?;
            batch.commit().map(drop)
        },
    ];

    let check = |write: fn(&Db) -> strandline::Result<()>| {
        let dir = tempfile::tempdir().unwrap();
        let [data, backups] = ["data", "backups"].map(|name| dir.path().join(name));
        let db = options(&backups, WEEK).open(&data).unwrap();
        let archived = wait_for(|| db.statistics().unwrap().archived_until);

        std::thread::sleep(Duration::from_secs(7));
        assert_eq!(db.statistics().unwrap().archived_until, Some(archived), "it has not slept");
        write(&db).unwrap();
        wait_for(|| (db.statistics().unwrap().archived_until > Some(archived)).then_some(()));
        assert_eq!(restored_keys(&backups), "key");
    };
    std::thread::scope(|scope| drop(writes.map(|write| scope.spawn(move || check(write)))));
}

#[test]
#[ignore = "slow"]
fn backups_are_repeated_and_expired_ones_are_deleted() {
    let dir = tempfile::tempdir().unwrap();
    let [data, backups] = ["data", "backups"].map(|name| dir.path().join(name));
    let retention = Retention { every: Duration::from_secs(1), keep: 1 };
    let db = options(&backups, retention).open(&data).unwrap();
    db.put("key", "").unwrap();

    let mut seen = Vec::new();
    wait_for(|| {
        seen.extend(db.statistics().unwrap().last_backup);
        seen.dedup();
        (seen.len() >= 6).then_some(())
    });
    db.close().unwrap();
    assert!(backup_names(&backups).len() < seen.len());
    assert_eq!(restored_keys(&backups), "key");
}

#[test]
#[ignore = "slow"]
fn an_outage_of_the_target_is_reported_even_by_an_idle_store_and_loses_nothing() {
    let dir = tempfile::tempdir().unwrap();
    let [data, backups, away] = ["data", "backups", "away"].map(|name| dir.path().join(name));
    let db = options(&backups, WEEK).open(&data).unwrap();
    wait_for(|| db.statistics().unwrap().last_backup);
    let first = backup_names(&backups);

    fs::rename(&backups, &away).unwrap();
    wait_for(|| find(&db, ProblemKind::BackupFailing));
    db.put("key", "").unwrap();
    db.compact_range(..).unwrap();
    assert!(!backups.exists());

    fs::rename(&away, &backups).unwrap();
    wait_for(|| find(&db, ProblemKind::BackupFailing).is_none().then_some(()));
    assert_eq!(restored_keys(&backups), "key");
    assert_eq!(backup_names(&backups), first);
}

#[test]
#[ignore = "slow"]
fn an_erasure_has_the_log_archived_for_it() {
    let dir = tempfile::tempdir().unwrap();
    let [data, backups] = ["data", "backups"].map(|name| dir.path().join(name));
    let db = options(&backups, WEEK).open(&data).unwrap();
    wait_for(|| db.statistics().unwrap().last_backup);

    db.put("key", "forget this").unwrap();
    db.delete("key").unwrap();
    db.erase_deleted().unwrap();
    let has_value = |bytes: &Vec<u8>| bytes.windows(11).any(|found| found == b"forget this");
    db.close().unwrap();
    assert!(!crate::contents(&data).values().any(has_value));
}

#[test]
fn a_schedule_that_cannot_work_is_refused_before_anything_is_created() {
    let dir = tempfile::tempdir().unwrap();
    let [data, backups] = ["data", "backups"].map(|name| dir.path().join(name));
    for opened in [
        options(&backups, Retention::only_newest(3)).open(&data),
        options(&backups, Retention { keep: 0, ..WEEK }).open(&data),
        options(&backups, WEEK).read_only(true).open(&data),
    ] {
        assert!(matches!(opened, Err(Error::InvalidArgument(_))), "{opened:?}");
    }
    assert!(!data.exists() && !backups.exists());
}

#[test]
#[ignore = "slow"]
fn the_option_of_one_store_covers_all_stores_of_its_node() {
    let cluster = Cluster::new(1);
    let backups = cluster.dir(0);
    let node = cluster.node(1);
    let earlier = store(&node, "earlier");
    let own = node.store("default", &options(&backups, WEEK)).unwrap();
    let later = store(&node, "later");
    let other = node.store("other", &options(&cluster.dir(9), WEEK));
    assert!(matches!(other, Err(Error::InvalidArgument(_))));

    for db in [&earlier, &own, &later] {
        wait_for(|| db.statistics().unwrap().last_backup);
        db.put("key", "").unwrap();
    }
    node.close().unwrap();

    let restored = replicated::restore(&target_at(&backups), cluster.dir(2), &Point::Latest);
    assert!(restored.unwrap().missing.is_empty());
    let node = Node::open(cluster.dir(2), cluster.options(1)).unwrap();
    for name in ["earlier", "default", "later"] {
        assert_eq!(keys(store(&node, name).iter()), "key");
    }
    node.close().unwrap();
}

/// Regression: while the first store was closing, the others accepted writes that no backup had.
#[test]
#[ignore = "slow"]
fn a_closing_node_accepts_no_write_after_its_last_archiving() {
    let cluster = Cluster::new(1);
    let backups = cluster.dir(0);
    let node = cluster.node(1);
    let all = ["default", "last"].map(|name| node.store(name, &options(&backups, WEEK)).unwrap());
    for db in &all {
        wait_for(|| db.statistics().unwrap().last_backup);
    }

    let last = &all[1];
    let written = std::thread::scope(|scope| {
        let write = |key: &usize| last.put(key.to_string(), "").is_ok();
        let writer = scope.spawn(move || (0..usize::MAX).take_while(write).count());
        wait_for(|| last.get("0").unwrap());
        node.close().unwrap();
        writer.join().unwrap()
    });

    replicated::restore(&target_at(&backups), cluster.dir(2), &Point::Latest).unwrap();
    let node = Node::open(cluster.dir(2), cluster.options(1)).unwrap();
    let restored = store(&node, "last").iter().count();
    // One write may have been under way when the closing began.
    assert!(restored + 1 >= written, "{restored} of {written}");
}

#[test]
#[ignore = "slow"]
fn another_node_goes_on_with_the_backups_of_one_that_has_stopped() {
    let cluster = Cluster::new(3);
    let backups = cluster.dir(0);
    let open = |id| options(&backups, WEEK).replicated(cluster.options(id)).open(cluster.dir(id));
    let [first, second, third] = [1, 2, 3].map(|id| open(id).unwrap());
    first.put("a", "").unwrap();
    wait_until_archived(&third);

    first.close().unwrap();
    second.put("b", "").unwrap();
    wait_until_archived(&third);
    drop((second, third));

    replicated::restore(&target_at(&backups), cluster.dir(4), &Point::Latest).unwrap();
    let restored = Cluster::new(1);
    let db = Db::options().replicated(restored.options(1)).open(cluster.dir(4)).unwrap();
    assert_eq!(keys(db.iter()), "a b");
}
