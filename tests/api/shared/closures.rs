//! Calls in the closure of `transact` that use the store in place of the transaction.

use futures_lite::future::block_on;
use strandline::{Db, Error, Keyspace, Readable, Result, Transaction};

use super::{on_other_thread, open};
use crate::keys;

#[test]
fn a_plain_read_in_a_closure_is_a_read_of_its_transaction() {
    let reads: [fn(&Keyspace) -> Result<bool>; 10] = [
        |seats| Ok(seats.get("7")?.is_some()),
        |seats| Ok(seats.multi_get(&["7"])?[0].is_some()),
        |seats| seats.contains_key("7"),
        |seats| Ok(seats.expires_at("7")?.is_some()),
        |seats| Ok(seats.first()?.is_some()),
        |seats| Ok(seats.cursor(..).seek_to_last()?.is_some()),
        |seats| Ok(block_on(seats.get_async("7"))?.is_some()),
        |seats| Ok(block_on(seats.multi_get_async(&["7"]))?[0].is_some()),
        |seats| block_on(seats.contains_key_async("7")),
        |seats| block_on(async { Ok(seats.iter_async().await.next().await.is_some()) }),
    ];

    let (place, db) = open();
    let seats: Keyspace = db.expiring_keyspace("seats").unwrap();
    let rival = place.elsewhere(&db).keyspace("seats").unwrap();
    for (case, is_taken) in reads.into_iter().enumerate() {
        seats.delete("7").unwrap();
        let mut seen = Vec::new();
        db.transact(|tx| {
            seen.push(is_taken(&seats)?);
            if seen.len() == 1 {
                on_other_thread(|| rival.put_with_ttl("7", "bob", 100 * crate::PATIENCE))?;
            }
            tx.put(&db, "has looked", "")
        })
        .unwrap();
        assert_eq!(seen, [false, true], "case {case}");
    }
}

/// A retry reads writes that are not visible yet, so its plain reads must see those too.
#[test]
fn increments_by_plain_reads_are_not_lost() {
    let (_place, db) = open();
    let counts = db.typed_keyspace::<u8, u32>("counts").unwrap();
    let add_two = |tx: &mut Transaction| {
        tx.put(&counts, 0, counts.get(0)?.unwrap_or(0) + 1)?;
        tx.put(&counts, 0, counts.get(0)?.unwrap_or(0) + 1)
    };
    std::thread::scope(|scope| {
        for _ in 0..4 {
            scope.spawn(|| [(); 20].map(|()| db.transact(add_two).unwrap()));
        }
    });
    assert_eq!(counts.get(0).unwrap(), Some(160));
}

#[test]
fn a_plain_write_in_a_closure_is_refused() {
    let (_place, db) = open();
    let spare = db.keyspace("spare").unwrap();
    db.keyspace("other").unwrap();
    db.put("kept", "").unwrap();

    let mut earlier = db.transaction();
    earlier.put(&db, "key", "").unwrap();
    let mut ingestion = db.ingest();
    ingestion.put(&db, "key", "").unwrap();
    let mut unfinished = Some((earlier, ingestion));

    let own = db.clone();
    let body = move |_: &mut Transaction| {
        let (earlier, ingestion) = unfinished.take().unwrap();
        Ok::<_, Error>([
            own.put("key", ""),
            own.delete_range(..),
            block_on(own.delete_async("kept")),
            earlier.commit().map(drop),
            ingestion.commit().map(drop),
            own.transaction().get(&own, "kept").map(drop),
            block_on(own.transaction_async()).get(&own, "kept").map(drop),
            own.drop_keyspace(&spare),
            own.rename_keyspace("spare", "new"),
            own.swap_keyspaces("spare", "other"),
            own.copy_keyspace("spare", "new"),
        ])
    };
    for (case, outcome) in block_on(db.transact_async(body)).unwrap().into_iter().enumerate() {
        assert!(matches!(outcome, Err(Error::NestedTransaction)), "case {case}: {outcome:?}");
    }

    assert!(Error::NestedTransaction.to_string().contains("`tx.put`"));
    assert_eq!(keys(db.iter()), "kept");
    assert_eq!(db.keyspace_names().unwrap(), ["default", "spare", "other"]);
}

#[test]
fn a_closure_covers_only_its_own_store_and_ends_with_a_panic() {
    let (_place, db) = open();
    let other = Db::temporary().unwrap();
    let body = |tx: &mut Transaction| -> Result<()> {
        other.put("key", "").unwrap();
        tx.put(&db.keyspace("created").unwrap(), "key", "").unwrap();
        tx.put(&db, "key", "").unwrap();
        std::panic::resume_unwind(Box::new(()))
    };
    let panic = std::panic::catch_unwind(std::panic::AssertUnwindSafe(|| db.transact(body)));
    assert!(panic.unwrap_err().is::<()>());

    db.put("later", "").unwrap();
    assert_eq!([keys(db.iter()), keys(other.iter())], ["later", "key"]);
}
