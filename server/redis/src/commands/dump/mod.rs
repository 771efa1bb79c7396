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

use crate::commands::prelude::*;
use crate::encoding::head::PAYLOAD_LEN_MAX;
use crate::error::Failure;
use crate::rdb::input::{Input, push_len, push_string};
use crate::rdb::value::{self, HASH, LIST, SET, SORTED_SET, STREAM_2, STRING};
use crate::rdb::{self, Element, Family, require};
use crate::state::budget::Budget;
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
    let mut rest = args.rest(4);
    let mut hint = None;
    while !rest.is_empty() {
        if rest.take("replace") {
            replaces = true;
        } else if rest.take("absttl") {
            is_absolute = true;
        } else {
            // The two hints exclude each other.
            let name = *hint.get_or_insert(if rest.is(0, "freq") { "freq" } else { "idletime" });
            match (name, numbers::integer(rest.take_value(name).ok_or(Syntax)?)?) {
                ("idletime", 0..) | ("freq", 0..=255) => {}
                ("idletime", _) => return refuse("ERR Invalid IDLETIME value, must be >= 0"),
                _ => return refuse("ERR Invalid FREQ value, must be >= 0 and <= 255"),
            }
        }
    }
    Ok((replaces, is_absolute))
}

/// `RESTORE key ttl payload [REPLACE] [ABSTTL] [IDLETIME seconds] [FREQ frequency]`
fn restore(apply: &mut Apply<'_>, args: Args<'_>, reply: &mut Reply<'_>) -> Result {
    let (replaces, is_absolute) = parse_options(args)?;
    let key = apply.find(args.at(1))?;
    refuse_if(key.live().is_some() && !replaces, "BUSYKEY Target key name already exists.")?;

    let mut expire_ms = match numbers::integer(args.at(2))? {
        ..0 => return refuse("ERR Invalid TTL value, must be >= 0"),
        0 => None,
        time if is_absolute => Some(time.unsigned_abs()),
        ttl => {
            let time = ttl.checked_add_unsigned(apply.time_ms);
            Some(time.ok_or(CommandError::InvalidExpire("restore"))?.unsigned_abs())
        }
    };

    let mut input = Input::for_entry(rdb::unseal(args.at(3)).ok_or(rdb::DAMAGED)?);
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
    apply: &mut Apply<'_>,
    type_byte: u8,
    input: &mut Input<'_>,
) -> Result<Collection> {
    let kind = value::kind_of(type_byte)?;
    if kind == Kind::Stream {
        return stream::restore(apply, type_byte, input);
    }

    // Only the one that matches `kind` gets any elements.
    let mut list = List::default();
    let mut set = Dictionary::from(Collection::new(Kind::Set));
    let mut sorted_set = SortedSet::default();
    let mut hash = Hash::open(apply, Collection::new(Kind::Hash), apply.time_ms)?;
    let mut has_elements = false;
    value::decode(type_byte, input, &mut |element| -> Result {
        has_elements = true;
        match element {
            Element::ListElement(element) => list.push(apply, End::Right, element)?,
            Element::SetMember(member) => require(set.insert(apply, member, &[])?)?,
            Element::SortedSetMember(name, score) => {
                require(sorted_set.insert(apply, name, score)?.is_none())?;
            }
            // A field that has expired is left out.
            Element::HashField(_, _, Some(expire_ms)) if expire_ms <= apply.time_ms => {}
            Element::HashField(field, value, expire_ms) => {
                require(hash.insert(apply, field, value)?)?;
                expire_ms.map_or(Ok(()), |expire_ms| hash.expire(apply, field, expire_ms))?;
            }
            _ => unreachable!("strings and streams are restored elsewhere"),
        }
        Ok(())
    })?;

    require(has_elements)?;
    match kind {
        Kind::List => list.finish(apply),
        Kind::SortedSet => sorted_set.finish(apply),
        Kind::Hash => hash.finish(apply),
        _ => Ok(set.rows),
    }
}
