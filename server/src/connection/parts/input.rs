//! The bytes that a client has sent, and the request among them that is being executed.

use strandline_redis::resp::{Args, Limits, Parsed, Parser, ProtocolError};

use crate::connection::KEPT_LEN_MAX;

/// The minimum size of one read.
pub(crate) const READ_LEN: usize = 16 << 10;
/// The buffer grows to hold this many requests of a pipeline, up to [`KEPT_LEN_MAX`].
const REQUESTS_AT_ONCE: usize = 16;

/// The input buffer and its parser.
#[derive(Default)]
pub(crate) struct Input {
    parser: Parser,
    /// The requests before `taken` have been processed.
    bytes: Vec<u8>,
    taken: usize,
    /// The length of the current request.
    request_len: usize,
    /// The bytes after `taken` that [`look_ahead`](Self::look_ahead) has passed.
    seen_len: usize,
    /// Whether more input arrived while replies were being sent or a command was blocked.
    has_more: bool,
    /// The capacity before [`extend_for_pipeline`](Self::extend_for_pipeline).
    usual_capacity: Option<usize>,
}

impl Input {
    /// Parses the next request, which becomes the current one if it is complete.
    pub(crate) fn parse(&mut self, limits: &Limits) -> Result<Parsed, ProtocolError> {
        let parsed = self.parser.parse(&self.bytes[self.taken..], limits);
        if let Ok(Parsed::Request(len)) = parsed {
            self.request_len = len;
        }
        parsed
    }

    /// Returns whether nothing has been received after the current request.
    pub(crate) fn is_last(&self) -> bool {
        self.request_len == self.pending_len()
    }

    /// Returns the length of the current request.
    pub(crate) fn request_len(&self) -> usize {
        self.request_len
    }

    /// Returns the current request.
    pub(crate) fn args(&self) -> Args<'_> {
        self.parser.args(&self.bytes[self.taken..])
    }

    /// Passes the requests after the current one to `visit`, until that returns false. It does
    /// nothing if an earlier call has passed the current one, so the work for a pipeline is linear.
    pub(crate) fn look_ahead(&mut self, mut visit: impl FnMut(Args<'_>) -> bool) {
        if self.seen_len > 0 {
            return;
        }

        let pending = &self.bytes[self.taken..];
        let pending = &pending[..pending.len().min(self.request_len + KEPT_LEN_MAX)];
        let mut parser = Parser::new();
        self.seen_len = self.request_len;
        while let rest = &pending[self.seen_len..]
            && let Ok(Parsed::Request(len)) = parser.parse(rest, &Limits::AFTER_AUTH)
            && visit(parser.args(rest))
        {
            self.seen_len += len;
            parser.reset();
        }
    }

    /// Moves past the current request, which has `len` bytes.
    pub(crate) fn advance(&mut self, len: usize) {
        self.taken += len;
        self.request_len = 0;
        self.seen_len = self.seen_len.saturating_sub(len);
        self.parser.reset();
    }

    pub(crate) fn len(&self) -> usize {
        self.bytes.len()
    }

    /// Returns the number of bytes that have not been processed.
    pub(crate) fn pending_len(&self) -> usize {
        self.bytes.len() - self.taken
    }

    /// Returns whether the unprocessed input ends with `bytes`.
    pub(crate) fn ends_with(&self, bytes: &[u8]) -> bool {
        self.bytes[self.taken..].ends_with(bytes)
    }

    pub(crate) fn capacity(&self) -> usize {
        self.bytes.capacity()
    }

    pub(crate) fn is_full(&self) -> bool {
        self.bytes.len() == self.bytes.capacity()
    }

    /// Returns the bytes that the buffer and the parser have allocated.
    pub(crate) fn held_len(&self) -> usize {
        self.bytes.capacity() + self.parser.held_len()
    }

    /// Returns whether [`make_room`](Self::make_room) would double a buffer that is already large
    /// enough for ordinary requests.
    pub(crate) fn must_grow(&self) -> bool {
        let capacity = self.bytes.capacity();
        capacity >= READ_LEN && capacity - self.bytes.len() < READ_LEN / 2
    }

    /// Frees the memory that the pending input is far from needing.
    pub(crate) fn shrink(&mut self) {
        self.compact();
        self.parser.shrink();
        if self.bytes.capacity() > READ_LEN.max(4 * self.bytes.len()) {
            self.bytes.shrink_to((2 * self.bytes.len()).max(READ_LEN));
        }
    }

    /// Makes room for one more read.
    pub(crate) fn make_room(&mut self) {
        if self.bytes.capacity() - self.bytes.len() < READ_LEN / 2 {
            // Grow with the bytes received, never with the length that a request announces.
            self.bytes.reserve(READ_LEN.max(self.bytes.len()));
        }
    }

    /// Doubles a full buffer, up to `len_max`, until the end of the pipeline.
    pub(crate) fn extend_for_pipeline(&mut self, len_max: usize) {
        if self.is_full() {
            let len = self.bytes.len();
            self.usual_capacity.get_or_insert(len.max(READ_LEN));
            self.bytes.reserve_exact(len.min(len_max - len));
        }
    }

    /// Returns the buffer, to append received bytes.
    pub(crate) fn buffer(&mut self) -> &mut Vec<u8> {
        &mut self.bytes
    }

    /// Notes that bytes were received outside the main loop, which must not wait for more.
    pub(crate) fn note_arrival(&mut self) {
        self.has_more = true;
    }

    /// Returns whether an arrival was noted since the last call.
    pub(crate) fn take_arrival(&mut self) -> bool {
        std::mem::take(&mut self.has_more)
    }

    /// Removes the processed requests if they take most of the buffer.
    pub(crate) fn compact(&mut self) {
        if 2 * self.taken > self.bytes.len() {
            self.bytes.drain(..std::mem::take(&mut self.taken));
        }
    }

    /// Removes the processed `requests` at the end of a pipeline. If they have filled the buffer
    /// and it `may_grow`, it grows to at least `len_min`.
    pub(crate) fn end_pipeline(&mut self, requests: usize, may_grow: bool, len_min: usize) {
        let was_full = self.is_full();
        let wanted = room_for(self.taken, requests).max(len_min);
        self.bytes.drain(..std::mem::take(&mut self.taken));

        // One long request that is still incomplete needs the room.
        if let Some(capacity) = self.usual_capacity.take().filter(|_| requests > 0) {
            self.bytes.shrink_to(capacity.max(2 * self.bytes.len()));
        }
        if self.bytes.is_empty() && self.bytes.capacity() > KEPT_LEN_MAX {
            self.bytes = Vec::new();
        } else if was_full && may_grow {
            self.bytes.reserve_exact(wanted.saturating_sub(self.bytes.len()));
        }
    }
}

/// Returns the input buffer size that fits [`REQUESTS_AT_ONCE`] requests of average size, given
/// that the last `requests` requests took `len` bytes. It is at most [`KEPT_LEN_MAX`].
fn room_for(len: usize, requests: usize) -> usize {
    len.checked_div(requests).unwrap_or(0).saturating_mul(REQUESTS_AT_ONCE).min(KEPT_LEN_MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn looking_ahead_passes_each_later_request_once() {
        let mut input = Input::default();
        input.buffer().extend_from_slice(b"a\r\nb\r\nc\r\nd\r\ne\r\nunfinished");
        let mut seen = Vec::new();
        while let Ok(Parsed::Request(len)) = input.parse(&Limits::AFTER_AUTH) {
            let current = input.args().at(0)[0];
            input.look_ahead(|args| {
                seen.extend([current, args.at(0)[0], b' ']);
                args.at(0) != b"c"
            });
            input.advance(len);
        }
        assert_eq!(seen, b"ab ac cd ce ");
    }

    /// With too small a buffer, each 16 KiB `SET` of a pipeline would wait for its own disk write.
    #[test]
    fn input_buffer_grows_only_for_long_requests() {
        assert_eq!(room_for(4 * 4096, 4), 16 * 4096);
        assert_eq!(room_for(17_000, 1), KEPT_LEN_MAX);
        assert!(room_for(READ_LEN, 50) <= READ_LEN);
        assert_eq!(room_for(5, 0), 0);
    }
}
