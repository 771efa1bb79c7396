//! Keeps a child of `fork` from using a store, and from holding its locks and ports.
//!
//! A lock or a port stays taken while any process has a descriptor for it. A worker that outlives
//! its parent would thus keep the store from being opened again. Close-on-exec does not help a child
//! that never calls `exec`, so a fork handler points those descriptors at `/dev/null`. Closing them
//! would let the child reuse numbers that the store's objects still own.
//!
//! Each store also saves `count` when it is opened, and refuses all calls once that has changed.

#![allow(unsafe_code)]

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::mem::ManuallyDrop;
use std::net::{SocketAddr, UdpSocket};
use std::os::fd::{AsRawFd, FromRawFd, RawFd};
use std::os::unix::fs::MetadataExt;
use std::path::PathBuf;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Mutex, Once};

use crate::sync::lock;

/// The number of forks that lie between the process that first opened a store and this one.
static FORKS: AtomicU64 = AtomicU64::new(0);

/// For each open store, the directory of its WAL, which contains all locked files, and the address
/// of its node.
type Resources = BTreeMap<u64, (PathBuf, Option<SocketAddr>)>;
static RESOURCES: Mutex<Resources> = Mutex::new(BTreeMap::new());

thread_local! {
    /// Passes what was found before a fork to the child, which must not allocate or wait for a lock.
    static PREPARED: std::cell::Cell<Option<Prepared>> = const { std::cell::Cell::new(None) };
}

/// Returns a number that changes in the child of each later `fork`. Comparing process ids instead
/// would add a system call to every read.
#[inline]
pub fn count() -> u64 {
    static REGISTERED: Once = Once::new();
    REGISTERED.call_once(|| {
        // SAFETY: the child's handler only uses an atomic and async-signal-safe system calls.
        let code = unsafe { libc::pthread_atfork(Some(prepare), Some(in_parent), Some(in_child)) };
        assert_eq!(code, 0, "there is memory for a fork handler");
    });
    FORKS.load(Ordering::Relaxed)
}

/// While this exists, children do not inherit the files of a WAL or the sockets of an address.
pub struct NotInherited {
    id: u64,
    forks: u64,
}

impl NotInherited {
    /// Protects the files in `log_dir`, and the sockets that are bound to `address`.
    pub fn new(log_dir: PathBuf, address: Option<SocketAddr>) -> Self {
        // The working directory may be another by the time of a fork.
        let log_dir = std::path::absolute(&log_dir).unwrap_or(log_dir);
        let forks = count();

        let mut resources = lock(&RESOURCES);
        let id = resources.last_key_value().map_or(0, |(last, _)| last + 1);
        resources.insert(id, (log_dir, address));
        Self { id, forks }
    }
}

impl Drop for NotInherited {
    fn drop(&mut self) {
        if self.forks == count() {
            lock(&RESOURCES).remove(&self.id);
        }
    }
}

/// The data that the child's fork handler needs. The parent collects it just before the fork.
struct Prepared {
    /// Keeps other threads from holding the lock at the moment of the fork.
    resources: std::sync::MutexGuard<'static, Resources>,
    /// The device and the inode of each file.
    files: BTreeSet<(u64, u64)>,
    /// All open descriptors of the process.
    descriptors: Vec<RawFd>,
    null: Option<File>,
}

impl Prepared {
    fn is_of_store(&self, descriptor: RawFd) -> bool {
        // SAFETY: both objects only query the descriptor, and never close it. If another thread has
        // closed it before the fork, the queries fail.
        let file = ManuallyDrop::new(unsafe { File::from_raw_fd(descriptor) });
        // SAFETY: as above. The address of any kind of socket can be queried in this way.
        let socket = ManuallyDrop::new(unsafe { UdpSocket::from_raw_fd(descriptor) });

        if file.metadata().is_ok_and(|file| self.files.contains(&(file.dev(), file.ino()))) {
            return true;
        }
        let Ok(local) = socket.local_addr() else { return false };
        self.resources.values().filter_map(|(_, address)| *address).any(|own| {
            own.port() == local.port() && (own.ip().is_unspecified() || own.ip() == local.ip())
        })
    }
}

/// Runs in the parent just before each `fork`.
extern "C" fn prepare() {
    let resources = lock(&RESOURCES);
    let mut files = BTreeSet::new();
    for (dir, _) in resources.values() {
        let entries = dir.read_dir().into_iter().flatten().flatten().map(|entry| entry.metadata());
        let found = entries.chain([dir.metadata()]).flatten();
        files.extend(found.map(|file| (file.dev(), file.ino())));
    }

    let open = (!resources.is_empty()).then(|| std::fs::read_dir("/dev/fd").ok()).flatten();
    let names = open.into_iter().flatten().flatten().map(|entry| entry.file_name());
    let descriptors = names.filter_map(|name| name.to_str()?.parse().ok()).collect();
    let prepared = Prepared { resources, files, descriptors, null: File::open("/dev/null").ok() };
    let _ = PREPARED.try_with(|slot| slot.set(Some(prepared)));
}

extern "C" fn in_parent() {
    let _ = PREPARED.try_with(|slot| slot.take());
}

extern "C" fn in_child() {
    FORKS.fetch_add(1, Ordering::Relaxed);
    let Ok(Some(mut prepared)) = PREPARED.try_with(|slot| slot.take()) else { return };

    if let Some(null) = prepared.null.take() {
        for &descriptor in prepared.descriptors.iter().filter(|fd| prepared.is_of_store(**fd)) {
            // SAFETY: the descriptor belongs to a store, which refuses all calls in this process.
            unsafe {
                libc::dup2(null.as_raw_fd(), descriptor);
                libc::fcntl(descriptor, libc::F_SETFD, libc::FD_CLOEXEC);
            }
        }
    }

    // The allocator may be locked, so nothing is freed. Dropping the guard unlocks the list.
    let Prepared { mut resources, files, descriptors, .. } = prepared;
    std::mem::forget((std::mem::take(&mut *resources), files, descriptors));
}
