//! Delays the TCP and UDP traffic to one port, without privileges. `compare cluster --delay-ms`
//! puts a relay in front of each node, to imitate a distant network.
//!
//! Every piece of data, and the end of a connection, is passed on a fixed time after it has arrived.
//! TCP itself sees only loopback, so there is no slow start, and opening a connection takes no time.
//! Threads do the waiting, because Tokio's timers are up to a millisecond late.

use std::io::{self, Read, Write};
use std::net::{Shutdown, SocketAddr, TcpListener, TcpStream, UdpSocket};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, mpsc};
use std::thread;
use std::time::{Duration, Instant};

const PIECE_LEN_MAX: usize = 64 << 10;
/// The most pieces that are on their way in one direction of a connection.
const PIECES_MAX: usize = 4096;

/// A running relay. Dropping it frees its port, and its connections end with their processes.
pub(super) struct Relay {
    address: SocketAddr,
    is_dropped: Arc<AtomicBool>,
}

impl Relay {
    /// Passes what arrives at `address` on to `to`. Each direction takes `delay`.
    pub(super) fn start(address: SocketAddr, to: SocketAddr, delay: Duration) -> io::Result<Relay> {
        let listener = TcpListener::bind(address)?;
        let receiving = UdpSocket::bind(address)?;
        let sending = receiving.try_clone()?;
        pass_on(
            delay,
            move |buffer| receiving.recv(buffer),
            move |piece| sending.send_to(piece, to).map(drop),
        );

        let is_dropped = Arc::new(AtomicBool::new(false));
        let relay = Relay { address, is_dropped: is_dropped.clone() };
        thread::spawn(move || {
            let accepted = listener.incoming().take_while(|_| !is_dropped.load(Ordering::Acquire));
            for near in accepted.flatten() {
                // If the node is down, the closed connection tells its peer.
                let _ = connect(&near, to, delay);
            }
        });
        Ok(relay)
    }
}

impl Drop for Relay {
    fn drop(&mut self) {
        // The threads are blocked in `accept` and `recv`. A connection and an empty datagram make
        // them end. If that fails, they merely stay blocked.
        self.is_dropped.store(true, Ordering::Release);
        let _ = TcpStream::connect(self.address);
        let _ = UdpSocket::bind("127.0.0.1:0").and_then(|socket| socket.send_to(&[], self.address));
    }
}

fn connect(near: &TcpStream, to: SocketAddr, delay: Duration) -> io::Result<()> {
    let far = &TcpStream::connect(to)?;
    for (source, sink) in [(near, far), (far, near)] {
        let mut source = source.try_clone()?;
        let mut sink = sink.try_clone()?;
        sink.set_nodelay(true)?;

        let write = move |piece: &[u8]| {
            if piece.is_empty() { sink.shutdown(Shutdown::Both) } else { sink.write_all(piece) }
        };
        pass_on(delay, move |buffer| source.read(buffer), write);
    }
    Ok(())
}

/// Starts to `write` each piece `delay` after it was `read`. The last piece is an empty one.
fn pass_on(
    delay: Duration,
    mut read: impl FnMut(&mut [u8]) -> io::Result<usize> + Send + 'static,
    mut write: impl FnMut(&[u8]) -> io::Result<()> + Send + 'static,
) {
    let (sender, pieces) = mpsc::sync_channel(PIECES_MAX);
    thread::spawn(move || {
        let mut buffer = vec![0; PIECE_LEN_MAX];
        loop {
            let len = read(&mut buffer).unwrap_or(0);
            if sender.send((Instant::now() + delay, buffer[..len].to_vec())).is_err() || len == 0 {
                return;
            }
        }
    });

    thread::spawn(move || {
        for (due, piece) in pieces {
            thread::sleep(due.saturating_duration_since(Instant::now()));
            if write(&piece).is_err() {
                return;
            }
        }
    });
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::peers::servers::process::free_addresses;

    #[test]
    fn a_relay_passes_on_both_directions_the_end_and_datagrams() {
        let [address, to] = free_addresses(2).unwrap()[..] else { unreachable!() };
        let listener = TcpListener::bind(to).unwrap();
        let socket = UdpSocket::bind(to).unwrap();
        let _relay = Relay::start(address, to, Duration::from_millis(1)).unwrap();

        let mut client = TcpStream::connect(address).unwrap();
        client.write_all(b"ping").unwrap();
        let (mut server, _) = listener.accept().unwrap();
        let mut word = [0; 4];
        server.read_exact(&mut word).unwrap();
        server.write_all(&word).unwrap();
        drop(server);
        assert_eq!(io::read_to_string(client).unwrap(), "ping");

        socket.send_to(b"beat", address).unwrap();
        socket.recv(&mut word).unwrap();
        assert_eq!(&word, b"beat");
    }
}
