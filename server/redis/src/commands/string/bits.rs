//! Bitmap commands. Bit 0 is the most significant bit of the first byte of a string.

use std::ops::{ControlFlow, Range};

use super::{bitfield, inclusive_range};
use crate::commands::prelude::*;
use crate::encoding::head::CHUNK_LEN;
use crate::types::{ByteString, STRING_LEN_MAX};

const FROM_SECOND: Keys = Keys::range(2, -1, 1);

pub(crate) const COMMANDS: &[Command] = commands! {
    "getbit" 3 READ_FAST ONE "bitmap" Read(getbit);
    "bitcount" -2 READ ONE "bitmap" Read(bitcount);
    "bitpos" -3 READ ONE "bitmap" Read(bitpos);
    "bitfield_ro" -2 READ_FAST ONE "bitmap" Read(bitfield::bitfield_ro);
    "setbit" 4 WRITE ONE "bitmap" checked(|args| parse_setbit(args).map(drop), setbit);
    "bitop" -4 WRITE FROM_SECOND "bitmap" write(bitop);
    "bitfield" -2 WRITE ONE "bitmap" write(bitfield::bitfield);
};

/// The number of bytes that `BITOP` computes at a time.
const WINDOW_LEN: usize = 1000 * CHUNK_LEN;

pub(super) const BAD_OFFSET: CommandError =
    CommandError::other("ERR bit offset is not an integer or out of range");

/// Parses a bit offset into the offset of its byte and its mask in that byte.
fn parse_offset(argument: &[u8]) -> Result<(usize, u8), CommandError> {
    let offset = numbers::integer(argument).ok().and_then(|offset| usize::try_from(offset).ok());
    let offset = offset.ok_or(BAD_OFFSET)?;
    refuse_if(offset / 8 >= STRING_LEN_MAX, BAD_OFFSET)?;
    Ok((offset / 8, 0x80 >> (offset % 8)))
}

/// `GETBIT key offset`
fn getbit(reader: &mut Reader<'_>, args: Args<'_>, reply: &mut Reply<'_>) -> Result {
    let (byte, mask) = parse_offset(args.at(2))?;
    let head = reader.find(args.at(1))?;
    let string = ByteString::open(head.as_ref())?;
    let bytes = string.read_part(reader, args.at(1), byte..byte + 1)?;
    reply.integer(i64::from(bytes[0] & mask != 0));
    Ok(())
}

fn parse_setbit(args: Args<'_>) -> Result<(usize, u8, bool), CommandError> {
    let (byte, mask) = parse_offset(args.at(2))?;
    let bit = match args.at(3) {
        b"0" => false,
        b"1" => true,
        _ => return refuse("ERR bit is not an integer or out of range"),
    };
    Ok((byte, mask, bit))
}

/// `SETBIT key offset value`
fn setbit(apply: &mut Apply<'_>, args: Args<'_>, reply: &mut Reply<'_>) -> Result {
    let (byte, mask, bit) = parse_setbit(args)?;
    let key = apply.find(args.at(1))?;
    let mut string = ByteString::open(key.live())?;
    let old = string.read(apply, byte..byte + 1)?[0];
    let before = old & mask != 0;

    if byte >= string.len() || before != bit {
        string.write(apply, byte, &[if bit { old | mask } else { old & !mask }])?;
        string.save(apply, &key, key.expire_ms())?;
        apply.notify(EventClass::String, "setbit", &key);
    }
    reply.integer(i64::from(before));
    Ok(())
}

/// `BITCOUNT key [start end [BYTE | BIT]]`
fn bitcount(reader: &mut Reader<'_>, args: Args<'_>, reply: &mut Reply<'_>) -> Result {
    let Some(head) = reader.find(args.at(1))? else {
        // Redis does not validate the range if the key is absent.
        reply.integer(0);
        return Ok(());
    };
    let string = ByteString::open(Some(&head))?;

    let (start, end) = match args.len() {
        2 => (0, -1),
        4 | 5 => (numbers::integer(args.at(2))?, numbers::integer(args.at(3))?),
        _ => return refuse(Syntax),
    };
    if start < 0 && end < 0 && start > end {
        // Redis replies before it validates the unit.
        reply.integer(0);
        return Ok(());
    }

    let bits_per_unit = parse_unit(args, 4)?;
    let units = inclusive_range(string.len() * 8 / bits_per_unit, start, end);
    let bits = units.start * bits_per_unit..units.end * bits_per_unit;
    reply.count(count_ones(reader, &string, bits)?);
    Ok(())
}

/// Parses an optional `BYTE` or `BIT` at position `at`, and returns the bits in that unit.
fn parse_unit(args: Args<'_>, at: usize) -> Result<usize, CommandError> {
    if at < args.len() { args.choice(at, [("bit", 1), ("byte", 8)]).ok_or(Syntax) } else { Ok(8) }
}

fn bytes_of(bits: &Range<usize>) -> Range<usize> {
    bits.start / 8..bits.end.div_ceil(8)
}

fn is_set(bytes: &[u8], bit: usize) -> bool {
    bytes[bit / 8] & 0x80 >> (bit % 8) != 0
}

fn count_ones(store: &dyn Store, string: &ByteString<'_>, bits: Range<usize>) -> Result<usize> {
    let mut count = 0;
    string.visit(store, bytes_of(&bits), |at, part| {
        let (words, rest) = part.as_chunks();
        let words = words.iter().map(|word| u64::from_le_bytes(*word));
        let words = words.chain(rest.iter().map(|byte| u64::from(*byte)));
        count += words.map(|word| word.count_ones() as usize).sum::<usize>();

        // The first and the last byte can have bits outside the range.
        let outside = (at * 8..bits.start).chain(bits.end..(at + part.len()) * 8);
        count -= outside.filter(|bit| is_set(part, bit - at * 8)).count();
        ControlFlow::Continue(())
    })?;
    Ok(count)
}

/// `BITPOS key bit [start [end [BYTE | BIT]]]`
fn bitpos(reader: &mut Reader<'_>, args: Args<'_>, reply: &mut Reply<'_>) -> Result {
    let wanted = match numbers::integer(args.at(2))? {
        bit @ (0 | 1) => bit == 1,
        _ => return refuse("ERR The bit argument must be 1 or 0."),
    };
    let Some(head) = reader.find(args.at(1))? else {
        reply.integer(if wanted { -1 } else { 0 });
        return Ok(());
    };
    let string = ByteString::open(Some(&head))?;

    refuse_if(args.len() > 6, Syntax)?;
    let start = args.get(3).map_or(Ok(0), numbers::integer)?;
    let bits_per_unit = parse_unit(args, 5)?;
    let end = args.get(4).map(numbers::integer).transpose()?;

    let len = string.len() * 8 / bits_per_unit;
    // Unlike BITCOUNT, this command clamps negative offsets before it compares them.
    let clamp = |offset: i64| offset.max(-(len as i64));
    let units = inclusive_range(len, clamp(start), clamp(end.unwrap_or(-1)));
    let bits = units.start * bits_per_unit..units.end * bits_per_unit;

    match find_bit(reader, &string, bits.clone(), wanted)? {
        Some(position) => reply.count(position),
        // Without an end, the string counts as followed by zeros.
        None if !wanted && end.is_none() && !bits.is_empty() => reply.count(bits.end),
        None => reply.integer(-1),
    }
    Ok(())
}

/// Returns the first position in `bits` at which the bit has the wanted value.
fn find_bit(
    store: &dyn Store,
    string: &ByteString<'_>,
    bits: Range<usize>,
    wanted: bool,
) -> Result<Option<usize>> {
    let without_match = if wanted { 0 } else { 0xff };
    let mut found = None;
    let mut searched = bits.start;
    string.visit(store, bytes_of(&bits), |at, part| {
        if !wanted && searched < at * 8 {
            return ControlFlow::Break(());
        }
        let bytes = (0..part.len()).filter(|byte| part[*byte] != without_match);
        let matches = bytes
            .flat_map(|byte| byte * 8..byte * 8 + 8)
            .filter(|bit| is_set(part, *bit) == wanted);
        found = matches.map(|bit| at * 8 + bit).find(|bit| bits.contains(bit));
        searched = (at + part.len()) * 8;
        if found.is_some() { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
    })?;

    // The bytes that are not stored are 0.
    Ok(found.or((!wanted && searched < bits.end).then_some(searched)))
}

/// `BITOP AND | OR | XOR | NOT destination key [key ...]`
fn bitop(apply: &mut Apply<'_>, args: Args<'_>, reply: &mut Reply<'_>) -> Result {
    let operation = ["and", "or", "xor", "not"].into_iter().find(|name| args.is(1, name));
    let operation = operation.ok_or(Syntax)?;
    if operation == "not" && args.len() != 4 {
        return refuse("ERR BITOP NOT must be called with a single source key.");
    }

    let mut keys = Vec::new();
    for name in args.from(3) {
        let key = apply.find(name)?;
        let len = key.live().map_or(0, |head| head.payload().len());
        apply.budget().count_bytes(len)?;
        apply.budget().hold(len)?;
        keys.push(key);
    }
    let sources: Vec<_> =
        keys.iter().map(|key| ByteString::open(key.live())).collect::<Result<_>>()?;
    let len = sources.iter().map(ByteString::len).max().unwrap_or(0);

    let mut result = ByteString::default();
    for start in (0..len).step_by(WINDOW_LEN) {
        let window = combine(apply, operation, &sources, start..len.min(start + WINDOW_LEN))?;
        result.write(apply, start, &window)?;
    }
    result.grow(apply, len)?;

    reply.count(len);
    let key = apply.find(args.at(2))?;
    if len == 0 {
        return apply.delete_and_notify(&key);
    }
    result.save(apply, &key, None)?;
    apply.notify(EventClass::String, "set", &key);
    Ok(())
}

/// Returns a range of the result of `BITOP`. Trailing zeros may be missing, so the gaps of sparse
/// bitmaps cost nothing.
fn combine(
    store: &dyn Store,
    operation: &str,
    sources: &[ByteString<'_>],
    range: Range<usize>,
) -> Result<Vec<u8>> {
    let mut result = Vec::new();
    if operation == "not" {
        // The gaps of a sparse source have no rows that would pay for this.
        store.budget().count_row(range.len())?;
        result = vec![0xff; range.len()];
    }

    for (index, source) in sources.iter().enumerate() {
        let intersects = operation == "and" && index > 0;
        let mut end = 0;
        source.visit(store, range.clone(), |at, part| {
            let start = at - range.start;
            result.resize(result.len().max(start + part.len()), 0);
            if intersects {
                result[end..start].fill(0);
            }
            end = start + part.len();

            let pairs = result[start..].iter_mut().zip(part);
            match operation {
                _ if intersects => {
                    for (out, byte) in pairs {
                        *out &= byte;
                    }
                }
                "xor" | "not" => {
                    for (out, byte) in pairs {
                        *out ^= byte;
                    }
                }
                _ => {
                    for (out, byte) in pairs {
                        *out |= byte;
                    }
                }
            }
            ControlFlow::Continue(())
        })?;
        if intersects {
            result.truncate(end);
        }
    }
    Ok(result)
}
