//! Bitmap commands. Bit 0 is the most significant bit of the first byte of a string.

use super::inclusive_range;
use crate::commands::{Command, numbers};
use crate::encoding::head::{Head, PAYLOAD_LEN_MAX};
use crate::error::{CommandError, Result};
use crate::resp::{Args, Reply};
use crate::state::apply::Apply;
use crate::state::events::EventClass;
use crate::state::reader::Reader;

pub(crate) const COMMANDS: &[Command] = commands! {
    "getbit" 3 READ_FAST ONE "bitmap" Read(getbit);
    "bitcount" -2 READ ONE "bitmap" Read(bitcount);
    "setbit" 4 WRITE ONE "bitmap" checked(17, check_setbit, setbit);
};

/// The maximum string length of Redis in bytes. `GETBIT` accepts offsets up to this length.
const REDIS_LEN_MAX: usize = 512 << 20;

/// Parses a bit offset into the offset of its byte and its mask in that byte.
fn parse_offset(argument: &[u8], len_max: usize) -> Result<(usize, u8), CommandError> {
    let out_of_range = CommandError::other("ERR bit offset is not an integer or out of range");
    let offset = numbers::integer(argument).ok().and_then(|offset| usize::try_from(offset).ok());
    let offset = offset.ok_or(out_of_range.clone())?;
    if offset / 8 >= len_max {
        return Err(out_of_range);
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
