//! `crash_test` must find the usual mistakes of programs, every time.
//!
//! It runs a workload on a simulated disk with a fault at each I/O operation, and calls a check
//! after each fault. Most workloads here are wrong on purpose, so the tests expect it to panic.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::mpsc;
use std::time::Duration;

use strandline::backup::{self, Point, Progress, Target};
use strandline::replicated::{Node, NodeOptions};
use strandline::testing::{Fault, TestDisk, crash_test, crash_test_with};
use strandline::{Db, Durability, Error, Keyspace, Readable, Result};

fn open_unsynced(disk: &TestDisk, path: &str) -> Result<Db> {
    disk.open_with(path, &Db::options().durability(Durability::Memory))
}

#[test]
fn two_puts_that_should_be_one_batch_are_found() {
    let passes = |is_batch: bool| {
        let workload = move |disk: &TestDisk, _: &mut ()| {
            let db = open_unsynced(disk, "/store")?;
            if is_batch {
                let mut batch = db.batch();
                batch.put(&db, "user", "x")?;
                batch.put(&db, "index", "x")?;
                batch.commit()?;
            } else {
                db.put("user", "x")?;
                db.put("index", "x")?;
            }
            db.sync()
        };
        let check = |disk: &TestDisk, _: &()| {
            assert_eq!(disk.open("/store")?.iter().count() % 2, 0);
            Ok(())
        };
        catch_unwind(|| crash_test(workload, check)).is_ok()
    };
    assert!(passes(true) && !passes(false));
}

#[test]
fn a_missing_sync_is_found_wherever_it_is() {
    for earlier in 0..20_u8 {
        let workload = move |disk: &TestDisk, is_saved: &mut bool| {
            let db = open_unsynced(disk, "/store")?;
            for key in 0..earlier {
                db.put([key], "x").and_then(|()| db.sync())?;
            }
            db.put("last", "x").map(|()| *is_saved = true)
        };
        let check = |disk: &TestDisk, is_saved: &bool| {
            assert!(!is_saved || disk.open("/store")?.contains_key("last")?);
            Ok(())
        };
        assert!(catch_unwind(|| crash_test(workload, check)).is_err(), "{earlier} earlier writes");
    }
}

/// Losing only the last unsynced writes cannot show this mistake. The earlier write must be lost
/// while the later one survives.
#[test]
fn relying_on_the_order_of_unsynced_writes_to_two_stores_is_found() {
    let workload = |disk: &TestDisk, _: &mut ()| {
        let (data, index) = (open_unsynced(disk, "/data")?, open_unsynced(disk, "/index")?);
        data.put("key", "x")?;
        index.put("key", "x")?;
        data.sync()
    };
    let check = |disk: &TestDisk, _: &()| {
        let has_key = |path| disk.open(path)?.contains_key("key");
        assert!(!has_key("/index")? || has_key("/data")?);
        Ok(())
    };
    assert!(catch_unwind(|| crash_test(workload, check)).is_err());
}

/// Returns the report of a crash test that must fail.
fn failure(test: impl FnOnce() -> u64) -> String {
    *catch_unwind(AssertUnwindSafe(test)).unwrap_err().downcast::<String>().unwrap()
}

fn put_twice(db: Result<Db>) -> Result<()> {
    let db = db?;
    db.put("user", "x")?;
    db.put("index", "x")
}

fn has_both_or_none(db: Result<Db>) -> Result<()> {
    assert_eq!(db?.iter().try_count()? % 2, 0, "half an update");
    Ok(())
}

#[test]
fn code_that_opens_its_store_by_path_is_tested() {
    let dir = tempfile::tempdir().unwrap();
    let report = failure(|| {
        crash_test(
            |_, _: &mut ()| put_twice(Db::open(dir.path().join("other/../store"))),
            |_, _| has_both_or_none(Db::open(dir.path().join("store"))),
        )
    });
    assert!(report.contains("half an update"), "{report}");
    assert_eq!(dir.path().read_dir().unwrap().count(), 0);

    Db::open(&dir).unwrap();
    assert_ne!(dir.path().read_dir().unwrap().count(), 0, "the real disk is back");
}

#[cfg(target_os = "linux")]
#[test]
fn threads_that_the_workload_starts_use_the_simulated_disk() {
    let dir = tempfile::tempdir().unwrap();
    let workload = |_: &TestDisk, _: &mut ()| {
        let path = dir.path().to_owned();
        let spawn = || std::thread::spawn(|| put_twice(Db::open(path))).join().unwrap();
        std::thread::spawn(spawn).join().unwrap()
    };
    let report = failure(|| crash_test(workload, |_, _| has_both_or_none(Db::open(&dir))));
    assert!(report.contains("half an update"), "{report}");
    assert_eq!(dir.path().read_dir().unwrap().count(), 0);
}

#[test]
fn an_older_thread_keeps_the_real_disk_and_the_test_says_so() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().to_owned();
    let (requests, inbox) = mpsc::channel::<mpsc::Sender<Result<()>>>();
    std::thread::spawn(move || {
        for reply in &inbox {
            reply.send(put_twice(Db::open(&path))).unwrap();
        }
    });

    for has_other_store in [false, true] {
        let workload = |_: &TestDisk, _: &mut ()| {
            let (reply, outcome) = mpsc::channel();
            requests.send(reply).unwrap();
            outcome.recv().unwrap()?;
            if has_other_store { Db::open("other").map(drop) } else { Ok(()) }
        };
        let report = failure(|| crash_test(workload, |_, _| has_both_or_none(Db::open(&dir))));
        assert!(report.contains("has seen no I/O"), "{report}");
    }
    assert_eq!(Db::open(&dir).unwrap().iter().count(), 2);
}

#[test]
fn a_check_that_never_opens_the_store_is_reported() {
    for path in [None, Some("/elsewhere")] {
        let workload = |_: &TestDisk, _: &mut ()| put_twice(Db::open("/store"));
        let check = |_: &TestDisk, _: &()| path.map(Db::open).map_or(Ok(()), has_both_or_none);
        let report = failure(|| crash_test_with(&[Fault::Kill], workload, check));
        assert!(report.contains("never opened the store"), "{report}");
    }
}

#[test]
fn readers_checkpoints_and_restores_use_the_simulated_disk() {
    let (backups, real) = crate::open();
    let target = Target::open(backups.path().join("backups").to_str().unwrap()).unwrap();
    real.put("key", "x").unwrap();
    real.archiver(&target).unwrap().backup(&Progress::default()).unwrap();

    let workload = |_: &TestDisk, _: &mut ()| {
        assert!(matches!(Db::options().create(false).open("a"), Err(Error::NotFound { .. })));
        backup::restore(&target, "a", &Point::Latest).unwrap();
        Db::options().read_only(true).open("./a")?.checkpoint("b")?;
        real.checkpoint("c")?;
        assert!(Db::open("b")?.contains_key("key")? && Db::open("c")?.contains_key("key")?);

        let node = Node::open("d", NodeOptions::new("127.0.0.1:1", "127.0.0.1:1"));
        assert!(node.unwrap_err().to_string().contains("crash test"));
        Ok::<_, Error>(())
    };
    crash_test_with(&[Fault::BitRot], workload, |_, _| Db::open("b").map(drop));
    assert!(["a", "b", "c", "d"].iter().all(|name| !std::fs::exists(name).unwrap()));
}

#[test]
fn a_correct_program_survives_every_fault() {
    let workload = |disk: &TestDisk, saved: &mut Vec<u8>| {
        let db = disk.open_with("/store", &Db::options().memtable_size(1))?;
        // It goes on after an error.
        saved.extend((0..2).filter(|key| db.put([*key], "x").is_ok()));
        db.close()
    };
    let mut seen = Vec::new();
    crash_test_with(Fault::ALL, workload, |disk, saved| {
        seen.extend(disk.fault());
        let db = disk.open("/store")?;
        for key in saved {
            assert_eq!(db.get([*key])?.unwrap(), "x");
        }
        Ok(())
    });
    assert!(Fault::ALL.iter().all(|fault| seen.contains(fault)));
}

#[test]
fn a_kill_keeps_unsynced_writes_and_may_end_the_workload_with_a_panic() {
    let workload = |disk: &TestDisk, is_saved: &mut bool| {
        let db = open_unsynced(disk, "/store").unwrap();
        db.put("key", "x").map(|()| *is_saved = true)
    };
    let check = |disk: &TestDisk, is_saved: &bool| {
        assert!(!is_saved || disk.open("/store")?.contains_key("key")?);
        Ok(())
    };
    crash_test_with(&[Fault::Kill], workload, check);

    let report = failure(|| crash_test_with(&[Fault::IoError], workload, check));
    assert!(report.contains("the workload failed after an I/O error"), "{report}");
}

#[test]
fn an_ignored_error_is_found() {
    for fault in [Fault::IoError, Fault::FullDisk] {
        let mut last_error = None;
        let workload = |disk: &TestDisk, is_saved: &mut bool| {
            let db = disk.open("/store")?;
            db.put("first", "x")?;
            last_error = db.put("key", "x").err();
            *is_saved = true;
            Ok::<_, Error>(())
        };
        let check = |disk: &TestDisk, is_saved: &bool| {
            assert!(!is_saved || disk.open("/store")?.contains_key("key")?, "it was lost");
            Ok(())
        };

        let report = failure(|| crash_test_with(&[fault], workload, check));
        assert!(report.contains("it was lost"), "{report}");
        assert_eq!(matches!(last_error, Some(Error::DiskFull(_))), fault == Fault::FullDisk);
    }
}

#[test]
fn assuming_that_a_failed_write_has_had_no_effect_is_found() {
    let workload = |_: &TestDisk, is_refused: &mut bool| {
        let db = Db::open("/store")?;
        db.put("key", "x").inspect_err(|_| *is_refused = true)
    };
    let check = |_: &TestDisk, is_refused: &bool| {
        assert!(!is_refused || !Db::open("/store")?.contains_key("key")?, "it took effect");
        Ok(())
    };
    let report = failure(|| crash_test_with(&[Fault::IoError], workload, check));
    assert!(report.contains("it took effect"), "{report}");
    crash_test_with(&[Fault::FullDisk], workload, check);
}

#[test]
fn taking_corruption_for_a_missing_key_is_found() {
    let workload =
        |_: &TestDisk, _: &mut ()| put_twice(Db::open("/store")).map_err(|error| error.to_string());
    let read = || Db::open("/store")?.contains_key("user");

    crash_test_with(&[Fault::BitRot], workload, |_, _| {
        read().map(|is_found| assert!(is_found)).map_err(|error| error.to_string())
    });
    let careless = |_: &TestDisk, _: &()| match read() {
        Ok(true) => Ok(()),
        _ => Err("the user is unknown".to_string()),
    };
    let report = failure(|| crash_test_with(&[Fault::BitRot], workload, careless));
    assert!(report.contains("bit rot") && report.contains("unknown"), "{report}");
}

#[test]
fn advancing_the_clock_expires_keys_and_syncs() {
    let workload = |disk: &TestDisk, is_synced: &mut bool| {
        let db = open_unsynced(disk, "/store")?;
        let leases: Keyspace = db.expiring_keyspace("leases")?;
        leases.put_with_ttl("short", "x", Duration::from_secs(1))?;
        leases.put_with_ttl("long", "x", Duration::from_secs(60))?;

        let before = db.position();
        disk.advance_clock(Duration::from_secs(2))?;
        *is_synced = true;
        assert!(db.position() > before, "the expired key is deleted");
        Ok::<_, Error>(())
    };
    crash_test(workload, |disk, is_synced| {
        if *is_synced {
            let leases = disk.open("/store")?.keyspace("leases")?;
            assert!(!leases.contains_key("short")?);
            assert!(leases.expires_at("long")? > Some(disk.now()));
            disk.advance_clock(Duration::from_secs(60))?;
            assert!(!leases.contains_key("long")?);
        }
        Ok(())
    });
}

#[test]
fn the_printed_case_fails_again_in_a_single_run() {
    let mut runs = 0;
    let workload = |_: &TestDisk, _: &mut ()| {
        runs += 1;
        put_twice(Db::open("/store"))
    };
    let report = failure(|| crash_test(workload, |_, _| has_both_or_none(Db::open("/store"))));
    let case = report.split_once("STRANDLINE_REPLAY=").unwrap().1.split(' ').next().unwrap();

    // This branch is the child process that is started below. The failing case needs one run. The
    // other case passes, so the whole crash test must follow.
    if let Ok(replayed) = std::env::var("STRANDLINE_REPLAY") {
        return assert_eq!(runs == 1, replayed != "power_cut/1/none");
    }

    // A case that passes must not hide the failure.
    for case in [case, "power_cut/1/none"] {
        let mut child = std::process::Command::new(std::env::current_exe().unwrap());
        child.arg("the_printed_case_fails_again").env("STRANDLINE_REPLAY", case);
        let output = String::from_utf8(child.output().unwrap().stdout).unwrap();
        assert!(output.contains("ok. 1 passed"), "{output}");
    }
}

#[test]
fn a_migration_by_copy_ingestion_and_swap_passes() {
    let open = || Db::options().memtable_size(8 << 10).open("/store");
    let workload = |_: &TestDisk, is_done: &mut bool| {
        let db = open()?;
        db.keyspace("users")?.put("ada", "")?;
        db.copy_keyspace("users", "next")?;
        let mut ingestion = db.ingest();
        ingestion.put(&db.keyspace("next")?, "bob", [7; 2000])?;
        ingestion.commit()?;
        db.swap_keyspaces("users", "next").map(|()| *is_done = true)
    };
    let check = |_: &TestDisk, is_done: &bool| {
        let Some(users) = open()?.raw_keyspace("users")? else { return Ok(()) };
        let count = users.iter().try_count()?;
        assert_eq!(count == 2, users.contains_key("bob")?);
        assert!(count == 2 || !is_done);
        Ok(())
    };
    crash_test(workload, check);
}
