//! Writes and reads the [`Record`]s that make up the data of a soak test.
//!
//! The bytes of a record are its version, followed by random bytes whose seed is that version. They
//! cannot be compressed, and a reader can check all of them without remembering any.

use std::time::Duration;

use super::Wire;
use strandline_client::Reply;
use strandline_disk::simulated::Random;

use super::client::{Answer, ask_words, unexpected};
use crate::history::{Outcome, Record, Value};
use crate::keys::{TAGS, key_name};

/// The length of a record that does not expire.
pub(crate) const RECORD_LEN: usize = 64 << 10;
/// The time after which a [`Record::Expiring`] expires.
pub(crate) const TIME_TO_LIVE: Duration = Duration::from_secs(10);
/// Strings have hash tags of their own, enough to spread them evenly over the groups.
const STRING_TAGS: u32 = 1024;
/// One in this many records is a part of a hash.
const FIELDS_SHARE: u32 = 16;

/// Returns the record with this number among those that do not expire.
pub(super) fn lasting(number: u32) -> Record {
    match number % FIELDS_SHARE {
        0 => Record::Fields(number / FIELDS_SHARE),
        _ => Record::Strings(number),
    }
}

/// Hashes and expiring keys share the hash tags of the other workloads, which slot moves aim at.
pub(super) fn tag_of(record: Record) -> u32 {
    match record {
        Record::Strings(number) => TAGS + number % STRING_TAGS,
        Record::Fields(number) | Record::Expiring(number) => number % TAGS,
    }
}

pub(super) fn store(to: &mut dyn Wire, record: Record, version: Value) -> Answer<()> {
    let names = names(record);
    let bytes = bytes(record, version);
    let hash = hash(record);
    let lifetime = TIME_TO_LIVE.as_millis().to_string();
    let (start, end): (&[&[u8]], &[&[u8]]) = match record {
        Record::Strings(_) => (&[b"MSET"], &[]),
        Record::Fields(_) => (&[b"HSET", hash.as_bytes()], &[]),
        Record::Expiring(_) => (&[b"SET"], &[b"PX", lifetime.as_bytes()]),
    };

    let parts = names.iter().zip(bytes.chunks(shape(record).1));
    let pairs: Vec<&[u8]> = parts.flat_map(|(name, part)| [name.as_bytes(), part]).collect();
    match ask_words(to, &[start, &pairs, end].concat())? {
        reply if reply.is_ok() || matches!(reply, Reply::Integer(_)) => Ok(()),
        reply => Err(unexpected(&reply)),
    }
}

/// Returns the version of a record, after checking that all of its bytes belong to that version.
pub(super) fn fetch(to: &mut dyn Wire, record: Record) -> Answer<Option<Value>> {
    let names = names(record);
    let hash = hash(record);
    let mut words: Vec<&[u8]> = match record {
        Record::Fields(_) => vec![b"HMGET", hash.as_bytes()],
        Record::Strings(_) | Record::Expiring(_) => vec![b"MGET"],
    };
    words.extend(names.iter().map(String::as_bytes));
    let reply = ask_words(to, &words)?;

    let parts = reply.items();
    if parts.len() == names.len() && parts.iter().all(|part| *part == Reply::Null) {
        return Ok(None);
    }
    let is_intact = |version: &Value| {
        let expected = bytes(record, *version);
        parts.iter().map(Reply::bytes).eq(expected.chunks(shape(record).1).map(Some))
    };
    let start = parts.first().and_then(Reply::bytes).and_then(<[u8]>::first_chunk);
    let version = start.map(|start| Value::from_le_bytes(*start)).filter(is_intact);
    version.map(Some).ok_or_else(|| Outcome::Unexpected("it is corrupt or incomplete".into()))
}

/// Returns the number of keys or fields of a record, and the length of each value.
fn shape(record: Record) -> (usize, usize) {
    match record {
        Record::Strings(_) => (8, RECORD_LEN / 8),
        Record::Fields(_) => (128, RECORD_LEN / 128),
        Record::Expiring(_) => (1, 4 << 10),
    }
}

fn names(record: Record) -> Vec<String> {
    let name = |part| match record {
        Record::Strings(number) => format!("{{{}}}:{number}:{part}", tag_of(record)),
        Record::Fields(number) => format!("{number}:{part}"),
        Record::Expiring(number) => key_name(number, "expiring"),
    };
    (0..shape(record).0).map(name).collect()
}

fn hash(record: Record) -> String {
    key_name(tag_of(record), "hash")
}

fn bytes(record: Record, version: Value) -> Vec<u8> {
    let (count, len) = shape(record);
    let mut bytes = vec![0; count * len];
    Random::new(version.into()).fill(&mut bytes);
    bytes[..size_of::<Value>()].copy_from_slice(&version.to_le_bytes());
    bytes
}
