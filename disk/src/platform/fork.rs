//! Keeps a child of `fork` from using a store, and from holding its locks, files and sockets.
//!
//! A lock, a port, a connection or the space of a deleted file stays taken while any process has a
//! descriptor for it. A worker that outlives its parent would thus keep the store from being opened
//! again. Close-on-exec does not help a child that never calls `exec`.
//!
//! Every file and socket that a store or a node keeps open is therefore a [`NotInherited`], and a
//! fork handler points their descriptors at `/dev/null`. Closing them would let the child reuse
//! numbers that the store's objects still own.
//!
//! Each store also saves `count` when it is opened, and refuses all calls once that has changed.

#![allow(unsafe_code)]

use std::cell::Cell;
use std::collections::BTreeSet;
use std::io;
use std::ops::{Deref, DerefMut};
use std::os::fd::{AsRawFd, RawFd};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Mutex, MutexGuard, Once, PoisonError, RwLock, RwLockWriteGuard};

use crate::sync::lock;

/// The number of forks that lie between the process that first opened a store and this one.
static FORKS: AtomicU64 = AtomicU64::new(0);

/// The descriptors that children do not inherit.
static DESCRIPTORS: Mutex<BTreeSet<RawFd>> = Mutex::new(BTreeSet::new());

/// Held shared from opening a descriptor until it is registered, and exclusively during a fork. A
/// child that got a descriptor in between would also hold a lock that is taken through it later.
static OPENING: RwLock<()> = RwLock::new(());

/// The locks that keep other threads from changing `DESCRIPTORS` at the moment of a fork.
type Held = (MutexGuard<'static, BTreeSet<RawFd>>, RwLockWriteGuard<'static, ()>);

thread_local! {
    /// Passes the locks to the child, which must not allocate or wait for one.
    static HELD: Cell<Option<Held>> = const { Cell::new(None) };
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

/// A file or socket that the child of a `fork` does not get.
#[derive(Debug)]
pub struct NotInherited<T> {
    /// It is dropped first, because the system can reuse the number once `owner` has closed it.
    registration: Registration,
    owner: T,
}

impl<T: AsRawFd> NotInherited<T> {
    /// Calls `open`, for which a `fork` has to wait. It must not open another `NotInherited`.
    pub fn open(open: impl FnOnce() -> io::Result<T>) -> io::Result<Self> {
        let forks = count();
        let _opening = OPENING.read().unwrap_or_else(PoisonError::into_inner);
        let owner = open()?;
        let descriptor = owner.as_raw_fd();
        lock(&DESCRIPTORS).insert(descriptor);
        Ok(Self { registration: Registration { descriptor, forks }, owner })
    }

    /// Passes the descriptor to an owner of another type.
    pub fn convert<U: AsRawFd>(
        self,
        convert: impl FnOnce(T) -> io::Result<U>,
    ) -> io::Result<NotInherited<U>> {
        NotInherited::open(|| {
            let (registration, owner) = self.into_parts();
            drop(registration);
            convert(owner)
        })
    }

    /// Separates the owner from its registration, which must be dropped before it.
    pub(crate) fn into_parts(self) -> (Registration, T) {
        (self.registration, self.owner)
    }
}

impl<T> Deref for NotInherited<T> {
    type Target = T;

    #[inline]
    fn deref(&self) -> &T {
        &self.owner
    }
}

impl<T> DerefMut for NotInherited<T> {
    #[inline]
    fn deref_mut(&mut self) -> &mut T {
        &mut self.owner
    }
}

/// An entry of [`DESCRIPTORS`].
#[derive(Debug)]
pub(crate) struct Registration {
    descriptor: RawFd,
    forks: u64,
}

impl Drop for Registration {
    fn drop(&mut self) {
        if self.forks == count() {
            lock(&DESCRIPTORS).remove(&self.descriptor);
        }
    }
}

/// Runs in the parent just before each `fork`.
extern "C" fn prepare() {
    let opening = OPENING.write().unwrap_or_else(PoisonError::into_inner);
    let held = (lock(&DESCRIPTORS), opening);
    let _ = HELD.try_with(|slot| slot.set(Some(held)));
}

extern "C" fn in_parent() {
    let _ = HELD.try_with(Cell::take);
}

extern "C" fn in_child() {
    FORKS.fetch_add(1, Ordering::Relaxed);
    let Ok(Some((mut descriptors, _opening))) = HELD.try_with(Cell::take) else { return };

    for &descriptor in descriptors.iter() {
        // SAFETY: the descriptor belongs to a store, which refuses all calls in this process, and
        // the child has no other thread that could take its number meanwhile.
        unsafe {
            // Closing it first makes room for the new one in a process that is at its limit.
            libc::close(descriptor);
            let null = libc::open(c"/dev/null".as_ptr(), libc::O_RDONLY | libc::O_CLOEXEC);
            // Any object can hold the number if the process has no `/dev/null`.
            let null =
                if null < 0 { libc::socket(libc::AF_UNIX, libc::SOCK_DGRAM, 0) } else { null };
            if null != descriptor {
                libc::dup2(null, descriptor);
                libc::close(null);
            }
            libc::fcntl(descriptor, libc::F_SETFD, libc::FD_CLOEXEC);
        }
    }

    // The allocator may be locked, so nothing is freed.
    std::mem::forget(std::mem::take(&mut *descriptors));
}
