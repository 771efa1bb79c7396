//! Runs `verify` and `repair` on the directory of a replicated store.

use std::fs;
use std::net::{TcpListener, UdpSocket};
use std::path::{Path, PathBuf};

use serde_json::Value;
use strandline::replicated::{Node, NodeOptions};
use strandline::{Db, Result};
use strandline_engine::{Engine, EngineOptions};
use strandline_node::backup::Layout;
use tempfile::TempDir;

use crate::{Files, assert_exit, contents, run};

/// The closed node of a cluster of one, with its files after its first run and after its last.
struct Alone {
    dir: TempDir,
    port: u16,
    /// Marks the node's port as reserved, in the same way as the server's tests.
    _reservation: Option<UdpSocket>,
    old: Files,
    current: Files,
}

impl Alone {
    fn new() -> Alone {
        let ports = (0..20_000).map(|step| 10_000 + (std::process::id() + step) % 20_000);
        let mut free = ports.filter_map(|port| {
            let port = u16::try_from(port).unwrap();
            let mark = match UdpSocket::bind(("127.0.0.2", port)) {
                // macOS has only one loopback address, so its ports are used without a mark.
                Err(error) if error.kind() == std::io::ErrorKind::AddrNotAvailable => None,
                mark => Some(mark.ok()?),
            };
            TcpListener::bind(("127.0.0.1", port)).is_ok().then_some((port, mark))
        });
        let (port, reservation) = free.next().unwrap();
        let mut alone = Alone {
            dir: TempDir::new().unwrap(),
            port,
            _reservation: reservation,
            old: Files::new(),
            current: Files::new(),
        };

        alone.old = alone.write("old", &["default"]);
        // The second store changes the cluster map.
        alone.current = alone.write("current", &["default", "orders"]);
        alone
    }

    fn open(&self) -> Result<Node> {
        let address = format!("127.0.0.1:{}", self.port);
        Node::open(&self.dir, NodeOptions::new(&address, &address).init(true))
    }

    fn write(&self, value: &str, stores: &[&str]) -> Files {
        let node = self.open().unwrap();
        for name in stores {
            let db = node.store(name, &Db::options()).unwrap();
            db.put("flushed", value).unwrap();
            db.compact_range(..).unwrap();
            db.put("key", value).unwrap();
        }
        node.close().unwrap();
        contents(self.dir.path())
    }

    fn read(&self, key: &str) -> Result<Option<Vec<u8>>> {
        let node = self.open()?;
        let value = node.store("default", &Db::options())?.get(key)?;
        node.close()?;
        Ok(value.map(|value| value.to_vec()))
    }

    /// Puts the current files back, and damages those whose path has `part`. Returns all files.
    fn damage(&self, part: &str, damage: Damage) -> Files {
        let is_hit = |path: &Path| path.to_string_lossy().replace('\\', "/").contains(part);
        let mut files = self.current.clone();
        files.retain(|path, _| !is_hit(path));
        let source = if damage == Damage::Outdated { &self.old } else { &self.current };
        for (path, bytes) in source.iter().filter(|(path, _)| is_hit(path)) {
            match damage {
                Damage::Missing => None,
                Damage::Zeros => files.insert(path.clone(), vec![0; bytes.len()]),
                Damage::Outdated => files.insert(path.clone(), bytes.clone()),
            };
        }
        self.put_back(&files);
        files
    }

    fn put_back(&self, files: &Files) {
        fs::remove_dir_all(&self.dir).unwrap();
        for (path, bytes) in files {
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, bytes).unwrap();
        }
    }

    fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    fn run(&self, arguments: &str) -> (i32, String) {
        run(arguments, self.dir.path())
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Damage {
    Missing,
    Zeros,
    Outdated,
}

#[test]
fn a_closed_node_is_valid_and_a_running_one_is_refused() {
    let alone = Alone::new();
    assert_exit(alone.run("verify"), 0, "group 2:");
    assert_exit(alone.run("repair"), 0, "there is nothing to repair");
    assert_exit(run("inspect hard-state", &alone.path("groups/1/hard-state")), 0, "(current)");
    assert!(contents(alone.dir.path()) == alone.current, "a trial start changes no file");

    // This node has not opened any log yet.
    let node = alone.open().unwrap();
    assert_exit(alone.run("verify"), 3, "is locked");
    node.close().unwrap();
}

#[test]
fn each_file_that_a_start_needs_is_verified() {
    let alone = Alone::new();
    for (part, damage, finding) in [
        ("/cluster-map", Damage::Missing, "cluster-map: the file is missing"),
        ("/cluster-map", Damage::Zeros, "cluster-map: the file has no valid copy"),
        ("groups/1/hard-state", Damage::Missing, "hard-state: the file is missing"),
        ("groups/1/hard-state", Damage::Zeros, "hard-state: wrong magic"),
        ("groups/1/hard-state", Damage::Outdated, "hard-state: it is older"),
        ("groups/2/", Damage::Missing, "groups/2: the cluster map lists this replica"),
    ] {
        let files = alone.damage(part, damage);
        assert_exit(alone.run("verify --group 1"), 1, finding);
        assert_exit(
            alone.run("repair --group 1 --apply --without-peers"),
            1,
            "nothing was changed",
        );
        assert!(contents(alone.dir.path()) == files, "{part}");
    }

    let map = alone.path("cluster-map");
    alone.put_back(&alone.current);
    fs::write(&map, &alone.old[&map]).unwrap();
    assert_exit(alone.run("verify"), 1, "cluster-map: outdated");

    alone.put_back(&alone.current);
    fs::write(alone.path("FENCED"), "it was rolled back").unwrap();
    assert_exit(alone.run("verify"), 1, "fenced: it was rolled back");
    let output = assert_exit(alone.run("repair"), 1, "nothing was changed: this node is fenced");
    assert!(!output.contains("move the directory away"), "{output}");
}

#[test]
fn a_finding_in_the_shared_files_is_reported_once() {
    let alone = Alone::new();
    alone.damage("/cluster-map", Damage::Missing);
    for arguments in ["verify", "verify --json", "repair", "repair --json"] {
        let output = assert_exit(alone.run(arguments), 1, "");
        assert_eq!(output.matches("the file is missing").count(), 1, "{output}");
        assert!(output.contains("the node's own files:") || output.contains(r#""group":null"#));
    }
}

#[test]
fn lost_replicas_are_findings_even_if_none_is_left() {
    let alone = Alone::new();
    alone.damage("/groups/", Damage::Missing);
    // This is the mount point of a volume.
    fs::create_dir_all(alone.path("groups/2")).unwrap();
    for arguments in ["verify", "repair", "repair --apply --without-peers"] {
        let output = assert_exit(alone.run(arguments), 1, "groups/1: the cluster map lists");
        assert!(output.replace('\\', "/").contains("groups/2: the cluster map lists"), "{output}");
    }

    alone.damage("groups/2/log", Damage::Missing);
    fs::remove_dir_all(alone.path("groups/2/state")).unwrap();
    assert_exit(alone.run("verify"), 1, "no log: files are missing");
}

#[test]
fn directories_that_a_start_creates_are_no_finding() {
    let alone = Alone::new();
    // The node was killed while it was creating these replicas.
    fs::create_dir_all(alone.path("groups/3")).unwrap();
    fs::create_dir_all(alone.path("groups/4/log")).unwrap();
    assert_exit(alone.run("verify"), 0, "");
    assert_exit(alone.run("repair"), 0, "");

    // `repair` recommends this for corrupt tables if the log has every entry.
    alone.damage("groups/1/state", Damage::Missing);
    assert_exit(alone.run("verify"), 0, "");
    assert_eq!(alone.read("flushed").unwrap().unwrap(), b"current");
}

/// The new cluster would start with an empty replica in place of the lost one.
#[test]
fn a_restored_directory_must_have_all_its_groups() {
    let dir = TempDir::new().unwrap();
    Engine::open(dir.path(), EngineOptions::default()).unwrap().close().unwrap();
    let mut layout = Layout::standalone();
    fs::write(dir.path().join("RESTORED"), layout.encode()).unwrap();
    assert_exit(run("verify", dir.path()), 0, "");

    let mut orders = layout.databases["default"].clone();
    orders.groups = [(2, orders.groups[&1].clone())].into();
    layout.databases.insert("orders".into(), orders);
    layout.last_group = 2;
    fs::write(dir.path().join("RESTORED"), layout.encode()).unwrap();
    assert_exit(run("verify", dir.path()), 1, "groups/2: the file RESTORED lists");
}

/// Only the commit point shows that such a log has lost its end.
#[test]
fn an_outdated_log_is_found_although_it_continues_the_tables() {
    let alone = Alone::new();
    let node = alone.open().unwrap();
    node.store("default", &Db::options()).unwrap().put("key", "newest").unwrap();
    node.close().unwrap();

    let is_old = |path: &Path| {
        path.starts_with(alone.path("groups/1/log"))
            || path.starts_with(alone.path("groups/1/state"))
    };
    let mut files = contents(alone.dir.path());
    files.retain(|path, _| !is_old(path));
    files.extend(alone.current.clone().into_iter().filter(|(path, _)| is_old(path)));
    alone.put_back(&files);

    assert_exit(alone.run("verify"), 1, "log: outdated: it ends at entry");
    alone.read("key").unwrap_err();
}

#[test]
fn a_cluster_of_one_starts_after_a_permitted_loss() {
    let alone = Alone::new();
    let node = alone.open().unwrap();
    let db = node.store("default", &Db::options()).unwrap();
    db.put("key", "a value that will be lost").unwrap();
    db.put("key", "and a later one").unwrap();

    // Closing may flush, so the files are taken while the node runs, as a crash would leave them.
    let mut files = contents(alone.dir.path());
    node.close().unwrap();
    drop(db);
    for (_, bytes) in files.iter_mut().filter(|(path, _)| path.starts_with(alone.path("groups/1")))
    {
        if let Some(at) = bytes.windows(12).position(|window| window == b"will be lost") {
            bytes[at] ^= 1;
        }
    }
    alone.put_back(&files);

    let plan = assert_exit(alone.run("repair --group 1 --json"), 1, "");
    let first = &serde_json::from_str::<Value>(&plan).unwrap()["discarded"][0];
    let apply = format!("repair --group 1 --apply --lose-from {first}");
    assert!(!plan.contains("peers"), "{plan}");
    assert_exit(alone.run(&apply), 0, "repaired: the log continues");
    assert_exit(alone.run("verify"), 0, "");
    assert_eq!(alone.read("key").unwrap().unwrap(), b"current");
}

#[test]
#[ignore = "slow"]
fn a_node_that_passes_starts_with_all_its_data() {
    let alone = Alone::new();
    for path in alone.current.keys().filter(|path| !path.starts_with(alone.path("groups/2"))) {
        let zeros = vec![0; alone.current[path].len()];
        let replacements = [None, Some(&zeros)].into_iter().chain(alone.old.get(path).map(Some));
        for (case, bytes) in replacements.enumerate() {
            let mut files = alone.current.clone();
            files.remove(path);
            files.extend(bytes.map(|bytes| (path.clone(), bytes.clone())));
            alone.put_back(&files);

            let (code, output) = alone.run("verify --group 1");
            println!("{} in case {case}: {code}", path.display());
            assert!(code <= 1, "{output}");
            if code == 0 {
                assert_eq!(alone.read("key").unwrap().unwrap(), b"current");
            }
        }
    }
}

#[test]
fn the_data_of_a_replica_is_shown_with_a_warning_and_can_be_restored() {
    use strandline::backup::{Progress, Target};

    use crate::data::run_in;

    let alone = Alone::new();
    let work = TempDir::new().unwrap();
    let scan = assert_exit(run_in(&alone.dir, "scan . --limit 1"), 0, "current");
    assert!(scan.contains("may lack the latest writes"), "{scan}");

    let salvage = || {
        let mut command = crate::binary();
        command.arg("salvage").arg(alone.dir.path()).arg(work.path().join("local"));
        command
    };
    assert_eq!(salvage().output().unwrap().status.code(), Some(3));
    assert!(salvage().arg("--without-peers").output().unwrap().status.success());
    assert_exit(run_in(&work, "scan local"), 0, "current");

    let node = alone.open().unwrap();
    let db = node.store("default", &Db::options()).unwrap();
    let target = Target::open(work.path().join("backups").to_str().unwrap()).unwrap();
    db.archiver(&target).unwrap().backup(&Progress::default()).unwrap();
    assert_exit(run_in(&work, "restore backups founder"), 0, "orders had no backup");
}
