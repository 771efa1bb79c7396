//! A proxy between two nodes. It passes the handshake through, and can tamper with one record.

use std::io::{Read, Write};
use std::net::{TcpListener, TcpStream};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};

use crate::relay::{pass_through, relay};

/// The length of the dialer's hello (72 bytes) and proof (84 bytes).
const HANDSHAKE_LEN: usize = 72 + 84;
const HEADER_LEN: usize = 2;

/// The proxy cannot read a record, so it recognises its victim by a length of at least this.
pub(crate) const VICTIM_LEN: usize = 20_000;

/// How the proxy tampers with a record.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Tampering {
    /// A bit of its frame's body is flipped.
    Alter,
    /// The bits are flipped that would give its frame another kind.
    Relabel,
    /// It arrives twice.
    Repeat,
    /// It does not arrive.
    Drop,
    /// It arrives after the record that follows it.
    Swap,
    /// Only half of it arrives; then the connection ends.
    Cut,
}

#[derive(Clone, Default)]
pub(crate) struct Proxy {
    /// The number of connections so far.
    pub(crate) connections: Arc<AtomicU64>,
    /// Applied once, to the first record of at least [`VICTIM_LEN`] bytes.
    pub(crate) tampering: Arc<Mutex<Option<Tampering>>>,
    /// The records that the dialers have sent.
    pub(crate) seen: Arc<Mutex<Vec<u8>>>,
}

impl Proxy {
    /// Starts to forward to the port `to`, and returns the proxy's own port.
    pub(crate) fn start(&self, to: u16) -> u16 {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let port = listener.local_addr().unwrap().port();
        let proxy = self.clone();
        let forward = move |dialer: &TcpStream, node: &TcpStream| {
            proxy.connections.fetch_add(1, Ordering::SeqCst);
            pass_on(dialer, node, &proxy)
        };
        relay(listener, ([127, 0, 0, 1], to).into(), forward, pass_through);
        port
    }
}

fn pass_on(mut dialer: &TcpStream, mut node: &TcpStream, proxy: &Proxy) -> std::io::Result<()> {
    let mut handshake = [0; HANDSHAKE_LEN];
    // Forward the hello by itself, because the dialer sends its proof only after the answer.
    for part in <[_; 2]>::from(handshake.split_at_mut(72)) {
        dialer.read_exact(part)?;
        node.write_all(part)?;
    }
    loop {
        let mut record = read_record(dialer)?;
        proxy.seen.lock().unwrap().extend_from_slice(&record);
        let is_victim = record.len() >= VICTIM_LEN;
        let done = if is_victim { proxy.tampering.lock().unwrap().take() } else { None };
        match done {
            None => {}
            Some(Tampering::Drop) => record.clear(),
            Some(Tampering::Repeat) => record.extend_from_within(..),
            Some(Tampering::Alter) => record[VICTIM_LEN / 2] ^= 16,
            // Byte 4 of a frame is its kind: 1 for `FrameKind::Data`, and 2 for `FrameKind::Reply`.
            Some(Tampering::Relabel) => record[HEADER_LEN + 4] ^= 1 ^ 2,
            Some(Tampering::Swap) => node.write_all(&read_record(dialer)?)?,
            Some(Tampering::Cut) => return node.write_all(&record[..record.len() / 2]),
        }
        node.write_all(&record)?;
    }
}

fn read_record(mut dialer: &TcpStream) -> std::io::Result<Vec<u8>> {
    let mut record = vec![0; HEADER_LEN];
    dialer.read_exact(&mut record)?;
    let len = u16::from_le_bytes([record[0], record[1]]);
    record.resize(HEADER_LEN + usize::from(len), 0);
    dialer.read_exact(&mut record[HEADER_LEN..])?;
    Ok(record)
}
