//! A session's input, and how much room it has.
//!
//! What is read at once is one batch, and a batch waits for its writes before more is read. So the room decides how many
//! writes of a pipeline share one wait for the disk, and for the other nodes.

use tokio::io::AsyncReadExt;

use super::{KEPT_LEN_MAX, Session};

/// Room for what is read at once.
pub(super) const READ_LEN: usize = 16 << 10;
/// A client that sends more than there is room for is given room for so many of its requests, up to [`KEPT_LEN_MAX`].
const REQUESTS_AT_ONCE: usize = 16;

impl Session {
    /// Waits for more input; how many bytes came, 0 if the client has closed.
    pub(super) async fn receive(&mut self) -> std::io::Result<usize> {
        self.make_room();
        let len = self.stream.read_buf(&mut self.input).await?;
        self.count_input(len);
        Ok(len)
    }

    pub(super) fn make_room(&mut self) {
        if self.input.capacity() - self.input.len() < READ_LEN / 2 {
            // Doubles for a large request: as fast as its bytes arrive, not as it announces.
            self.input.reserve(READ_LEN.max(self.input.len()));
        }
    }

    /// A batch has ended, after so many requests: their bytes go.
    pub(super) fn drop_taken(&mut self, requests: usize) {
        let was_full = self.input.len() == self.input.capacity();
        let wanted = room_for(self.taken, requests);
        self.input.drain(..self.taken);
        self.taken = 0;
        if self.input.is_empty() && self.input.capacity() > KEPT_LEN_MAX {
            self.input = Vec::new();
        } else if was_full && self.state.is_authenticated {
            self.input.reserve_exact(wanted.saturating_sub(self.input.len()));
        }
    }
}

/// The room for a pipeline of requests like these, which took `len` bytes together.
fn room_for(len: usize, requests: usize) -> usize {
    len.checked_div(requests).unwrap_or(0).saturating_mul(REQUESTS_AT_ONCE).min(KEPT_LEN_MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Each SET of 16 KiB in a pipeline was a batch of its own, and waited for the disk alone.
    #[test]
    fn long_requests_get_room_for_several_and_short_ones_no_more() {
        assert_eq!(room_for(4 * 4096, 4), 16 * 4096);
        assert_eq!(room_for(17_000, 1), KEPT_LEN_MAX);
        assert!(room_for(READ_LEN, 50) <= READ_LEN);
        assert_eq!(room_for(5, 0), 0);
    }
}
