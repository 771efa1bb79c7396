//! Encodes and decodes the frames that follow the handshake. See `docs/format/peer-protocol.md`.
//!
//! ```text
//! 0        4      5          8
//! +--------+------+----------+------+
//! | length | kind | reserved | body |
//! +--------+------+----------+------+
//! ```
//!
//! A long body is sent in pieces, so that urgent frames such as heartbeats can be sent in between.
//! The receiver prepends the pieces to the next frame that is not urgent.

use super::error::{Error, Result};

/// The length of a frame header.
pub(crate) const HEADER_LEN: usize = RESERVED + 3;
/// The longest body. The longest Raft message has 160 MiB plus its header.
pub const BODY_LEN_MAX: usize = 161 << 20;
/// The longest urgent frame.
pub const URGENT_LEN_MAX: usize = 64 << 10;
/// The longest control frame. The answer to a call can hold a whole cluster map.
pub const CONTROL_LEN_MAX: usize = 12 << 20;
/// The longest piece. Bodies longer than this are split.
pub(crate) const PIECE_LEN: usize = 256 << 10;

/// A received body is collected in buffers of about this length. Growing one buffer would copy all
/// that has arrived, on a thread that also carries heartbeats.
const BUFFER_LEN: usize = 4 << 20;

/// A frame counts this many bytes in a queue beyond its body, which bounds the number of empty
/// ones.
pub(crate) const FRAME_COST: usize = 64;

// The offsets of the header's fields.
const KIND: usize = 4;
const RESERVED: usize = KIND + 1;

// These frames carry no message of their own.
const KEEPALIVE: u8 = 0;
const PIECE: u8 = 5;

/// The kind of a message, which decides how it is queued.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FrameKind {
    /// An ordinary message of a group.
    Data = 1,
    /// The reply to a forwarded write. It may use more of the queue, because it is never resent.
    Reply = 2,
    /// A short message, such as a heartbeat, that overtakes queued data.
    Urgent = 3,
    /// An urgent message of up to 255 bytes that is sent again and again. On the connection, a
    /// frame of this kind is a compressed bundle of such messages.
    Routine = 4,
    /// A message about the cluster as a whole. It overtakes queued data.
    Control = 6,
    /// A request or notification for one of the receiving node's services.
    Request = 7,
    /// The response to a request. It is queued like a [`Reply`](Self::Reply).
    Response = 8,
    /// A control message that is too long to overtake, because it would delay the heartbeats.
    LongControl = 9,
}

impl FrameKind {
    fn decode(number: u8) -> Option<FrameKind> {
        use FrameKind::{Control, Data, LongControl, Reply, Request, Response, Routine, Urgent};
        let all = [Data, Reply, Urgent, Routine, Control, Request, Response, LongControl];
        all.into_iter().find(|kind| *kind as u8 == number)
    }

    /// Whether such a frame may overtake queued frames. It is then never split into pieces.
    pub(crate) fn is_urgent(self) -> bool {
        matches!(self, FrameKind::Urgent | FrameKind::Routine | FrameKind::Control)
    }

    /// The longest body of such a frame.
    fn len_max(self) -> usize {
        match self {
            FrameKind::Urgent | FrameKind::Routine => URGENT_LEN_MAX,
            FrameKind::Control => CONTROL_LEN_MAX,
            _ => BODY_LEN_MAX,
        }
    }
}

/// An opaque message from one node to another.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Frame {
    /// The way in which it is queued and dispatched.
    pub kind: FrameKind,
    /// The message, or its end if there are `leading` buffers.
    pub body: Vec<u8>,
    /// The start of a long message, in order. An [`Inbox`](crate::transport::Inbox) never gets any.
    leading: Vec<Vec<u8>>,
}

impl Frame {
    /// Wraps a message.
    pub fn new(kind: FrameKind, body: impl Into<Vec<u8>>) -> Frame {
        Frame { kind, body: body.into(), leading: Vec::new() }
    }

    /// Wraps a message between controllers.
    pub(crate) fn control(body: Vec<u8>) -> Frame {
        let kind = if body.len() > PIECE_LEN { FrameKind::LongControl } else { FrameKind::Control };
        Frame::new(kind, body)
    }

    /// Wraps the message that `leading` and then `body` make up, without copying it.
    pub(crate) fn of_buffers(kind: FrameKind, leading: Vec<Vec<u8>>, body: Vec<u8>) -> Frame {
        assert!(leading.is_empty() || !kind.is_urgent(), "an urgent frame has no pieces");
        Frame { kind, body, leading }
    }

    /// The buffers that come before [`body`](Self::body).
    pub(crate) fn leading(&self) -> &[Vec<u8>] {
        &self.leading
    }

    /// Copies the whole message into [`body`](Self::body), unless it is there already.
    pub(crate) fn into_contiguous(self) -> Frame {
        if self.leading.is_empty() {
            return self;
        }

        let mut whole = Vec::with_capacity(self.len());
        for buffer in self.leading.into_iter().chain([self.body]) {
            whole.extend_from_slice(&buffer);
        }
        Frame::new(self.kind, whole)
    }

    /// The length of the message in bytes.
    pub(crate) fn len(&self) -> usize {
        total_len(&self.leading) + self.body.len()
    }

    /// The bytes that the frame counts in a queue.
    pub(crate) fn cost(&self) -> usize {
        FRAME_COST + self.len()
    }

    /// Whether the body is within the limit for its kind.
    pub(crate) fn is_sendable(&self) -> bool {
        self.len() <= self.kind.len_max()
    }

    /// Returns the header for `rest`, the part of the body that has not been sent in pieces.
    pub(super) fn header(&self, rest: &[u8]) -> [u8; HEADER_LEN] {
        assert!(self.is_sendable(), "the queue rejects frames that are too long");
        header(self.kind as u8, rest.len())
    }

    /// Appends the whole frame to `out`.
    pub(super) fn encode(&self, out: &mut Vec<u8>) {
        assert!(self.leading.is_empty(), "a frame of several buffers is too long to copy");
        out.extend_from_slice(&self.header(&self.body));
        out.extend_from_slice(&self.body);
    }
}

fn total_len(buffers: &[Vec<u8>]) -> usize {
    buffers.iter().map(Vec::len).sum()
}

/// Returns the header of a piece of the next frame's body.
pub(super) fn piece_header(piece: &[u8]) -> [u8; HEADER_LEN] {
    header(PIECE, piece.len())
}

/// Returns a keepalive frame.
pub(super) fn keepalive() -> [u8; HEADER_LEN] {
    header(KEEPALIVE, 0)
}

fn header(kind: u8, body_len: usize) -> [u8; HEADER_LEN] {
    let mut header = [0; HEADER_LEN];
    let len = u32::try_from(body_len).expect("the limit fits 32 bits");
    header[..KIND].copy_from_slice(&len.to_le_bytes());
    header[KIND] = kind;
    header
}

/// Decodes frames.
#[derive(Default)]
pub(crate) struct Decoder {
    /// The number of the next frame, for error messages.
    number: u64,
    /// The pieces received for the next frame: some full buffers, and then `pieces`.
    leading: Vec<Vec<u8>>,
    pieces: Vec<u8>,
}

/// The result of decoding one frame.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Decoded {
    /// The number of bytes consumed.
    pub(crate) len: usize,
    /// `None` for a keepalive or a piece.
    pub(crate) frame: Option<Frame>,
}

impl Decoder {
    /// Whether some pieces of a frame have arrived, but not its end.
    pub(crate) fn has_pieces(&self) -> bool {
        !self.pieces.is_empty()
    }

    /// Decodes the frame at the start of `bytes`, if it is complete.
    ///
    /// # Errors
    ///
    /// [`Error::Frame`] as soon as an invalid header has arrived. The connection must then be
    /// closed.
    pub(crate) fn decode(&mut self, bytes: &[u8]) -> Result<Option<Decoded>> {
        let Some(header) = bytes.first_chunk::<HEADER_LEN>() else {
            return Ok(None);
        };

        let number = self.number;
        let refused = |reason| Err(Error::Frame { number, reason });
        let kind = FrameKind::decode(header[KIND]);
        let (len_max, follows_pieces) = match (kind, header[KIND]) {
            (Some(kind), _) => (kind.len_max(), !kind.is_urgent()),
            (None, KEEPALIVE) => (0, false),
            (None, PIECE) => (PIECE_LEN, true),
            (None, _) => return refused("its kind is unknown"),
        };
        if header[RESERVED..] != [0; HEADER_LEN - RESERVED] {
            return refused("a reserved byte is not zero");
        }

        let body_len = u32::from_le_bytes([header[0], header[1], header[2], header[3]]);
        let body_len = usize::try_from(body_len).unwrap_or(usize::MAX);
        let before = if follows_pieces { total_len(&self.leading) + self.pieces.len() } else { 0 };
        // Refuse a long frame by its header, before its body can fill the memory.
        if body_len > len_max || before + body_len > BODY_LEN_MAX {
            return refused("it is too long");
        }

        let len = HEADER_LEN + body_len;
        let Some(body) = bytes.get(HEADER_LEN..len) else {
            return Ok(None);
        };
        self.number += 1;

        let Some(kind) = kind else {
            // This is a piece, or a keepalive, whose empty body adds nothing to the pieces.
            if self.pieces.len() + body.len() > BUFFER_LEN {
                let next = Vec::with_capacity(BUFFER_LEN);
                self.leading.push(std::mem::replace(&mut self.pieces, next));
            }
            self.pieces.extend_from_slice(body);
            return Ok(Some(Decoded { len, frame: None }));
        };
        if !follows_pieces {
            return Ok(Some(Decoded { len, frame: Some(Frame::new(kind, body)) }));
        }

        let mut end = std::mem::take(&mut self.pieces);
        end.extend_from_slice(body);
        let frame = Frame::of_buffers(kind, std::mem::take(&mut self.leading), end);
        Ok(Some(Decoded { len, frame: Some(frame) }))
    }
}

#[cfg(test)]
mod tests {
    use super::FrameKind::{Control, Data, Reply, Request, Response, Urgent};
    use super::*;

    fn bytes_of(frame: &Frame) -> Vec<u8> {
        let mut bytes = Vec::new();
        frame.encode(&mut bytes);
        bytes
    }

    fn piece(body: &[u8]) -> Vec<u8> {
        [&piece_header(body), body].concat()
    }

    #[test]
    fn frames_round_trip_however_the_input_is_split() {
        let mut decoder = Decoder::default();
        let kinds = [Data, Data, Reply, Urgent, Control, Request, Response];
        for (kind, len) in kinds.into_iter().zip([3, 0, 1000, 4, 3, 8, 6]) {
            let frame = Frame::new(kind, vec![7; len]);
            let mut bytes = bytes_of(&frame);
            for len in 0..bytes.len() {
                assert_eq!(decoder.decode(&bytes[..len]).unwrap(), None);
            }
            let len = bytes.len();
            bytes.extend_from_slice(b"the next");
            assert_eq!(decoder.decode(&bytes).unwrap(), Some(Decoded { len, frame: Some(frame) }));

            let decoded = decoder.decode(&keepalive()).unwrap();
            assert_eq!(decoded, Some(Decoded { len: HEADER_LEN, frame: None }));
        }
    }

    /// A value of many megabytes used to delay heartbeats and cause elections.
    #[test]
    fn urgent_frames_arrive_between_the_pieces_of_a_long_body() {
        let mut decoder = Decoder::default();
        let long = Frame::new(Data, "onetwothree");
        let word = Frame::new(Urgent, "I lead");
        let bytes = [
            piece(b"one"),
            bytes_of(&word),
            piece(b"two"),
            [&long.header(b"three")[..], b"three"].concat(),
            bytes_of(&long),
        ];
        let frames = bytes.map(|bytes| decoder.decode(&bytes).unwrap().unwrap().frame);
        assert_eq!(frames, [None, Some(word), None, Some(long.clone()), Some(long)]);
    }

    #[test]
    fn a_long_body_arrives_in_bounded_buffers() {
        let mut decoder = Decoder::default();
        let whole: Vec<u8> = (0..2 * BUFFER_LEN + PIECE_LEN).map(|at| (at >> 16) as u8).collect();
        for body in whole.chunks(PIECE_LEN) {
            decoder.decode(&piece(body)).unwrap();
        }

        let end = bytes_of(&Frame::new(Data, ""));
        let frame = decoder.decode(&end).unwrap().unwrap().frame.unwrap();
        assert_eq!(Vec::from_iter(frame.leading().iter().map(Vec::len)), [BUFFER_LEN; 2]);
        assert!(frame.into_contiguous() == Frame::new(Data, whole));
    }

    #[test]
    fn an_invalid_header_is_rejected_before_its_body_arrives() {
        // The first four bytes are the little-endian length. Each length that is too long exceeds
        // the limit of its kind by one byte.
        for (header, expected) in [
            ([1, 0, 1, 0, FrameKind::Routine as u8, 0, 0, 0], "too long"),
            ([0, 0, 0, 0, 10, 0, 0, 0], "kind is unknown"),
            ([1, 0, 192, 0, Control as u8, 0, 0, 0], "too long"),
            ([1, 0, 1, 0, Urgent as u8, 0, 0, 0], "too long"),
            ([1, 0, 4, 0, PIECE, 0, 0, 0], "too long"),
            ([0, 0, 0, 0, Data as u8, 0, 0, 1], "reserved"),
            ([1, 0, 16, 10, Data as u8, 0, 0, 0], "too long"),
            ([1, 0, 16, 10, Reply as u8, 0, 0, 0], "too long"),
            ([1, 0, 0, 0, KEEPALIVE, 0, 0, 0], "too long"),
        ] {
            let error = Decoder::default().decode(&header).unwrap_err().to_string();
            assert!(error.contains(expected), "{error}");
        }
        // A data frame of exactly `BODY_LEN_MAX` is valid, so the decoder waits for its body.
        assert_eq!(Decoder::default().decode(&[0, 0, 16, 10, 1, 0, 0, 0]).unwrap(), None);
    }
}
