//! Keeps a store working in a process that has closed its standard streams, or has left signals at
//! their default action. Windows has neither problem.
//!
//! # Standard streams
//!
//! The system gives a new descriptor the lowest free number. If a daemon has closed its standard
//! error, a file or a socket of the store would get the number 2, and any warning would be written
//! into it. Like SQLite, we therefore first fill each closed stream with `/dev/null`. It is opened
//! for reading only and is not inherited, so writes to the stream fail as before, and `dup2`
//! replaces it. Moving our descriptors afterwards would not be enough: a warning can come before the
//! move, and the descriptors inside a runtime or an HTTP client cannot be moved.
//!
//! # Signals
//!
//! The actions of signals belong to the program, so the store must not cause any. It sends with
//! `MSG_NOSIGNAL` or inside [`without_sigpipe`], and makes no write beyond the limit on the size of
//! files, for which the system would send `SIGXFSZ`.

use std::fs::File;
use std::io;
use std::sync::atomic::{AtomicU64, Ordering};

/// The lowest descriptor that is not a standard stream.
#[cfg(unix)]
const FIRST_OWN: std::os::fd::RawFd = 3;

/// Fills the standard streams that are closed. Call this before each call that creates a descriptor
/// that is kept or can be written, because a program can close its streams at any time.
pub fn fill_closed_streams() {
    #[cfg(unix)]
    while let Ok(null) = File::open("/dev/null")
        && std::os::fd::AsRawFd::as_raw_fd(&null) < FIRST_OWN
    {
        std::mem::forget(null);
    }
}

/// Calls `open`, and returns a file that has not taken the place of a standard stream.
pub(crate) fn open_above_streams(open: impl FnOnce() -> io::Result<File>) -> io::Result<File> {
    fill_closed_streams();
    let file = open()?;

    // A stream was closed just now, or the process has no `/dev/null`.
    #[cfg(unix)]
    if std::os::fd::AsRawFd::as_raw_fd(&file) < FIRST_OWN {
        return Ok(rustix::io::fcntl_dupfd_cloexec(&file, FIRST_OWN)?.into());
    }
    Ok(file)
}

/// Runs `work`, whose writes to a closed connection then only fail. It is for the sockets of other
/// libraries, which write without `MSG_NOSIGNAL`. The sockets of Apple's systems need no help.
pub fn without_sigpipe<T>(work: impl FnOnce() -> T) -> T {
    #[cfg(all(unix, not(target_vendor = "apple")))]
    let _blocked = sigpipe::Blocked::new();
    work()
}

#[cfg(all(unix, not(target_vendor = "apple")))]
#[allow(unsafe_code, reason = "rustix does not offer signal masks to programs that use a libc")]
mod sigpipe {
    use std::ptr::null_mut;

    /// Blocks `SIGPIPE` on this thread, and at its end discards the signals that were raised.
    pub(super) struct Blocked(libc::sigset_t);

    impl Blocked {
        /// Returns `None` if the program has blocked the signal already.
        pub(super) fn new() -> Option<Self> {
            // SAFETY: a set of signals is plain data, and each pointer is to a local variable.
            unsafe {
                let [mut set, mut before]: [libc::sigset_t; 2] = std::mem::zeroed();
                libc::sigemptyset(&raw mut set);
                libc::sigaddset(&raw mut set, libc::SIGPIPE);
                libc::pthread_sigmask(libc::SIG_BLOCK, &raw const set, &raw mut before);
                (libc::sigismember(&raw const before, libc::SIGPIPE) == 0).then(|| Self(set))
            }
        }
    }

    impl Drop for Blocked {
        fn drop(&mut self) {
            // SAFETY: a time is plain data, the pointers are valid, and the null ones are optional.
            unsafe {
                let no_wait: libc::timespec = std::mem::zeroed();
                libc::sigtimedwait(&raw const self.0, null_mut(), &raw const no_wait);
                libc::pthread_sigmask(libc::SIG_UNBLOCK, &raw const self.0, null_mut());
            }
        }
    }
}

/// Refuses the writes to one file that would exceed the process's limit on the size of files.
#[derive(Debug, Default)]
pub(crate) struct SizeLimit {
    /// The last end that was allowed, rounded up to a page, unless the limit is lower.
    allowed: AtomicU64,
}

impl SizeLimit {
    const PAGE_LEN: u64 = 4096;

    /// Fails as the system does if it refuses a write that ends at `end`, but without the signal.
    ///
    /// The limit can change at any time. It is read again whenever a write ends in another page than
    /// the last one, so that most small appends make no further system call.
    #[inline]
    pub(crate) fn check(&self, end: u64) -> io::Result<()> {
        let allowed = self.allowed.load(Ordering::Relaxed);
        if end <= allowed && allowed - end < Self::PAGE_LEN {
            return Ok(());
        }

        #[cfg(unix)]
        {
            let limit = rustix::process::getrlimit(rustix::process::Resource::Fsize).current;
            let limit = limit.unwrap_or(u64::MAX);
            if end > limit {
                return Err(rustix::io::Errno::FBIG.into());
            }
            let page_end = end.checked_next_multiple_of(Self::PAGE_LEN).unwrap_or(end);
            self.allowed.store(page_end.min(limit), Ordering::Relaxed);
        }
        Ok(())
    }
}
