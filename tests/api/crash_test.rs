//! `crash_test` must find the usual mistakes of programs, every time.

use std::panic::catch_unwind;

use strandline::testing::{TestDisk, crash_test};
use strandline::{Db, Durability, Result};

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
            (0..earlier).try_for_each(|key| db.put([key], "x").and_then(|()| db.sync()))?;
            db.put("last", "x").map(|()| *is_saved = true)
        };
        let check = |disk: &TestDisk, is_saved: &bool| {
            assert!(!is_saved || disk.open("/store")?.contains_key("last")?);
            Ok(())
        };
        assert!(catch_unwind(|| crash_test(workload, check)).is_err(), "{earlier} earlier writes");
    }
}

/// No suffix shows this mistake: the earlier write must be lost while the later one survives.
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
