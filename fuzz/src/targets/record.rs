//! Fuzzes the decoders of records, group headers and segment headers.
//!
//! Every accepted input must encode back to the same bytes, which also exposes a decoder that
//! ignores a byte.
//!
//! The first byte of an input chooses the decoder. The second chooses whether the rest is *sealed*,
//! which means that its checksums are recomputed so that it reaches the code behind them.

use std::path::Path;

use strandline_wal::frame::{GROUP_HEADER_LEN, GroupHeader};
use strandline_wal::parts::PART_LEN;
use strandline_wal::record::{self, RECORD_HEADER_LEN};
use strandline_wal::{Lsn, SegmentHeader};

use crate::{Choices, seal};

/// Runs the `record` target on one input.
pub(crate) fn run(input: &[u8]) {
    let mut choices = Choices::new(input);
    let (what, is_sealed) = (choices.below(3), choices.any::<bool>());
    let mut bytes = choices.rest().to_vec();
    match what {
        0 => {
            if is_sealed {
                seal::records(&mut bytes);
            }
            records(&bytes);
        }
        1 => group(&mut bytes, is_sealed),
        _ => {
            if is_sealed {
                seal::segment(&mut bytes);
            }
            segment_header(&bytes);
        }
    }
}

fn records(bytes: &[u8]) {
    let mut rest = bytes;
    while let Ok((found, taken)) = record::decode(rest) {
        let (header, behind) = rest[..taken].split_at(RECORD_HEADER_LEN);
        let (payload, table) = behind.split_at(found.payload.len());
        assert!(found.payload == payload, "a payload follows its header");
        let expected = match table.is_empty() {
            true => (record::encode_header(found.kind, payload), Vec::new()),
            false => record::encode_in_parts(found.kind, payload),
        };
        assert_eq!((header, table), (&expected.0[..], &expected.1[..]), "no round trip");
        assert!(table.is_empty() || payload.len() > PART_LEN, "a short payload is in one part");
        rest = &rest[taken..];
    }
}

/// Decodes a log ID followed by a group, at the position that the group's header states.
fn group(bytes: &mut [u8], is_sealed: bool) {
    let Some((log_id, bytes)) = bytes.split_first_chunk_mut::<8>() else { return };
    let log_id = u64::from_le_bytes(*log_id);
    if is_sealed {
        seal::group(bytes, log_id);
    }
    let [sequence, offset] = [8, 16].map(|at| seal::word_at(bytes, at));
    let Ok(header) = GroupHeader::decode(bytes, log_id, sequence, offset) else { return };
    let encoded = header.encode(log_id);
    assert_eq!(encoded, bytes[..GROUP_HEADER_LEN], "the group header does not round-trip");
    for (sequence, offset) in [(sequence ^ 1, offset), (sequence, offset ^ 4096)] {
        let elsewhere = GroupHeader::decode(bytes, log_id, sequence, offset);
        assert!(elsewhere.is_err(), "a group was accepted at the wrong position");
    }
    let body = &bytes[GROUP_HEADER_LEN..];
    let len = usize::try_from(header.body_len).unwrap_or(usize::MAX);
    if let Some(body) = body.get(..len)
        && header.check_body(body).is_ok()
    {
        records(body);
    }
    assert!(header.len_on_disk() >= header.body_len.into());
    assert!(header.end() >= header.first);
    assert!(header.check_sequence(header.first, header.chain).is_ok());
    assert!(header.check_sequence(Lsn(header.first.0 ^ 1), header.chain).is_err());
    assert!(header.check_sequence(header.first, header.chain ^ 1).is_err());
    let _ = header.chain_after();
}

fn segment_header(bytes: &[u8]) {
    let path = Path::new("0000000000000001.segment");
    let Ok(Some(header)) = SegmentHeader::decode(bytes, path) else { return };

    // Encode the header by hand, as in `wal/src/format/mod.rs`, up to its checksum at offset 60.
    let state: u16 = if header.in_use { 2 } else { 1 };
    let mut expected = b"SLSG".to_vec();
    expected.extend(1_u16.to_le_bytes());
    expected.extend(state.to_le_bytes());
    let words = [header.log_id, header.sequence, header.first.0, header.chain];
    for word in &words {
        expected.extend(word.to_le_bytes());
    }
    expected.extend(header.len.to_le_bytes());
    expected.extend(header.trimmed.0.to_le_bytes());
    let back = if header.previous == 0 { 0 } else { header.sequence - header.previous };
    expected.extend(u32::try_from(back).expect("the field has four bytes").to_le_bytes());
    assert_eq!(bytes[..60], expected, "the segment header does not round-trip");
}
