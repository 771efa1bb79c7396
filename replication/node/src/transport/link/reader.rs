//! The receiving half of a link, which decrypts and decodes the bytes that arrive.

use std::convert::Infallible;
use std::io;
use std::time::Duration;

use tokio::io::{AsyncRead, AsyncReadExt};
use tokio::time::timeout;

use super::bundle::Bundler;
use super::frame::Decoder;
use super::record::Decryptor;
use super::{
    CONTROL_LEN_MAX, Error, Frame, FrameKind, KEEPALIVE_INTERVAL, MISSED_KEEPALIVES_MAX, Result,
    in_time, io_error,
};
use crate::platform::clock::Instant;

/// The least free space in the buffer for one read.
const READ_LEN: usize = 64 << 10;
/// A buffer that has grown beyond this is freed when it is empty.
const READ_KEPT: usize = 1 << 20;
/// A connection is congested if data keeps arriving, but no urgent frame has for this long. That is
/// twice the shortest interval between heartbeats, and less than half of the default election
/// timeout.
const CONGESTED_AFTER: Duration = Duration::from_millis(60);

/// Receives the frames of one connection.
pub(super) struct Reader {
    /// It is `None` if the connection has TLS, or is private.
    decryptor: Option<Decryptor>,
    decoder: Decoder,
    /// The bytes that have not been decrypted yet.
    records: Vec<u8>,
    /// The bytes that have not been decoded yet.
    buffer: Vec<u8>,
}

impl Reader {
    pub(super) fn new(decryptor: Option<Decryptor>) -> Reader {
        Reader { decryptor, decoder: Decoder::default(), records: Vec::new(), buffer: Vec::new() }
    }

    /// Waits for the request or the response of a call.
    pub(super) async fn receive_message(
        &mut self,
        mut stream: impl AsyncRead + Unpin,
        within: Duration,
    ) -> Result<Vec<u8>> {
        let operation = "read the other side of a call";
        let began = Instant::now();
        loop {
            if let Some(decoded) = self.decoder.decode(&self.buffer)? {
                let Some(Frame { kind: FrameKind::Control, body, .. }) = decoded.frame else {
                    break;
                };
                self.buffer.drain(..decoded.len);
                return Ok(body);
            }
            if self.buffer.len() > 2 * CONTROL_LEN_MAX {
                break;
            }

            let left = within.saturating_sub(began.elapsed());
            if in_time(left, operation, self.read(&mut stream)).await? == 0 {
                return Err(Error::Closed { operation });
            }
            self.decrypt()?;
        }
        Err(Error::Frame { number: 0, reason: "a call consists of one control frame" })
    }

    /// Passes each frame to `take` with its number, until the connection ends.
    pub(super) async fn run(
        mut self,
        mut stream: impl AsyncRead + Unpin,
        mut take: impl FnMut(u64, Frame) -> Result<()>,
        on_congestion: impl Fn(),
    ) -> Result<Infallible> {
        let mut bundler = Bundler::default();
        let mut number = 0;
        let mut congested_at = Instant::now() + CONGESTED_AFTER;

        loop {
            let read_len = self.read_unless_idle(&mut stream).await?;
            // The frames before a damaged record are valid.
            let decrypted = self.decrypt();

            let mut at = 0;
            while let Some(decoded) = self.decoder.decode(&self.buffer[at..])? {
                at += decoded.len;
                if decoded.frame.as_ref().is_some_and(|frame| frame.kind.is_urgent()) {
                    congested_at = Instant::now() + CONGESTED_AFTER;
                }

                match decoded.frame {
                    Some(Frame { kind: FrameKind::Routine, body, .. }) => {
                        let malformed = Error::Frame { number, reason: "its bundle is malformed" };
                        for frame in bundler.unpack(&body).ok_or(malformed)? {
                            take(number, frame)?;
                        }
                    }
                    Some(frame) => take(number, frame)?,
                    None => {}
                }
                number += 1;
            }
            self.buffer.drain(..at);
            decrypted?;

            // A heartbeat cannot overtake the bytes that are already in the sender's socket buffer.
            // If a frame is still arriving, report congestion, so that the replicas do not mistake
            // the late heartbeats for a dead peer.
            if self.is_within_frame() && Instant::now() >= congested_at {
                congested_at = Instant::now() + CONGESTED_AFTER;
                on_congestion();
            }

            // After a large read, let the other connections on this thread run.
            if at.max(read_len) >= READ_LEN {
                tokio::task::yield_now().await;
            }
            if self.buffer.is_empty() && self.buffer.capacity() > READ_KEPT {
                self.buffer = Vec::new();
            }
        }
    }

    fn is_within_frame(&self) -> bool {
        !self.records.is_empty() || !self.buffer.is_empty() || self.decoder.has_pieces()
    }

    /// Waits for more bytes, and returns their number.
    async fn read_unless_idle(&mut self, stream: &mut (impl AsyncRead + Unpin)) -> Result<usize> {
        let operation = "receive frames";
        for _ in 0..MISSED_KEEPALIVES_MAX {
            match timeout(KEEPALIVE_INTERVAL, self.read(stream)).await {
                Err(_) => {}
                Ok(Ok(0)) => return Err(Error::Closed { operation }),
                Ok(read) => return read.map_err(io_error(operation)),
            }
        }
        Err(Error::Idle)
    }

    async fn read(&mut self, stream: &mut (impl AsyncRead + Unpin)) -> io::Result<usize> {
        let into = if self.decryptor.is_some() { &mut self.records } else { &mut self.buffer };
        // The buffer doubles, so it is at most twice as large as the data received.
        into.reserve(READ_LEN);
        stream.read_buf(into).await
    }

    fn decrypt(&mut self) -> Result<()> {
        let Some(decryptor) = &mut self.decryptor else { return Ok(()) };
        decryptor.decrypt(&mut self.records, &mut self.buffer)
    }
}
