//! The `struct` library: `pack`, `unpack` and `size` for binary records.
//!
//! | option | meaning |
//! |---|---|
//! | `<`, `>`, `=` | little-endian, big-endian, default (little-endian) |
//! | `!n` | align numbers to at most `n` bytes |
//! | `x` | one byte of padding |
//! | `b`, `h`, `l`, `in` | signed integer of 1, 2, 8 or `n` (default 4) bytes; upper case is unsigned |
//! | `T` | unsigned integer of 8 bytes |
//! | `f`, `d` | float, double |
//! | `s` | string that ends with a zero byte |
//! | `cn` | string of `n` bytes; `c0` packs a whole string, and unpacks as many bytes as the previous value says |

use std::rc::Rc;

use mlua::{Error, Lua, LuaString, Result, Table, Value};

use super::{Results, check_len, number};
use crate::run::Run;

#[derive(Clone, Copy, PartialEq)]
enum Kind {
    Padding,
    Signed,
    Unsigned,
    Float,
    Bytes,
    Terminated,
}

/// One field of a format.
#[derive(Clone, Copy)]
struct Field {
    kind: Kind,
    /// The size in bytes, or 0 if it depends on the value.
    size: usize,
    alignment: usize,
    is_big_endian: bool,
}

pub(super) fn load(lua: &Lua, run: Rc<Run>) -> Result<Table> {
    lua.create_table_from([
        ("pack", lua.create_function(move |lua, arguments| pack(lua, &run, arguments))?),
        ("unpack", lua.create_function(unpack)?),
        ("size", lua.create_function(size)?),
    ])
}

fn parse(format: &LuaString) -> Result<Vec<Field>> {
    /// Bounds the memory of the parsed format, which is outside Lua's limit.
    const FORMAT_LEN_MAX: usize = 64 << 10;

    let bytes = format.as_bytes();
    if bytes.len() > FORMAT_LEN_MAX {
        return Err(Error::runtime("format too long"));
    }

    let mut rest = &bytes[..];
    let mut fields = Vec::new();
    let mut is_big_endian = false;
    let mut alignment_max = 1;
    while let Some(&option) = rest.split_off_first() {
        let sign = if option.is_ascii_lowercase() { Kind::Signed } else { Kind::Unsigned };
        let (kind, size) = match option {
            b' ' => continue,
            b'<' | b'>' | b'=' => {
                is_big_endian = option == b'>';
                continue;
            }
            b'!' => {
                alignment_max = take_count(&mut rest, 8)?.max(1);
                continue;
            }
            b'x' => (Kind::Padding, 1),
            b'b' | b'B' => (sign, 1),
            b'h' | b'H' => (sign, 2),
            b'l' | b'L' | b'T' => (sign, 8),
            b'i' | b'I' => match take_count(&mut rest, 4)? {
                size @ 1..=8 => (sign, size),
                size => return Err(Error::runtime(format!("integral size {size} is not 1 to 8"))),
            },
            b'f' => (Kind::Float, 4),
            b'd' => (Kind::Float, 8),
            b's' => (Kind::Terminated, 0),
            b'c' => (Kind::Bytes, take_count(&mut rest, 1)?),
            _ => return Err(Error::runtime(format!("invalid format option '{}'", option as char))),
        };

        let alignment = if kind == Kind::Bytes { 1 } else { size.clamp(1, alignment_max) };
        fields.push(Field { kind, size, alignment, is_big_endian });
    }
    Ok(fields)
}

/// Removes the decimal number at the start of `format`, and returns it or `default`.
fn take_count(format: &mut &[u8], default: usize) -> Result<usize> {
    let (digits, rest) = format.split_at(format.iter().take_while(|c| c.is_ascii_digit()).count());
    *format = rest;
    if digits.is_empty() {
        return Ok(default);
    }
    let count = String::from_utf8_lossy(digits).parse::<u32>();
    count.map(|count| count as usize).map_err(|_| Error::runtime("integral size overflow"))
}

fn pack(lua: &Lua, run: &Run, arguments: Table) -> Result<Table> {
    let mut out = Vec::new();
    let mut position = 1;
    for field in parse(&arguments.raw_get(1)?)? {
        out.resize(out.len().next_multiple_of(field.alignment), 0);
        position += usize::from(field.kind != Kind::Padding);
        match field.kind {
            Kind::Padding => out.push(0),
            Kind::Bytes | Kind::Terminated => {
                let text = arguments.raw_get::<LuaString>(position)?.as_bytes();
                let len = if field.size == 0 { text.len() } else { field.size };
                let bytes = text.get(..len).ok_or(Error::runtime("string too short"))?;
                check_len(lua, run, out.len() + len)?;
                out.extend(bytes);
                out.extend((field.kind == Kind::Terminated).then_some(0));
            }
            _ => pack_number(field, arguments.raw_get(position)?, &mut out),
        }
        check_len(lua, run, out.len())?;
    }
    Results::one(lua, &out)
}

fn pack_number(field: Field, number: f64, out: &mut Vec<u8>) {
    let bits = match (field.kind, field.size) {
        (Kind::Float, 4) => (number as f32).to_bits().into(),
        (Kind::Float, _) => number.to_bits(),
        _ => number as i128 as u64,
    };
    let bytes = &mut bits.to_le_bytes()[..field.size];
    if field.is_big_endian {
        bytes.reverse();
    }
    out.extend_from_slice(bytes);
}

/// Returns the values, followed by the position of the first byte that was not read.
fn unpack(lua: &Lua, arguments: Table) -> Result<Table> {
    let too_short = || Error::runtime("data string too short");
    let data = arguments.raw_get::<LuaString>(2)?.as_bytes();
    let start = arguments.raw_get::<Option<usize>>(3)?.unwrap_or(1);
    let mut offset = start.checked_sub(1).ok_or(Error::runtime("offset must be 1 or greater"))?;

    let mut results = Results::new(lua)?;
    for field in parse(&arguments.raw_get(1)?)? {
        offset = offset.checked_next_multiple_of(field.alignment).ok_or_else(too_short)?;
        let rest = data.get(offset..).ok_or_else(too_short)?;
        let len = match field.kind {
            Kind::Terminated => (rest.iter().position(|byte| *byte == 0))
                .ok_or(Error::runtime("unfinished string in data"))?,
            Kind::Bytes if field.size == 0 => {
                // The length replaces itself with the string.
                let previous = number(&results.table.raw_get(results.count)?);
                let len = previous.ok_or(Error::runtime("format 'c0' needs a previous size"))?;
                results.count -= 1;
                len as usize
            }
            _ => field.size,
        };
        let bytes = rest.get(..len).ok_or_else(too_short)?;
        offset += len + usize::from(field.kind == Kind::Terminated);

        match field.kind {
            Kind::Padding => {}
            Kind::Bytes | Kind::Terminated => {
                results.push(Value::String(lua.create_string(bytes)?))?
            }
            _ => results.push(Value::Number(unpack_number(field, bytes)))?,
        }
    }

    results.push(Value::Number((offset + 1) as f64))?;
    results.finish()
}

fn unpack_number(field: Field, bytes: &[u8]) -> f64 {
    let append = |bits: u64, byte: &u8| bits << 8 | u64::from(*byte);
    let bits = if field.is_big_endian {
        bytes.iter().fold(0, append)
    } else {
        bytes.iter().rev().fold(0, append)
    };
    let unused_bits = 64 - 8 * field.size;
    match (field.kind, field.size) {
        (Kind::Float, 4) => f32::from_bits(bits as u32).into(),
        (Kind::Float, _) => f64::from_bits(bits),
        (Kind::Signed, _) => ((bits << unused_bits) as i64 >> unused_bits) as f64,
        _ => bits as f64,
    }
}

fn size(_: &Lua, format: LuaString) -> Result<usize> {
    parse(&format)?.iter().try_fold(0, |len: usize, field| match field.size {
        0 => Err(Error::runtime("the options 's' and 'c0' have no fixed size")),
        size => Ok(len.next_multiple_of(field.alignment) + size),
    })
}
