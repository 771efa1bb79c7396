//! Compares the destination with a snapshot or with a running source.
//!
//! Both sides serialize a key with `DUMP`. Their encodings and the order of unordered elements
//! differ, so the payloads are decoded and compared by a digest of their elements. A value that
//! exceeds the limit of `DUMP` is read in [pieces](super::pieces) instead.

use std::fmt;
use std::hash::{DefaultHasher, Hash, Hasher};

use serde::Serialize;
use strandline_cli_common::error::{Error, Result};
use strandline_cli_common::temp_dir;
use strandline_client::Reply;
use strandline_redis::executor::postponed::original;
use strandline_redis::rdb::{Element, Record, Value};

use super::destination::{Destination, quote, successful};
use super::{Options, Snapshot, now_ms, pieces, refused};

/// Keys are compared in batches of at most this many keys or bytes.
pub(super) const BATCH_KEYS: usize = 500;
pub(super) const BATCH_LEN: usize = 4 << 20;
/// A larger value of a snapshot is compared through a file.
const VALUE_LEN_MAX: usize = 16 << 20;
/// A value with more elements than this counts as large.
const LARGE_LEN: u64 = 1000;
const EXAMPLES_MAX: usize = 10;
/// A key that expires within this time may be gone on one side, because the clocks differ.
pub(super) const CLOCK_SKEW_MS: i64 = 2000;
/// The replies of `PEXPIRETIME` and `PTTL` for a key without an expiry time and for a missing key.
const PERSISTENT: i64 = -1;
const ABSENT: i64 = -2;

#[derive(Debug, Default, Serialize)]
pub(super) struct Comparison {
    compared: u64,
    different: u64,
    examples: Vec<String>,
}

impl fmt::Display for Comparison {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Comparison { compared, different, examples } = self;
        match different {
            0 if *compared == 0 => {
                write!(out, "nothing was compared: the source has no lasting keys")?;
            }
            0 => write!(out, "compared {compared} keys with the source: all are equal")?,
            _ => write!(out, "compared {compared} keys with the source: {different} differ")?,
        }
        for example in examples {
            write!(out, "\n  {example}")?;
        }
        if *different > 0 {
            write!(out, "\ndid a client write to either server? If so, stop it and import again")?;
        }
        Ok(())
    }
}

/// The hashes of the elements of a value.
#[derive(Default)]
struct Digest {
    /// The sum for the elements that do not expire by themselves.
    sum: u64,
    /// The time and the hash of each expiring hash field.
    expiring: Vec<(u64, u64)>,
    /// The number of elements so far.
    position: u64,
    /// The names of the last consumer group and of its last consumer.
    group: Vec<u8>,
    consumer: Vec<u8>,
    is_stream: bool,
}

impl Digest {
    /// Interprets the reply of `server` to `DUMP key`. Returns `None` if the key does not exist.
    fn of(server: &mut Destination, key: &[u8], reply: &Reply) -> Result<Option<Digest>> {
        match reply {
            // The value is too large for one reply. Any other cause shows when its pieces are read.
            Reply::Error(text) if text.starts_with("ERR ") => Self::of_pieces(server, key),
            reply => digest_of(reply),
        }
    }

    /// Reads a value without `DUMP`.
    fn of_pieces(server: &mut Destination, key: &[u8]) -> Result<Option<Digest>> {
        let mut digest = Digest::default();
        let exists = pieces::read(server, key, &mut |element| digest.add(element))?;
        Ok(exists.then_some(digest))
    }

    /// Reads a large value through a temporary file.
    fn download(server: &mut Destination, key: &[u8]) -> Result<Option<Digest>> {
        let dir = temp_dir(None, "compare")?;
        let path = dir.path().join("payload");
        let mut file = std::fs::File::create(&path).map_err(Error::path("create", &path))?;
        match server.dump_to(key, &mut file) {
            Ok(None) => digest_of_payload(&Snapshot::open(&path, "a value")?.bytes).map(Some),
            // The value is over the limit of `DUMP`, or the key has moved to another node.
            Ok(Some(_)) | Err(Error::Connection { .. }) => Self::of_pieces(server, key),
            Err(error) => Err(error),
        }
    }

    /// Adds the hash of an element, so that the order matters only in a list and among the pieces
    /// of a string. The times and counters of consumers are left out, because Redis does not
    /// replicate all of them exactly.
    fn add(&mut self, element: Element<'_>) {
        let mut hasher = DefaultHasher::new();
        let out = &mut hasher;
        std::mem::discriminant(&element).hash(out);
        match element {
            // Only Redis caches the count in the header of a HyperLogLog.
            Element::String(bytes)
                if self.position == 0 && bytes.len() >= 16 && bytes.starts_with(b"HYLL") =>
            {
                (&bytes[..8], &bytes[16..]).hash(out);
            }
            Element::SetMember(bytes) => bytes.hash(out),
            Element::String(bytes) | Element::ListElement(bytes) => {
                (self.position, bytes).hash(out)
            }
            Element::HashField(field, value, None) => (field, value).hash(out),
            Element::HashField(field, value, Some(time)) => {
                (field, value, time).hash(out);
                self.expiring.push((time, hasher.finish()));
                return;
            }
            // Adding zero turns -0 into 0.
            Element::SortedSetMember(name, score) => (name, (score + 0.0).to_bits()).hash(out),
            Element::StreamEntry(id, strings) => (id.ms, id.seq, strings).hash(out),
            Element::StreamState { last_id: id, .. } => {
                self.is_stream = true;
                (id.ms, id.seq).hash(out);
            }
            Element::Group { name, last_delivered: id, .. } => {
                self.group = name.to_vec();
                (name, id.ms, id.seq).hash(out);
            }
            Element::Consumer { name, .. } => {
                self.consumer = name.to_vec();
                return;
            }
            Element::Pending { id, .. } => (&self.group, &self.consumer, id.ms, id.seq).hash(out),
        }

        self.sum = self.sum.wrapping_add(hasher.finish());
        self.position += 1;
    }

    /// Returns the sum for the elements that neither server can have expired at `now_ms`. It is 0
    /// if there are none.
    fn at(&self, now_ms: i64) -> u64 {
        let lasting = self
            .expiring
            .iter()
            .filter(|(expire_ms, _)| expire_ms.cast_signed() > now_ms + CLOCK_SKEW_MS);
        lasting.fold(self.sum, |sum, (_, hash)| sum.wrapping_add(*hash))
    }
}

/// A key as the source has it.
struct Expected {
    value: Digest,
    expire_ms: i64,
    /// The uncertainty of `expire_ms`.
    tolerance_ms: u64,
    /// Whether the value is too large to be held in memory.
    is_large: bool,
}

/// The result of comparing one key.
pub(super) struct Verdict {
    pub(super) key: Vec<u8>,
    pub(super) difference: Option<&'static str>,
    /// Whether the key has so many elements that reading it is expensive.
    pub(super) is_large: bool,
}

fn is_expiring(expire_ms: i64) -> bool {
    expire_ms != PERSISTENT && expire_ms <= now_ms() + CLOCK_SKEW_MS
}

impl Comparison {
    /// Returns whether no key differs.
    pub(super) fn has_passed(&self) -> bool {
        self.different == 0
    }

    pub(super) fn add(&mut self, verdicts: Vec<Verdict>) {
        for Verdict { key, difference, .. } in verdicts {
            self.compared += 1;
            let Some(reason) = difference else { continue };
            self.different += 1;
            if self.examples.len() < EXAMPLES_MAX {
                self.examples.push(format!("{} {reason}", quote(&key)));
            }
        }
    }

    pub(super) fn set_compared(&mut self, count: u64) {
        self.compared = count;
    }
}

/// Compares a batch of keys in the selected database, and empties it.
fn check(
    args: &Options,
    batch: &mut Vec<(Vec<u8>, Expected)>,
    destination: &mut Destination,
) -> Result<Vec<Verdict>> {
    let keys: Vec<_> =
        batch.iter().map(|(key, expected)| (key.clone(), expected.is_large)).collect();
    let found = read_copies(&keys, destination)?;
    let now_ms = now_ms();

    let mut verdicts = Vec::new();
    for ((key, expected), (time, value)) in batch.drain(..).zip(found) {
        let has_no_lasting_fields = expected.value.at(now_ms) == 0;
        let time = original(time).filter(|_| args.postpones).unwrap_or(time);
        let difference = match value {
            None if is_expiring(expected.expire_ms) || has_no_lasting_fields => continue,
            None => Some("is missing"),
            Some(value) if value.at(now_ms) != expected.value.at(now_ms) => {
                Some("has another value")
            }
            _ if time.abs_diff(expected.expire_ms) > expected.tolerance_ms => {
                Some("has another expiry time")
            }
            _ => None,
        };
        verdicts.push(Verdict { key, difference, is_large: expected.value.position > LARGE_LEN });
    }
    Ok(verdicts)
}

/// Returns the expiry time and the digest of each key. Its flag says whether the value is too large
/// to be held in memory.
fn read_copies(
    keys: &[(Vec<u8>, bool)],
    destination: &mut Destination,
) -> Result<Vec<(i64, Option<Digest>)>> {
    let names: Vec<_> = keys.iter().map(|(key, _)| key.clone()).collect();
    let times = read_integers(destination, b"PEXPIRETIME", &names)?;
    let small = keys.iter().filter(|(_, is_large)| !is_large);
    let small: Vec<_> = small.map(|(key, _)| key.clone()).collect();
    let mut replies = destination.read(b"DUMP", &small)?.into_iter();

    let mut found = Vec::new();
    for ((key, is_large), time) in keys.iter().zip(times) {
        let value = if *is_large {
            Digest::download(destination, key)?
        } else {
            Digest::of(destination, key, &replies.next().expect("each key has a reply"))?
        };
        found.push((time, value));
    }
    Ok(found)
}

/// For each record whose value the selected database already has, returns its expiry time there.
pub(super) fn find_copies(
    records: &[Record<'_>],
    destination: &mut Destination,
) -> Result<Vec<Option<Option<i64>>>> {
    destination.flush()?;
    let keys: Vec<_> =
        records.iter().map(|record| (record.key.to_vec(), record.len > VALUE_LEN_MAX)).collect();
    let found = match read_copies(&keys, destination) {
        // With `--no-compare`, the user need not be allowed to read.
        Err(Error::Refused { .. } | Error::Value { .. }) => return Ok(vec![None; records.len()]),
        found => found?,
    };

    let mut times = Vec::new();
    for (record, (time, value)) in records.iter().zip(found) {
        // The digest of a stream leaves out its counters.
        let is_copied = match value.filter(|value| !value.is_stream && time != ABSENT) {
            Some(value) => value.at(0) == digest(record.value)?.at(0),
            None => false,
        };
        times.push(is_copied.then_some((time != PERSISTENT).then_some(time)));
    }
    Ok(times)
}

pub(super) fn with_snapshot(
    args: &Options,
    snapshots: &[Snapshot],
    destination: &mut Destination,
) -> Result<Comparison> {
    let mut comparison = Comparison::default();
    let mut batch = Vec::new();
    let mut len = 0;
    let mut database = 0;
    destination.select(database)?;
    let mut compare = |record: Record<'_>| {
        if record.database != database || batch.len() >= BATCH_KEYS || len >= BATCH_LEN {
            comparison.add(check(args, &mut batch, destination)?);
            database = record.database;
            len = 0;
            destination.select(database)?;
        }
        let expire_ms = record.expire_ms.map_or(PERSISTENT, |time| time.max(0));
        if record.unsupported.is_none() && record.elements > 0 && !is_expiring(expire_ms) {
            let value = digest(record.value)?;
            let is_large = record.len > VALUE_LEN_MAX;
            let expected = Expected { value, expire_ms, tolerance_ms: 0, is_large };
            batch.push((record.key.into_owned(), expected));
            len += record.len;
        }
        Ok(())
    };

    for snapshot in snapshots {
        snapshot.read("comparing", args, &mut compare)?;
    }
    comparison.add(check(args, &mut batch, destination)?);
    Ok(comparison)
}

/// Returns the expiry time of each key that has one, from its remaining time.
pub(super) fn expiry_times(source: &mut Destination, keys: &[Vec<u8>]) -> Result<Vec<Option<i64>>> {
    let time = |remaining_ms| (remaining_ms >= 0).then(|| now_ms().saturating_add(remaining_ms));
    Ok(read_integers(source, b"PTTL", keys)?.into_iter().map(time).collect())
}

/// Sends `name KEY` for each key, and returns the replies, which must be integers.
fn read_integers(server: &mut Destination, name: &[u8], keys: &[Vec<u8>]) -> Result<Vec<i64>> {
    server.read(name, keys)?.into_iter().map(integer).collect()
}

/// Returns those `keys` that a server lacks in its selected database.
pub(super) fn absent_keys(server: &mut Destination, keys: Vec<Vec<u8>>) -> Result<Vec<Vec<u8>>> {
    let counts = read_integers(server, b"EXISTS", &keys)?;
    Ok(keys.into_iter().zip(counts).filter(|(_, count)| *count == 0).map(|(key, _)| key).collect())
}

/// Compares keys with those of a running source. If that `is_old`, only their remaining time can be
/// read.
pub(super) fn with_source(
    args: &Options,
    (source, destination): (&mut Destination, &mut Destination),
    is_old: bool,
    database: u64,
    keys: &[Vec<u8>],
) -> Result<Vec<Verdict>> {
    source.select(database)?;
    destination.select(database)?;
    let started_ms = now_ms();
    let times = read_integers(source, if is_old { b"PTTL" } else { b"PEXPIRETIME" }, keys)?;
    let uncertainty_ms = (now_ms() - started_ms + CLOCK_SKEW_MS).unsigned_abs();

    let mut batch = Vec::new();
    let mut absent = Vec::new();
    for ((key, time), value) in keys.iter().zip(times).zip(source.read(b"DUMP", keys)?) {
        let Some(value) = Digest::of(source, key, &value)?.filter(|_| time != ABSENT) else {
            absent.extend((!args.merge).then(|| (key.clone(), false)));
            continue;
        };
        let (expire_ms, tolerance_ms) =
            if is_old && time >= 0 { (started_ms + time, uncertainty_ms) } else { (time, 0) };
        batch.push((key.clone(), Expected { value, expire_ms, tolerance_ms, is_large: false }));
    }

    let mut verdicts = check(args, &mut batch, destination)?;
    let found = read_copies(&absent, destination)?;
    for ((key, _), (time, value)) in absent.into_iter().zip(found) {
        if !is_expiring(time) && value.is_some_and(|value| value.at(now_ms()) != 0) {
            verdicts.push(Verdict {
                key,
                difference: Some("is not in the source"),
                is_large: false,
            });
        }
    }
    Ok(verdicts)
}

fn integer(reply: Reply) -> Result<i64> {
    match reply {
        Reply::Integer(number) => Ok(number),
        reply => Err(refused(format!("cannot compare a key: the server replied {reply:?}"))),
    }
}

/// Returns the digest of a reply to `DUMP`, or `None` if the key does not exist.
fn digest_of(reply: &Reply) -> Result<Option<Digest>> {
    let Some(payload) = reply.bytes() else {
        return successful("DUMP", reply.clone()).map(|_| None);
    };
    digest_of_payload(payload).map(Some)
}

fn digest_of_payload(payload: &[u8]) -> Result<Digest> {
    let value = Value::from_payload(payload);
    digest(value.ok_or_else(|| refused("a reply to DUMP has an unknown format".into()))?)
}

fn digest(value: Value<'_>) -> Result<Digest> {
    let mut digest = Digest::default();
    super::keys::decode(&value, |element| {
        match element {
            Element::String(bytes) if !bytes.is_empty() => {
                for piece in bytes.chunks(pieces::PIECE_LEN) {
                    digest.add(Element::String(piece));
                }
            }
            element => digest.add(element),
        }
        Ok(())
    })?;
    Ok(digest)
}

#[cfg(test)]
mod tests {
    use strandline_server::config::{Config, Origin};
    use strandline_server::runtime::start::start;

    use super::*;
    use crate::import::Endpoint;
    use strandline_client::access::Certificates;

    #[test]
    fn a_comparison_calls_only_the_keys_equal_that_it_has_read() {
        for (compared, are_equal) in [(0, false), (1, true)] {
            let comparison = Comparison { compared, ..Comparison::default() };
            assert_eq!(comparison.to_string().contains("all are equal"), are_equal);
        }
    }

    #[test]
    fn a_value_that_is_read_in_pieces_has_the_digest_of_its_dump() {
        let dir = tempfile::tempdir().unwrap();
        let mut config = Config::default();
        for (name, value) in [("port", "0"), ("dir", dir.path().to_str().unwrap())] {
            config.set(name, value, Origin::Command).unwrap();
        }
        let running = start(config).unwrap();
        let url = format!("redis://{}", running.addresses()[0]);
        let endpoint = Endpoint::parse(&url, &Certificates::default(), None).unwrap().unwrap();
        let mut server = Destination::connect(&endpoint).unwrap();

        // Each line is sent for 20 values of N.
        let long = "x".repeat(100);
        let mut digests = std::collections::BTreeSet::new();
        for (key, line) in [
            ("string", "setrange string 10N000 X"),
            ("list", "rpush list NX"),
            ("set", "sadd set NX"),
            ("sorted", "zadd sorted -0.N NX inf N"),
            ("hash", "hset hash NX N"),
            ("hash", "hsetex hash pxat 41024448000N fields 1 N v"),
            ("stream", "xadd stream 1-N field N"),
            ("stream", "xgroup create stream groupN 0"),
            ("stream", "xreadgroup group group10 reader streams stream >"),
            ("stream", "xreadgroup group group11 readerN count 1 streams stream >"),
        ] {
            for number in 10..30 {
                let line = line.replace('N', &number.to_string()).replace('X', &long);
                server.write(line.split(' ').map(Vec::from).collect(), 0).unwrap();
            }

            let key = key.as_bytes();
            let dump = server.read(b"DUMP", &[key.to_vec()]).unwrap().remove(0);
            let whole = digest_of(&dump).unwrap().unwrap().at(0);
            assert_eq!(
                Digest::of_pieces(&mut server, key).unwrap().unwrap().at(0),
                whole,
                "{line}"
            );
            assert!(digests.insert(whole), "{line}");
        }

        assert!(Digest::of_pieces(&mut server, b"absent").unwrap().is_none());
        running.finish().unwrap();
    }
}
