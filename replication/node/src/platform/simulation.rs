//! The services that a simulation provides in place of the operating system.
//!
//! A simulated thread is a coroutine, which runs until it waits. Each belongs to one simulated
//! machine, and the methods below act on the machine of the calling thread.
//!
//! The server's simulated tests implement these traits and call `install`. Every function in
//! `platform` then uses them. A real server installs nothing.

use std::fmt::Debug;
use std::io;
use std::net::SocketAddr;
use std::path::Path;
use std::pin::Pin;
use std::rc::Rc;
use std::sync::{Arc, OnceLock};
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use strandline_disk::Disk;
use strandline_engine::Engine;
use tokio::io::{ReadBuf, Ready};
use tokio::task::LocalSet;

static INSTALLED: OnceLock<&'static dyn Simulation> = OnceLock::new();

/// Replaces the operating system for the rest of this process.
///
/// # Panics
///
/// If it has been replaced before.
pub fn install(simulation: &'static dyn Simulation) {
    assert!(INSTALLED.set(simulation).is_ok(), "a process runs one simulation");
}

#[inline]
pub(crate) fn installed() -> Option<&'static dyn Simulation> {
    INSTALLED.get().copied()
}

/// A connection that is being established.
pub type Connecting = Pin<Box<dyn Future<Output = io::Result<Box<dyn Stream>>> + Send>>;

/// A set of simulated machines.
pub trait Simulation: Sync {
    /// Microseconds since the Unix epoch.
    fn now_us(&self) -> u64;
    /// Microseconds on a monotonic clock.
    fn steady_us(&self) -> u64;
    /// Returns the next seeded pseudo-random number.
    fn draw(&self) -> u64;

    /// Starts a thread, and returns its id.
    fn spawn(&self, name: &str, run: Box<dyn FnOnce()>) -> usize;
    /// Runs `helper` on a new thread and `main` on this one, and waits for both.
    fn beside(&self, name: &str, helper: Box<dyn FnOnce() + '_>, main: Box<dyn FnOnce() + '_>);
    /// The id of the calling thread.
    fn thread(&self) -> usize;
    /// Returns a waker that resumes the calling thread.
    fn waker(&self) -> Waker;
    /// Lets other threads run until this one is woken.
    fn suspend(&self);
    /// The tasks of a thread's runtime. They never run if the thread has ended.
    fn tasks(&self, thread: usize) -> Rc<LocalSet>;
    /// Cancels the tasks of the calling thread.
    fn cancel_tasks(&self);

    /// The machine's disk.
    fn disk(&self) -> Arc<dyn Disk>;
    /// Calls `work`, and then waits for as long as its operations on the disk would have taken.
    fn wait_for_disk(&self, work: &mut dyn FnMut());
    /// Deletes a directory with its contents.
    fn remove_dir_all(&self, dir: &Path) -> strandline_disk::Result<()>;
    /// Does the background work of a store that has no threads, until it closes.
    fn run_store(&self, db: Engine);

    /// Listens for connections.
    fn listen(&self, address: SocketAddr) -> io::Result<Arc<dyn Listener>>;
    /// If the calling process takes every address for a name, the id of that process and the time
    /// that a lookup takes.
    fn lookup_time(&self) -> Option<(usize, Duration)>;
    /// Opens a connection.
    fn connect(&self, address: SocketAddr) -> Connecting;
    /// Binds a socket for datagrams.
    fn bind(&self, address: SocketAddr) -> io::Result<Arc<dyn Datagrams>>;
}

/// A simulated TCP listener.
pub trait Listener: Debug + Send + Sync {
    /// The bound address.
    fn address(&self) -> SocketAddr;
    /// Takes the next connection.
    fn poll_accept(&self, context: &mut Context<'_>) -> Poll<Box<dyn Stream>>;
}

/// One end of a simulated TCP connection. Dropping it closes the connection.
pub trait Stream: Debug + Send + Sync {
    /// The local and the remote address.
    fn addresses(&self) -> (SocketAddr, SocketAddr);
    /// Waits for bytes, or for the end of the stream.
    fn poll_readable(&self, context: &mut Context<'_>) -> Poll<Ready>;
    /// Copies the bytes that have arrived, and consumes them unless `is_peek`.
    fn read(&self, into: &mut ReadBuf<'_>, is_peek: bool);
    /// The number of bytes that have arrived.
    fn unread_len(&self) -> usize;
    /// Sends as many bytes as the connection has room for.
    fn poll_write(&self, context: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>>;
    /// Ends the sending direction.
    fn shut_down(&self);
}

/// A simulated UDP socket.
pub trait Datagrams: Debug + Send + Sync {
    /// Sends a datagram, which may be lost.
    fn send(&self, bytes: &[u8], to: SocketAddr);
    /// Takes the next datagram.
    fn poll_receive(&self, context: &mut Context<'_>) -> Poll<Vec<u8>>;
}
