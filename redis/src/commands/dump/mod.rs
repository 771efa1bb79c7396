//! `DUMP` and `RESTORE`, with the payloads of Redis 7.0.
//!
//! ```text
//! +----------+-------+-----------------+------------+
//! | type (1) | value | RDB version (2) | CRC-64 (8) |
//! +----------+-------+-----------------+------------+
//! ```
//!
//! `DUMP` writes the plain, uncompressed encoding of each type. `RESTORE` also reads the compact
//! encodings. It never trusts a length in the payload, and it writes elements as it decodes them,
//! so the budget of the log entry bounds its work and an error rolls everything back.

mod listpack;
mod rdb;
mod stream;

use std::borrow::Cow;

use crc::{CRC_64_REDIS, Crc};

use super::{Command, numbers};
use crate::encoding::head::{Head, Kind};
use crate::error::{CommandError, Result};
use crate::resp::{Args, Reply};
use crate::state::apply::Apply;
use crate::state::budget::Store;
use crate::state::events::EventClass;
use crate::state::reader::Reader;
use crate::types::{Collection, Dictionary, End, List, SortedSet, Stream};
use listpack::Listpack;
use rdb::{Input, push_len, push_string};

pub(crate) const COMMANDS: &[Command] = commands! {
    "dump" 2 READ ONE "generic" Read(dump);
    "restore" -4 WRITE ONE "generic" write(52, restore);
};

/// The RDB version of Redis 7.0.
const VERSION: u16 = 10;
static CHECKSUM: Crc<u64> = Crc::<u64>::new(&CRC_64_REDIS);
const MALFORMED: CommandError = CommandError::other("ERR Bad data format");

// The type bytes.
const STRING: u8 = 0;
const LIST: u8 = 1;
const SET: u8 = 2;
const HASH: u8 = 4;
const SORTED_SET: u8 = 5;
const INTEGER_SET: u8 = 11;
/// A stream without the counters that Redis 7.0 added.
const OLD_STREAM: u8 = 15;
const PACKED_HASH: u8 = 16;
const PACKED_SORTED_SET: u8 = 17;
const QUICKLIST: u8 = 18;
const STREAM: u8 = 19;
/// Text scores, zipmaps and ziplists, which only older versions of Redis write.
const OBSOLETE: [u8; 6] = [3, 9, 10, 12, 13, 14];

/// `DUMP key`
fn dump(reader: &mut Reader<'_>, args: Args<'_>, reply: &mut Reply<'_>) -> Result {
    let Some(head) = reader.find(args.at(1))? else {
        reply.null();
        return Ok(());
    };
    let mut payload = encode(reader, &head)?;
    payload.extend(VERSION.to_le_bytes());
    payload.extend(CHECKSUM.checksum(&payload).to_le_bytes());
    reply.bulk(&payload);
    Ok(())
}

/// Returns the type byte and the value.
fn encode(store: &dyn Store, head: &Head) -> Result<Vec<u8>> {
    let mut out = Vec::new();
    let mut begin = |type_byte| -> Result<Collection> {
        let rows = Collection::open(Some(head), head.kind())?;
        out.push(type_byte);
        push_len(&mut out, rows.len);
        Ok(rows)
    };
    match head.kind() {
        Kind::String => {
            out.push(STRING);
            push_string(&mut out, head.payload());
        }
        Kind::List => {
            for element in List::from(begin(LIST)?).iter(store, End::Left) {
                push_string(&mut out, &element?.1);
            }
        }
        Kind::Set => {
            for item in Dictionary::from(begin(SET)?).iter(store) {
                push_string(&mut out, item?.name());
            }
        }
        Kind::Hash => {
            for item in Dictionary::from(begin(HASH)?).iter(store) {
                let item = item?;
                push_string(&mut out, item.name());
                push_string(&mut out, item.value());
            }
        }
        Kind::SortedSet => {
            for member in SortedSet::from(begin(SORTED_SET)?).iter(store) {
                let member = member?;
                push_string(&mut out, &member.name);
                out.extend(member.score.to_le_bytes());
            }
        }
        Kind::Stream => {
            out.push(STREAM);
            let rows = Collection::open(Some(head), Kind::Stream)?;
            stream::encode(store, &Stream::open(rows)?, &mut out)?;
        }
    }
    Ok(out)
}

/// Parses the options of `RESTORE`, and returns `REPLACE` and `ABSTTL`. `IDLETIME` and `FREQ` only
/// guide eviction, and keys are never evicted.
fn parse_options(args: Args<'_>) -> Result<(bool, bool), CommandError> {
    let (mut replaces, mut is_absolute, mut hint, mut at) = (false, false, None, 4);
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

/// Returns the type byte and the value, if the version and the checksum are right.
fn verify(payload: &[u8]) -> Option<&[u8]> {
    let (covered, checksum) = payload.split_last_chunk()?;
    let (body, version) = covered.split_last_chunk()?;
    let is_intact = CHECKSUM.checksum(covered) == u64::from_le_bytes(*checksum);
    (is_intact && u16::from_le_bytes(*version) <= VERSION).then_some(body)
}

/// `RESTORE key ttl payload [REPLACE] [ABSTTL] [IDLETIME seconds] [FREQ frequency]`
fn restore(apply: &mut Apply<'_, '_>, args: Args<'_>, reply: &mut Reply<'_>) -> Result {
    let (replaces, is_absolute) = parse_options(args)?;
    let key = apply.find(args.at(1))?;
    if key.live().is_some() && !replaces {
        return Err(CommandError::other("BUSYKEY Target key name already exists.").into());
    }
    let expire_ms = match numbers::integer(args.at(2))? {
        ..0 => return Err(CommandError::other("ERR Invalid TTL value, must be >= 0").into()),
        0 => None,
        time if is_absolute => Some(time.unsigned_abs()),
        ttl => {
            let time = ttl.checked_add_unsigned(apply.time_ms);
            Some(time.ok_or(CommandError::InvalidExpire("restore"))?.unsigned_abs())
        }
    };
    let damaged = CommandError::other("ERR DUMP payload version or checksum are wrong");
    let mut input = Input::new(verify(args.at(3)).ok_or(damaged)?);
    match input.array()? {
        [STRING] => apply.put(&key, &input.string()?, expire_ms)?,
        [type_byte] => {
            let rows = decode_collection(apply, type_byte, &mut input)?;
            require(rows.len > 0 || rows.kind() == Kind::Stream)?;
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

fn require(is_well_formed: bool) -> Result<(), CommandError> {
    if is_well_formed { Ok(()) } else { Err(MALFORMED) }
}

fn decode_collection(
    apply: &mut Apply<'_, '_>,
    type_byte: u8,
    input: &mut Input<'_>,
) -> Result<Collection> {
    match type_byte {
        LIST | QUICKLIST => decode_list(apply, type_byte, input),
        SET | INTEGER_SET => decode_set(apply, type_byte, input),
        HASH | PACKED_HASH => decode_hash(apply, type_byte, input),
        SORTED_SET | PACKED_SORTED_SET => decode_sorted_set(apply, type_byte, input),
        STREAM | OLD_STREAM => stream::decode(apply, input, type_byte == STREAM)?.finish(apply),
        _ if OBSOLETE.contains(&type_byte) => Err(CommandError::other(
            "ERR the payload has an encoding from before Redis 7.0; restore it into Redis 7.0 and \
             dump it again",
        )
        .into()),
        _ => Err(MALFORMED.into()),
    }
}

fn decode_list(
    apply: &mut Apply<'_, '_>,
    type_byte: u8,
    input: &mut Input<'_>,
) -> Result<Collection> {
    /// The kinds of node in a quicklist: one element, or a listpack of elements.
    const PLAIN: u64 = 1;
    const PACKED: u64 = 2;
    let mut list = List::default();
    for _ in 0..input.number()? {
        match if type_byte == LIST { PLAIN } else { input.number()? } {
            PLAIN => list.push(apply, End::Right, &input.string()?)?,
            PACKED => {
                let bytes = input.string()?;
                let mut elements = Listpack::open(&bytes)?;
                while !elements.is_empty() {
                    list.push(apply, End::Right, &elements.string()?)?;
                }
            }
            _ => return Err(MALFORMED.into()),
        }
    }
    Ok(list.rows)
}

fn decode_set(
    apply: &mut Apply<'_, '_>,
    type_byte: u8,
    input: &mut Input<'_>,
) -> Result<Collection> {
    let mut set = Dictionary::from(Collection::new(Kind::Set));
    if type_byte == SET {
        for _ in 0..input.number()? {
            require(set.insert(apply, &input.string()?, &[])?)?;
        }
        return Ok(set.rows);
    }
    // The width of the integers in bytes, their number, and the integers.
    let bytes = input.string()?;
    let mut integers = Input::new(&bytes);
    let width = integers.signed(4)?;
    require(matches!(width, 2 | 4 | 8))?;
    for _ in 0..integers.signed(4)? {
        require(set.insert(apply, &decimal(integers.signed(width as usize)?), &[])?)?;
    }
    require(integers.is_empty())?;
    Ok(set.rows)
}

fn decode_hash(
    apply: &mut Apply<'_, '_>,
    type_byte: u8,
    input: &mut Input<'_>,
) -> Result<Collection> {
    let mut hash = Dictionary::from(Collection::new(Kind::Hash));
    if type_byte == HASH {
        for _ in 0..input.number()? {
            require(hash.insert(apply, &input.string()?, &input.string()?)?)?;
        }
    } else {
        let bytes = input.string()?;
        let mut pairs = Listpack::open(&bytes)?;
        while !pairs.is_empty() {
            require(hash.insert(apply, &pairs.string()?, &pairs.string()?)?)?;
        }
    }
    Ok(hash.rows)
}

fn decode_sorted_set(
    apply: &mut Apply<'_, '_>,
    type_byte: u8,
    input: &mut Input<'_>,
) -> Result<Collection> {
    let mut set = SortedSet::default();
    let mut add = |name: &[u8], score: f64| -> Result {
        Ok(require(!score.is_nan() && set.insert(apply, name, score)?.is_none())?)
    };
    if type_byte == SORTED_SET {
        for _ in 0..input.number()? {
            add(&input.string()?, f64::from_le_bytes(input.array()?))?;
        }
    } else {
        let bytes = input.string()?;
        let mut pairs = Listpack::open(&bytes)?;
        while !pairs.is_empty() {
            add(&pairs.string()?, numbers::double(&pairs.string()?).map_err(|_| MALFORMED)?)?;
        }
    }
    set.finish(apply)
}

/// Returns the string that an integer in a compact encoding stands for.
fn decimal(number: i64) -> Cow<'static, [u8]> {
    number.to_string().into_bytes().into()
}
