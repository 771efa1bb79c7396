//! A key that a read has found expired does not return when the clock is set back.

use std::sync::Arc;
use std::time::Duration;

use strandline_disk::SimulatedDisk;
use strandline_disk::simulated::Fault;

use crate::roles::local::journal::PageCache;
use crate::{Db, Keyspace, Result};

const HOUR: Duration = Duration::from_secs(3600);

/// No time passes, so nothing deletes a key when it expires.
fn open(disk: &Arc<SimulatedDisk>) -> Result<Db> {
    Db::open_on(disk.mount(), "/db".as_ref(), &crate::fixture::stepped(disk), |_| {
        PageCache::UNKNOWN
    })
}

fn tokens(db: &Db) -> Keyspace {
    db.expiring_keyspace("tokens").unwrap()
}

/// Puts two keys, and sets the store's time ahead so that `short` expires. A floor stands in
/// for the wrong clock, which a restart thus corrects.
fn run_ahead(db: &Db) {
    tokens(db).put_with_ttl("short", "", HOUR).unwrap();
    tokens(db).put_with_ttl("long", "", 9 * HOUR).unwrap();
    let ahead_ms = db.store().now_ms() + 2 * HOUR.as_millis() as u64;
    db.store().writer().unwrap().machine().time_floor().raise(ahead_ms);
}

fn keys(db: &Db) -> Vec<String> {
    tokens(db).iter().keys().map(|key| String::from_utf8(key.unwrap()).unwrap()).collect()
}

fn follows_clock(db: &Db) -> bool {
    db.transaction().now() <= std::time::UNIX_EPOCH + db.store().runtime().since_epoch()
}

#[test]
fn a_key_that_was_seen_expired_stays_expired_after_a_kill_or_a_close() {
    for seed in 0..20 {
        let disk = SimulatedDisk::new(seed);
        let db = open(&disk).unwrap();
        run_ahead(&db);
        if seed % 4 < 2 {
            assert_eq!(tokens(&db).get("short").unwrap(), None);
        } else {
            assert_eq!(keys(&db), ["long"]);
        }

        if seed % 2 == 0 {
            disk.kill();
            drop(db);
        } else {
            drop(db);
            disk.power_cut();
        }
        let db = open(&disk).unwrap();
        assert_eq!(keys(&db), ["long"], "seed {seed}");
        assert!(follows_clock(&db));
    }
}

#[test]
fn a_reader_hides_the_key_and_an_erasure_accepts_the_file() {
    let disk = SimulatedDisk::new(1);
    let db = open(&disk).unwrap();
    run_ahead(&db);
    assert_eq!(keys(&db), ["long"]);

    let options = crate::fixture::stepped(&disk).read_only(true);
    let reader = Db::open_reader(disk.mount(), "/db".as_ref(), &options).unwrap();
    assert_eq!(keys(&reader), ["long"]);
    db.erase_deleted().unwrap();
}

#[test]
fn a_power_cut_during_the_correction_neither_revives_a_key_nor_expires_a_later_one() {
    let original = SimulatedDisk::new(1);
    let db = open(&original).unwrap();
    run_ahead(&db);
    assert_eq!(keys(&db), ["long"]);
    db.close().unwrap();

    for at in 1.. {
        let disk = original.fork(at);
        disk.fail_at(disk.operations() + at, Fault::PowerCut);
        let put = |db: Db| db.keyspace("tokens")?.put_with_ttl("new", "", HOUR / 2);
        let is_cut = open(&disk).and_then(put).is_err();
        disk.clear_faults();
        disk.power_cut();

        let found = keys(&open(&disk).unwrap());
        assert!(found == ["long", "new"] || is_cut && found == ["long"], "{at}: {found:?}");
        if !is_cut {
            break;
        }
    }
}

#[test]
fn a_running_store_deletes_the_key_before_it_follows_the_clock() {
    let db = Db::temporary().unwrap();
    run_ahead(&db);
    let ahead = db.snapshot();
    assert_eq!(keys(&db), ["long"]);

    db.store().writer().unwrap().machine().time_floor().clear();
    while !follows_clock(&db) {
        assert_eq!(keys(&db), ["long"]);
        std::thread::sleep(Duration::from_millis(1));
    }

    // A snapshot with the wrong time must not expire the keys that are put afterwards.
    tokens(&db).put_with_ttl("new", "", HOUR / 2).unwrap();
    assert_eq!(ahead.get(&tokens(&db), "short").unwrap(), None);
    assert_eq!(keys(&db), ["long", "new"]);
}

#[test]
#[cfg(feature = "replicated")]
fn a_key_that_was_seen_expired_stays_expired_in_a_cluster_of_one() {
    let dir = tempfile::tempdir().unwrap();
    let address = std::net::TcpListener::bind("127.0.0.1:0").unwrap().local_addr().unwrap();
    let address = address.to_string();
    let open = || {
        let node = crate::api::replicated::NodeOptions::new(&address, &address).init(true);
        Db::options().replicated(node).open(dir.path()).unwrap()
    };

    let db = open();
    run_ahead(&db);
    assert_eq!(keys(&db), ["long"]);
    db.close().unwrap();

    let db = open();
    assert_eq!(keys(&db), ["long"]);
    while !follows_clock(&db) {
        std::thread::sleep(Duration::from_millis(1));
    }
    assert_eq!(keys(&db), ["long"]);
}
