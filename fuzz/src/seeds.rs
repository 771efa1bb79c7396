//! The initial corpus of each target: valid files and random operation sequences.
//!
//! The example `seed_corpus` writes these inputs to `fuzz/corpus/`. A target reads its first bytes
//! as choices, so each valid file follows a short prefix. The first byte selects the branch of the
//! target's `run`. A second byte, if there is one, is 1 if the target is to recompute the
//! checksums.

use strandline_disk::simulated::Random;
use strandline_engine::{Batch, EntryHeader, EntryKind, KeyspaceId};
use strandline_wal::Lsn;
use strandline_wal::frame::GroupHeader;
use strandline_wal::record::{Kind, encode_header, encode_in_parts};

/// Returns the initial inputs of a target.
///
/// # Panics
///
/// Panics if there is no such target.
pub(crate) fn seeds(target: &str) -> Vec<Vec<u8>> {
    match target {
        "record" => records(),
        "entry" => entries(),
        "segment" => segments(),
        "table" => tables(),
        "manifest" => manifests(),
        "log_model" | "store_model" => programs(24, 400),
        other => panic!("no target {other}"),
    }
}

/// Returns random inputs of increasing length, for targets that read an input as choices.
fn programs(count: usize, len: usize) -> Vec<Vec<u8>> {
    let program = |number: usize| {
        let seed = u64::try_from(number).expect("a small number");
        let mut input = vec![0; len * (number + 1) / count];
        Random::new(seed).fill(&mut input);
        input
    };
    (0..count).map(program).collect()
}

/// Returns `rest` with `choices` in front of it.
fn after(choices: &[u8], rest: &[u8]) -> Vec<u8> {
    [choices, rest].concat()
}

pub(crate) fn record(payload: &[u8]) -> Vec<u8> {
    after(&encode_header(Kind::ENTRY, payload), payload)
}

pub(crate) fn record_in_parts(payload: &[u8]) -> Vec<u8> {
    let (header, table) = encode_in_parts(Kind::ENTRY, payload);
    [&header, payload, &table].concat()
}

fn records() -> Vec<Vec<u8>> {
    let body = [record(b"first"), record(b""), record(&[7; 40])].concat();
    let header = GroupHeader {
        flags: 0,
        sequence: 1,
        offset: 4096,
        first: Lsn(1),
        count: 3,
        body_len: u32::try_from(body.len()).expect("a short body"),
        durable: Lsn(0),
        chain: 0,
        body_crc: crc32fast::hash(&body),
    };
    let log_id = 7_u64;
    let group = [&log_id.to_le_bytes()[..], &header.encode(log_id), &body].concat();

    // A segment header: the magic, version 1 and the state "in use", then the log's id, the
    // sequence number, the first LSN, the chain and the file's length. The rest is zero.
    let mut segment = b"SLSG\x01\0\x02\0".to_vec();
    for word in [log_id, 1, 1, 0, 65536, 0, 0] {
        segment.extend_from_slice(&word.to_le_bytes());
    }

    // The first group is in the second block. Its header has 64 bytes, with the body's length at
    // 36.
    let first_group = |file: Vec<u8>| {
        let len = u32::from_le_bytes(*file[4096 + 36..].first_chunk().expect("a whole segment"));
        let end = 4096 + 64 + usize::try_from(len).expect("a short body");
        after(&log_id.to_le_bytes(), &file[4096..end])
    };
    let large = first_group(crate::targets::segment::large_groups().first_segment());

    // The first byte selects records (0), a group (1) or a segment header (2).
    vec![
        after(&[0, 0], &body),
        after(&[0, 1], &body),
        after(&[1, 0], &group),
        after(&[1, 1], &group),
        after(&[2, 1], &segment),
        after(&[1, 0], &large),
        after(&[1, 1], &large),
        after(&[0, 1], &[record_in_parts(&[7; 70_000]), record(b"behind it")].concat()),
    ]
}

/// Returns valid segments and inputs that corrupt the valid logs.
fn segments() -> Vec<Vec<u8>> {
    let log = crate::targets::segment::short();
    let file = log.first_segment();
    let end = file.iter().rposition(|byte| *byte != 0).map_or(0, |at| at + 1);
    let mut inputs = vec![after(&[0, 0], &file[..end]), after(&[0, 1], &file[..end.min(4600)])];
    inputs.extend(programs(12, 60));
    let sealed = crate::targets::segment::truncated().first_segment();
    inputs.extend([after(&[0, 0], &sealed), after(&[0, 1], &sealed)]);
    let large = crate::targets::segment::large_groups().first_segment();
    let end = large.iter().rposition(|byte| *byte != 0).map_or(0, |at| at + 1);
    inputs.extend([after(&[0, 0], &large[..end]), after(&[0, 1], &large[..end])]);
    // Choice 5 selects the log with large groups.
    inputs.extend(programs(6, 60).into_iter().map(|program| after(&[5], &program)));
    inputs
}

/// Returns a valid table and inputs that build and corrupt one.
fn tables() -> Vec<Vec<u8>> {
    let file = crate::targets::manifest::sample(".table");
    let mut inputs = vec![after(&[1, 0], &file), after(&[1, 1], &file)];
    inputs.extend(programs(16, 700));
    inputs
}

/// Returns a valid manifest and inputs that corrupt a store.
fn manifests() -> Vec<Vec<u8>> {
    let file = crate::targets::manifest::sample("MANIFEST-");
    let mut inputs = vec![after(&[0, 0], &file), after(&[0, 1], &file)];
    inputs.extend(programs(12, 60));
    inputs
}

fn entries() -> Vec<Vec<u8>> {
    let mut batch = Batch::new();
    let keyspace = KeyspaceId::DEFAULT;
    batch.put(keyspace, b"key", b"value").expect("within the limits");
    batch.delete(keyspace, b"other").expect("within the limits");
    let command = b"\x01\0\0\0\x03\0\0\0\x03\0\0\0key\0\0\0\0\x05\0\0\0value";
    let set = after(&EntryHeader::of_kind(EntryKind::COMMAND).encode(), command);

    // A keyspace entry has a tag (1 creates, 2 drops), a keyspace number of four bytes and a name.
    let create = after(&EntryHeader::of_kind(EntryKind::KEYSPACE).encode(), b"\x01\0\0\0\0name");
    let drop = after(&EntryHeader::of_kind(EntryKind::KEYSPACE).encode(), b"\x02\x01\0\0\0");

    // An even first byte selects a bare batch, and an odd one a whole entry.
    vec![
        after(&[0], batch.encoded()),
        after(&[3], batch.as_entry()),
        after(&[3], &set),
        after(&[3], &create),
        after(&[3], &drop),
        after(&[3], &EntryHeader::of_kind(EntryKind::NOOP).encode()),
    ]
}
