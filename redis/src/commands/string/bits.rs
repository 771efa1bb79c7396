//! Bitmap commands. Bit 0 is the most significant bit of the first byte of a string.

use super::{bitfield, inclusive_range};
use crate::commands::{Command, Keys, numbers};
use crate::encoding::head::{Head, PAYLOAD_LEN_MAX};
use crate::error::{CommandError, Result};
use crate::resp::{Args, Reply};
use crate::state::apply::Apply;
use crate::state::budget::Store;
use crate::state::events::EventClass;
use crate::state::reader::Reader;

const FROM_SECOND: Keys = Keys::range(2, -1, 1);

pub(crate) const COMMANDS: &[Command] = commands! {
    "getbit" 3 READ_FAST ONE "bitmap" Read(getbit);
    "bitcount" -2 READ ONE "bitmap" Read(bitcount);
    "bitpos" -3 READ ONE "bitmap" Read(bitpos);
    "bitfield_ro" -2 READ_FAST ONE "bitmap" Read(bitfield::bitfield_ro);
    "setbit" 4 WRITE ONE "bitmap" checked(17, check_setbit, setbit);
    "bitop" -4 WRITE FROM_SECOND "bitmap" write(18, bitop);
    "bitfield" -2 WRITE ONE "bitmap" write(19, bitfield::bitfield);
};

/// The maximum string length of Redis in bytes. `GETBIT` accepts offsets up to this length.
pub(super) const REDIS_LEN_MAX: usize = 512 << 20;

pub(super) const BAD_OFFSET: CommandError =
    CommandError::other("ERR bit offset is not an integer or out of range");

/// Parses a bit offset into the offset of its byte and its mask in that byte.
fn parse_offset(argument: &[u8], len_max: usize) -> Result<(usize, u8), CommandError> {
    let offset = numbers::integer(argument).ok().and_then(|offset| usize::try_from(offset).ok());
    let offset = offset.ok_or(BAD_OFFSET)?;
    if offset / 8 >= len_max {
        return Err(BAD_OFFSET);
    }
    Ok((offset / 8, 0x80 >> (offset % 8)))
}

/// `GETBIT key offset`
fn getbit(reader: &mut Reader<'_>, args: Args<'_>, reply: &mut Reply<'_>) -> Result {
    let (byte, mask) = parse_offset(args.at(2), REDIS_LEN_MAX)?;
    let found = reader.string(args.at(1))?;
    let payload = found.as_ref().map_or(&[][..], Head::payload);
    let bit = payload.get(byte).is_some_and(|byte| byte & mask != 0);
    reply.integer(i64::from(bit));
    Ok(())
}

fn parse_setbit(args: Args<'_>) -> Result<(usize, u8, bool), CommandError> {
    let (byte, mask) = parse_offset(args.at(2), PAYLOAD_LEN_MAX)?;
    let bit = match args.at(3) {
        b"0" => false,
        b"1" => true,
        _ => return Err(CommandError::other("ERR bit is not an integer or out of range")),
    };
    Ok((byte, mask, bit))
}

fn check_setbit(args: Args<'_>) -> Result<(), CommandError> {
    parse_setbit(args).map(drop)
}

/// `SETBIT key offset value`
fn setbit(apply: &mut Apply<'_, '_>, args: Args<'_>, reply: &mut Reply<'_>) -> Result {
    let (byte, mask, bit) = parse_setbit(args)?;
    let key = apply.find(args.at(1))?;
    let mut payload = key.string()?.unwrap_or_default().to_vec();
    let grows = byte >= payload.len();
    payload.resize(payload.len().max(byte + 1), 0);
    let before = payload[byte] & mask != 0;
    if bit {
        payload[byte] |= mask;
    } else {
        payload[byte] &= !mask;
    }
    if grows || before != bit {
        apply.put(&key, &payload, key.expire_ms())?;
        apply.notify(EventClass::String, "setbit", &key);
    }
    reply.integer(i64::from(before));
    Ok(())
}

/// `BITCOUNT key [start end [BYTE | BIT]]`
fn bitcount(reader: &mut Reader<'_>, args: Args<'_>, reply: &mut Reply<'_>) -> Result {
    let Some(head) = reader.string(args.at(1))? else {
        // Redis does not validate the range if the key is absent.
        reply.integer(0);
        return Ok(());
    };
    let payload = head.payload();
    let (start, end) = match args.len() {
        2 => (0, -1),
        4 | 5 => (numbers::integer(args.at(2))?, numbers::integer(args.at(3))?),
        _ => return Err(CommandError::Syntax.into()),
    };
    if start < 0 && end < 0 && start > end {
        // Redis replies before it validates the unit.
        reply.integer(0);
        return Ok(());
    }
    let by_bit = match args.len() {
        5 if args.is(4, "bit") => true,
        5 if !args.is(4, "byte") => return Err(CommandError::Syntax.into()),
        _ => false,
    };
    let count: usize = if by_bit {
        let range = inclusive_range(payload.len() * 8, start, end);
        range.filter(|bit| payload[bit / 8] & (0x80 >> (bit % 8)) != 0).count()
    } else {
        let range = inclusive_range(payload.len(), start, end);
        payload[range].iter().map(|byte| ones(*byte)).sum()
    };
    reply.count(count);
    Ok(())
}

fn ones(byte: u8) -> usize {
    usize::try_from(byte.count_ones()).expect("at most eight")
}

/// `BITPOS key bit [start [end [BYTE | BIT]]]`
fn bitpos(reader: &mut Reader<'_>, args: Args<'_>, reply: &mut Reply<'_>) -> Result {
    let wanted = match numbers::integer(args.at(2))? {
        bit @ (0 | 1) => bit == 1,
        _ => return Err(CommandError::other("ERR The bit argument must be 1 or 0.").into()),
    };
    let Some(head) = reader.string(args.at(1))? else {
        reply.integer(if wanted { -1 } else { 0 });
        return Ok(());
    };
    if args.len() > 6 {
        return Err(CommandError::Syntax.into());
    }
    let start = args.get(3).map_or(Ok(0), numbers::integer)?;
    let bits_per_unit = match args.get(5) {
        Some(_) if args.is(5, "bit") => 1,
        Some(_) if !args.is(5, "byte") => return Err(CommandError::Syntax.into()),
        _ => 8,
    };
    let end = args.get(4).map(numbers::integer).transpose()?;
    let payload = head.payload();
    let len = payload.len() * 8 / bits_per_unit;
    // Unlike BITCOUNT, this command clamps negative offsets before it compares them.
    let clamp = |offset: i64| offset.max(-(len as i64));
    let units = inclusive_range(len, clamp(start), clamp(end.unwrap_or(-1)));
    let bits = units.start * bits_per_unit..units.end * bits_per_unit;
    match find_bit(payload, bits.clone(), wanted) {
        Some(position) => reply.count(position),
        // Without an end, the string counts as followed by zeros.
        None if !wanted && end.is_none() && !bits.is_empty() => reply.count(bits.end),
        None => reply.integer(-1),
    }
    Ok(())
}

/// Returns the first position in `bits` at which the bit has the wanted value.
fn find_bit(bytes: &[u8], bits: std::ops::Range<usize>, wanted: bool) -> Option<usize> {
    let without_match = if wanted { 0 } else { 0xff };
    (bits.start / 8..bits.end.div_ceil(8))
        .filter(|byte| bytes[*byte] != without_match)
        .flat_map(|byte| byte * 8..byte * 8 + 8)
        .find(|bit| bits.contains(bit) && (bytes[bit / 8] & (0x80 >> (bit % 8)) != 0) == wanted)
}

/// `BITOP AND | OR | XOR | NOT destination key [key ...]`
fn bitop(apply: &mut Apply<'_, '_>, args: Args<'_>, reply: &mut Reply<'_>) -> Result {
    let operation = ["and", "or", "xor", "not"].into_iter().find(|name| args.is(1, name));
    let operation = operation.ok_or(CommandError::Syntax)?;
    if operation == "not" && args.len() != 4 {
        let message = "ERR BITOP NOT must be called with a single source key.";
        return Err(CommandError::other(message).into());
    }
    let mut result = Vec::new();
    for (index, name) in args.from(3).enumerate() {
        let source = apply.find(name)?;
        let bytes = source.string()?.unwrap_or_default();
        result.resize(result.len().max(bytes.len()), 0);
        apply.budget().count_row(result.len())?;
        let (common, rest) = result.split_at_mut(bytes.len());
        let pairs = common.iter_mut().zip(bytes);
        match operation {
            "and" if index > 0 => {
                pairs.for_each(|(out, byte)| *out &= byte);
                rest.fill(0);
            }
            "xor" => pairs.for_each(|(out, byte)| *out ^= byte),
            "not" => pairs.for_each(|(out, byte)| *out = !byte),
            _ => pairs.for_each(|(out, byte)| *out |= byte),
        }
    }
    reply.count(result.len());
    let key = apply.find(args.at(2))?;
    if result.is_empty() {
        return apply.delete_and_notify(&key);
    }
    apply.put(&key, &result, None)?;
    apply.notify(EventClass::String, "set", &key);
    Ok(())
}
