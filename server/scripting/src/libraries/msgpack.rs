//! The `cmsgpack` library: `pack`, `unpack` and `unpack_limit` for MessagePack.

use std::rc::Rc;

use mlua::{Error, ExternalResult, Lua, LuaString, Result, Table, Value};
use rmp::{Marker, decode, encode};

use super::{Results, check_depth, check_len, measure, number};
use crate::run::Run;

/// As in lua-cmsgpack, tables nested more deeply are packed as nil. This also ends cycles.
const PACK_DEPTH_MAX: usize = 16;

pub(super) fn load(lua: &Lua, run: Rc<Run>) -> Result<Table> {
    let pack = lua.create_function(move |lua, arguments: Table| {
        let count = arguments.raw_get::<usize>("n")?;
        let mut out = Vec::new();
        if count == 0 {
            return Err(Error::runtime("MessagePack pack needs input."));
        }
        for at in 1..=count {
            pack(lua, &run, &arguments.raw_get(at)?, &mut out, 0)?;
        }
        Results::one(lua, &out)
    })?;
    let unpack = lua.create_function(|lua, arguments: Table| {
        let bytes = arguments.raw_get::<LuaString>(1)?.as_bytes();
        let mut input = &bytes[..];
        let mut results = Results::new(lua)?;
        while !input.is_empty() {
            results.push(unpack(lua, &mut input, 0)?)?;
        }
        results.finish()
    })?;
    let limited = lua.create_function(unpack_limit)?;
    lua.create_table_from([("pack", pack), ("unpack", unpack), ("unpack_limit", limited)])
}

/// `unpack_limit(bytes, limit [, offset])` returns the offset of the next value, or -1 at the end,
/// followed by at most `limit` values.
fn unpack_limit(lua: &Lua, arguments: Table) -> Result<Table> {
    let bytes = arguments.raw_get::<LuaString>(1)?.as_bytes();
    let limit: usize = arguments.raw_get(2)?;
    let offset: Option<usize> = arguments.raw_get(3)?;
    let input = bytes.get(offset.unwrap_or(0)..);
    let mut input = input.ok_or(Error::runtime("Start offset greater than input length."))?;
    let mut results = Results::new(lua)?;
    let mut count = 0;
    results.push(Value::Nil)?;
    while count < limit && !input.is_empty() {
        results.push(unpack(lua, &mut input, 0)?)?;
        count += 1;
    }
    let next = if input.is_empty() { -1.0 } else { (bytes.len() - input.len()) as f64 };
    let results = results.finish()?;
    results.raw_set(1, next)?;
    Ok(results)
}

fn pack(lua: &Lua, run: &Run, value: &Value, out: &mut Vec<u8>, depth: usize) -> Result<()> {
    match value {
        Value::Boolean(flag) => encode::write_bool(out, *flag)?,
        Value::String(text) => {
            let bytes = text.as_bytes();
            check_len(lua, run, out.len() + bytes.len())?;
            encode::write_str_len(out, bytes.len() as u32).into_lua_err()?;
            out.extend_from_slice(&bytes);
        }
        Value::Table(table) if depth < PACK_DEPTH_MAX => {
            pack_table(lua, run, table, out, depth + 1)?
        }
        _ => match number(value) {
            Some(number) => pack_number(number, out).into_lua_err()?,
            None => encode::write_nil(out)?,
        },
    }
    check_len(lua, run, out.len())
}

/// Packs a number in the shortest form that keeps its value.
fn pack_number(number: f64, out: &mut Vec<u8>) -> std::result::Result<(), encode::ValueWriteError> {
    if number as i64 as f64 == number {
        encode::write_sint(out, number as i64).map(drop)
    } else if f64::from(number as f32) == number {
        encode::write_f32(out, number as f32)
    } else {
        encode::write_f64(out, number)
    }
}

fn pack_table(lua: &Lua, run: &Run, table: &Table, out: &mut Vec<u8>, depth: usize) -> Result<()> {
    let (count, highest) = measure(table, run)?;
    if highest == Some(count) {
        encode::write_array_len(out, count as u32).into_lua_err()?;
        for value in table.sequence_values() {
            pack(lua, run, &value?, out, depth)?;
        }
        return Ok(());
    }
    encode::write_map_len(out, count as u32).into_lua_err()?;
    table.for_each(|key: Value, value: Value| {
        pack(lua, run, &key, out, depth)?;
        pack(lua, run, &value, out, depth)
    })
}

fn truncated<E>(_: E) -> Error {
    Error::runtime("Missing bytes in input.")
}

/// Decodes one value and advances `input`. Tables grow as elements arrive, because the length that
/// the input announces cannot be trusted.
fn unpack(lua: &Lua, input: &mut &[u8], depth: usize) -> Result<Value> {
    use Marker::*;

    check_depth(depth)?;
    let string = |input: &mut &[u8], len: u32| {
        let bytes = input.split_off(..len as usize).ok_or(()).map_err(truncated)?;
        lua.create_string(bytes).map(Value::String)
    };

    match decode::read_marker(&mut &input[..]).map_err(truncated)? {
        Null => decode::read_nil(input).map(|()| Value::Nil).map_err(truncated),
        True | False => decode::read_bool(input).map(Value::Boolean).map_err(truncated),
        F32 => decode::read_f32(input).map(|n| Value::Number(n.into())).map_err(truncated),
        F64 => decode::read_f64(input).map(Value::Number).map_err(truncated),
        FixPos(_) | FixNeg(_) | U8 | U16 | U32 | U64 | I8 | I16 | I32 | I64 => {
            decode::read_int(input).map(Value::Number).map_err(truncated)
        }
        FixStr(_) | Str8 | Str16 | Str32 => {
            let len = decode::read_str_len(input).map_err(truncated)?;
            string(input, len)
        }
        Bin8 | Bin16 | Bin32 => {
            let len = decode::read_bin_len(input).map_err(truncated)?;
            string(input, len)
        }
        FixArray(_) | Array16 | Array32 => {
            let table = lua.create_table()?;
            for position in 1..=decode::read_array_len(input).map_err(truncated)? {
                table.raw_set(position, unpack(lua, input, depth + 1)?)?;
            }
            Ok(Value::Table(table))
        }
        FixMap(_) | Map16 | Map32 => {
            let table = lua.create_table()?;
            for _ in 0..decode::read_map_len(input).map_err(truncated)? {
                table.raw_set(unpack(lua, input, depth + 1)?, unpack(lua, input, depth + 1)?)?;
            }
            Ok(Value::Table(table))
        }
        _ => Err(Error::runtime("Bad data format in input.")),
    }
}
