//! A node on a simulated disk that fills up, fails and stalls: what clients are told.

use std::io::{BufRead, BufReader, Write};
use std::net::TcpStream;
use std::path::Path;
use std::sync::{Arc, Condvar, Mutex};
use std::time::{Duration, Instant};

use strandline_engine::DbOptions;
use strandline_server::config::{Config, Origin};
use strandline_server::runtime::start::{Node, Opened, start_with};
use strandline_server::runtime::store::Store;
use strandline_wal::Result;
use strandline_wal::disk::{
    Completion, Disk, DurableWrite, File, Lock, Map, OpenMode, Profile, SimulatedDisk, Submitted,
    WriteQueue, WriterThreads,
};

fn node(disk: Arc<dyn Disk>, write_timeout_ms: &str) -> Node {
    node_with(disk, &[("write-timeout-ms", write_timeout_ms)])
}

fn node_with(disk: Arc<dyn Disk>, settings: &[(&str, &str)]) -> Node {
    let open = |dir: &Path| Ok(Opened::alone(Store::open_on(disk, dir, DbOptions::default())?));
    start_with(config(settings), open).unwrap()
}

fn config(settings: &[(&str, &str)]) -> Config {
    let mut config = Config::default();
    // One thread for all sessions: who blocks it is seen by the others.
    let all = [("port", "0"), ("dir", "/node"), ("io-threads", "1")];
    for (name, value) in all.iter().chain(settings) {
        config.set(name, value, Origin::Command).unwrap();
    }
    config
}

/// A disk whose durable writes wait while the gate is shut.
#[derive(Debug)]
struct StallingDisk {
    inner: Arc<SimulatedDisk>,
    shut: Arc<(Mutex<bool>, Condvar)>,
}

#[derive(Debug)]
struct StallingQueue {
    inner: Box<dyn WriteQueue>,
    shut: Arc<(Mutex<bool>, Condvar)>,
}

impl WriteQueue for StallingQueue {
    fn submit(&self, write: DurableWrite) -> Submitted {
        let shut = self.shut.0.lock().unwrap();
        drop(self.shut.1.wait_while(shut, |shut| *shut).unwrap());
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
    fn map_front(&self, path: &Path, len: u64) -> Result<Map> {
        self.inner.map_front(path, len)
    }
    fn lock(&self, path: &Path) -> Result<Box<dyn Lock>> {
        self.inner.lock(path)
    }
    fn write_queue(&self) -> Result<Box<dyn WriteQueue>> {
        let inner = self.inner.write_queue()?;
        Ok(Box::new(StallingQueue { inner, shut: self.shut.clone() }))
    }
    fn event_queue(&self) -> Result<Box<dyn WriteQueue>> {
        Ok(Box::new(WriterThreads::new(self.write_queue()?, 2, Path::new("/"))?))
    }
    fn profile(&self) -> Profile {
        self.inner.profile()
    }
}

struct Client(BufReader<TcpStream>);

impl Client {
    fn new(node: &Node) -> Self {
        let stream = TcpStream::connect(node.addresses()[0]).unwrap();
        stream.set_read_timeout(Some(Duration::from_secs(60))).unwrap();
        Self(BufReader::new(stream))
    }

    fn send(&mut self, text: &str) {
        self.0.get_mut().write_all(text.as_bytes()).unwrap();
    }

    fn line(&mut self) -> String {
        let mut line = String::new();
        self.0.read_line(&mut line).unwrap();
        line.trim_end().to_owned()
    }

    fn ask(&mut self, line: &str) -> String {
        self.send(&format!("{line}\r\n"));
        self.line()
    }
}

/// Goal: once the log has failed, every write that was proposed is answered as unknown, later ones are
/// refused in a word that says they were not written, and reads go on.
#[test]
fn a_failed_log_answers_everything_and_serves_reads() {
    let disk = SimulatedDisk::new(1);
    let node = node(disk.clone(), "60000");
    let mut client = Client::new(&node);
    assert_eq!(client.ask("set a 1"), "+OK");
    disk.kill();
    client.send("set a 2\r\nset b 2\r\nincr a\r\n");
    for _ in 0..3 {
        let line = client.line();
        assert!(line.starts_with("-UNKNOWN ") || line.starts_with("-MISCONF "), "{line}");
    }
    let line = client.ask("set a 3");
    assert!(line.starts_with("-MISCONF "), "{line}");
    assert_eq!(client.ask("get a"), "$1");
    assert_eq!(client.line(), "1");
    assert_eq!(client.ask("ping"), "+PONG");
    // Not everything could be made durable, and the node says so.
    assert!(node.finish().is_err());
}

/// Goal: a write that takes too long is answered as unknown and its late answer goes to nobody else.
#[test]
fn a_stalled_disk_makes_outcomes_unknown_and_nothing_is_mixed_up() {
    let shut = Arc::new((Mutex::new(false), Condvar::new()));
    let disk = StallingDisk { inner: SimulatedDisk::new(2), shut: shut.clone() };
    let node = node(Arc::new(disk), "200");
    let mut client = Client::new(&node);
    // On a loaded machine the first write of all may take longer than is allowed here.
    while client.ask("set a 1") != "+OK" {}
    *shut.0.lock().unwrap() = true;
    client.send("incr a\r\nincr a\r\nget a\r\n");
    assert!(client.line().starts_with("-UNKNOWN "));
    assert!(client.line().starts_with("-UNKNOWN "));
    assert_eq!((client.line().as_str(), client.line().as_str()), ("$1", "1"));
    *shut.0.lock().unwrap() = false;
    shut.1.notify_all();
    // The server answers again, in order; the late answers of the first two are not among these.
    let line = loop {
        let line = client.ask("append log x");
        if !line.starts_with("-UNKNOWN ") && !line.starts_with("-THROTTLED ") {
            break line;
        }
    };
    assert!(line.starts_with(':'), "{line}");
    assert_eq!(client.ask("get a"), "$1");
    assert_eq!(client.line(), "3");
    node.finish().unwrap();
}

/// Goal: while the disk hangs nobody waits for it but who writes. What was appended filled the log's memory, and the next append
/// waited for the disk in the thread of all sessions.
#[test]
fn a_disk_that_hangs_takes_no_thread_with_it() {
    let shut = Arc::new((Mutex::new(false), Condvar::new()));
    let disk: Arc<dyn Disk> =
        Arc::new(StallingDisk { inner: SimulatedDisk::new(5), shut: shut.clone() });
    let mut options = DbOptions::default();
    options.wal.group_size_max = 64 << 10;
    options.wal.pending_size_max = 64 << 10;
    let open = |dir: &Path| Ok(Opened::alone(Store::open_on(disk.clone(), dir, options.clone())?));
    let node = start_with(config(&[("write-timeout-ms", "100")]), open).unwrap();
    let [mut writer, mut other] = [(); 2].map(|()| Client::new(&node));
    while writer.ask("set a 1") != "+OK" {}
    *shut.0.lock().unwrap() = true;
    let value = "v".repeat(20 << 10);
    let mut refused = 0;
    for _ in 0..10 {
        let line = writer.ask(&format!("set a {value}"));
        assert!(line.starts_with("-UNKNOWN ") || line.starts_with("-THROTTLED "), "{line}");
        refused += usize::from(line.starts_with("-THROTTLED "));
        assert_eq!(other.ask("ping"), "+PONG");
    }
    assert!(refused >= 8, "{refused} of ten");
    *shut.0.lock().unwrap() = false;
    shut.1.notify_all();
    while writer.ask("set a 2") != "+OK" {}
    node.finish().unwrap();
}

/// Goal: who waits for other nodes keeps no old state alive. All that was written since stayed on the disk, for as long as a client
/// waited for a replica that did not come.
#[test]
fn a_client_that_waits_holds_nothing() {
    let node = node(SimulatedDisk::new(6), "60000");
    let [mut waits, mut writes] = [(); 2].map(|()| Client::new(&node));
    assert_eq!(writes.ask("set a 0"), "+OK");
    waits.send("dbsize\r\nwait 1 0\r\n");
    assert_eq!(waits.line(), ":1");
    // By now the one thread that there is has come to the wait.
    assert_eq!(writes.ask("set a 1"), "+OK");
    assert_eq!(node.server().store.db().stats().0.views, 0);
    drop(waits);
    node.finish().unwrap();
}

/// Goal: writes of unknown outcome keep their room, and who finds none is told so instead of waiting for ever.
#[test]
fn a_write_that_finds_no_room_is_refused() {
    let shut = Arc::new((Mutex::new(false), Condvar::new()));
    let disk = StallingDisk { inner: SimulatedDisk::new(4), shut: shut.clone() };
    let settings = [("write-timeout-ms", "200"), ("in-flight-bytes-max", "1024")];
    let node = node_with(Arc::new(disk), &settings);
    let (mut first, mut second) = (Client::new(&node), Client::new(&node));
    while first.ask("set a 1") != "+OK" {}
    *shut.0.lock().unwrap() = true;
    let line = first.ask("set a 2");
    assert!(line.starts_with("-UNKNOWN "), "{line}");
    let line = second.ask("set b 1");
    assert!(line.starts_with("-THROTTLED ") && line.ends_with("nothing was done"), "{line}");
    *shut.0.lock().unwrap() = false;
    shut.1.notify_all();
    while second.ask("set c 1") != "+OK" {}
    assert_eq!(second.ask("exists a b"), ":1", "what was refused was not done");
    node.finish().unwrap();
}

/// Goal: a write at level memory behind one that waits for the disk waits for it as well, and no other session
/// with it. It blocked the thread that was to hear of the disk.
#[test]
fn a_write_from_memory_behind_one_from_disk_blocks_nobody_else() {
    let shut = Arc::new((Mutex::new(false), Condvar::new()));
    let disk = StallingDisk { inner: SimulatedDisk::new(4), shut: shut.clone() };
    let node = node(Arc::new(disk), "60000");
    let [mut first, mut second, mut third] = [(); 3].map(|()| Client::new(&node));
    assert_eq!(first.ask("set a 1"), "+OK");
    *shut.0.lock().unwrap() = true;
    first.send("incr a\r\n");
    assert_eq!(second.ask("config set appendfsync everysec"), "+OK");
    second.send("set b 1\r\n");
    for _ in 0..3 {
        assert_eq!(third.ask("ping"), "+PONG");
    }
    *shut.0.lock().unwrap() = false;
    shut.1.notify_all();
    assert_eq!((first.line().as_str(), second.line().as_str()), (":2", "+OK"));
    node.finish().unwrap();
}

/// Goal: a full disk refuses writes before they are proposed, reads go on, and writes resume by
/// themselves.
#[test]
fn a_full_disk_refuses_and_recovers() {
    let disk = SimulatedDisk::new(3);
    let node = node(disk.clone(), "60000");
    let mut client = Client::new(&node);
    assert_eq!(client.ask("set a 1"), "+OK");
    disk.set_full(true);
    let value = "v".repeat(8 << 20);
    let mut acknowledged = 0;
    let refused = loop {
        client
            .send(&format!("*3\r\n$3\r\nSET\r\n$4\r\nk{acknowledged:03}\r\n${}\r\n", value.len()));
        client.send(&value);
        client.send("\r\n");
        let line = client.line();
        if line != "+OK" {
            break line;
        }
        acknowledged += 1;
        assert!(acknowledged < 200, "the disk is full: the spare segments are finite");
    };
    assert!(refused.starts_with("-MISCONF "), "{refused}");
    assert_eq!(client.ask("get a"), "$1");
    assert_eq!(client.line(), "1");
    assert_eq!(client.ask("dbsize"), format!(":{}", acknowledged + 1));
    disk.set_full(false);
    while client.ask("set a 2") != "+OK" {
        std::thread::sleep(Duration::from_millis(5));
    }
    node.finish().unwrap();
}

/// A primary begins by writing down a generation of its own: with a full disk it did not start, and nothing could be read.
#[test]
fn a_primary_starts_with_a_full_disk_and_writes_when_there_is_room() {
    let disk = SimulatedDisk::new(4);
    let first = node(disk.clone(), "60000");
    assert_eq!(Client::new(&first).ask("set a 1"), "+OK");
    first.finish().unwrap();
    disk.set_full(true);
    let second = node(disk.clone(), "60000");
    let mut client = Client::new(&second);
    assert!(client.ask("set a 2").starts_with("-MISCONF the disk is full"));
    assert_eq!((client.ask("get a"), client.line()), ("$1".into(), "1".into()));
    assert!(client.ask("replicaof 127.0.0.1 1").starts_with('-'), "that cannot be kept either");
    disk.set_full(false);
    while client.ask("set a 2") != "+OK" {
        std::thread::sleep(Duration::from_millis(5));
    }
    second.finish().unwrap();
}

/// What was acknowledged from memory stayed there for good if the level was changed to disk before it was synced, and
/// nobody wrote after that.
#[test]
fn what_was_written_from_memory_is_synced_although_the_level_has_changed() {
    let disk = SimulatedDisk::new(5);
    let first = node(disk.clone(), "60000");
    let mut client = Client::new(&first);
    assert_eq!(client.ask("config set appendfsync everysec"), "+OK");
    assert_eq!(client.ask("set a 1"), "+OK");
    assert_eq!(client.ask("config set appendfsync always"), "+OK");
    let is_durable = |seed| {
        let copy = disk.fork(seed);
        copy.power_cut();
        let second = node(copy, "60000");
        let found = Client::new(&second).ask("exists a");
        second.finish().unwrap();
        found == ":1"
    };
    assert!((0..200).any(|seed| {
        std::thread::sleep(Duration::from_millis(100));
        is_durable(seed)
    }));
    first.finish().unwrap();
}

/// Only one thread hears of the disk. While reads kept it busy, the writes of all others came to unknown outcomes.
#[test]
fn reads_that_take_long_make_no_outcome_unknown() {
    let settings = [("write-timeout-ms", "1000"), ("io-threads", "2")];
    let disk = StallingDisk { inner: SimulatedDisk::new(6), shut: Arc::default() };
    let node = node_with(Arc::new(disk), &settings);
    let mut clients = [(); 2].map(|()| Client::new(&node));
    let pairs: String = (0..2000).map(|number| format!(" {number} x")).collect();
    assert_eq!(clients[0].ask(&format!("mset{pairs}")), "+OK");
    let began = Instant::now();
    assert_eq!(clients[0].ask("keys none*"), "*0");
    let count = 2_000_000 / usize::try_from(began.elapsed().as_micros()).unwrap().max(1);
    for (busy, other) in [(0, 1), (1, 0)] {
        clients[busy].send(&"keys none*\r\n".repeat(count));
        assert_eq!(clients[other].ask("set a 1"), "+OK");
        (0..count).for_each(|_| assert_eq!(clients[busy].line(), "*0"));
    }
    node.finish().unwrap();
}
