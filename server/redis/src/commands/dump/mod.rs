//! `DUMP` and `RESTORE`, with the payloads of Redis 7.0.
//!
//! ```text
//! +----------+-------+-----------------+------------+
//! | type (1) | value | RDB version (2) | CRC-64 (8) |
//! +----------+-------+-----------------+------------+
//! ```
//!
//! `DUMP` writes the plain, uncompressed encoding of each type. Only a hash with expiring fields
//! needs Redis 7.4. `RESTORE` reads all encodings that [`crate::rdb`] knows.
//! It never trusts a length in the payload, and it writes elements as it decodes them,
//! so the budget of the log entry bounds its work and an error rolls everything back.

mod stream;

use std::ops::ControlFlow;

use super::{Command, numbers};
use crate::encoding::head::{Head, Kind, PAYLOAD_LEN_MAX};
use crate::error::{CommandError, Failure, Result};
use crate::rdb::input::{Input, push_len, push_string};
use crate::rdb::value::{self, HASH, LIST, SET, SORTED_SET, STREAM_2, STRING};
use crate::rdb::{self, Element, Family, require};
use crate::resp::{Args, Reply};
use crate::state::apply::Apply;
use crate::state::budget::{Budget, Store};
use crate::state::events::EventClass;
use crate::state::reader::Reader;
use crate::types::{
    ByteString, Collection, Dictionary, End, Hash, List, SortedSet, Stream, Unmetered,
};

pub(crate) const COMMANDS: &[Command] = commands! {
    "dump" 2 READ ONE "generic" Read(dump);
    "restore" -4 WRITE ONE "generic" write(restore);
};

/// The version of the payloads that are written, which is that of Redis 7.0.
const VERSION: u16 = 10;

/// An encoder hands over its bytes when it has about this many.
const PIECE_LEN: usize = 1 << 20;

/// Takes the bytes that have been encoded so far, or leaves them in place.
pub(crate) type Spill<'a, E> = &'a mut dyn FnMut(&mut Vec<u8>) -> Result<(), E>;

/// `DUMP key`
fn dump(reader: &mut Reader<'_>, args: Args<'_>, reply: &mut Reply<'_>) -> Result {
    let Some(head) = reader.find(args.at(1))? else {
        reply.null();
        return Ok(());
    };

    let keep: Spill<'_, Failure> = &mut |_| Ok(());
    let (bytes, version) = match head.kind() {
        Kind::Hash => {
            let hash = Hash::read(reader, args.at(1), Some(&head))?;
            encode_hash(reader, &hash, keep)?
        }
        // This refuses a string that is longer than a reply may be.
        Kind::String | Kind::ChunkedString => {
            let mut out = vec![STRING];
            push_string(&mut out, &ByteString::load(reader, Some(&head))?.unwrap_or_default());
            (out, VERSION)
        }
        _ => (encode(reader, &head, keep)?, VERSION),
    };
    reply.bulk(&rdb::seal(bytes, version));
    Ok(())
}

/// Returns whether nothing is left of a value at `now_ms`.
pub(crate) fn has_expired(
    view: &dyn strandline_engine::Read,
    head: &Head,
    now_ms: u64,
) -> Result<bool> {
    if head.is_expired(now_ms) || !head.has_expired_fields(now_ms) {
        return Ok(head.is_expired(now_ms));
    }

    // After the clock was set back, fields can have expired before their time.
    let rows = Collection::open(Some(head), Kind::Hash)?;
    Ok(Hash::open(&Unmetered(&Standalone::new(view)), rows, now_ms)?.is_empty())
}

/// Encodes the type byte and a value of any size, which must not have expired. `spill` is called
/// whenever a piece is full. Returns the last piece, and the version of the payload.
pub(crate) fn export<E: From<Failure>>(
    view: &dyn strandline_engine::Read,
    head: &Head,
    now_ms: u64,
    spill: Spill<'_, E>,
) -> Result<(Vec<u8>, u16), E> {
    let store = Unmetered(&Standalone::new(view));
    let spill: Spill<'_, E> = &mut |out| if out.len() < PIECE_LEN { Ok(()) } else { spill(out) };
    if head.kind() != Kind::Hash {
        return Ok((encode(&store, head, spill)?, VERSION));
    }

    let hash = Hash::open(&store, Collection::open(Some(head), Kind::Hash)?, now_ms)?;
    encode_hash(&store, &hash, spill)
}

/// A view that belongs to no command.
pub(crate) struct Standalone<'a>(&'a dyn strandline_engine::Read, Budget);

impl<'a> Standalone<'a> {
    pub(crate) fn new(view: &'a dyn strandline_engine::Read) -> Self {
        Self(view, Budget::default())
    }
}

impl Store for Standalone<'_> {
    fn view(&self) -> &dyn strandline_engine::Read {
        self.0
    }

    fn budget(&self) -> &Budget {
        &self.1
    }
}

fn encode_hash<E: From<Failure>>(
    store: &dyn Store,
    hash: &Hash,
    spill: Spill<'_, E>,
) -> Result<(Vec<u8>, u16), E> {
    if let Some(earliest_ms) = hash.first_expiry_ms() {
        let mut encoder = rdb::hash::Encoder::new(Family::Redis, hash.len(), earliest_ms);
        for item in hash.iter(store) {
            let item = item?;
            encoder.push(item.name(), item.value(), hash.expire_ms(store, item.name())?);
            spill(encoder.bytes())?;
        }
        return Ok(encoder.into_parts());
    }

    let mut out = vec![HASH];
    push_len(&mut out, hash.len());
    for item in hash.iter(store) {
        let item = item?;
        push_string(&mut out, item.name());
        push_string(&mut out, item.value());
        spill(&mut out)?;
    }
    Ok((out, VERSION))
}

/// Encodes the type byte and the value, and returns the bytes that `spill` has not taken.
fn encode<E: From<Failure>>(
    store: &dyn Store,
    head: &Head,
    spill: Spill<'_, E>,
) -> Result<Vec<u8>, E> {
    let mut out = Vec::new();
    let mut begin = |type_byte| -> Result<Collection> {
        let rows = Collection::open(Some(head), head.kind())?;
        out.push(type_byte);
        push_len(&mut out, rows.len);
        Ok(rows)
    };

    match head.kind() {
        Kind::String | Kind::ChunkedString => {
            encode_string(store, &ByteString::open(Some(head))?, &mut out, spill)?;
        }
        Kind::List => {
            for element in List::open(begin(LIST)?)?.iter(store, End::Left) {
                push_string(&mut out, &element?.1);
                spill(&mut out)?;
            }
        }
        Kind::Set => {
            for item in Dictionary::from(begin(SET)?).iter(store) {
                push_string(&mut out, item?.name());
                spill(&mut out)?;
            }
        }
        Kind::Hash => unreachable!("the version of a hash's payload depends on its fields"),
        Kind::SortedSet => {
            for member in SortedSet::from(begin(SORTED_SET)?).iter(store) {
                let member = member?;
                push_string(&mut out, &member.name);
                out.extend(member.score.to_le_bytes());
                spill(&mut out)?;
            }
        }
        Kind::Stream => {
            out.push(STREAM_2);
            let rows = Collection::open(Some(head), Kind::Stream)?;
            stream::encode(store, &Stream::open(rows)?, &mut out, spill)?;
        }
    }
    Ok(out)
}

fn encode_string<E: From<Failure>>(
    store: &dyn Store,
    string: &ByteString<'_>,
    out: &mut Vec<u8>,
    spill: Spill<'_, E>,
) -> Result<(), E> {
    out.push(STRING);
    push_len(out, string.len() as u64);

    for first in (0..string.len()).step_by(PIECE_LEN) {
        let start = out.len();
        let end = string.len().min(first + PIECE_LEN);
        out.resize(start + end - first, 0);
        string.visit(store, first..end, |at, part| {
            out[start + at - first..][..part.len()].copy_from_slice(part);
            ControlFlow::Continue(())
        })?;
        spill(out)?;
    }
    Ok(())
}

/// Parses the options of `RESTORE`, and returns `REPLACE` and `ABSTTL`. `IDLETIME` and `FREQ` only
/// guide eviction, and keys are never evicted.
fn parse_options(args: Args<'_>) -> Result<(bool, bool), CommandError> {
    let mut replaces = false;
    let mut is_absolute = false;
    let mut hint = None;
    let mut at = 4;
    while at < args.len() {
        if args.is(at, "replace") {
            replaces = true;
        } else if args.is(at, "absttl") {
            is_absolute = true;
        } else {
            let name = ["idletime", "freq"].into_iter().find(|name| args.is(at, name));
            let name = name.filter(|name| *hint.get_or_insert(*name) == *name);
            at += 1;
            let (name, value) = name.zip(args.get(at)).ok_or(CommandError::Syntax)?;
            match (name, numbers::integer(value)?) {
                ("idletime", 0..) | ("freq", 0..=255) => Ok(()),
                ("idletime", _) => Err("ERR Invalid IDLETIME value, must be >= 0"),
                _ => Err("ERR Invalid FREQ value, must be >= 0 and <= 255"),
            }
            .map_err(CommandError::other)?;
        }
        at += 1;
    }
    Ok((replaces, is_absolute))
}

/// `RESTORE key ttl payload [REPLACE] [ABSTTL] [IDLETIME seconds] [FREQ frequency]`
fn restore(apply: &mut Apply<'_, '_>, args: Args<'_>, reply: &mut Reply<'_>) -> Result {
    let (replaces, is_absolute) = parse_options(args)?;
    let key = apply.find(args.at(1))?;
    if key.live().is_some() && !replaces {
        return Err(CommandError::other("BUSYKEY Target key name already exists.").into());
    }

    let mut expire_ms = match numbers::integer(args.at(2))? {
        ..0 => return Err(CommandError::other("ERR Invalid TTL value, must be >= 0").into()),
        0 => None,
        time if is_absolute => Some(time.unsigned_abs()),
        ttl => {
            let time = ttl.checked_add_unsigned(apply.time_ms);
            Some(time.ok_or(CommandError::InvalidExpire("restore"))?.unsigned_abs())
        }
    };

    let damaged = CommandError::other("ERR DUMP payload version or checksum are wrong");
    let mut input = Input::for_entry(rdb::unseal(args.at(3)).ok_or(damaged)?);
    match input.array()? {
        [STRING] => match input.string()? {
            bytes if bytes.len() <= PAYLOAD_LEN_MAX => apply.put(&key, &bytes, expire_ms)?,
            // A compressed payload can hold more than fits into a head.
            bytes => {
                let mut string = ByteString::default();
                string.write(apply, 0, &bytes)?;
                string.save(apply, &key, expire_ms)?;
            }
        },
        [type_byte] => {
            let rows = restore_collection(apply, type_byte, &mut input)?;
            if rows.len == 0 && rows.kind() == Kind::Hash {
                // All fields have expired, and so has the key.
                expire_ms = Some(apply.time_ms);
            }
            apply.put_collection(&key, &rows, expire_ms)?;
        }
    }
    require(input.is_empty())?;

    if expire_ms.is_none_or(|expire_ms| expire_ms > apply.time_ms) {
        apply.notify(EventClass::Generic, "restore", &key);
    } else if key.live().is_some() {
        apply.notify(EventClass::Generic, "del", &key);
    }
    reply.ok();
    Ok(())
}

fn restore_collection(
    apply: &mut Apply<'_, '_>,
    type_byte: u8,
    input: &mut Input<'_>,
) -> Result<Collection> {
    let kind = value::kind_of(type_byte)?;
    if kind == Kind::Stream {
        return stream::restore(apply, type_byte, input);
    }
    if kind == Kind::Hash {
        return restore_hash(apply, type_byte, input);
    }

    // Only the one that matches `kind` gets any elements.
    let mut list = List::default();
    let mut sorted_set = SortedSet::default();
    let mut dictionary = Dictionary::from(Collection::new(kind));
    value::decode(type_byte, input, &mut |element| -> Result {
        let is_new = match element {
            Element::ListElement(element) => {
                list.push(apply, End::Right, element).map(|()| true)?
            }
            Element::SetMember(member) => dictionary.insert(apply, member, &[])?,
            Element::SortedSetMember(name, score) => {
                sorted_set.insert(apply, name, score)?.is_none()
            }
            _ => unreachable!("strings, hashes and streams are restored elsewhere"),
        };
        Ok(require(is_new)?)
    })?;
    let rows = match kind {
        Kind::List => list.finish(apply)?,
        Kind::SortedSet => sorted_set.finish(apply)?,
        _ => dictionary.rows,
    };
    require(rows.len > 0)?;
    Ok(rows)
}

/// Builds a hash without the fields that have expired.
fn restore_hash(
    apply: &mut Apply<'_, '_>,
    type_byte: u8,
    input: &mut Input<'_>,
) -> Result<Collection> {
    let mut hash = Hash::open(apply, Collection::new(Kind::Hash), apply.time_ms)?;
    let mut has_fields = false;
    value::decode(type_byte, input, &mut |element| -> Result {
        let Element::HashField(field, value, expire_ms) = element else {
            unreachable!("a hash has only fields")
        };
        has_fields = true;
        if expire_ms.is_some_and(|expire_ms| expire_ms <= apply.time_ms) {
            return Ok(());
        }
        require(hash.insert(apply, field, value)?)?;
        expire_ms.map_or(Ok(()), |expire_ms| hash.expire(apply, field, expire_ms))
    })?;
    require(has_fields)?;
    hash.finish(apply)
}
