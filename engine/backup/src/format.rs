//! The names and encodings of the objects in an archive. See `docs/format/backup.md`.
//!
//! ```text
//! backups/<time>-<index>.json           a manifest
//! chunks/<hash>                         up to 8 MiB of a table, a value file or a list of keys
//! log/<timeline>-<first>-<last>-<len>   a segment of consecutive log entries
//! heads/<timeline>.json                 the tip of a timeline
//! epochs/<timeline>.json                the positions of a timeline's entries
//! details/<time>.json                   the details of the source, when they have changed
//! orphans/list.json                     the objects that pruning has found without a manifest
//! leases/<holder>-<expiry>-<id>         an operation in progress; empty
//! ```
//!
//! A *manifest* describes one backup, and is not the engine's manifest. It names a *base*, which is
//! a checkpoint of the tables, and a *timeline*, which is an unbroken sequence of archived entries
//! from one history. An *era* is a period in which the store's clock has not gone back.

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};
use strandline_engine::{EntryHeader, EntryKind};

use crate::Error;

pub(crate) const BACKUPS: &str = "backups";
pub(crate) const CHUNKS: &str = "chunks";
pub(crate) const LOG: &str = "log";
/// The directory of the timelines' tips. Its name is part of the format.
pub(crate) const TIPS: &str = "heads";
pub(crate) const EPOCHS: &str = "epochs";
pub(crate) const DETAILS: &str = "details";
pub(crate) const ORPHANS: &str = "orphans";
pub(crate) const LEASES: &str = "leases";

const SEGMENT_VERSION: u32 = 1;

/// Files are cut into chunks of this many bytes, which bounds memory and the cost of a retry.
pub(crate) const CHUNK_LEN: u64 = 8 << 20;

/// A segment ends once it has this many bytes.
pub(crate) const SEGMENT_LEN: usize = 16 << 20;

/// The first bytes of a manifest, a tip or details.
pub(crate) const JSON_START: &[u8] = b"{\"sha256\":\"";

const SEGMENT_MAGIC: &[u8; 4] = b"SLBL";
const HASH_LEN: usize = 32;

/// The reason why an object cannot be decoded.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Invalid {
    Corrupt(String),
    Version(u32),
}

impl Invalid {
    /// Returns the error for the object at `url`.
    pub(crate) fn at(self, url: String) -> Error {
        match self {
            Invalid::Corrupt(reason) => Error::Corrupt { url, reason },
            Invalid::Version(version) => Error::Incompatible(format!(
                "{url} has format version {version}; use the version of Strandline that wrote it"
            )),
        }
    }
}

fn corrupt(reason: &str) -> Invalid {
    Invalid::Corrupt(reason.into())
}

pub(crate) fn checksum_mismatch() -> Invalid {
    corrupt("its SHA-256 checksum does not match")
}

pub(crate) fn other_history() -> Invalid {
    corrupt("it continues another history; two copies of a store have used this archive")
}

/// Returns the SHA-256 hash of `bytes` in hexadecimal.
pub(crate) fn hash(bytes: &[u8]) -> String {
    hex(&Sha256::digest(bytes))
}

pub(crate) fn hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}

/// Stands for the fingerprint of an entry that is unknown, for example because it was trimmed.
pub(crate) const NO_FINGERPRINT: u64 = 0;

/// Identifies a log entry by the first 8 bytes of its hash. It is never [`NO_FINGERPRINT`].
pub(crate) fn fingerprint(entry: &[u8]) -> u64 {
    let hash: [u8; HASH_LEN] = Sha256::digest(entry).into();
    hash.first_chunk().map_or(0, |bytes| u64::from_le_bytes(*bytes)).max(1)
}

/// A checkpoint of the tables.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Base {
    /// The last entry that the files include.
    pub(crate) index: u64,
    /// The number of bytes at the start of the saved machine state that belong to replication.
    pub(crate) replication_state_len: usize,
    pub(crate) files: Vec<File>,
}

impl Base {
    pub(crate) fn len(&self) -> u64 {
        self.files.iter().map(|file| file.len).sum()
    }

    pub(crate) fn chunks(&self) -> impl Iterator<Item = &String> {
        self.files.iter().flat_map(|file| &file.chunks)
    }
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct File {
    /// The name in the checkpoint. The name of a table identifies its contents.
    pub(crate) name: String,
    pub(crate) len: u64,
    /// The names of its chunks, in order.
    pub(crate) chunks: Vec<String>,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Manifest {
    /// The state machine that can replay the entries.
    pub(crate) program: String,
    /// Facts that the program needs for a restore.
    pub(crate) details: serde_json::Value,
    pub(crate) timeline: String,
    /// The [era](crate::clock) of `time_ms`.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub(crate) era: u64,
    pub(crate) time_ms: u64,
    /// The last entry that the backup includes.
    pub(crate) index: u64,
    /// The [position](crate::Source::epochs) of the state at `index`, if it is another number.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) position: Option<u64>,
    /// The [digest](crate::digest) of the data at `index`.
    pub(crate) digest: u64,
    pub(crate) base: Base,
    /// The checks from the base up to `index`. Version 1 has none, and its digest is that of all
    /// pairs, as `Engine::digest` computes it.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(crate) checks: Vec<Check>,
}

/// An index at which a restore compares some keys with those that were backed up.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Check {
    pub(crate) index: u64,
    /// The names of the chunks that list the keys, in order.
    pub(crate) keys: Vec<String>,
}

impl Manifest {
    /// Returns the names of all chunks that a restore of this backup reads.
    pub(crate) fn chunks(&self) -> impl Iterator<Item = &String> {
        self.base.chunks().chain(self.key_lists())
    }

    pub(crate) fn key_lists(&self) -> impl Iterator<Item = &String> {
        self.checks.iter().flat_map(|check| &check.keys)
    }

    pub(crate) fn id(&self) -> BackupId {
        BackupId { era: self.era, time_ms: self.time_ms, index: self.index }
    }

    pub(crate) fn name(&self) -> String {
        self.id().name()
    }
}

/// Identifies a backup. The backups of an archive are ordered by it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct BackupId {
    pub(crate) era: u64,
    pub(crate) time_ms: u64,
    pub(crate) index: u64,
}

impl BackupId {
    pub(crate) fn name(&self) -> String {
        format!("{:013}-{}", self.time_ms, self.index)
    }

    /// Returns the name of the backup's manifest in [`BACKUPS`].
    pub(crate) fn file(&self) -> String {
        format!("{}.json", self.name())
    }

    /// Returns the key of the backup's manifest.
    pub(crate) fn key(&self) -> String {
        format!("{BACKUPS}/{}", self.file())
    }
}

/// The end of a timeline.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Tip {
    /// The last archived entry.
    pub(crate) index: u64,
    /// The [`fingerprint`] of the entry at `index`, or [`NO_FINGERPRINT`].
    pub(crate) fingerprint: u64,
    /// The [era](crate::clock) of `time_ms`.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub(crate) era: u64,
    /// Every write that was acknowledged before this time is archived.
    pub(crate) time_ms: u64,
    /// The time of the last details that were archived with this timeline, or 0.
    pub(crate) details_ms: u64,
    /// The newest backup of this timeline. It is set only after its manifest has been written, so
    /// it tells a lost manifest from an interrupted backup.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) backup: Option<BackupId>,
    /// The election whose leader wrote the entry at `index`. A standalone store has none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) election: Option<Election>,
}

/// Identifies the election of a Raft leader. Unlike an entry, it is remembered after the log has
/// been trimmed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Election {
    /// The term.
    pub term: u64,
    /// The random number in the first entry of the term, or 0 if it is unknown. It tells the
    /// elections of two clusters apart that descend from one.
    pub mark: u64,
}

impl Election {
    /// Returns the election of an entry, given that of the entry before it.
    pub(crate) fn of(header: &EntryHeader, previous: Option<Election>) -> Option<Election> {
        if header.term == 0 || previous.is_some_and(|previous| previous.term == header.term) {
            return previous;
        }
        let is_first = previous.is_some() && header.kind == EntryKind::NOOP;
        Some(Election { term: header.term, mark: if is_first { header.seed } else { 0 } })
    }

    /// Returns whether the two are known to be different elections.
    pub(crate) fn differs_from(self, other: Election) -> bool {
        self.term != other.term || self.mark != 0 && other.mark != 0 && self.mark != other.mark
    }
}

fn is_zero(number: &u64) -> bool {
    *number == 0
}

pub(crate) fn tip_key(timeline: &str) -> String {
    format!("{TIPS}/{timeline}.json")
}

pub(crate) fn details_key(time_ms: u64) -> String {
    format!("{DETAILS}/{time_ms:013}.json")
}

/// Returns the time in the name of an object in [`DETAILS`].
pub(crate) fn details_time(name: &str) -> Option<u64> {
    name.strip_suffix(".json")?.parse().ok()
}

/// The content of an object in JSON.
pub(crate) trait Json: Serialize + DeserializeOwned {
    /// The version that is written. All earlier ones are read too, and only lack optional fields.
    const VERSION: u32;
}

impl Json for Manifest {
    const VERSION: u32 = 2;
}

impl Json for Tip {
    const VERSION: u32 = 2;
}

/// The details of a source.
impl Json for serde_json::Value {
    const VERSION: u32 = 1;
}

#[derive(Deserialize)]
struct Versioned {
    version: u32,
}

/// Encodes `content` as JSON that starts with a checksum of the rest of the text.
pub(crate) fn encode_json<T: Json>(content: &T) -> Vec<u8> {
    let content = serde_json::to_string(content).expect("the content has only string keys");
    let rest = format!("\",\"version\":{},\"content\":{content}}}\n", T::VERSION);
    format!("{{\"sha256\":\"{}{rest}", hash(rest.as_bytes())).into_bytes()
}

pub(crate) fn decode_json<T: Json>(bytes: &[u8]) -> Result<T, Invalid> {
    #[derive(Deserialize)]
    struct Envelope<T> {
        content: T,
    }
    // The checksum has 64 hexadecimal digits.
    let parts = bytes.strip_prefix(JSON_START).and_then(|rest| rest.split_at_checked(64));
    if parts.is_none_or(|(expected, rest)| hash(rest).as_bytes() != expected) {
        return Err(checksum_mismatch());
    }
    let malformed = |error: serde_json::Error| Invalid::Corrupt(error.to_string());
    let Versioned { version } = serde_json::from_slice(bytes).map_err(malformed)?;
    if !(1..=T::VERSION).contains(&version) {
        return Err(Invalid::Version(version));
    }
    Ok(serde_json::from_slice::<Envelope<T>>(bytes).map_err(malformed)?.content)
}

/// The name of a log segment.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct SegmentName {
    pub(crate) timeline: String,
    pub(crate) first: u64,
    pub(crate) last: u64,
    /// The length of the object in bytes, before any encryption.
    pub(crate) len: u64,
}

impl SegmentName {
    pub(crate) fn parse(name: &str) -> Option<Self> {
        let [timeline, first, last, len] = name.split('-').collect::<Vec<_>>()[..] else {
            return None;
        };
        let first = first.parse().ok()?;
        let last = last.parse().ok()?;
        let len = len.parse().ok()?;
        Some(Self { timeline: timeline.into(), first, last, len })
    }

    pub(crate) fn key(&self) -> String {
        let Self { timeline, first, last, len } = self;
        format!("{LOG}/{timeline}-{first:020}-{last:020}-{len}")
    }
}

/// Consecutive log entries.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Segment<'a> {
    pub(crate) first: u64,
    /// The [`fingerprint`] of the entry before `first`, or [`NO_FINGERPRINT`].
    pub(crate) previous: u64,
    /// All entries were committed before this time.
    pub(crate) time_ms: u64,
    pub(crate) entries: Vec<&'a [u8]>,
}

impl<'a> Segment<'a> {
    /// Returns the [`fingerprint`] of one of the entries or of the one before them, if it is known.
    pub(crate) fn fingerprint_at(&self, index: u64) -> Option<u64> {
        match index.checked_sub(self.first) {
            Some(at) => self.entries.get(usize::try_from(at).ok()?).map(|entry| fingerprint(entry)),
            None => (index + 1 == self.first && self.previous != NO_FINGERPRINT)
                .then_some(self.previous),
        }
    }

    /// Returns whether the segment has another entry at `index` than the one with this fingerprint.
    pub(crate) fn contradicts(&self, index: u64, fingerprint: u64) -> bool {
        fingerprint != NO_FINGERPRINT
            && self.fingerprint_at(index).is_some_and(|own| own != fingerprint)
    }

    pub(crate) fn encode(&self) -> Vec<u8> {
        let mut bytes = [*SEGMENT_MAGIC, SEGMENT_VERSION.to_le_bytes()].concat();
        for number in [self.first, self.previous, self.time_ms] {
            bytes.extend(number.to_le_bytes());
        }
        for entry in &self.entries {
            let len = u32::try_from(entry.len()).expect("the log bounds the length of an entry");
            bytes.extend(len.to_le_bytes());
            bytes.extend_from_slice(entry);
        }
        let checksum = Sha256::digest(&bytes);
        bytes.extend_from_slice(&checksum);
        bytes
    }

    pub(crate) fn decode(name: &SegmentName, bytes: &'a [u8]) -> Result<Self, Invalid> {
        let intact = bytes.split_last_chunk::<HASH_LEN>();
        let intact = intact.filter(|(body, checksum)| Sha256::digest(body)[..] == checksum[..]);
        let body = intact.ok_or_else(checksum_mismatch)?.0.strip_prefix(SEGMENT_MAGIC);
        let versioned = body.and_then(|body| body.split_first_chunk());
        let (version, body) = versioned.ok_or_else(|| corrupt("it is not a log segment"))?;
        if u32::from_le_bytes(*version) != SEGMENT_VERSION {
            return Err(Invalid::Version(u32::from_le_bytes(*version)));
        }
        let segment = Self::decode_body(body).ok_or_else(|| corrupt("an entry is truncated"))?;
        let end = segment.first.checked_add(segment.entries.len() as u64);
        if segment.first == name.first && end == name.last.checked_add(1) {
            Ok(segment)
        } else {
            Err(corrupt("it holds other entries than its name says"))
        }
    }

    fn decode_body(mut rest: &'a [u8]) -> Option<Self> {
        let mut number = || Some(u64::from_le_bytes(rest.split_off(..8)?.try_into().ok()?));
        let first = number()?;
        let previous = number()?;
        let time_ms = number()?;
        let mut entries = Vec::new();
        while !rest.is_empty() {
            let len = u32::from_le_bytes(rest.split_off(..4)?.try_into().ok()?);
            entries.push(rest.split_off(..usize::try_from(len).ok()?)?);
        }
        Some(Self { first, previous, time_ms, entries })
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;

    const TIP: Tip = Tip {
        index: 7,
        fingerprint: 9,
        era: 0,
        time_ms: 1000,
        details_ms: 900,
        backup: None,
        election: None,
    };

    fn segment() -> (SegmentName, Segment<'static>) {
        let name = SegmentName { timeline: "ab".into(), first: 6, last: 7, len: 0 };
        (name, Segment { first: 6, previous: 3, time_ms: 1000, entries: vec![b"six", b"seven"] })
    }

    /// Compares with a golden file, or writes it if `UPDATE_GOLDEN` is set.
    pub(crate) fn check_golden(name: &str, bytes: &[u8]) {
        let path = format!("{}/testdata/{name}", env!("CARGO_MANIFEST_DIR"));
        if std::env::var_os("UPDATE_GOLDEN").is_some() {
            std::fs::write(&path, bytes).unwrap();
        }
        assert_eq!(std::fs::read(path).unwrap(), bytes);
    }

    #[test]
    fn objects_match_their_golden_files() {
        let file = File { name: "manifest".into(), len: 1, chunks: vec![hash(b"x")] };
        let manifest = Manifest {
            program: "embedded".into(),
            details: serde_json::Value::Null,
            timeline: "ab".into(),
            era: 0,
            time_ms: 1000,
            index: 7,
            position: Some(2),
            digest: 5,
            base: Base { index: 5, replication_state_len: 0, files: vec![file] },
            checks: vec![Check { index: 7, keys: vec![hash(b"y")] }],
        };
        check_golden("v2/manifest.json", &encode_json(&manifest));
        let election = Some(Election { term: 4, mark: 11 });
        let confirming = Tip { backup: Some(manifest.id()), election, ..TIP };
        check_golden("v2/head.json", &encode_json(&confirming));
        check_golden("v1/segment", &segment().1.encode());
    }

    #[test]
    fn objects_of_version_1_are_read_and_those_of_a_later_version_are_refused() {
        let manifest: Manifest =
            decode_json(include_bytes!("../testdata/v1/manifest.json")).unwrap();
        assert_eq!((manifest.index, manifest.digest, manifest.checks.len()), (7, 5, 0));
        assert_eq!(decode_json(include_bytes!("../testdata/v1/head.json")), Ok(TIP));
        let confirming = decode_json(include_bytes!("../testdata/v1/head-with-backup.json"));
        assert_eq!(confirming, Ok(Tip { backup: Some(manifest.id()), ..TIP }));

        let as_details = decode_json::<serde_json::Value>(&encode_json(&TIP));
        assert_eq!(as_details, Err(Invalid::Version(2)));
    }

    #[test]
    fn every_flipped_bit_is_detected() {
        let (name, segment) = segment();
        let (json, log) = (encode_json(&TIP), segment.encode());
        assert_eq!(decode_json(&json), Ok(TIP));
        assert_eq!(Segment::decode(&name, &log), Ok(segment));
        let flipped = |bytes: &[u8], bit: usize| {
            let mut bytes = bytes.to_vec();
            bytes[bit / 8] ^= 1 << (bit % 8);
            bytes
        };
        assert!((0..json.len() * 8).all(|bit| decode_json::<Tip>(&flipped(&json, bit)).is_err()));
        assert!((0..log.len() * 8).all(|bit| Segment::decode(&name, &flipped(&log, bit)).is_err()));
    }
}
