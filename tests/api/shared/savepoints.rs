//! Savepoints in a transaction.

use std::time::Duration;

use strandline::{Error, Keyspace, Readable};

use super::open;
use crate::keys;

#[test]
fn a_rollback_undoes_the_writes_since_the_latest_savepoint_but_not_the_reads() {
    let (_place, db) = open();
    let leases: Keyspace = db.expiring_keyspace("leases").unwrap();
    for key in &["a", "b", "c"] {
        db.put(key, "old").unwrap();
    }

    let mut tx = db.transaction();
    tx.put(&db, "a", "kept").unwrap();
    tx.set_savepoint();
    tx.delete_range(&db, ..).unwrap();
    tx.put_with_ttl(&leases, "job", "ada", Duration::from_secs(3600)).unwrap();
    tx.set_savepoint();
    tx.put(&db, "d", "").unwrap();
    tx.pop_savepoint().unwrap();
    let mut earlier = tx.iter(&db);
    tx.rollback_to_savepoint().unwrap();

    // The earlier iterator passes the deleted keys, which must not hide them from later ones.
    assert!(matches!(earlier.next(), Some(Err(Error::RolledBack))));
    assert_eq!(keys(tx.iter(&db)), "a b c");
    assert!(matches!(tx.rollback_to_savepoint(), Err(Error::InvalidArgument(_))));
    assert!(matches!(tx.pop_savepoint(), Err(Error::InvalidArgument(_))));
    tx.put(&db, "e", "").unwrap();
    tx.commit().unwrap();
    assert_eq!(keys(db.iter()), "a b c e");
    assert_eq!(db.get("a").unwrap().unwrap(), "kept");
    assert_eq!(keys(leases.iter()), "");

    let mut tx = db.transaction();
    tx.set_savepoint();
    tx.get(&db, "b").unwrap();
    tx.put(&db, "b", "undone").unwrap();
    tx.rollback_to_savepoint().unwrap();
    tx.put(&db, "c", "").unwrap();
    db.put("b", "new").unwrap();
    assert!(matches!(tx.commit(), Err(Error::Conflict)));
}
