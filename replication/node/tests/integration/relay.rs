//! A TCP relay, with which tests slow down, cut or alter a connection.
//!
//! The tests of the library and of the server include this file too, so it uses only `std`. The
//! threads are never joined. They end with their connections or with the process.

use std::io;
use std::net::{Shutdown, SocketAddr, TcpListener, TcpStream};
use std::thread;

/// Passes each connection on to `destination`.
///
/// `forward` carries the bytes from the dialer, and `back` those to it. Each gets the stream to
/// read and the stream to write. Both streams are closed when `forward` returns. When `back`
/// returns they are not, so that a test can hide from the dialer that the destination has left.
pub(crate) fn relay(
    listener: TcpListener,
    destination: SocketAddr,
    forward: impl Fn(&TcpStream, &TcpStream) -> io::Result<()> + Clone + Send + 'static,
    back: impl Fn(&TcpStream, &TcpStream) -> io::Result<()> + Clone + Send + 'static,
) {
    thread::spawn(move || {
        for dialer in listener.incoming().flatten() {
            let Ok(node) = TcpStream::connect(destination) else { continue };
            let forward = forward.clone();
            let back = back.clone();

            // An error only ends this connection, and the dialer notices that.
            thread::spawn(move || {
                let streams = [&dialer, &node];
                for stream in streams {
                    let _ = stream.set_nodelay(true);
                }
                thread::scope(|scope| {
                    scope.spawn(move || back(streams[1], streams[0]));
                    let _ = forward(&dialer, &node);
                    for stream in streams {
                        let _ = stream.shutdown(Shutdown::Both);
                    }
                });
            });
        }
    });
}

/// Carries all bytes unchanged, and then closes `to`.
pub(crate) fn pass_through(mut from: &TcpStream, mut to: &TcpStream) -> io::Result<()> {
    let copied = io::copy(&mut from, &mut to);
    let closed = to.shutdown(Shutdown::Both);
    copied.and(closed)
}
