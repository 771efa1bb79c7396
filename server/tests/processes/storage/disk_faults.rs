//! The replies that clients get when a simulated disk fills up, fails or stalls.

use std::path::Path;
use std::sync::mpsc::{Receiver, Sender, channel};
use std::sync::{Arc, Condvar, Mutex};
use std::time::{Duration, Instant};

use rustix::fs::{CWD, RenameFlags, renameat_with};
use strandline_disk::{
    Completion, Disk, DurableWrite, File, Lock, OpenMode, Profile, SimulatedDisk, Submitted,
    WriteQueue, WriterThreads,
};
use strandline_engine::EngineOptions;
use strandline_redis::encoding::databases::Databases;
use strandline_server::replicaof::store::StandaloneStore;
use strandline_server::runtime::start::{RunningServer, start, start_with};
use strandline_wal::{Result, Space};

use crate::common::client::{Client, encode};
use crate::common::directory::Directory;
use crate::common::in_process::{config, connect};
use crate::common::process::{assert_has, await_answer, await_true, copy_directory};

fn node(disk: Arc<dyn Disk>, settings: &[(&str, &str)]) -> RunningServer {
    node_with(disk, EngineOptions::default(), settings)
}

fn node_with(
    disk: Arc<dyn Disk>,
    options: EngineOptions,
    settings: &[(&str, &str)],
) -> RunningServer {
    // With one connection thread, anything that blocks it affects every client.
    let config = config(Path::new("/node"), &[&[("io-threads", "1")], settings].concat());
    start_with(config, |dir: &Path| Ok(StandaloneStore::open_on(disk, dir, options)?)).unwrap()
}

/// Holds up one operation of a disk.
#[derive(Debug, Default)]
struct Gate(Mutex<Option<(Sender<()>, Receiver<()>)>>);

impl Gate {
    /// Holds up the next operation until the sender is dropped. The receiver reports its arrival.
    fn close(&self) -> (Receiver<()>, Sender<()>) {
        let [(arrive, arrived), (release, released)] = [channel(), channel()];
        *self.0.lock().unwrap() = Some((arrive, released));
        (arrived, release)
    }

    fn pass(&self) {
        let Some((arrive, released)) = self.0.lock().unwrap().take() else { return };
        arrive.send(()).unwrap();
        let _ = released.recv();
    }
}

/// A disk on which the writes of the log block while `stalled` is true.
#[derive(Debug)]
struct StallingDisk {
    inner: Arc<SimulatedDisk>,
    stalled: Arc<(Mutex<bool>, Condvar)>,
    /// Holds up a listing of a directory on the thread that is named `resume`.
    listing: Gate,
}

impl StallingDisk {
    fn new(seed: u64) -> Arc<Self> {
        Arc::new(Self {
            inner: SimulatedDisk::new(seed),
            stalled: Arc::default(),
            listing: Gate::default(),
        })
    }

    fn set_stalled(&self, is_stalled: bool) {
        *self.stalled.0.lock().unwrap() = is_stalled;
        self.stalled.1.notify_all();
    }
}

#[derive(Debug)]
struct StallingQueue {
    inner: Box<dyn WriteQueue>,
    stalled: Arc<(Mutex<bool>, Condvar)>,
}

impl WriteQueue for StallingQueue {
    fn submit(&self, write: DurableWrite) -> Submitted {
        let stalled = self.stalled.0.lock().unwrap();
        drop(self.stalled.1.wait_while(stalled, |stalled| *stalled).unwrap());
        self.inner.submit(write)
    }
    fn complete(&self) -> Vec<Completion> {
        self.inner.complete()
    }
}

impl Disk for StallingDisk {
    fn create_dir_all(&self, dir: &Path) -> Result<()> {
        self.inner.create_dir_all(dir)
    }
    fn list(&self, dir: &Path) -> Result<Vec<String>> {
        if std::thread::current().name() == Some("resume") {
            self.listing.pass();
        }
        self.inner.list(dir)
    }
    fn open(&self, path: &Path, mode: OpenMode) -> Result<Arc<dyn File>> {
        self.inner.open(path, mode)
    }
    fn exists(&self, path: &Path) -> Result<bool> {
        self.inner.exists(path)
    }
    fn rename(&self, from: &Path, to: &Path) -> Result<()> {
        self.inner.rename(from, to)
    }
    fn remove(&self, path: &Path) -> Result<()> {
        self.inner.remove(path)
    }
    fn link(&self, from: &Path, to: &Path) -> Result<()> {
        self.inner.link(from, to)
    }
    fn sync_dir(&self, dir: &Path) -> Result<()> {
        self.inner.sync_dir(dir)
    }
    fn lock(&self, path: &Path) -> Result<Box<dyn Lock>> {
        self.inner.lock(path)
    }
    fn write_queue(&self) -> Result<Box<dyn WriteQueue>> {
        self.inner.write_queue()
    }
    fn event_queue(&self) -> Result<Box<dyn WriteQueue>> {
        let queue = StallingQueue { inner: self.write_queue()?, stalled: self.stalled.clone() };
        Ok(Box::new(WriterThreads::new(Box::new(queue), 2, Path::new("/"))?))
    }
    fn profile(&self) -> Profile {
        self.inner.profile()
    }
}

/// After the log fails, writes in flight get `UNKNOWN`, later writes get `MISCONF`, and reads still
/// work.
#[test]
fn a_failed_log_answers_everything_and_serves_reads() {
    let disk = SimulatedDisk::new(1);
    let node = node(disk.clone(), &[]);
    let mut client = connect(&node);
    assert_eq!(client.ask("set a 1"), "OK");
    disk.kill();
    client.send("set a 2\r\nset b 2\r\nincr a");
    for _ in 0..3 {
        let line = client.take().unwrap();
        assert!(line.starts_with("-UNKNOWN ") || line.starts_with("-MISCONF "), "{line}");
    }
    let line = client.ask("set a 3");
    assert!(line.starts_with("-MISCONF "), "{line}");
    assert_eq!(client.ask("get a"), "1");
    assert_eq!(client.ask("ping"), "PONG");
    // The node reports that it could not make everything durable.
    assert!(node.finish().is_err());
}

/// Makes every write and sync fail, until the test clears the faults.
fn begin_outage(disk: &SimulatedDisk) {
    disk.fail_writes_from(0, u64::MAX);
}

/// Tries to resume the store at once, instead of waiting until the server does.
fn resume(node: &RunningServer) -> bool {
    node.server().main_store().unwrap().group().resume().is_ok()
}

/// Regression: both servers refused writes until they were restarted.
#[test]
#[ignore = "slow"]
fn a_primary_and_its_replica_resume_after_a_disk_error_and_keep_their_clients() {
    let disks = [1, 2].map(SimulatedDisk::new);
    let [primary, replica] = disks.clone().map(|disk| node(disk, &[]));
    let [mut client, mut waits, mut listens] = [(); 3].map(|()| connect(&primary));
    let mut reader = connect(&replica);
    client.run(&["set a 1"]);
    reader.run(&[&format!("replicaof 127.0.0.1 {}", primary.addresses()[0].port())]);
    reader.await_answer("get a", "1");
    listens.run(&["subscribe news"]);
    waits.send("blpop jobs 0");
    client.await_word("info clients", "blocked_clients:1");

    begin_outage(&disks[1]);
    client.run(&["set a 2"]);
    await_event(&replica, "group 1 has stopped on this server");
    begin_outage(&disks[0]);
    client.check(&[("set a 3", "-UNKNOWN"), ("get a", "2")]);
    assert_has(client.ask("set a 4"), "writes resume when the disk works again");
    await_event(&primary, "group 1 has stopped on this server");

    for disk in &disks {
        disk.clear_faults();
    }
    client.await_answer("rpush jobs one", "1");
    assert_has(waits.reply(), "one");
    client.check(&[("get a", "3"), ("publish news back", "1")]);
    assert_has(listens.reply(), "back");
    reader.await_answer("get a", "3");
    for node in [replica, primary] {
        await_event(&node, "group 1 runs again on this server");
        node.finish().unwrap();
    }
}

#[test]
fn writes_that_are_only_in_memory_survive_a_disk_error() {
    for is_stopped_at_once in [false, true] {
        let disk = SimulatedDisk::new(1);
        let first = node(disk.clone(), &[("durability", "memory")]);
        let mut client = connect(&first);
        client.run(&["set a 1"]);
        begin_outage(&disk);
        let mut acknowledged = 0;
        while !client.ask("incr count").starts_with('-') {
            acknowledged += 1;
        }
        assert!(!resume(&first));
        assert!(client.ask("incrby other 0").starts_with("-MISCONF"));

        disk.clear_faults();
        assert!(is_stopped_at_once || resume(&first));
        first.finish().unwrap();
        disk.power_cut();
        let second = node(disk, &[]);
        let count: u32 = connect(&second).ask("incrby count 0").parse().unwrap();
        assert!(count == acknowledged || count == acknowledged + 1, "{count}, {acknowledged}");
        second.finish().unwrap();
    }
}

/// The executor has forgotten a write that was answered with `UNKNOWN`, but the log commits it.
#[test]
fn later_requests_see_a_write_that_takes_effect_when_the_store_resumes() {
    let disk = StallingDisk::new(1);
    let node = node(disk.clone(), &[]);
    let [mut client, mut watches] = [(); 2].map(|()| connect(&node));
    client.run(&["set a 1"]);
    begin_outage(&disk.inner);
    client.check(&[("incr a", "-UNKNOWN")]);
    watches.check(&[("watch a", "OK"), ("get a", "1")]);

    disk.set_stalled(true);
    disk.inner.clear_faults();
    std::thread::scope(|scope| {
        scope.spawn(|| assert!(resume(&node)));
        let store = node.server().main_store().unwrap();
        await_true("the log runs", || store.engine().log().stats().space == Space::Normal);
        let mut other = connect(&node);
        other.send("incr a");
        client.await_word("info commandstats", "incr:calls=2,");
        disk.set_stalled(false);
        assert_eq!(other.reply(), "3");
    });

    watches.transact(&["set a 0"]);
    assert_eq!(client.ask("get a"), "3");
    node.finish().unwrap();
}

/// Regression: the directory showed the swap of a transaction whose rows were not visible yet.
#[test]
fn a_reader_sees_no_half_of_a_transaction_that_takes_effect_when_the_store_resumes() {
    let disk = StallingDisk::new(1);
    let node = node(disk.clone(), &[]);
    let store = node.server().main_store().unwrap();
    let mut client = connect(&node);
    client.run(&["set a 1"]);
    begin_outage(&disk.inner);
    assert_has(client.transact(&["swapdb 0 1", "set a 2"]), "UNKNOWN");

    disk.set_stalled(true);
    disk.inner.clear_faults();
    std::thread::scope(|scope| {
        scope.spawn(|| assert!(resume(&node)));
        await_true("the log runs", || store.engine().log().stats().space == Space::Normal);

        // The state machine takes this step just before the rows become visible.
        let mut swapped = Databases::default();
        swapped.swap(0, 1);
        store.redis().directory.publish_moves(&swapped);
        client.send("keys *");
        std::thread::sleep(Duration::from_millis(200));
        disk.set_stalled(false);
        assert_has(client.reply(), "a");
    });
    node.finish().unwrap();
}

/// Regression: the end of the attempt cleared the new failure together with the old one.
#[test]
fn a_log_that_stops_again_while_the_store_resumes_keeps_its_failure() {
    let disk = StallingDisk::new(1);
    let mut options = EngineOptions::default();
    // The paused attempt keeps the log from creating segments.
    options.wal.preallocated_segments = 6;
    let node = node_with(disk.clone(), options, &[]);
    let store = node.server().main_store().unwrap();
    let mut client = connect(&node);
    client.run(&["set a 1"]);
    let is_segment = |path: &Path| path.extension().is_some_and(|extension| extension == "segment");
    let segments = || disk.inner.files().iter().filter(|file| is_segment(&file.path)).count();
    await_true("the log has spare segments", || segments() > 6);
    begin_outage(&disk.inner);
    client.check(&[("set a 2", "-UNKNOWN")]);

    // The log lists its directory as the last step of resuming.
    disk.inner.clear_faults();
    std::thread::scope(|scope| {
        let (arrived, release) = disk.listing.close();
        let thread = std::thread::Builder::new().name("resume".into());
        let attempt = thread.spawn_scoped(scope, || resume(&node)).unwrap();
        arrived.recv().unwrap();

        begin_outage(&disk.inner);
        client.check(&[("set a 3", "-UNKNOWN")]);
        await_true("the log stops", || store.engine().log().stats().space == Space::Poisoned);
        drop(release);
        assert!(!attempt.join().unwrap() && store.group().failure().is_some());
    });

    disk.inner.clear_faults();
    assert!(resume(&node));
    assert_eq!(client.ask("get a"), "3");
    node.finish().unwrap();
}

/// Regression: the attempt ran on the thread for housekeeping.
#[test]
#[ignore = "slow"]
fn housekeeping_continues_while_an_attempt_to_resume_hangs() {
    let disk = StallingDisk::new(1);
    let node = node(disk.clone(), &[]);
    let store = node.server().main_store().unwrap();
    let mut client = connect(&node);
    client.run(&["set a 1"]);
    begin_outage(&disk.inner);
    client.check(&[("set a 2", "-UNKNOWN")]);

    disk.set_stalled(true);
    disk.inner.clear_faults();
    await_true("the log runs", || store.engine().log().stats().space == Space::Normal);
    for _ in 0..2 {
        let (_, measured) = store.deletions();
        await_true("the backlogs are measured", || store.deletions().1 > measured);
    }

    disk.set_stalled(false);
    client.await_answer("set a 3", "OK");
    node.finish().unwrap();
}

#[test]
#[ignore = "slow"]
fn a_blocked_client_gets_an_element_that_arrives_when_the_store_resumes() {
    let disk = SimulatedDisk::new(1);
    let node = node(disk.clone(), &[]);
    let [mut client, mut early, mut late] = [(); 3].map(|()| connect(&node));
    client.run(&["set a 1"]);
    early.send("blpop jobs 0");
    client.await_word("info clients", "blocked_clients:1");

    begin_outage(&disk);
    client.check(&[("rpush jobs one two", "-UNKNOWN")]);
    late.send("blpop jobs 0");
    client.await_word("info clients", "blocked_clients:2");

    disk.clear_faults();
    assert_has(early.reply(), "one");
    assert_has(late.reply(), "two");
    node.finish().unwrap();
}

/// The process has the only copy, so it must neither start over nor write into another directory.
#[test]
#[ignore = "slow"]
fn a_store_stays_stopped_and_readable_until_its_own_directory_is_back() {
    let dir = Directory::new();
    let node = start(config(&dir.0, &[])).unwrap();
    let mut client = connect(&node);
    client.run(&["set a 1"]);
    let groups = dir.0.join("groups");
    let moved = dir.sibling("moved");

    std::fs::rename(&groups, &moved).unwrap();
    client.await_word("set b 1", "MISCONF");
    assert!(!resume(&node) && !groups.exists());
    copy_directory(&moved, &groups);
    assert!(!resume(&node));
    client.await_word("status", "put the data directory back");
    assert_eq!(client.ask("get a"), "1");

    std::fs::remove_dir_all(&groups).unwrap();
    std::fs::rename(&moved, &groups).unwrap();
    client.await_answer("set b 2", "OK");
    node.finish().unwrap();
}

#[test]
#[ignore = "slow"]
fn all_is_not_well_while_the_disk_hangs() {
    let disk = StallingDisk::new(1);
    let node = node(disk.clone(), &[("write-timeout-ms", "1000")]);
    let mut client = connect(&node);
    client.await_answer("set a 1", "OK");

    disk.set_stalled(true);
    let mut writer = connect(&node);
    writer.send("set a 2");
    client.await_word("status", "the disk of this node does not complete writes");
    assert_has(writer.reply(), "-UNKNOWN");
    assert_has(writer.ask("set a 3"), "reason=the disk does not complete writes;");
    client.await_word("info strandline", "the disk does not complete writes");
    client.await_word(
        "status",
        r#""severity":"critical","description":"this server is at risk: its disk"#,
    );

    disk.set_stalled(false);
    client.await_reply("status", |status| !status.contains("node does not complete writes"));
    node.finish().unwrap();
}

#[test]
fn a_write_outlasts_the_default_timeout_while_its_sync_is_slow() {
    let disk = StallingDisk::new(7);
    let node = node(disk.clone(), &[("write-timeout-ms", "0")]);
    let mut client = connect(&node);
    client.await_answer("set a 1", "OK");

    disk.set_stalled(true);
    client.send("incr a");
    std::thread::sleep(node.server().write_timeout() * 3 / 2);
    disk.set_stalled(false);
    assert_eq!(client.take().unwrap(), "2");
    node.finish().unwrap();
}

/// A write that times out gets `UNKNOWN`, and its late reply is not delivered to another request.
#[test]
fn a_stalled_write_is_unknown_and_its_late_reply_is_dropped() {
    let disk = StallingDisk::new(2);
    let node = node(disk.clone(), &[("write-timeout-ms", "200")]);
    let mut client = connect(&node);
    // On a loaded machine the first write may exceed the short timeout.
    client.await_answer("set a 1", "OK");
    disk.set_stalled(true);
    client.send("incr a\r\nincr a\r\nget a");
    assert!(client.take().unwrap().starts_with("-UNKNOWN "));
    assert!(client.take().unwrap().starts_with("-UNKNOWN "));
    client.receives(&["1"]);
    disk.set_stalled(false);
    // The server replies in order again, without the late replies to the two increments.
    let is_refused = |line: &str| line.starts_with("-UNKNOWN ") || line.starts_with("-THROTTLED ");
    let line = client.await_reply("append log x", |line| !is_refused(line));
    assert!(line.parse::<u64>().is_ok(), "{line}");
    assert_eq!(client.ask("get a"), "3");
    node.finish().unwrap();
}

/// When the log's buffer is full, the next append must not block the connection thread.
#[test]
fn a_hung_disk_does_not_block_the_connection_thread() {
    let disk = StallingDisk::new(5);
    let mut options = EngineOptions::default();
    options.wal.group_size_max = 64 << 10;
    options.wal.pending_size_max = 64 << 10;
    let node = node_with(disk.clone(), options, &[("write-timeout-ms", "100")]);
    let [mut writer, mut other] = [(); 2].map(|()| connect(&node));
    writer.await_answer("set a 1", "OK");
    disk.set_stalled(true);
    let value = "v".repeat(20 << 10);
    let mut refused = 0;
    for _ in 0..10 {
        let line = writer.ask(&format!("set a {value}"));
        assert!(line.starts_with("-UNKNOWN ") || line.starts_with("-THROTTLED "), "{line}");
        refused += usize::from(line.starts_with("-THROTTLED "));
        assert_eq!(other.ask("ping"), "PONG");
    }
    assert!(refused >= 8, "{refused} of ten");
    disk.set_stalled(false);
    writer.await_answer("set a 2", "OK");
    node.finish().unwrap();
}

/// A client blocked in `WAIT` must not hold a view, which would keep obsolete data on disk.
#[test]
fn a_waiting_client_holds_no_view() {
    let node = node(SimulatedDisk::new(6), &[]);
    let [mut waits, mut writes] = [(); 2].map(|()| connect(&node));
    assert_eq!(writes.ask("set a 0"), "OK");
    waits.send("dbsize\r\nwait 1 0");
    assert_eq!(waits.take().unwrap(), "1");
    // Both clients share one thread, so this reply shows that the thread has reached the `WAIT`.
    assert_eq!(writes.ask("set a 1"), "OK");
    assert_eq!(node.server().main_store().unwrap().engine().stats().0.views, 0);
    drop(waits);
    node.finish().unwrap();
}

/// Writes with an unknown outcome still count against the in-flight limit. A write that does not
/// fit is refused instead of waiting forever.
#[test]
fn a_write_over_the_in_flight_limit_is_refused() {
    let disk = StallingDisk::new(4);
    let settings = [("write-timeout-ms", "200"), ("in-flight-bytes-max", "1024")];
    let node = node(disk.clone(), &settings);
    let (mut first, mut second) = (connect(&node), connect(&node));
    first.await_answer("set a 1", "OK");
    disk.set_stalled(true);
    let line = first.ask("set a 2");
    assert!(line.starts_with("-UNKNOWN "), "{line}");
    let line = second.ask("set b 1");
    assert!(line.starts_with("-THROTTLED ") && line.ends_with("not executed"), "{line}");
    disk.set_stalled(false);
    second.await_answer("set c 1", "OK");
    assert_eq!(second.ask("exists a b"), "1", "the refused write was not applied");
    node.finish().unwrap();
}

/// A small write used to wait behind all large ones, and to time out with them.
#[test]
fn a_small_write_overtakes_the_large_ones_that_wait_for_their_turn() {
    let disk = StallingDisk::new(4);
    let node = node(disk.clone(), &[("write-timeout-ms", "60000")]);
    let [mut light, mut observer] = [(); 2].map(|()| connect(&node));
    let mut heavy = [(); 24].map(|()| connect(&node));
    assert_eq!(light.ask("set a 1"), "OK");

    disk.set_stalled(true);
    let large = encode(&format!("rpush list {}", "v".repeat(1 << 20)));
    for client in &mut heavy {
        client.send_raw(&large);
    }
    observer.await_word("info commandstats", "rpush:calls=24,");
    light.send("rpush list small");
    observer.await_word("info commandstats", "rpush:calls=25,");
    disk.set_stalled(false);

    let position = |client: &mut Client| client.reply().parse::<u32>().unwrap();
    assert!(position(&mut light) <= 8);
    assert_eq!(heavy.iter_mut().map(position).max(), Some(25));
    node.finish().unwrap();
}

/// A `memory` write queued behind a `disk` write has to wait, but must not block the thread that
/// handles disk completions.
#[test]
fn a_memory_write_behind_a_disk_write_blocks_no_other_client() {
    let disk = StallingDisk::new(4);
    let node = node(disk.clone(), &[]);
    let [mut first, mut second, mut third] = [(); 3].map(|()| connect(&node));
    assert_eq!(first.ask("set a 1"), "OK");
    disk.set_stalled(true);
    first.send("incr a");
    assert_eq!(second.ask("config set durability memory"), "OK");
    second.send("set b 1");
    for _ in 0..3 {
        assert_eq!(third.ask("ping"), "PONG");
    }
    disk.set_stalled(false);
    first.receives(&["2"]);
    second.receives(&["OK"]);
    node.finish().unwrap();
}

/// A full disk refuses writes before they are logged. Reads still work, and writes resume when
/// there is space.
#[test]
fn a_full_disk_refuses_and_recovers() {
    let disk = SimulatedDisk::new(3);
    let node = node(disk.clone(), &[]);
    let mut client = connect(&node);
    assert_eq!(client.ask("set a 1"), "OK");
    disk.set_full(true);
    let value = "v".repeat(8 << 20);
    let mut acknowledged = 0;
    let refused = loop {
        client.send_raw(encode(&format!("set k{acknowledged:03} {value}")));
        let line = client.take().unwrap();
        if line != "OK" {
            break line;
        }
        acknowledged += 1;
        assert!(acknowledged < 200, "the disk is full: the preallocated segments must run out");
    };
    assert!(refused.starts_with("-MISCONF "), "{refused}");
    assert_eq!(client.ask("get a"), "1");
    assert_eq!(client.ask("dbsize"), (acknowledged + 1).to_string());
    disk.set_full(false);
    client.await_answer("set a 2", "OK");
    node.finish().unwrap();
}

/// A primary records a new timeline at start-up. If the disk is full, it must still start and serve
/// reads.
#[test]
fn a_primary_starts_with_a_full_disk_and_writes_when_there_is_room() {
    let disk = SimulatedDisk::new(4);
    let first = node(disk.clone(), &[]);
    assert_eq!(connect(&first).ask("set a 1"), "OK");
    first.finish().unwrap();
    disk.set_full(true);
    let second = node(disk.clone(), &[]);
    let mut client = connect(&second);
    assert!(client.ask("set a 2").starts_with("-MISCONF the disk is full"));
    assert_eq!(client.ask("get a"), "1");
    assert!(client.ask("replicaof 127.0.0.1 1").starts_with('-'), "it cannot be persisted");
    disk.set_full(false);
    client.await_answer("set a 2", "OK");
    second.finish().unwrap();
}

/// A `memory` write must be synced in the background even if the level changes to `disk` and no
/// other write follows.
#[test]
fn a_memory_write_is_synced_after_the_level_changes() {
    let disk = SimulatedDisk::new(5);
    let first = node(disk.clone(), &[]);
    let mut client = connect(&first);
    assert_eq!(client.ask("config set durability memory"), "OK");
    assert_eq!(client.ask("set a 1"), "OK");
    assert_eq!(client.ask("config set durability disk"), "OK");
    let is_durable = |seed| {
        let copy = disk.fork(seed);
        copy.power_cut();
        let second = node(copy, &[]);
        let found = connect(&second).ask("exists a");
        second.finish().unwrap();
        found == "1"
    };
    assert!((0..200).any(|seed| {
        std::thread::sleep(Duration::from_millis(100));
        is_durable(seed)
    }));
    first.finish().unwrap();
}

/// A thread that watches for disk completions handles those of all threads. Slow reads on that thread
/// must not time out other clients' writes.
#[test]
#[ignore = "slow"]
fn slow_reads_do_not_time_out_writes() {
    let settings = [("write-timeout-ms", "1000"), ("io-threads", "2")];
    let disk = StallingDisk::new(6);
    let node = node(disk.clone(), &settings);
    let mut clients = [(); 2].map(|()| connect(&node));
    let pairs: String = (0..2000).map(|number| format!(" {number} x")).collect();
    assert_eq!(clients[0].ask(&format!("mset{pairs}")), "OK");
    let began = Instant::now();
    assert_eq!(clients[0].ask("keys none*"), "");
    let count = 2_000_000 / usize::try_from(began.elapsed().as_micros()).unwrap().max(1);
    for (busy, other) in [(0, 1), (1, 0)] {
        clients[busy].send_raw("keys none*\r\n".repeat(count));
        assert_eq!(clients[other].ask("set a 1"), "OK");
        for _ in 0..count {
            assert_eq!(clients[busy].take().unwrap(), "");
        }
    }
    node.finish().unwrap();
}

/// Waits until the node has reported an event whose description contains `words`.
fn await_event(node: &RunningServer, words: &str) {
    let recent = || Some(format!("{:?}", node.server().events.recent()));
    await_answer(words, recent, |events| events.contains(words));
}

#[test]
#[ignore = "slow"]
fn a_full_disk_and_a_failed_log_are_reported_and_the_mode_follows() {
    let disk = SimulatedDisk::new(7);
    let node = node(disk.clone(), &[]);
    let (mut client, write) = (connect(&node), format!("set a {}", "v".repeat(20 << 10)));
    disk.set_full(true);
    while client.ask(&write) == "OK" {}
    await_event(&node, "the disk of this server is full");
    await_event(&node, "in mode read-only");
    disk.set_full(false);
    await_event(&node, "has space again");
    await_event(&node, "back in mode normal");
    // A write whose key is on the disk would fail before it reaches the log.
    assert_eq!(client.ask("set recent 1"), "OK");
    disk.kill();
    client.await_reply("incr recent", |reply| reply.starts_with('-'));
    await_event(&node, "group 1 has stopped on this server");
    assert!(node.finish().is_err());
}

/// Regression: the log was kept for the backups until the disk was full.
#[test]
#[ignore = "slow"]
fn a_failing_backup_target_leaves_a_reported_gap_and_refuses_no_write() {
    // The store is simulated, but the name of its backups is kept in the real directory.
    let dir = Directory::new();
    std::fs::create_dir(&dir.0).unwrap();
    let target = dir.sibling("backups");
    let disk = SimulatedDisk::new(1);
    disk.set_capacity(Some(32 << 20));
    let config = config(&dir.0, &[("backup-to", target.to_str().unwrap())]);
    let open = |dir: &Path| {
        let disk = strandline_engine::with_reserve(disk, dir);
        Ok(StandaloneStore::open_on(disk, dir, EngineOptions::default())?)
    };
    let node = start_with(config, open).unwrap();
    let mut client = connect(&node);
    client.await_backup();

    // A file takes the target's place in one step, or the server could create the directory again.
    let other = dir.sibling("other");
    std::fs::write(&other, "").unwrap();
    let exchange = || renameat_with(CWD, &target, CWD, &other, RenameFlags::EXCHANGE).unwrap();
    exchange();
    let set = encode(&format!("set key {}", "v".repeat(64 << 10)));
    for _ in 0..640 {
        client.send_raw(&set);
        assert_eq!(client.reply(), "OK");
    }
    client.await_word("info persistence", "backup_gap:1");
    client.await_reply("status", |status| status.contains("has a gap after index"));

    exchange();
    client.await_word("info persistence", "backup_gap:0");
    client.await_word("info persistence", "rdb_last_bgsave_status:ok");
}
