//! `BITFIELD` and `BITFIELD_RO`: integers of any width at any bit offset of a string.

use super::bits::BAD_OFFSET;
use crate::commands::prelude::*;
use crate::types::{ByteString, STRING_LEN_MAX};

/// The treatment of a value that does not fit into its field.
#[derive(Clone, Copy)]
enum Overflow {
    Wrap,
    Saturate,
    Fail,
}

#[derive(Clone, Copy)]
enum Action {
    Get,
    Set(i64, Overflow),
    Increment(i64, Overflow),
}

/// The type and position of an integer.
#[derive(Clone, Copy)]
struct Field {
    is_signed: bool,
    /// The number of bits.
    width: usize,
    /// The position of the most significant bit.
    offset: usize,
}

impl Field {
    /// Parses a type such as `i8`, and an offset in bits or, after `#`, in fields.
    fn parse(kind: &[u8], offset: &[u8]) -> Result<Self, CommandError> {
        let (is_signed, width) = match (kind.first(), kind.get(1..).and_then(parse_integer)) {
            (Some(b'i'), Some(width @ 1..=64)) => (true, width as usize),
            (Some(b'u'), Some(width @ 1..=63)) => (false, width as usize),
            _ => {
                return refuse(
                    "ERR Invalid bitfield type. Use something like i16 u8. Note that u64 is not \
                     supported but i64 is.",
                );
            }
        };
        let (digits, unit) = offset.strip_prefix(b"#").map_or((offset, 1), |rest| (rest, width));
        let offset = parse_integer(digits).and_then(|n| usize::try_from(n).ok()?.checked_mul(unit));
        let offset = offset.filter(|offset| offset / 8 < STRING_LEN_MAX).ok_or(BAD_OFFSET)?;
        Ok(Self { is_signed, width, offset })
    }

    /// Returns the offsets of the bytes that hold the field.
    fn bytes(self) -> std::ops::Range<usize> {
        self.offset / 8..(self.offset + self.width).div_ceil(8)
    }

    /// Returns the positions of the field's bits within those bytes.
    fn bits(self) -> std::ops::Range<usize> {
        self.offset % 8..self.offset % 8 + self.width
    }

    /// Returns the smallest value of the type.
    fn min(self) -> i128 {
        if self.is_signed { -(1 << (self.width - 1)) } else { 0 }
    }

    /// Reduces a value to the range of the type, modulo its size.
    fn wrap(self, value: i128) -> i64 {
        ((value - self.min()).rem_euclid(1 << self.width) + self.min()) as i64
    }

    /// Returns the value to store in place of `value`, or `None` if the operation must fail.
    fn fit(self, value: i128, overflow: Overflow) -> Option<i64> {
        let clamped = value.clamp(self.min(), self.min() + (1 << self.width) - 1);
        match overflow {
            Overflow::Wrap => Some(self.wrap(value)),
            Overflow::Fail if clamped != value => None,
            _ => Some(clamped as i64),
        }
    }

    /// Reads the field from its [bytes](Self::bytes).
    fn get(self, bytes: &[u8]) -> i64 {
        let bit = |at: usize| bytes[at / 8] >> (7 - at % 8) & 1;
        self.wrap(self.bits().fold(0, |value, at| value << 1 | i128::from(bit(at))))
    }

    fn set(self, bytes: &mut [u8], value: i64) {
        for (shift, at) in self.bits().rev().enumerate() {
            let mask = 0x80 >> (at % 8);
            bytes[at / 8] = bytes[at / 8] & !mask | if value >> shift & 1 == 1 { mask } else { 0 };
        }
    }
}

fn parse(args: Args<'_>) -> Result<Vec<(Field, Action)>, CommandError> {
    let mut operations = Vec::new();
    let mut overflow = Overflow::Wrap;
    let mut rest = args.rest(2);
    while !rest.is_empty() {
        if let Some(name) = rest.take_value("overflow") {
            overflow = match &name.to_ascii_lowercase()[..] {
                b"wrap" => Overflow::Wrap,
                b"sat" => Overflow::Saturate,
                b"fail" => Overflow::Fail,
                _ => return refuse("ERR Invalid OVERFLOW type specified"),
            };
        } else if let Some([kind, offset]) = rest.take_values::<2>("get") {
            operations.push((Field::parse(kind, offset)?, Action::Get));
        } else if let Some([kind, offset, value]) = rest.take_values::<3>("set") {
            let field = Field::parse(kind, offset)?;
            operations.push((field, Action::Set(numbers::integer(value)?, overflow)));
        } else if let Some([kind, offset, step]) = rest.take_values::<3>("incrby") {
            let field = Field::parse(kind, offset)?;
            operations.push((field, Action::Increment(numbers::integer(step)?, overflow)));
        } else {
            return refuse(Syntax);
        }
    }
    Ok(operations)
}

/// Returns the length in bytes that the writes among the operations need, if there are any.
fn written_len(operations: &[(Field, Action)]) -> Option<usize> {
    let writes = operations.iter().filter(|(_, action)| !matches!(action, Action::Get));
    writes.map(|(field, _)| field.bytes().end).max()
}

/// `BITFIELD_RO key [GET type offset ...]`
pub(super) fn bitfield_ro(
    reader: &mut Reader<'_>,
    args: Args<'_>,
    reply: &mut Reply<'_>,
) -> Result {
    let operations = parse(args)?;
    if written_len(&operations).is_some() {
        return refuse("ERR BITFIELD_RO only supports the GET subcommand");
    }
    let head = reader.find(args.at(1))?;
    let string = ByteString::open(head.as_ref())?;
    reply.array(operations.len());
    for (field, _) in operations {
        reply.integer(field.get(&string.read(reader, field.bytes())?));
    }
    Ok(())
}

/// `BITFIELD key [GET type offset | SET type offset value | INCRBY type offset increment |
/// OVERFLOW WRAP | SAT | FAIL] ...`
pub(super) fn bitfield(apply: &mut Apply<'_>, args: Args<'_>, reply: &mut Reply<'_>) -> Result {
    let operations = parse(args)?;
    let Some(len) = written_len(&operations) else {
        return apply.read(|reader| bitfield_ro(reader, args, reply));
    };
    refuse_if(len > STRING_LEN_MAX, BAD_OFFSET)?;
    let key = apply.find(args.at(1))?;
    let mut string = ByteString::open(key.live())?;
    let has_grown = len > string.len();
    let mut is_changed = false;
    if has_grown {
        string.grow(apply, len)?;
    }

    reply.array(operations.len());
    for (field, action) in operations {
        let mut bytes = string.read(apply, field.bytes())?.into_owned();
        let old = field.get(&bytes);
        let new = match action {
            Action::Get => {
                reply.integer(old);
                continue;
            }
            Action::Set(value, overflow) if field.is_signed => field.fit(value.into(), overflow),
            // As in Redis, a negative value is too large for an unsigned field, not too small.
            Action::Set(value, overflow) => field.fit(value.cast_unsigned().into(), overflow),
            Action::Increment(step, overflow) => {
                field.fit(i128::from(old) + i128::from(step), overflow)
            }
        };
        let Some(new) = new else {
            reply.null();
            continue;
        };
        if new != old {
            field.set(&mut bytes, new);
            string.write(apply, field.bytes().start, &bytes)?;
        }
        is_changed |= has_grown || new != old;
        reply.integer(if matches!(action, Action::Set(..)) { old } else { new });
    }

    if has_grown || is_changed {
        string.save(apply, &key, key.expire_ms())?;
    }
    if is_changed {
        apply.notify(EventClass::String, "setbit", &key);
    }
    Ok(())
}
