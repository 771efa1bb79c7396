//! The health, the statistics, the metrics and the logs of a store.

use std::io::Write;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use strandline::testing::TestDisk;
use strandline::{Db, Error, ProblemKind, Severity};
use strandline_disk::SimulatedDisk;

use crate::cluster::Cluster;
use crate::damage::noise;
use crate::{open, wait_for};

/// Returns the severity of a problem of this kind, and the node that has it.
pub(crate) fn find(db: &Db, kind: ProblemKind) -> Option<(Severity, Option<u64>)> {
    let found = db.health().problems.into_iter().find(|problem| problem.kind == kind)?;
    Some((found.severity, found.node))
}

/// Waits until [`find`] returns `expected`.
pub(crate) fn await_problem(db: &Db, kind: ProblemKind, expected: Option<(Severity, Option<u64>)>) {
    wait_for(|| (find(db, kind) == expected).then_some(()));
}

fn open_simulated(disk: &Arc<SimulatedDisk>) -> Db {
    TestDisk::new(Arc::clone(disk)).open("/db").unwrap()
}

#[test]
fn a_store_is_well_until_it_is_closed() {
    let db = Db::temporary().unwrap();
    db.put("key", "value").unwrap();
    wait_for(|| (db.health().to_string() == "all is well").then_some(()));

    db.clone().close().unwrap();
    assert!(!db.health().is_ok());
    assert_eq!(find(&db, ProblemKind::Stopped), Some((Severity::Critical, None)));
}

#[test]
fn a_disk_that_fills_up_is_reported_until_it_has_room() {
    let disk = SimulatedDisk::new(1);
    disk.set_capacity(Some(1 << 30));
    let db = open_simulated(&disk);
    db.put("key", "value").unwrap();

    let kinds = || {
        disk.advance_clock(Duration::from_secs(5));
        Vec::from_iter(db.health().problems.iter().map(|problem| problem.kind))
    };
    assert_eq!(kinds(), []);

    // The store's reserve lasts for a while.
    disk.set_capacity(Some(disk.used()));
    assert_eq!(kinds(), [ProblemKind::DiskLow]);
    let refused = (0..10_000).find_map(|key: u32| db.put(key.to_string(), noise(50_000)).err());
    assert!(matches!(refused, Some(Error::DiskFull(_))));
    assert_eq!(kinds(), [ProblemKind::DiskFull]);

    disk.set_capacity(Some(1 << 30));
    assert_eq!(kinds(), []);
}

#[test]
fn a_disk_that_fails_is_critical_and_its_write_has_an_unknown_outcome() {
    let disk = SimulatedDisk::new(1);
    let db = open_simulated(&disk);
    disk.fail_writes_from(disk.operations(), 1000);

    assert!(matches!(db.put("key", "value"), Err(Error::Storage(_))));
    assert_eq!(find(&db, ProblemKind::StorageFailed), Some((Severity::Critical, None)));
    assert_eq!(db.statistics().unwrap().unknown_outcomes, 1);
}

#[test]
fn a_node_that_is_down_is_named_until_it_returns_and_a_lost_majority_is_reported() {
    let cluster = Cluster::new(3);
    let [first, second, third] = [1, 2, 3].map(|id| cluster.open(id));
    let down = || first.group().unwrap().status().unwrap().down;
    let wait_until_well =
        || wait_for(|| (first.health().is_ok() && down().is_empty()).then_some(()));
    first.put("key", "value").unwrap();
    wait_until_well();

    third.close().unwrap();
    wait_for(|| (down() == [3]).then_some(()));
    await_problem(&second, ProblemKind::NodeDown, Some((Severity::Warning, Some(3))));
    let third = cluster.open(3);
    wait_until_well();

    drop((second, third));
    wait_for(|| (down() == [2, 3]).then_some(()));
    wait_for(|| find(&first, ProblemKind::NoLeader));
}

#[test]
#[cfg(unix)] // Windows has no table of mounts.
fn a_store_on_a_mount_that_drops_syncs_gets_a_notice() {
    let Some(memory) =
        tempfile::tempdir_in("/dev/shm").ok().filter(|_| !strandline_disk::is_portable())
    else {
        return eprintln!("skipped: a store in memory, which needs /dev/shm on Linux");
    };
    let cluster = Cluster::new(1);
    for options in [Db::options(), Db::options().replicated(cluster.options(1))] {
        let dir = tempfile::tempdir_in(&memory).unwrap();
        let db = options.open(&dir).unwrap();
        assert_eq!(find(&db, ProblemKind::DiskNotDurable), Some((Severity::Notice, None)));
    }

    let elsewhere = open_simulated(&SimulatedDisk::new(1));
    assert_eq!(find(&elsewhere, ProblemKind::DiskNotDurable), None);
}

#[test]
#[cfg(feature = "tls")]
fn a_certificate_that_runs_out_is_reported_until_its_file_is_replaced() {
    const VALID_DAYS: u64 = 730;
    let dir = tempfile::tempdir().unwrap();
    let issue = |days_left: u64| {
        let now_s = std::time::UNIX_EPOCH.elapsed().unwrap().as_secs();
        let issued_s = now_s - (VALID_DAYS - days_left) * 86_400;
        let holder = strandline_node::transport::tls::Holder::Node(&[]);
        strandline_node::transport::tls::make_certificates(dir.path(), "node", holder, issued_s)
    };
    issue(13).unwrap();
    let [certificate, key, authority] =
        ["node.pem", "node.key", "authority.pem"].map(|name| dir.path().join(name));
    let tls = strandline::replicated::Tls::load(&certificate, &key, &authority).unwrap();
    let cluster = Cluster::new(1);
    let db = cluster.open_with(1, cluster.options(1).tls(tls)).unwrap();

    let severity = || find(&db, ProblemKind::CertificateExpiring).map(|found| found.0);
    assert_eq!(severity(), Some(Severity::Warning));
    for (days_left, expected) in [(0, Some(Severity::Critical)), (15, None)] {
        issue(days_left).unwrap();
        wait_for(|| (severity() == expected).then_some(()));
    }
}

#[test]
fn commits_conflicts_and_retries_are_counted_once_each() {
    let (_dir, db) = open();
    db.put("key", "1").unwrap();
    futures_lite::future::block_on(db.put_async("key", "2")).unwrap();
    db.transact(|tx| tx.get(&db, "key")).unwrap();

    let mut is_first = true;
    let transacted = db.transact(|tx| {
        tx.get(&db, "key")?;
        if std::mem::take(&mut is_first) {
            std::thread::scope(|scope| scope.spawn(|| db.put("key", "3")).join().unwrap())?;
        }
        tx.put(&db, "key", "4")
    });
    transacted.unwrap();

    let all = db.statistics().unwrap();
    assert_eq!([all.commits, all.conflicts, all.retries, all.failed_commits], [4, 1, 1, 0]);
    assert!(all.commit_p50 <= all.commit_p99 && all.commit_p99 <= all.commit_time);
    assert!(!all.commit_time.is_zero());
}

#[test]
fn the_metrics_of_several_stores_form_one_valid_page() {
    let [orders, closed] = [(); 2].map(|()| Db::temporary().unwrap());
    orders.put("key", "value").unwrap();
    closed.clone().close().unwrap();

    let stores = [("orders", &orders), ("a \"b\"", &orders), ("closed", &closed)];
    let text = strandline::metrics(&stores).unwrap();
    for line in [
        "# TYPE strandline_commits_total counter",
        "strandline_commits_total{store=\"orders\"} 1",
        "strandline_commits_total{store=\"a \\\"b\\\"\"} 1",
        "strandline_commit_duration_seconds_count{store=\"orders\"} 1",
        "strandline_level_tables{store=\"orders\",level=\"0\"} 0",
        "strandline_healthy{store=\"closed\"} 0",
        "strandline_problems{store=\"closed\",kind=\"stopped\",severity=\"critical\"} 1",
    ] {
        assert_eq!(text.lines().filter(|found| *found == line).count(), 1, "{line} in {text}");
    }

    let twice = strandline::metrics(&[("orders", &orders), ("orders", &closed)]);
    assert!(matches!(twice, Err(Error::InvalidArgument(_))));
}

/// The warnings and errors of all tests.
static LOG: Mutex<Vec<u8>> = Mutex::new(Vec::new());

struct LogWriter;

impl Write for LogWriter {
    fn write(&mut self, bytes: &[u8]) -> std::io::Result<usize> {
        LOG.lock().unwrap().write(bytes)
    }

    fn flush(&mut self) -> std::io::Result<()> {
        Ok(())
    }
}

#[test]
fn corruption_is_reported_and_logged_without_its_key_or_value() {
    tracing_subscriber::fmt().with_max_level(tracing::Level::WARN).with_writer(|| LogWriter).init();
    let (dir, db) = open();
    db.put("confidential key", [b"confidential value", &noise(900)[..]].concat()).unwrap();
    db.compact_range(..).unwrap();
    db.close().unwrap();

    for (file, mut bytes) in crate::contents(dir.path()) {
        if file.extension().is_some_and(|extension| extension == "table") {
            bytes[450] ^= 1;
            std::fs::write(file, bytes).unwrap();
        }
    }

    // Nobody reads the store, so only the scrub can find it.
    let db = Db::options().scrub_rate(1 << 30).open(&dir).unwrap();
    let wait_for_line = |text: &str| {
        let is_wanted =
            |line: &&str| line.contains(text) && line.contains(dir.path().to_str().unwrap());
        wait_for(|| {
            String::from_utf8_lossy(&LOG.lock().unwrap()).lines().find(is_wanted).map(drop)
        });
    };
    wait_for_line("a file of the store is corrupt");
    assert_eq!(find(&db, ProblemKind::Corruption), Some((Severity::Critical, None)));
    wait_for_line("problem=corruption");
    assert!(!String::from_utf8_lossy(&LOG.lock().unwrap()).contains("confidential"));
}
