//! A proxy between two nodes. It passes the handshake through and tampers with one frame.

use std::io::{Read, Write};
use std::net::{TcpListener, TcpStream};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};

use crate::relay::{pass_through, relay};

/// The length of the dialer's hello (72 bytes) and proof (32 bytes).
const HANDSHAKE_LEN: usize = 72 + 32;
const HEADER_LEN: usize = 8;
const TAG_LEN: usize = 16;

/// How the proxy tampers with a frame.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Tampering {
    /// A bit of its body is flipped.
    Alter,
    /// It arrives as a frame of another kind.
    Relabel,
    /// It arrives twice.
    Repeat,
    /// It does not arrive.
    Drop,
    /// It arrives after the frame that follows it.
    Swap,
    /// Only half of it arrives; then the connection ends.
    Cut,
}

#[derive(Clone, Default)]
pub(crate) struct Proxy {
    /// The number of connections so far.
    pub(crate) connections: Arc<AtomicU64>,
    /// Applied once, to the first frame whose body starts with `victim`.
    pub(crate) tampering: Arc<Mutex<Option<Tampering>>>,
}

impl Proxy {
    /// Starts to forward to the port `to`, and returns the proxy's own port.
    pub(crate) fn start(&self, to: u16) -> u16 {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let port = listener.local_addr().unwrap().port();
        let proxy = self.clone();
        let forward = move |dialer: &TcpStream, node: &TcpStream| {
            proxy.connections.fetch_add(1, Ordering::SeqCst);
            pass_on(dialer, node, &proxy.tampering)
        };
        relay(listener, ([127, 0, 0, 1], to).into(), forward, pass_through);
        port
    }
}

fn pass_on(
    mut dialer: &TcpStream,
    mut node: &TcpStream,
    tampering: &Mutex<Option<Tampering>>,
) -> std::io::Result<()> {
    let mut handshake = [0; HANDSHAKE_LEN];
    // Forward the hello by itself, because the dialer sends its proof only after the answer.
    for part in handshake.chunks_mut(72) {
        dialer.read_exact(part)?;
        node.write_all(part)?;
    }
    loop {
        let mut frame = read_frame(dialer)?;
        let is_victim = frame[HEADER_LEN..].starts_with(b"victim");
        let done = if is_victim { tampering.lock().unwrap().take() } else { None };
        match done {
            None => {}
            Some(Tampering::Drop) => frame.clear(),
            Some(Tampering::Repeat) => frame.extend_from_within(..),
            Some(Tampering::Alter) => frame[HEADER_LEN + 3] ^= 16,
            // Byte 4 is the kind, and 2 is `FrameKind::Reply`.
            Some(Tampering::Relabel) => frame[4] = 2,
            Some(Tampering::Swap) => node.write_all(&read_frame(dialer)?)?,
            Some(Tampering::Cut) => return node.write_all(&frame[..frame.len() / 2]),
        }
        node.write_all(&frame)?;
    }
}

fn read_frame(mut dialer: &TcpStream) -> std::io::Result<Vec<u8>> {
    let mut frame = vec![0; HEADER_LEN];
    dialer.read_exact(&mut frame)?;
    let len = u32::from_le_bytes([frame[0], frame[1], frame[2], frame[3]]);
    frame.resize(HEADER_LEN + usize::try_from(len).unwrap() + TAG_LEN, 0);
    dialer.read_exact(&mut frame[HEADER_LEN..])?;
    Ok(frame)
}
