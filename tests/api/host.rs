//! A store in a process that is set up in a less usual way.
//!
//! Most tests change their whole process, so they run again in a child.

#![allow(unsafe_code, reason = "the standard library cannot change these settings")]

use std::fs;
use std::io::{IoSlice, Write};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::pin::Pin;
use std::process::{Command, Stdio};

use futures_lite::future::{block_on, poll_fn};
use strandline::{Db, Error, Options, Result};
use strandline_disk::platform::without_sigpipe;
use strandline_disk::random::Random;
use strandline_node::platform::net::TcpStream;
use strandline_node::platform::task::Runtime;
use tokio::io::AsyncWrite;

use crate::cluster::Cluster;
use crate::{PATIENCE, contents, wait_for};

const CHILD: &str = "STRANDLINE_TEST_HOST_DIR";

/// Runs `body` in a child, with a directory in which the child then leaves the file `passed`.
fn in_child(body: impl FnOnce(&Path)) {
    if let Some(dir) = std::env::var_os(CHILD).map(PathBuf::from) {
        body(&dir);
        fs::create_dir(dir.join("passed")).unwrap();
        // The test harness would fail on a closed stream.
        std::process::exit(0);
    }

    let dir = tempfile::tempdir().unwrap();
    let mut command = Command::new(std::env::current_exe().unwrap());
    let test = std::thread::current().name().unwrap().to_owned();
    command.args([&test, "--exact", "--include-ignored", "--nocapture"]).env(CHILD, dir.path());
    let output = command.stdin(Stdio::null()).output().unwrap();
    assert!(dir.path().join("passed").exists(), "{output:?}");
}

fn small() -> Options {
    Db::options().memtable_size(256 << 10)
}

/// Returns bytes that do not compress.
fn noise(seed: u64, len: usize) -> Vec<u8> {
    let mut bytes = vec![0; len];
    Random::new(seed).fill(&mut bytes);
    bytes
}

/// Writes enough for a stall, unless flushes and compactions run.
fn write_much(mut put: impl FnMut(String, Vec<u8>) -> Result<()>) -> Result<()> {
    (0..60).try_for_each(|key| put(key.to_string(), noise(key, 100_000)))
}

fn assert_has_much(db: &Db) {
    for key in 0..60 {
        assert!(*db.get(key.to_string()).unwrap().unwrap() == *noise(key, 100_000), "{key}");
    }
}

/// Opens both nodes of `cluster`.
fn open_pair(cluster: &Cluster) -> [Db; 2] {
    let open = |id| small().replicated(cluster.options(id)).open(cluster.dir(id)).unwrap();
    std::thread::scope(|scope| {
        [1, 2].map(|id| scope.spawn(move || open(id))).map(|opening| opening.join().unwrap())
    })
}

fn set_limit(resource: rustix::process::Resource, current: Option<u64>) {
    let limit = rustix::process::Rlimit { current, ..rustix::process::getrlimit(resource) };
    rustix::process::setrlimit(resource, limit).unwrap();
}

fn close_streams() {
    for stream in 0..3 {
        // SAFETY: no object owns a standard stream.
        unsafe { libc::close(stream) };
    }
}

/// Writes to all standard streams, which must not be files or sockets of the store.
fn warn() {
    for stream in 0..3 {
        // SAFETY: the pointer is valid for that length.
        assert_eq!(unsafe { libc::write(stream, b"warning\n".as_ptr().cast(), 8) }, -1);
    }
}

fn assert_streams_are_null() {
    for stream in 0..3 {
        let target = fs::read_link(format!("/proc/self/fd/{stream}")).unwrap();
        assert_eq!(target, Path::new("/dev/null"));
    }
}

/// Regression: a file got descriptor 2, and a warning overwrote the start of the manifest.
#[test]
fn closed_standard_streams_are_not_used_for_files() {
    in_child(|dir| {
        close_streams();
        let db = small().open(dir.join("store")).unwrap();
        assert_streams_are_null();

        close_streams();
        write_much(|key, value| db.put(key, value).map(|()| warn())).unwrap();
        assert_streams_are_null();
        db.close().unwrap();
        assert_has_much(&Db::open(dir.join("store")).unwrap());
    });
}

#[test]
#[ignore = "slow"]
fn closed_standard_streams_are_not_used_for_sockets() {
    in_child(|_| {
        let cluster = Cluster::unfounded(2);
        close_streams();
        let [first, second] = open_pair(&cluster);
        write_much(|key, value| first.put(key, value).map(|()| warn())).unwrap();
        assert_has_much(&second);
        assert_streams_are_null();

        for db in [first, second] {
            db.close().unwrap();
        }
    });
}

/// Regression: the death of a follower killed the leader.
#[test]
fn a_write_to_a_closed_connection_raises_no_signal() {
    in_child(|_| {
        // SAFETY: the default action needs no handler.
        unsafe { libc::signal(libc::SIGPIPE, libc::SIG_DFL) };
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let address = listener.local_addr().unwrap().to_string();

        Runtime::new("test").unwrap().block_on(async {
            let mut stream = TcpStream::connect(&address, PATIENCE).await.unwrap();
            drop(listener.accept().unwrap());
            let slices = [IoSlice::new(b"frame")];
            let mut write = |context: &mut std::task::Context<'_>| {
                Pin::new(&mut stream).poll_write_vectored(context, &slices)
            };
            let is_broken = |error: std::io::Error| error.raw_os_error() == Some(libc::EPIPE);
            while !poll_fn(&mut write).await.is_err_and(is_broken) {}
        });

        // This protects the connections to S3.
        let (reader, mut writer) = std::io::pipe().unwrap();
        drop(reader);
        without_sigpipe(|| writer.write(b"request")).unwrap_err();
    });
}

#[test]
fn a_limit_on_the_size_of_files_is_named_and_raises_no_signal() {
    use rustix::process::Resource::Fsize;

    in_child(|dir| {
        let open = || Db::open(dir.join("store"));
        let db = open().unwrap();
        db.put("kept", "").unwrap();

        set_limit(Fsize, Some(50_000));
        let error = write_much(|key, value| db.put(key, value)).unwrap_err();
        assert!(error.to_string().contains("ulimit -f"), "{error}");
        drop(db);
        set_limit(Fsize, Some(0));
        assert!(Db::open(dir.join("other")).is_err());

        set_limit(Fsize, None);
        assert!(open().unwrap().contains_key("kept").unwrap());
    });
}

/// Makes the limit on threads apply to this process, and gives it `dirs`.
fn leave_root(dirs: &[&Path]) {
    const USER: u32 = 48_215;
    if rustix::process::geteuid().is_root() {
        for dir in dirs {
            std::os::unix::fs::chown(dir, Some(USER), None).unwrap();
        }
        // SAFETY: the call takes no pointers.
        assert_eq!(unsafe { libc::setuid(USER) }, 0);
    }
}

/// Waits until at most `kept` workers are left, and then lets no thread start.
fn forbid_threads(kept: usize) {
    wait_for(|| {
        let threads = fs::read_dir("/proc/self/task").unwrap().flatten();
        let names = threads.flat_map(|thread| fs::read_to_string(thread.path().join("comm")));
        (names.filter(|name| name.starts_with("strandline-pool")).count() <= kept).then_some(())
    });
    set_limit(rustix::process::Resource::Nproc, Some(1));
    std::thread::Builder::new().spawn(|| {}).unwrap_err();
}

/// Regression: the idle workers had ended, and the writes waited for a flush for ever.
#[test]
#[ignore = "slow"]
fn a_local_store_works_when_no_thread_can_be_started() {
    in_child(|dir| {
        leave_root(&[dir]);
        let db = small().open(dir.join("store")).unwrap();
        forbid_threads(1);

        write_much(|key, value| db.put(key, value)).unwrap();
        write_much(|key, value| block_on(db.put_async(key, value))).unwrap();
        db.compact_range(..).unwrap();
        assert_has_much(&db);
        db.close().unwrap();

        // The threads of the pool end with its last job.
        let error = wait_for(|| Db::open(dir.join("store")).err());
        assert!(error.to_string().contains("limit on threads"), "{error}");
    });
}

#[test]
#[ignore = "slow"]
fn a_replicated_store_works_when_no_thread_can_be_started() {
    use strandline::replicated::Secret;

    in_child(|dir| {
        leave_root(&[dir]);
        let peers = [(); 2].map(|()| crate::cluster::unused_address().to_string());
        let open = |address: &String| {
            let node = strandline::replicated::NodeOptions::new(address, &peers.join(","))
                .secret(Secret::new(b"5b0f1c9d7e3a48a6b2c4d8e0f6a17395").unwrap())
                .join_timeout(PATIENCE)
                .request_timeout(PATIENCE);
            small().replicated(node).open(dir.join(address.replace(':', "-"))).unwrap()
        };
        let [first, second] = std::thread::scope(|scope| {
            let opening = peers.each_ref().map(|address| scope.spawn(move || open(address)));
            opening.map(|opening| opening.join().unwrap())
        });
        first.put("founded", "").unwrap();
        forbid_threads(8);

        for db in [&first, &second] {
            write_much(|key, value| db.put(key, value)).unwrap();
            block_on(db.put_async("fragmented", noise(0, 5 << 20))).unwrap();
            assert_has_much(db);
        }
    });
}

fn run(program: &str, arguments: &[&str], dir: &Path) -> bool {
    let output = Command::new(program).args(arguments).current_dir(dir).output();
    output.is_ok_and(|output| output.status.success())
}

#[test]
fn the_wal_and_the_reserve_of_a_sparse_copy_get_their_blocks_back() {
    let dir = tempfile::tempdir().unwrap();
    let db = Db::open(dir.path().join("store")).unwrap();
    db.put("key", noise(0, 400_000)).unwrap();
    db.close().unwrap();
    assert!(run("cp", &["-a", "--sparse=always", "store", "copy"], dir.path()));

    let copy = dir.path().join("copy");
    let has_holes = |path: &PathBuf| {
        let is_reserved = path.ends_with("RESERVE") || path.extension() == Some("segment".as_ref());
        is_reserved && fs::metadata(path).is_ok_and(|file| file.blocks() * 512 < file.len())
    };
    let sparse = Vec::from_iter(contents(&copy).into_keys().filter(has_holes));
    if strandline_disk::platform::is_portable() || !run("fallocate", &["-l1", "trial"], dir.path())
    {
        return eprintln!("skipped: a sparse copy, because blocks cannot be reserved here");
    }

    let _db = Db::open(&copy).unwrap();
    assert!(!sparse.is_empty());
    assert_eq!(sparse.into_iter().find(has_holes), None);
}

/// Regression: the WAL shared its blocks with the copy, so it needed new ones for each write.
#[test]
#[ignore = "slow"]
fn a_full_xfs_volume_does_not_stop_a_store_that_shares_its_blocks() {
    struct Mounted(tempfile::TempDir);

    impl Drop for Mounted {
        fn drop(&mut self) {
            run("umount", &["--lazy", "volume"], self.0.path());
        }
    }

    let dir = tempfile::tempdir().unwrap();
    let mount = "truncate -s 300M image && mkfs.xfs -q image && mount -m -o loop image volume";
    if strandline_disk::platform::is_portable() || !run("sh", &["-c", mount], dir.path()) {
        return eprintln!("skipped: a full XFS volume, which needs root and mkfs.xfs");
    }
    let volume = dir.path().join("volume");
    let _mounted = Mounted(dir);

    let db = Db::open(volume.join("store")).unwrap();
    db.put("key", "value").unwrap();
    db.close().unwrap();
    assert!(run("cp", &["-a", "--reflink=always", "store", "copy"], &volume));

    let stores = ["store", "copy"].map(|name| Db::open(volume.join(name)).unwrap());
    let other = fs::File::create(volume.join("other")).unwrap();
    for round in 0..40 {
        for step in [1 << 20, 4096] {
            let end = || other.metadata().unwrap().len();
            while rustix::fs::fallocate(&other, rustix::fs::FallocateFlags::empty(), end(), step)
                .is_ok()
            {}
        }
        for db in &stores {
            let deleted = db.delete(round.to_string());
            assert!(matches!(deleted, Ok(()) | Err(Error::DiskFull(_))), "{deleted:?}");
        }
    }
}
