//! Checks that crash tests and cluster tests run a store's background jobs, and find their bugs.
//!
//! A *canary* is a deliberate bug. Canaries are switched on for the whole process, so these tests
//! have a program of their own, and take turns.

use std::collections::BTreeSet;
use std::sync::{Mutex, MutexGuard};
use std::time::Duration;

use futures_lite::future::{block_on, zip};
use strandline::backup::{self, Point, Retention, Target};
use strandline::testing::{Client, ClusterTest, Fault, Report, TestDisk, crash_test_with};
use strandline::{Change, Db, Error, Keyspace, Options, Result};
use strandline_disk::sync::lock;

const SECOND: Duration = Duration::from_secs(1);

fn take_turn() -> MutexGuard<'static, ()> {
    static TURN: Mutex<()> = Mutex::new(());
    lock(&TURN)
}

/// Neither simulator touches this directory.
fn target() -> Result<Target> {
    Ok(Target::open(&std::env::temp_dir().join("strandline-unused").to_string_lossy())?)
}

fn with_backups() -> Result<Options> {
    Ok(Db::options().backups(target()?, Retention { every: 60 * SECOND, keep: 2 }))
}

#[derive(Default)]
struct Sessions {
    last_id: u64,
    begun: BTreeSet<u64>,
    ended: BTreeSet<u64>,
}

type Service = Client<Keyspace<u64, u8>, Sessions>;

async fn begin_session(client: &Service) -> Result<()> {
    let id = client.notes(|notes| {
        notes.last_id += 1;
        notes.last_id
    });
    let sessions = client.service();
    let mut batch = client.db().batch();
    batch.put_with_ttl(sessions, id, 0, Duration::from_millis(100 + client.random(900)))?;
    batch.commit_async().await?;
    client.notes(|notes| notes.begun.insert(id));

    // The queue keeps the order of the calls.
    let key = u64::MAX - id;
    let (first, second) = zip(sessions.put_async(key, 1), sessions.put_async(key, 2)).await;
    first.and(second)?;
    assert_eq!(sessions.get_async(key).await?, Some(2), "a write has overtaken another");
    Ok(())
}

async fn watch_expiry(client: &Service) -> Result<()> {
    let mut feed = client.db().changes(client.db().position())?;
    loop {
        let commit = feed.next_async().await?;
        for change in commit.changes_in(client.service())? {
            if let Change::Delete { key, .. } = change {
                assert!(commit.is_expiry);
                client.notes(|notes| notes.ended.insert(key));
            }
        }
    }
}

fn test_sessions(options: Options) -> Report {
    ClusterTest::service(async |process| process.db().expiring_keyspace("sessions"), begin_session)
        .options(options.retain_commits(100_000))
        .task(async |client| {
            // A snapshot from the leader can replace the commits that the feed needs.
            while watch_expiry(client).await.is_err() {
                client.sleep(SECOND / 100).await;
            }
            Ok(())
        })
        .run(|db, notes| {
            assert!(!notes.ended.is_empty(), "no session has expired");
            let sessions = db.expiring_keyspace::<u64, u8>("sessions")?;
            assert_eq!(sessions.range(..=notes.last_id).count(), 0);
            assert!(notes.ended.contains(notes.begun.last().expect("each client has succeeded")));
            Ok(())
        })
}

#[test]
#[ignore = "slow"]
fn a_cluster_expires_keys_and_keeps_backups_through_faults_and_replays_exactly() -> Result<()> {
    let _turn = take_turn();
    let report = test_sessions(with_backups()?);
    assert!(report.target_failures > 0 && report.outages > 0, "{report}");
    assert_eq!(test_sessions(with_backups()?), report);
    Ok(())
}

/// Two async transactions conflict, a key expires, and the store backs itself up.
fn test_local_jobs(faults: &[Fault]) -> u64 {
    let workload = |disk: &TestDisk, is_archived: &mut bool| {
        let db = with_backups()?.open("store")?;
        let count = |db: Db| async move {
            let own = db.clone();
            db.transact_async(move |tx| {
                let len = tx.get(&own, "count")?.map_or(0, |value| value.len());
                tx.put(&own, "count", vec![0; len + 1])
            })
            .await
        };
        for _ in 0..2 {
            let (first, second) = block_on(zip(count(db.clone()), count(db.clone())));
            first.and(second)?;
        }
        assert_eq!(db.get("count")?.map(|value| value.len()), Some(4));

        let sessions: Keyspace = db.expiring_keyspace("sessions")?;
        sessions.put_with_ttl("key", "", SECOND / 2)?;
        let mut feed = db.changes(db.position())?;
        disk.advance_clock(10 * SECOND)?;
        assert!(feed.try_next()?.is_some_and(|commit| commit.is_expiry));
        *is_archived = true;
        Ok::<_, Error>(())
    };

    crash_test_with(faults, workload, |_, is_archived| {
        Db::open("store")?;
        if *is_archived {
            backup::restore(&target()?, "restored", &Point::Latest)?;
            assert_eq!(Db::open("restored")?.get("count")?.map(|value| value.len()), Some(4));
        }
        Ok(())
    })
}

#[test]
#[ignore = "slow"]
fn a_crash_test_runs_the_queue_retries_expiry_and_backups() {
    let _turn = take_turn();
    assert_eq!(test_local_jobs(&[Fault::Kill]), test_local_jobs(&[Fault::Kill]));
    test_local_jobs(&[Fault::IoError]);
}

#[cfg(debug_assertions)]
#[test]
#[ignore = "slow"]
fn a_cluster_test_catches_the_canary_of_each_job() -> Result<()> {
    use strandline_disk::canary;

    let _turn = take_turn();
    for (name, symptom) in [
        ("library/queue-reorders-writes", "has overtaken another"),
        ("library/expiry-sleeps-for-ever", "is never deleted"),
        ("library/no-node-takes-the-backups", "backup"),
        ("library/monitor-misses-critical-problems", "does not name the cause"),
    ] {
        let options = with_backups()?;
        canary::switch_on(name);
        let outcome =
            std::panic::catch_unwind(std::panic::AssertUnwindSafe(|| test_sessions(options)));
        canary::switch_off();

        let message = outcome.expect_err(name).downcast::<String>().expect("it has a message");
        let reason = message.lines().next().unwrap_or_default();
        assert!(reason.contains(symptom), "{name}: {message}");
    }
    Ok(())
}
