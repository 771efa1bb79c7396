//! Runs the service in three processes, and rehearses a night on call. The test sees only what an
//! operator sees: the HTTP endpoints and the backups. It prints how long each problem took to show.

use std::io::{Read, Write};
use std::net::{TcpListener, TcpStream};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant, SystemTime};

use strandline::Db;
use strandline::backup::{Point, Target};
use strandline::replicated::{NodeOptions, restore};

/// Holds the arguments of a copy of this program that runs a node, one on each line.
const ARGUMENTS: &str = "STRANDLINE_SERVICE_ARGUMENTS";
const PATIENCE: Duration = Duration::from_secs(120);

/// A process that runs the service. Dropping it kills the process.
struct Service {
    http: String,
    child: Child,
}

impl Service {
    fn start(address: &str, peers: &[String], dir: &Path, backups: &Path) -> Self {
        let http = unused_address();
        let paths = [dir, backups].map(|path| path.to_str().unwrap());
        let arguments = [&http, address, &peers.join(","), paths[0], paths[1]].join("\n");

        let mut command = Command::new(std::env::current_exe().unwrap());
        command.args(["--include-ignored", "--nocapture", "the_service_survives"]);
        let child = command.env(ARGUMENTS, arguments).stdout(Stdio::null()).spawn().unwrap();
        Self { http, child }
    }

    /// Returns the body of the response, unless the service does not answer.
    fn ask(&self, request: &str) -> Option<String> {
        let mut stream = TcpStream::connect(&self.http).ok()?;
        stream.write_all(format!("{request} HTTP/1.0\r\n\r\n").as_bytes()).ok()?;
        let mut response = String::new();
        stream.read_to_string(&mut response).ok()?;
        Some(response.split_once("\r\n\r\n")?.1.into())
    }

    /// Repeats a request until its response contains `expected`.
    fn wait_for(&self, request: &str, expected: &str) {
        let what = format!("{request} says {expected:?}");
        wait_until(&what, || self.ask(request).is_some_and(|body| body.contains(expected)));
    }

    /// Waits until every write before `time_ms` can be restored.
    fn wait_until_archived(&self, time_ms: u64) {
        let archived_s = || {
            let metrics = self.ask("GET /metrics")?;
            let name = "strandline_archived_timestamp_seconds";
            let line = metrics.lines().find(|line| line.starts_with(name))?;
            line.rsplit(' ').next()?.parse::<u64>().ok()
        };
        wait_until("the log is archived", || archived_s() > Some(time_ms / 1000));
    }
}

impl Drop for Service {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

/// A small file system.
struct Volume(PathBuf);

impl Volume {
    fn mount(dir: &Path) -> Option<Self> {
        std::fs::create_dir(dir).unwrap();
        let options = ["-t", "tmpfs", "-o", "size=64m", "tmpfs"];
        let mounted = Command::new("mount").args(options).arg(dir).output();
        mounted.is_ok_and(|mounted| mounted.status.success()).then(|| Self(dir.into()))
    }

    /// Fills it with a file, and returns the path of that.
    fn fill(&self) -> PathBuf {
        let path = self.0.join("filler");
        let mut file = std::fs::File::create(&path).unwrap();
        while file.write_all(&[1; 4096]).is_ok() {}
        path
    }
}

impl Drop for Volume {
    fn drop(&mut self) {
        let _ = Command::new("umount").arg("-l").arg(&self.0).status();
    }
}

fn unused_address() -> String {
    TcpListener::bind("127.0.0.1:0").unwrap().local_addr().unwrap().to_string()
}

fn now_ms() -> u64 {
    SystemTime::UNIX_EPOCH.elapsed().unwrap().as_millis().try_into().unwrap()
}

fn wait_until(what: &str, condition: impl Fn() -> bool) {
    let began = Instant::now();
    while !condition() {
        assert!(began.elapsed() < PATIENCE, "it never happened that {what}");
        std::thread::sleep(Duration::from_millis(100));
    }
    println!("{:5.1} s: {what}", began.elapsed().as_secs_f64());
}

fn wait_until_well(services: &[Service]) {
    for service in services {
        service.wait_for("GET /health", "all is well");
    }
}

/// Restores the backups as a cluster of one node, and returns its pairs.
fn restored(backups: &Path, dir: &Path, point: &Point) -> Vec<String> {
    restore(&Target::open(backups.to_str().unwrap()).unwrap(), dir, point).unwrap();
    let address = unused_address();
    let node = NodeOptions::new(&address, &address).init(true).request_timeout(PATIENCE);
    let db = Db::options().replicated(node).open(dir).unwrap();

    let pairs = db.iter().map(Result::unwrap);
    pairs.map(|(key, value)| format!("{}={}", key.escape_ascii(), value.escape_ascii())).collect()
}

#[test]
#[ignore = "slow"]
fn the_service_survives_a_dead_node_a_full_disk_a_lost_target_and_a_bad_write() {
    if let Ok(arguments) = std::env::var(ARGUMENTS) {
        return super::run(&Vec::from_iter(arguments.lines().map(String::from))).unwrap();
    }

    let dir = tempfile::tempdir().unwrap();
    let path = |name: &str| dir.path().join(name);
    let volume = Volume::mount(&path("2"));
    let peers = [(); 3].map(|()| unused_address());
    let start = |at: usize| {
        Service::start(&peers[at], &peers, &path(&at.to_string()).join("data"), &path("backups"))
    };
    let mut services = Vec::from([0, 1, 2].map(start));
    services[0].wait_for("PUT /keys/tide/high", "ok");
    services[1].wait_until_archived(now_ms());
    wait_until_well(&services);

    // The first node takes the backups, so another must take over.
    services.remove(0);
    services[0].wait_for("GET /health", "node-down: node 1");
    services[1].wait_for("GET /metrics", "node_up{store=\"default\",node=\"1\"} 0");
    services[0].wait_for("PUT /keys/moon/full", "ok");
    services[1].wait_until_archived(now_ms());
    services.insert(0, start(0));
    wait_until_well(&services);

    if let Some(volume) = &volume {
        let filler = volume.fill();
        // The store's reserve lasts for a while.
        wait_until("the disk is reported as full", || {
            services[0].ask(&format!("PUT /keys/wind/{}", "gale".repeat(15_000)));
            services[2].ask("GET /health").is_some_and(|body| body.contains("critical disk-full"))
        });
        services[0].wait_for("PUT /keys/wind/west", "ok");
        std::fs::remove_file(filler).unwrap();
        wait_until_well(&services);
    } else {
        eprintln!("skipped: a full disk, because mounting is not allowed");
    }

    // A file in the directory's place keeps an upload in progress from creating it again.
    std::fs::rename(path("backups"), path("away")).unwrap();
    while std::fs::write(path("backups"), "").is_err() {
        let _ = std::fs::remove_dir_all(path("backups"));
    }
    services[1].wait_for("GET /health", "backup-failing");
    services[1].wait_for("PUT /keys/wind/west", "ok");
    std::fs::remove_file(path("backups")).unwrap();
    std::fs::rename(path("away"), path("backups")).unwrap();
    wait_until_well(&services);

    // The store's time may differ from this clock by a message delay.
    std::thread::sleep(Duration::from_secs(1));
    let before = Point::Time(now_ms());
    std::thread::sleep(Duration::from_secs(1));
    services[2].wait_for("PUT /keys/tide/wrong", "ok");
    services[2].wait_until_archived(now_ms());
    drop(services);

    let restored = |name, point| restored(&path("backups"), &path(name), point);
    assert_eq!(restored("before", &before), ["moon=full", "tide=high", "wind=west"]);
    assert_eq!(restored("latest", &Point::Latest), ["moon=full", "tide=wrong", "wind=west"]);
}
