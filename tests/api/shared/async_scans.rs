//! Tests of async scans through each kind of handle.

use futures_lite::future::block_on;
use futures_lite::{Stream, StreamExt};
use strandline::{Error, Keyspace, Result};

use super::open;
use crate::PATIENCE;

async fn all<T>(items: impl Stream<Item = Result<T>> + Send) -> Vec<T> {
    items.map(Result::unwrap).collect().await
}

fn assert_send<T: Send>(value: T) -> T {
    value
}

#[test]
fn an_async_scan_sees_acknowledged_writes_and_keeps_its_state() {
    let (place, db) = open();
    let levels = db.typed_keyspace::<u32, String>("levels").unwrap();
    let elsewhere = place.elsewhere(&db).typed_keyspace::<u32, String>("levels").unwrap();
    for hour in [6, 12, 18] {
        elsewhere.put(hour, hour.to_string()).unwrap();
    }

    block_on(assert_send(async {
        let late = levels.range_async(7..).await;
        let snapshot = db.snapshot_async().await;
        levels.delete_async(12).await.unwrap();

        assert_eq!(all(late.rev()).await, [(18, "18".into()), (12, "12".into())]);
        assert_eq!(all(snapshot.view(&levels).iter_async().await.keys()).await, [6, 12, 18]);
        assert_eq!(levels.iter_async().await.try_count().await.unwrap(), 2);

        db.drop_keyspace(&levels).unwrap();
        let mut dropped = levels.iter_async().await;
        assert!(matches!(dropped.next().await, Some(Err(Error::KeyspaceDropped { .. }))));
        assert!(dropped.next().await.is_none());
    }));
}

#[test]
fn an_async_scan_hides_expired_keys() {
    let (_place, db) = open();
    let sessions: Keyspace = db.expiring_keyspace("sessions").unwrap();
    sessions.put_with_ttl("a/ada", "token", 10 * PATIENCE).unwrap();
    sessions.put_with_ttl("a/bob", "token", std::time::Duration::from_millis(1)).unwrap();
    sessions.put("b/eve", "token").unwrap();
    crate::wait_for(|| sessions.get("a/bob").unwrap().is_none().then_some(()));

    let sizes = block_on(async { all(sessions.prefix_async("a/").await.sizes()).await });
    assert_eq!(sizes, [(b"a/ada".to_vec(), 5)]);
}
