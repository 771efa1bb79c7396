//! Encodes the frames of the replication stream.
//!
//! ```text
//! 0        4      5          8       12
//! +--------+------+----------+-------+------+
//! | length | kind | reserved | crc   | body |
//! +--------+------+----------+-------+------+
//! ```
//!
//! `crc` is the CRC-32 of the rest of the frame. A connection starts in the Redis protocol, with
//! these requests of the replica, and carries frames after `+FULLSYNC` or `+STREAM`:
//!
//! ```text
//! FOLLOW HELLO version run-id                           lines with path, first, last and history
//! FOLLOW COPY version node                              +FULLSYNC, then a checkpoint
//! FOLLOW FROM version node port index timeline [host]   +STREAM, then the entries from index on
//! FOLLOW LEAVE version node                             +OK
//! ```
//!
//! `timeline` is that of the entry before `index`. A replica that finds its own run id in a path
//! would close a cycle, and refuses to follow. Broadcasts are not kept for a disconnected replica,
//! so it ends its clients' subscriptions whenever a stream starts or breaks, or the path is resent.

use strandline_engine::Index;
use strandline_replication::FileOffer;

use crate::replicaof::store::timeline::{Timeline, TimelineHistory};

/// The length of a frame header.
pub const HEADER_LEN: usize = 12;
/// The longest body. An entry is never split, and is much shorter than this.
pub const BODY_LEN_MAX: usize = 97 << 20;
/// The version of the `FOLLOW` commands and the frames. Both sides must use the same one.
pub const VERSION: u64 = 4;
/// The most files in a checkpoint.
const FILES_MAX: usize = 1 << 20;

const HEARTBEAT: u8 = 1;
const TIMELINE: u8 = 2;
const ENTRIES: u8 = 3;
const FULL_SYNC: u8 = 4;
const PART: u8 = 5;
const FULL_SYNC_END: u8 = 6;
const BROADCAST: u8 = 7;
const PATH: u8 = 8;
const DURABLE: u8 = 16;

/// A frame of the replication stream.
#[derive(Debug, PartialEq, Eq)]
pub enum Frame<'a> {
    /// The primary is alive.
    Heartbeat {
        /// The primary's last durable entry.
        durable: Index,
    },
    /// A timeline begins.
    Timeline(Timeline),
    /// Consecutive entries.
    Entries {
        /// The index of the first entry.
        first: Index,
        /// The encoded entries.
        payloads: Vec<&'a [u8]>,
    },
    /// Announces a checkpoint, whose files follow.
    FullSync {
        /// The last entry that the checkpoint contains.
        index: Index,
        /// The timelines up to that entry.
        history: TimelineHistory,
        /// The files, with the manifest first.
        files: Vec<FileOffer>,
    },
    /// A part of a checkpoint file.
    Part {
        /// The file's position in the list.
        file: usize,
        /// The offset in the file.
        offset: u64,
        /// The data.
        bytes: &'a [u8],
    },
    /// The checkpoint is complete.
    FullSyncEnd,
    /// Published messages that are not in the log.
    Broadcast(&'a [u8]),
    /// The run ids of the primary and of the servers above it, separated by commas.
    Path(&'a str),
    /// The replica's acknowledgement: its log is durable up to this index.
    Durable(Index),
}

/// Describes an invalid frame. It completes the sentence "the primary sends ...".
pub type Reason = &'static str;

/// Returns the body length that a header announces. [`decode`] verifies it with the checksum.
///
/// # Errors
///
/// If the length exceeds the limit.
pub fn body_len(header: &[u8; HEADER_LEN]) -> Result<usize, Reason> {
    let len = u32::from_le_bytes([header[0], header[1], header[2], header[3]]);
    match usize::try_from(len) {
        Ok(len) if len <= BODY_LEN_MAX => Ok(len),
        _ => Err("a frame that is too long"),
    }
}

/// Starts a frame. [`finish`] fills in the header once the body has been written.
fn begin(out: &mut Vec<u8>, kind: u8) -> usize {
    let start = out.len();
    out.extend_from_slice(&[0, 0, 0, 0, kind, 0, 0, 0, 0, 0, 0, 0]);
    start
}

fn finish(out: &mut [u8], start: usize) {
    let len = out.len() - start - HEADER_LEN;
    assert!(len <= BODY_LEN_MAX, "the callers bound the body");
    out[start..start + 4].copy_from_slice(&half_word(len));
    let crc = checksum(&out[start..]);
    out[start + 8..start + HEADER_LEN].copy_from_slice(&crc.to_le_bytes());
}

/// Computes the checksum of a frame, skipping the checksum field.
fn checksum(frame: &[u8]) -> u32 {
    let mut hasher = crc32fast::Hasher::new();
    hasher.update(&frame[..8]);
    hasher.update(&frame[HEADER_LEN..]);
    hasher.finalize()
}

/// Appends a frame whose body consists of `parts`.
fn append(out: &mut Vec<u8>, kind: u8, parts: &[&[u8]]) {
    let start = begin(out, kind);
    for part in parts {
        out.extend_from_slice(part);
    }
    finish(out, start);
}

/// Encodes a length, or the position of a file.
fn half_word(number: usize) -> [u8; 4] {
    u32::try_from(number).expect("frames and files are bounded").to_le_bytes()
}

fn put(out: &mut Vec<u8>, bytes: &[u8]) {
    out.extend_from_slice(&half_word(bytes.len()));
    out.extend_from_slice(bytes);
}

/// Appends a frame of consecutive entries.
pub fn encode_entries<'a>(
    out: &mut Vec<u8>,
    first: Index,
    payloads: impl Iterator<Item = &'a [u8]>,
) {
    let start = begin(out, ENTRIES);
    out.extend_from_slice(&first.0.to_le_bytes());
    for payload in payloads {
        put(out, payload);
    }
    finish(out, start);
}

impl Frame<'_> {
    /// Appends the encoded frame to `out`.
    pub fn encode(&self, out: &mut Vec<u8>) {
        match self {
            Frame::Heartbeat { durable } => append(out, HEARTBEAT, &[&durable.0.to_le_bytes()]),
            Frame::Timeline(Timeline { id, first }) => {
                append(out, TIMELINE, &[&id.to_le_bytes(), &first.0.to_le_bytes()]);
            }
            Frame::Entries { first, payloads } => {
                encode_entries(out, *first, payloads.iter().copied());
            }
            Frame::FullSync { index, history, files } => {
                let start = begin(out, FULL_SYNC);
                out.extend_from_slice(&index.0.to_le_bytes());
                put(out, history.to_text().as_bytes());
                for file in files {
                    out.extend_from_slice(&file.len.to_le_bytes());
                    out.extend_from_slice(&file.checksum.to_le_bytes());
                    put(out, file.name.as_bytes());
                }
                finish(out, start);
            }
            Frame::Part { file, offset, bytes } => {
                append(out, PART, &[&half_word(*file), &offset.to_le_bytes(), bytes]);
            }
            Frame::FullSyncEnd => append(out, FULL_SYNC_END, &[]),
            Frame::Broadcast(bytes) => append(out, BROADCAST, &[bytes]),
            Frame::Path(path) => append(out, PATH, &[&half_word(path.len()), path.as_bytes()]),
            Frame::Durable(index) => append(out, DURABLE, &[&index.0.to_le_bytes()]),
        }
    }
}

/// Decodes one complete frame, including its header.
///
/// # Errors
///
/// If the frame is corrupt or of an unknown kind.
pub fn decode(frame: &[u8]) -> Result<Frame<'_>, Reason> {
    let header = frame.first_chunk::<HEADER_LEN>().ok_or("a truncated frame")?;
    if body_len(header)? + HEADER_LEN != frame.len() {
        return Err("a frame with a wrong length");
    }
    let expected = u32::from_le_bytes([header[8], header[9], header[10], header[11]]);
    if header[5..8] != [0, 0, 0] || checksum(frame) != expected {
        return Err("a frame with a wrong checksum");
    }

    let mut rest = &frame[HEADER_LEN..];
    let decoded = match header[4] {
        HEARTBEAT => Frame::Heartbeat { durable: index(&mut rest)? },
        TIMELINE => {
            let id = u128::from_le_bytes(fixed(&mut rest)?);
            Frame::Timeline(Timeline { id, first: index(&mut rest)? })
        }
        ENTRIES => {
            let first = index(&mut rest)?;
            let mut payloads = Vec::new();
            while !rest.is_empty() {
                payloads.push(bytes(&mut rest)?);
            }
            Frame::Entries { first, payloads }
        }
        FULL_SYNC => {
            let index = index(&mut rest)?;
            let history = text(&mut rest)?;
            let history =
                TimelineHistory::from_text(history).ok_or("an invalid timeline history")?;
            let mut files = Vec::new();
            while !rest.is_empty() {
                let len = u64::from_le_bytes(fixed(&mut rest)?);
                let checksum = u32::from_le_bytes(fixed(&mut rest)?);
                files.push(FileOffer { name: text(&mut rest)?.to_owned(), len, checksum });
            }
            if files.len() > FILES_MAX {
                return Err("a checkpoint with too many files");
            }
            Frame::FullSync { index, history, files }
        }
        PART => {
            let file = size(&mut rest)?;
            let offset = u64::from_le_bytes(fixed(&mut rest)?);
            Frame::Part { file, offset, bytes: std::mem::take(&mut rest) }
        }
        FULL_SYNC_END => Frame::FullSyncEnd,
        BROADCAST => Frame::Broadcast(std::mem::take(&mut rest)),
        PATH => Frame::Path(text(&mut rest)?),
        DURABLE => Frame::Durable(index(&mut rest)?),
        _ => return Err("a frame of an unknown kind"),
    };

    if rest.is_empty() { Ok(decoded) } else { Err("a frame with trailing bytes") }
}

const SHORT: Reason = "a frame with a truncated body";

fn fixed<const LEN: usize>(rest: &mut &[u8]) -> Result<[u8; LEN], Reason> {
    rest.split_off(..LEN).and_then(|bytes| bytes.try_into().ok()).ok_or(SHORT)
}

fn size(rest: &mut &[u8]) -> Result<usize, Reason> {
    usize::try_from(u32::from_le_bytes(fixed(rest)?)).map_err(|_| SHORT)
}

fn index(rest: &mut &[u8]) -> Result<Index, Reason> {
    fixed(rest).map(u64::from_le_bytes).map(Index)
}

fn bytes<'a>(rest: &mut &'a [u8]) -> Result<&'a [u8], Reason> {
    let len = size(rest)?;
    rest.split_off(..len).ok_or(SHORT)
}

fn text<'a>(rest: &mut &'a [u8]) -> Result<&'a str, Reason> {
    std::str::from_utf8(bytes(rest)?).map_err(|_| "a text that is not UTF-8")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_golden_frames_are_read_and_written() {
        let timeline = Timeline { id: 7, first: Index(4) };
        let history = TimelineHistory::from_list(vec![timeline]).unwrap();
        let files = vec![FileOffer { name: "manifest".into(), len: 77, checksum: 5 }];
        let frames = [
            Frame::Heartbeat { durable: Index(9) },
            Frame::Timeline(timeline),
            Frame::Entries { first: Index(4), payloads: vec![b"one", b"two"] },
            Frame::FullSync { index: Index(8), history, files },
            Frame::Part { file: 1, offset: 5, bytes: b"part" },
            Frame::FullSyncEnd,
            Frame::Broadcast(b"news"),
            Frame::Path("ab,cd"),
            Frame::Durable(Index(9)),
        ];
        let golden = include_str!("../../testdata/format/v4/replication-stream.txt");
        let lines: Vec<&str> = golden.lines().filter(|line| !line.starts_with('#')).collect();
        assert_eq!(lines.len(), frames.len());
        for (line, frame) in lines.into_iter().zip(frames) {
            let (_, digits) = line.rsplit_once(' ').unwrap();
            let mut bytes = Vec::new();
            frame.encode(&mut bytes);
            assert_eq!(hex::encode(&bytes), digits, "{frame:?}");
            assert_eq!(decode(&bytes), Ok(frame));
        }
    }

    #[test]
    fn frames_round_trip_and_corrupt_ones_are_rejected() {
        let timeline = Timeline { id: 1 << 90 | 3, first: Index(5) };
        let history = TimelineHistory::from_list(vec![timeline]).unwrap();
        let files = vec![
            FileOffer { name: "manifest".into(), len: 77, checksum: 5 },
            FileOffer { name: "0000000000000001.table".into(), len: 1 << 40, checksum: 6 },
        ];
        let frames = [
            Frame::Heartbeat { durable: Index(9) },
            Frame::Timeline(timeline),
            Frame::Entries { first: Index(4), payloads: vec![b"one", b"", b"three"] },
            Frame::FullSync { index: Index(8), history, files },
            Frame::Part { file: 1, offset: 1 << 33, bytes: b"part" },
            Frame::FullSyncEnd,
            Frame::Broadcast(b"news"),
            Frame::Path("ab,cd"),
            Frame::Durable(Index(u64::MAX)),
        ];
        for frame in frames {
            let mut encoded = b"before".to_vec();
            frame.encode(&mut encoded);
            let mut encoded = encoded.split_off(6);
            let len = body_len(encoded.first_chunk().unwrap()).unwrap();
            assert_eq!(len + HEADER_LEN, encoded.len());
            assert_eq!(decode(&encoded), Ok(frame));
            for bit in 0..encoded.len() * 8 {
                encoded[bit / 8] ^= 1 << (bit % 8);
                assert!(decode(&encoded).is_err(), "bit {bit}");
                encoded[bit / 8] ^= 1 << (bit % 8);
            }
            for len in 0..encoded.len() {
                assert!(decode(&encoded[..len]).is_err());
            }
        }
        assert!(body_len(&[255; HEADER_LEN]).is_err());
    }
}
