//! Takes a long [`Reply`](super::Reply) in pieces, so that it is never in memory as a whole.

/// A piece is handed over when it has this many bytes.
const PIECE_LEN: usize = 256 << 10;

/// Sends a piece, and returns whether the receiver is still there.
type SendPiece = Box<dyn FnMut(Vec<u8>) -> bool + Send>;

/// The destination of a long reply. The default one only measures the reply and discards it.
#[derive(Default)]
pub struct Spill {
    send: Option<SendPiece>,
    discarded_len: usize,
    longest_len: usize,
}

impl Spill {
    /// Passes each piece to `send`, until that returns false.
    pub fn to(send: impl FnMut(Vec<u8>) -> bool + Send + 'static) -> Self {
        Self { send: Some(Box::new(send)), ..Self::default() }
    }

    /// Returns about how many bytes have been discarded.
    pub fn discarded_len(&self) -> usize {
        self.discarded_len
    }

    /// Returns the length of the longest string that the command has held in memory as a whole.
    pub fn longest_len(&self) -> usize {
        self.longest_len
    }

    pub(super) fn note_string(&mut self, len: usize) {
        self.longest_len = self.longest_len.max(len);
    }

    /// Counts `len` bytes and returns true, if the reply is only measured.
    pub(super) fn discards(&mut self, len: usize) -> bool {
        if self.send.is_none() {
            self.discarded_len += len;
        }
        self.send.is_none()
    }

    /// Appends `bytes` to `out`, and takes the full pieces. Returns false if the receiver is gone.
    pub(super) fn write(&mut self, out: &mut Vec<u8>, mut bytes: &[u8]) -> bool {
        let Some(send) = &mut self.send else {
            self.discarded_len += out.len() + bytes.len();
            out.clear();
            return true;
        };

        while out.len() + bytes.len() >= PIECE_LEN {
            let (part, rest) = bytes.split_at(PIECE_LEN.saturating_sub(out.len()));
            out.extend_from_slice(part);
            bytes = rest;
            if !send(std::mem::replace(out, Vec::with_capacity(PIECE_LEN))) {
                return false;
            }
        }
        out.extend_from_slice(bytes);
        true
    }
}

impl std::fmt::Debug for Spill {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        out.debug_struct("Spill").finish_non_exhaustive()
    }
}
