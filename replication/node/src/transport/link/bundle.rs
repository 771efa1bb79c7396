//! Packs the heartbeats of idle groups into one compressed frame. A link's `Writer` packs all
//! queued frames of the kind `Routine`, and the receiving end unpacks them before it delivers them.
//!
//! An idle group sends the same bytes again and again. A *bundle* is therefore compressed with LZ4,
//! and its dictionary is the end of the earlier bundles on the connection. A repeated heartbeat
//! then takes a byte or two, and the replicas still get every message, so their timing is
//! unchanged.
//!
//! ```text
//! bundle:   | length of the contents (2) | LZ4 block |
//! contents: | length (1) | message | ...
//! ```

use lz4_flex::block::{compress_with_dict, decompress_with_dict};

use super::frame::{Frame, FrameKind};

/// The longest message in a bundle.
pub(crate) const MESSAGE_LEN_MAX: usize = u8::MAX as usize;
/// The most messages in a bundle. Even if they do not compress, they fit into an urgent frame.
pub(super) const MESSAGES_MAX: usize = 240;

/// The dictionary holds about this many bundles, because not every message occurs in each bundle.
const BUNDLES_KEPT: usize = 8;
/// The longest dictionary. LZ4 cannot refer further back than this.
const DICTIONARY_LEN_MAX: usize = u16::MAX as usize;

/// The compression dictionary. Both ends of a connection build the same one from the bundles, so
/// every bundle that is packed must be sent, in order.
#[derive(Default)]
pub(super) struct Bundler {
    dictionary: Vec<u8>,
    /// The length of the longest contents so far.
    longest: usize,
}

impl Bundler {
    /// Returns the bundle of [routine](FrameKind::Routine) frames. It must be sent next.
    pub(super) fn pack(&mut self, frames: &[Frame]) -> Frame {
        let mut contents = Vec::new();
        for frame in frames {
            contents.push(u8::try_from(frame.body.len()).expect("a routine message is short"));
            contents.extend_from_slice(&frame.body);
        }

        let len = u16::try_from(contents.len()).expect("a bundle has few messages");
        let block = compress_with_dict(&contents, &self.dictionary);
        self.remember(&contents);
        Frame::new(FrameKind::Routine, [&len.to_le_bytes()[..], &block].concat())
    }

    /// Returns the frames in the next bundle, or `None` if it is malformed.
    pub(super) fn unpack(&mut self, bundle: &[u8]) -> Option<Vec<Frame>> {
        let (len, block) = bundle.split_first_chunk()?;
        let len = usize::from(u16::from_le_bytes(*len));
        let contents = decompress_with_dict(block, len, &self.dictionary).ok()?;
        self.remember(&contents);

        let mut rest = &contents[..];
        let mut frames = Vec::new();
        while frames.len() < MESSAGES_MAX
            && let Some(len) = rest.split_off_first()
        {
            frames.push(Frame::new(FrameKind::Routine, rest.split_off(..usize::from(*len))?));
        }
        (contents.len() == len && rest.is_empty()).then_some(frames)
    }

    fn remember(&mut self, contents: &[u8]) {
        self.longest = self.longest.max(contents.len());
        self.dictionary.extend_from_slice(contents);

        let len_max = DICTIONARY_LEN_MAX.min(BUNDLES_KEPT * self.longest);
        self.dictionary.drain(..self.dictionary.len().saturating_sub(len_max));
    }
}

#[cfg(test)]
mod tests {
    use strandline_disk::random::Random;

    use super::*;

    fn random_frames(count: usize, len: usize) -> Vec<Frame> {
        let mut random = Random::new(1);
        let mut body = || Vec::from_iter((0..len).map(|_| random.below(256).to_le_bytes()[0]));
        (0..count).map(|_| Frame::new(FrameKind::Routine, body())).collect()
    }

    #[test]
    fn a_repeated_message_takes_about_a_byte_and_the_largest_bundle_can_be_sent() {
        let (mut sender, mut receiver) = (Bundler::default(), Bundler::default());
        let mut pass = |frames: &[Frame]| {
            let bundle = sender.pack(frames);
            assert!(bundle.is_sendable() && receiver.unpack(&bundle.body).unwrap() == frames);
            bundle.len()
        };

        let heartbeats = random_frames(30, 70);
        assert!(pass(&heartbeats) > 2100);
        for _ in 0..2 * BUNDLES_KEPT {
            assert!(pass(&heartbeats) <= 40);
        }
        for _ in 0..3 {
            pass(&random_frames(MESSAGES_MAX, MESSAGE_LEN_MAX));
        }
    }

    #[test]
    fn a_bundle_has_the_documented_layout_and_a_malformed_one_is_refused() {
        let unpack = |bytes: &[u8]| Bundler::default().unpack(bytes);
        // The contents have 3 bytes, and `\x30` is LZ4's token for 3 literals. The malformed
        // bundles are truncated, understate or overstate the contents, or overstate the message.
        assert_eq!(unpack(b"\x03\0\x30\x02ok").unwrap(), [Frame::new(FrameKind::Routine, "ok")]);

        for bytes in [&b"\x03"[..], b"\x02\0\x30\x02ok", b"\x04\0\x30\x02ok", b"\x03\0\x30\x03ok"] {
            assert_eq!(unpack(bytes), None);
        }
        assert_eq!(
            unpack(&Bundler::default().pack(&random_frames(MESSAGES_MAX + 1, 0)).body),
            None
        );
    }
}
