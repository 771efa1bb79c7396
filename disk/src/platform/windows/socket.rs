//! A pair of connected sockets, with which threads wake an event loop.

use std::io::{self, ErrorKind, Read, Write};
use std::net::{Ipv4Addr, TcpListener, TcpStream};
use std::sync::{Mutex, PoisonError};

use rustix::fd::{AsFd, BorrowedFd};

/// How many connections of other programs [`socket_pair`] discards before it gives up.
const STRANGERS_MAX: usize = 16;

/// One end of the pair. As on Unix, a non-blocking write is refused only if the buffer is full.
#[derive(Debug)]
pub(crate) struct Socket {
    stream: TcpStream,
    /// Wine also refuses it while another thread is in a write. That thread's bytes may have been
    /// read already, so the event loop would miss a wake-up.
    writing: Mutex<()>,
}

impl Socket {
    fn new(stream: TcpStream) -> Self {
        Self { stream, writing: Mutex::new(()) }
    }

    pub(crate) fn set_nonblocking(&self, is_nonblocking: bool) -> io::Result<()> {
        self.stream.set_nonblocking(is_nonblocking)
    }
}

impl Read for &Socket {
    fn read(&mut self, bytes: &mut [u8]) -> io::Result<usize> {
        (&self.stream).read(bytes)
    }
}

impl Write for &Socket {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let _writing = self.writing.lock().unwrap_or_else(PoisonError::into_inner);
        (&self.stream).write(bytes)
    }

    fn flush(&mut self) -> io::Result<()> {
        (&self.stream).flush()
    }
}

impl AsFd for Socket {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.stream.as_fd()
    }
}

/// Returns two sockets that are connected to each other. An event loop can wait only for sockets.
pub(crate) fn socket_pair() -> io::Result<(Socket, Socket)> {
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0))?;
    let writer = TcpStream::connect(listener.local_addr()?)?;
    writer.set_nodelay(true)?;

    for _ in 0..=STRANGERS_MAX {
        let (reader, peer) = listener.accept()?;
        if peer == writer.local_addr()? {
            return Ok((Socket::new(reader), Socket::new(writer)));
        }
    }
    Err(ErrorKind::ConnectionRefused.into())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn threads_that_write_at_once_are_not_refused() {
        let (_reader, writer) = socket_pair().unwrap();
        writer.set_nonblocking(true).unwrap();

        // All these bytes fit into the buffer.
        std::thread::scope(|scope| {
            for _ in 0..2 {
                scope.spawn(|| {
                    for _ in 0..500 {
                        (&writer).write_all(&[1]).unwrap();
                    }
                });
            }
        });
    }
}
