//! Turns the replies of the lanes into the replies for the client.
//!
//! Replies arrive here in the order of their requests, and leave in pieces. A long reply, or a long
//! `MGET` of many parts, is passed on while it arrives, so the proxy holds only a few megabytes
//! however much the client has asked for.

use std::collections::VecDeque;

use tokio::sync::mpsc;

use super::order::refusal_after;
use super::resp::{OK, encode_error, sum, written};
use crate::core::memory::ClientMemory;

/// Pieces are sent on when they reach this many bytes.
const CHUNK_LEN: usize = 256 << 10;

/// The most bytes of a reply that are held back. Once its start has been sent, a failure can only
/// close the connection.
const HELD_LEN_MAX: usize = 4 << 20;

const PARTLY_EXECUTED: &str =
    "UNKNOWN the command was executed for only some of its keys: read before writing again";

/// A part of the replies to a batch.
#[derive(Debug, PartialEq, Eq)]
pub enum ReplyPiece {
    /// More bytes of a reply that is not complete yet.
    Start(Vec<u8>),
    /// A reply, or the rest of it.
    End(Vec<u8>),
    /// The reply that has been started cannot be completed.
    Broken,
}

impl ReplyPiece {
    /// Returns a reply that was not relayed while it arrived.
    pub fn into_whole(self) -> Vec<u8> {
        match self {
            ReplyPiece::End(reply) => reply,
            _ => unreachable!("a reply that is not relayed is whole"),
        }
    }
}

/// The way in which the reply to a command is made from those to its requests.
#[derive(Debug)]
pub(super) enum Shape {
    /// It needs no request.
    Ready(Vec<u8>),
    /// It is the reply to one request.
    Whole,
    /// `MGET`: the `count` elements of these many arrays are joined.
    Values { parts: usize, count: usize },
    /// `DEL`, `UNLINK`, `EXISTS` and `TOUCH` add their counts, and `MSET` has only `OK`.
    Sum { parts: usize, is_write: bool },
}

/// The replies to one batch.
pub(super) struct Merger<'a> {
    memory: &'a ClientMemory,
    /// Takes the pieces. Without it, they are kept, and each is a whole reply.
    sender: Option<&'a mpsc::Sender<Vec<ReplyPiece>>>,
    shapes: VecDeque<Shape>,
    /// The replies to the first command's requests so far, or for `MGET` its first error.
    parts: Vec<Vec<u8>>,
    part_count: usize,
    /// The bytes of an `MGET` that are not in a piece yet.
    values: Vec<u8>,
    /// Whether the start of the current request's reply has arrived.
    is_within_part: bool,
    /// Whether a piece has the start of the first command's reply.
    is_started: bool,
    pieces: Vec<ReplyPiece>,
    pieces_len: usize,
    /// The [`refusal_after`] the first failure.
    refusal: Option<Vec<u8>>,
}

impl<'a> Merger<'a> {
    pub(super) fn new(
        memory: &'a ClientMemory,
        sender: Option<&'a mpsc::Sender<Vec<ReplyPiece>>>,
    ) -> Self {
        Self {
            memory,
            sender,
            shapes: VecDeque::new(),
            parts: Vec::new(),
            part_count: 0,
            values: Vec::new(),
            is_within_part: false,
            is_started: false,
            pieces: Vec::new(),
            pieces_len: 0,
            refusal: None,
        }
    }

    /// Adds the next command.
    pub(super) fn expect(&mut self, shape: Shape) {
        match shape {
            Shape::Ready(reply) if self.shapes.is_empty() => self.push(ReplyPiece::End(reply)),
            shape => self.shapes.push_back(shape),
        }
    }

    /// Returns the reply to a command that could hand over a job, if a reply so far is a failure.
    pub(super) fn refusal(&self) -> Option<Vec<u8>> {
        self.refusal.clone()
    }

    /// Looks for a failure in a whole reply, which may be a part of a longer one.
    pub(super) fn note(&mut self, reply: &[u8]) {
        if self.refusal.is_none() {
            self.refusal = refusal_after(reply);
        }
    }

    /// Returns the bytes that have not been sent on.
    pub(super) fn held_len(&self) -> usize {
        self.values.len() + self.pieces_len
    }

    /// Returns whether a reply can be passed on before it is complete.
    pub(super) fn can_relay(&self) -> bool {
        self.sender.is_some()
    }

    /// Returns whether `len` bytes of an incomplete reply should be passed to
    /// [`start`](Self::start) now.
    pub(super) fn wants(&self, len: usize) -> bool {
        let may_be_long = matches!(self.shapes.front(), Some(Shape::Whole | Shape::Values { .. }));
        may_be_long && self.is_long(len)
    }

    fn is_long(&self, len: usize) -> bool {
        let len_max = || self.memory.reply_len_max().min(HELD_LEN_MAX);
        self.can_relay() && len >= if self.is_started { CHUNK_LEN } else { len_max() }
    }

    /// Returns whether the current request can no longer be repeated, because the start of its
    /// reply has been taken.
    pub(super) fn is_within_part(&self) -> bool {
        self.is_within_part
    }

    /// Takes the start of the reply to the next request.
    pub(super) async fn start(&mut self, bytes: Vec<u8>) {
        if bytes.is_empty() {
            return;
        }

        if let Some(Shape::Values { count, .. }) = self.shapes.front() {
            self.add_values(*count, &bytes);
        } else {
            self.is_started = true;
            self.push(ReplyPiece::Start(bytes));
        }
        self.is_within_part = true;
        self.flush().await;
    }

    /// Takes the reply to the next request, or the rest of it.
    pub(super) async fn finish(&mut self, bytes: Vec<u8>) {
        self.part_count += 1;
        let piece = match *self.shapes.front().expect("every request belongs to a command") {
            Shape::Whole => Some(ReplyPiece::End(bytes)),
            Shape::Values { parts, count } => {
                self.add_values(count, &bytes);
                (self.part_count == parts).then(|| self.end_values())
            }
            Shape::Sum { parts, is_write } => {
                self.parts.push(bytes);
                (self.part_count == parts).then(|| ReplyPiece::End(add_up(&self.parts, is_write)))
            }
            Shape::Ready(_) => unreachable!("a finished reply never waits at the front"),
        };
        self.is_within_part = false;

        if let Some(piece) = piece {
            self.end_command(piece);
        }
        if self.pieces_len >= CHUNK_LEN || self.pieces.last() == Some(&ReplyPiece::Broken) {
            self.flush().await;
        }
    }

    /// Appends a part of an `MGET` without its header. After an error, nothing more is kept.
    fn add_values(&mut self, count: usize, mut bytes: &[u8]) {
        if !self.parts.is_empty() {
            return;
        }
        if !self.is_within_part {
            if bytes.starts_with(b"-") {
                return self.parts.push(bytes.to_vec());
            }
            if !self.is_started && self.values.is_empty() {
                self.values = written(|reply| reply.array(count));
            }
            let header_len = bytes.iter().position(|byte| *byte == b'\n').map_or(0, |at| at + 1);
            bytes = &bytes[header_len..];
        }

        self.values.extend_from_slice(bytes);
        if self.is_long(self.values.len()) {
            self.is_started = true;
            let values = std::mem::take(&mut self.values);
            self.push(ReplyPiece::Start(values));
        }
    }

    fn end_values(&mut self) -> ReplyPiece {
        let values = std::mem::take(&mut self.values);
        match self.parts.pop() {
            Some(_) if self.is_started => ReplyPiece::Broken,
            error => ReplyPiece::End(error.unwrap_or(values)),
        }
    }

    fn end_command(&mut self, piece: ReplyPiece) {
        self.push(piece);
        self.shapes.pop_front();
        self.parts.clear();
        self.part_count = 0;
        self.is_started = false;

        while let Some(Shape::Ready(reply)) = self.shapes.front_mut() {
            let reply = std::mem::take(reply);
            self.shapes.pop_front();
            self.push(ReplyPiece::End(reply));
        }
    }

    /// Reports that the reply which has been started will not end. The connection then closes, so
    /// this never returns.
    pub(super) async fn break_off(&mut self) {
        self.push(ReplyPiece::Broken);
        self.flush().await;
        std::future::pending().await
    }

    fn push(&mut self, piece: ReplyPiece) {
        if let ReplyPiece::End(reply) = &piece
            && !self.is_started
        {
            self.note(reply);
        }
        if let ReplyPiece::Start(bytes) | ReplyPiece::End(bytes) = &piece {
            self.pieces_len += bytes.len();
        }
        self.pieces.push(piece);
    }

    /// Sends the pieces on. This waits while the client does not read.
    pub(super) async fn flush(&mut self) {
        if let Some(sender) = self.sender
            && !self.pieces.is_empty()
        {
            self.pieces_len = 0;
            let sent = sender.send(std::mem::take(&mut self.pieces)).await;
            assert!(sent.is_ok(), "the receiver outlives the batch");
        }
    }

    /// Returns the pieces that have not been sent on.
    pub(super) fn into_rest(self) -> Vec<ReplyPiece> {
        assert!(self.shapes.is_empty(), "every command has its reply");
        self.pieces
    }
}

fn add_up(parts: &[Vec<u8>], is_write: bool) -> Vec<u8> {
    let Some(first) = parts.iter().find(|part| part.starts_with(b"-")) else {
        return if parts[0] == OK { OK.to_vec() } else { sum(parts) };
    };

    // Any other error would tell the client that nothing was written.
    let is_partial = is_write && parts.iter().any(|part| part != first);
    if is_partial { encode_error(PARTLY_EXECUTED) } else { first.clone() }
}

#[cfg(test)]
mod tests {
    use super::*;

    async fn merged(shape: Shape, replies: &[&str]) -> String {
        let memory = ClientMemory::default();
        let mut merger = Merger::new(&memory, None);
        merger.expect(shape);
        for reply in replies {
            merger.finish(reply.replace(' ', "\r\n").into_bytes()).await;
        }
        let [ReplyPiece::End(reply)] = &merger.into_rest()[..] else {
            panic!("there is one reply")
        };
        String::from_utf8_lossy(reply).replace("\r\n", " ")
    }

    #[tokio::test]
    async fn values_are_joined_unless_a_part_has_failed() {
        let shape = || Shape::Values { parts: 2, count: 3 };
        assert_eq!(merged(shape(), &["*1 $1 A ", "*2 $1 B $-1 "]).await, "*3 $1 A $1 B $-1 ");
        assert_eq!(merged(shape(), &["*1 $1 A ", "-CLUSTERDOWN "]).await, "-CLUSTERDOWN ");
    }

    #[tokio::test]
    async fn a_write_that_fails_for_only_some_keys_is_not_reported_as_refused() {
        let [read, write] = [false, true].map(|is_write| move || Shape::Sum { parts: 2, is_write });
        assert_eq!(merged(write(), &[":1 ", ":1 "]).await, ":2 ");
        assert_eq!(merged(write(), &["+OK ", "+OK "]).await, "+OK ");
        assert_eq!(merged(read(), &[":1 ", "-CLUSTERDOWN "]).await, "-CLUSTERDOWN ");
        assert_eq!(merged(write(), &["-MISCONF ", "-MISCONF "]).await, "-MISCONF ");
        assert!(merged(write(), &[":1 ", "-CLUSTERDOWN "]).await.starts_with("-UNKNOWN"));
    }
}
