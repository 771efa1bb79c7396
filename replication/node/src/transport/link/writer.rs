//! The sending half of a link.
//!
//! While the link's task has nothing to send, it lends the [`Writer`] to the peer's queue. A thread
//! that queues a few short frames then writes them to the socket itself, without blocking. The task
//! takes over for long frames, and when the socket is full.
//!
//! The *cost* of a frame is the bytes that it counts towards the limit of the queue, `Outgoing`.

use std::collections::VecDeque;
use std::convert::Infallible;
use std::io::IoSlice;
use std::pin::Pin;
use std::task::{Context, Poll, Waker};

use tokio::io::{AsyncWrite, AsyncWriteExt, WriteHalf};
use tokio::time::timeout;

use super::bundle::{Bundler, MESSAGES_MAX};
use super::frame::{self, FrameKind};
use super::record::Encryptor;
use super::{Error, Frame, KEEPALIVE_INTERVAL, PIECE_LEN, Result, Stream, io_error};
use crate::transport::peers::Outgoing;

/// Bodies up to this length are copied into one buffer and sent in a single write.
const COPY_LEN_MAX: usize = 16 << 10;
/// The buffer is written once it holds this many bytes.
const WRITE_LEN: usize = 256 << 10;
/// A long body is sent in pieces of this length. At 100 Mbit/s, one takes 5 ms.
const PIECE_SENT_LEN: usize = 64 << 10;

/// Encodes frames and writes them to a connection.
pub(crate) struct Writer {
    stream: WriteHalf<Stream>,
    /// It is `None` if the connection has TLS, or is private.
    encryptor: Option<Encryptor>,
    bundler: Bundler,
    /// Encoded frames that have been neither encrypted nor written to the socket yet.
    buffer: Vec<u8>,
    /// Encrypted bytes that have not been written yet. They come before `buffer`.
    records: Vec<u8>,
    /// The cost of the frames that have been encoded, but still count towards the queue's limit. It
    /// is released once they have been written to the socket.
    leaving: usize,
}

impl Writer {
    pub(super) fn new(stream: WriteHalf<Stream>, encryptor: Option<Encryptor>) -> Box<Writer> {
        Box::new(Writer {
            stream,
            encryptor,
            bundler: Bundler::default(),
            buffer: Vec::new(),
            records: Vec::new(),
            leaving: 0,
        })
    }

    /// Takes short frames and writes them without blocking. Returns whether the socket has accepted
    /// all of them. If not, the link's task must send the rest, and it also detects any error.
    pub(crate) fn write_now(&mut self, frames: &mut Vec<Frame>) -> bool {
        assert_eq!(self.leaving, 0, "earlier frames have left");
        self.add_all(frames);
        self.encrypt_with(&[]);
        let unsent = if self.encryptor.is_some() { &mut self.records } else { &mut self.buffer };

        let mut context = Context::from_waker(Waker::noop());
        let mut stream = Pin::new(&mut self.stream);
        let Poll::Ready(Ok(written)) = stream.as_mut().poll_write(&mut context, unsent) else {
            return false;
        };
        unsent.drain(..written);

        // TLS may be holding back its last record.
        let has_left =
            unsent.is_empty() && matches!(stream.poll_flush(&mut context), Poll::Ready(Ok(())));
        if has_left {
            self.leaving = 0;
        }
        has_left
    }

    /// Whether [`write_now`](Self::write_now) has left work for the link's task.
    pub(crate) fn has_unsent(&self) -> bool {
        self.leaving > 0
    }

    /// Sends queued frames, and keepalives while there are none.
    pub(super) async fn run(mut self: Box<Self>, outgoing: &Outgoing) -> Result<Infallible> {
        loop {
            assert!(
                self.buffer.is_empty() && self.records.is_empty() && self.leaving == 0,
                "a lent writer has nothing to send"
            );
            outgoing.lend(self);
            let mut frames = timeout(KEEPALIVE_INTERVAL, outgoing.take()).await.unwrap_or_default();
            self = outgoing.reclaim().ok_or(Error::Closed { operation: "send frames" })?;

            if frames.is_empty() {
                self.buffer.extend(frame::keepalive());
            }
            self.add_routine(&mut frames);
            self.send(frames.into(), outgoing).await?;
        }
    }

    async fn send(&mut self, mut frames: VecDeque<Frame>, outgoing: &Outgoing) -> Result<()> {
        let is_long = frames.iter().map(Frame::len).sum::<usize>() > PIECE_LEN;
        if is_long {
            // Move urgent frames ahead of bulk data.
            frames.make_contiguous().sort_by_key(|frame| !frame.kind.is_urgent());
        }

        while let Some(frame) = frames.pop_front() {
            if frame.len() > COPY_LEN_MAX {
                self.send_long(&frame, outgoing).await?;
            } else {
                self.add(&frame);
                if self.buffer.len() < WRITE_LEN {
                    continue;
                }
                self.write_with(&[]).await?;
            }

            if !frames.is_empty() {
                outgoing.mark_sent(std::mem::take(&mut self.leaving));
            }
            if is_long {
                self.add_urgent(outgoing);
            }
        }

        self.write_with(&[]).await?;
        self.stream.flush().await.map_err(io_error("send frames"))?;
        outgoing.mark_sent(std::mem::take(&mut self.leaving));
        Ok(())
    }

    /// Writes a body without copying it to the buffer, and lets urgent frames pass between its
    /// pieces.
    async fn send_long(&mut self, frame: &Frame, outgoing: &Outgoing) -> Result<()> {
        for buffer in frame.leading() {
            for piece in buffer.chunks(PIECE_SENT_LEN) {
                self.send_piece(piece, outgoing).await?;
            }
        }

        let mut body = &frame.body[..];
        while !frame.kind.is_urgent() && body.len() > PIECE_LEN {
            let (piece, rest) = body.split_at(PIECE_SENT_LEN);
            self.send_piece(piece, outgoing).await?;
            body = rest;
        }

        self.leaving += frame.cost();
        self.buffer.extend_from_slice(&frame.header(body));
        self.write_with(body).await
    }

    async fn send_piece(&mut self, piece: &[u8], outgoing: &Outgoing) -> Result<()> {
        self.buffer.extend_from_slice(&frame::piece_header(piece));
        self.write_with(piece).await?;

        // The other connections share this thread, and their heartbeats must not wait.
        tokio::task::yield_now().await;
        self.add_urgent(outgoing);
        Ok(())
    }

    /// Appends a whole frame to the buffer.
    fn add(&mut self, frame: &Frame) {
        self.leaving += frame.cost();
        frame.encode(&mut self.buffer);
    }

    fn add_urgent(&mut self, outgoing: &Outgoing) {
        self.add_all(&mut outgoing.take_urgent());
    }

    fn add_all(&mut self, frames: &mut Vec<Frame>) {
        self.add_routine(frames);
        for frame in frames.drain(..) {
            self.add(&frame);
        }
    }

    /// Removes the routine frames, which are the heartbeats of idle groups, from `frames`, and
    /// appends them to the buffer in compressed bundles.
    fn add_routine(&mut self, frames: &mut Vec<Frame>) {
        let routine: Vec<_> =
            frames.extract_if(.., |frame| frame.kind == FrameKind::Routine).collect();
        self.leaving += routine.iter().map(Frame::cost).sum::<usize>();

        for some in routine.chunks(MESSAGES_MAX) {
            self.bundler.pack(some).encode(&mut self.buffer);
        }
    }

    /// Moves the buffer and then `body` into records, if the connection has any. Returns what is
    /// left of `body`.
    fn encrypt_with<'a>(&mut self, body: &'a [u8]) -> &'a [u8] {
        let Some(encryptor) = &mut self.encryptor else { return body };
        encryptor.encrypt(&self.buffer, &mut self.records);
        encryptor.encrypt(body, &mut self.records);
        self.buffer.clear();
        &[]
    }

    /// Writes the buffer and then `body`, in one system call if possible.
    async fn write_with(&mut self, body: &[u8]) -> Result<()> {
        let body = self.encrypt_with(body);
        let mut slices = [&self.records[..], &self.buffer, body].map(IoSlice::new);
        let mut slices = &mut slices[..];
        // This drops empty slices, because a write of zero bytes would look like a closed
        // connection.
        IoSlice::advance_slices(&mut slices, 0);
        while !slices.is_empty() {
            let written = self.stream.write_vectored(slices).await;
            match written.map_err(io_error("send frames"))? {
                0 => return Err(Error::Closed { operation: "send frames" }),
                written => IoSlice::advance_slices(&mut slices, written),
            }
        }

        self.records.clear();
        self.buffer.clear();
        Ok(())
    }
}
