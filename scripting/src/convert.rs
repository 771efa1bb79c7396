//! Converts between Lua values and RESP by the rules of Redis's Lua API.
//!
//! RESP types that Lua lacks are tables with one field: `ok`, `err`, `double`, `map`, `set` and
//! `verbatim_string`. All table accesses are raw, so a conversion never runs a script's code.

use mlua::{Error, Lua, Result, Table, Value};
use strandline_redis::resp::{Reply, format_double};

use crate::{DEPTH_MAX, OUTPUT_LEN_MAX};

/// Converts the packed arguments of `redis.call` to a command.
pub(crate) fn command(arguments: &Table) -> Result<Vec<Vec<u8>>> {
    let count: usize = arguments.raw_get("n")?;
    if count == 0 {
        return Err(Error::runtime("Please specify at least one argument for this redis lib call"));
    }
    let (mut command, mut len) = (Vec::with_capacity(count), 0);
    for position in 1..=count {
        let argument = match arguments.raw_get(position)? {
            Value::String(text) => text.as_bytes().to_vec(),
            Value::Integer(number) => format_double(number as f64).into_bytes(),
            Value::Number(number) => format_double(number).into_bytes(),
            _ => {
                let text = "Lua redis lib command arguments must be strings or integers";
                return Err(Error::runtime(text));
            }
        };
        len += argument.len();
        if len > OUTPUT_LEN_MAX {
            return Err(Error::runtime("the arguments of the command are too long"));
        }
        command.push(argument);
    }
    Ok(command)
}

/// Converts the reply at the start of `bytes` to a Lua value, and advances `bytes` past it.
pub(crate) fn read_reply(lua: &Lua, bytes: &mut &[u8]) -> Result<Value> {
    let invalid = || Error::runtime("the command returned an invalid reply");
    let end = bytes.windows(2).position(|pair| pair == b"\r\n").ok_or_else(invalid)?;
    let (&kind, line) = bytes[..end].split_first().ok_or_else(invalid)?;
    *bytes = &bytes[end + 2..];
    let number = || str::from_utf8(line).ok()?.parse::<f64>().ok();
    let len = || number().map(|len| len as usize).ok_or_else(invalid);
    let tagged = |tag: &str, value: Value| lua.create_table_from([(tag, value)]).map(Value::Table);
    let string = |text: &[u8]| lua.create_string(text).map(Value::String);
    match kind {
        b'$' | b'*' if line == b"-1" => Ok(Value::Boolean(false)),
        b'_' => Ok(Value::Nil),
        b'#' => Ok(Value::Boolean(line == b"t")),
        b':' => number().map(Value::Number).ok_or_else(invalid),
        b',' => tagged("double", number().map(Value::Number).ok_or_else(invalid)?),
        b'+' => tagged("ok", string(line)?),
        b'-' => tagged("err", string(line)?),
        b'$' | b'=' => {
            let (text, rest) = bytes.split_at_checked(len()?).ok_or_else(invalid)?;
            *bytes = rest.get(2..).ok_or_else(invalid)?;
            if kind == b'$' {
                return string(text);
            }
            let (format, text) = text.split_at_checked(4).ok_or_else(invalid)?;
            let fields = [("format", string(&format[..3])?), ("string", string(text)?)];
            tagged("verbatim_string", Value::Table(lua.create_table_from(fields)?))
        }
        b'*' => {
            let list = lua.create_table_with_capacity(len()?, 0)?;
            for position in 1..=len()? {
                list.raw_set(position, read_reply(lua, bytes)?)?;
            }
            Ok(Value::Table(list))
        }
        b'%' | b'~' => {
            let entries = lua.create_table()?;
            for _ in 0..len()? {
                let key = read_reply(lua, bytes)?;
                let value =
                    if kind == b'%' { read_reply(lua, bytes)? } else { Value::Boolean(true) };
                entries.raw_set(key, value)?;
            }
            tagged(if kind == b'%' { "map" } else { "set" }, Value::Table(entries))
        }
        _ => Err(invalid()),
    }
}

/// Writes the value that a script returned. After an error, `reply` may hold a part of it.
pub(crate) fn write_reply(value: &Value, reply: &mut Reply<'_>) -> Result<()> {
    reply.set_limit(OUTPUT_LEN_MAX);
    write_value(value, reply, 0)
}

fn write_value(value: &Value, reply: &mut Reply<'_>, depth: usize) -> Result<()> {
    if !matches!(value, Value::String(_)) {
        reply.charge(0);
    }
    match value {
        Value::String(text) => reply.bulk(&text.as_bytes()),
        Value::Integer(number) => reply.integer(*number),
        Value::Number(number) => reply.integer(*number as i64),
        Value::Boolean(true) => reply.integer(1),
        Value::Table(_) if depth == DEPTH_MAX => reply.error("ERR reached lua stack limit"),
        Value::Table(table) => write_table(table, reply, depth + 1)?,
        _ => reply.null(),
    }
    // Tables that share their elements can describe an exponentially large reply.
    reply.check_limit().map_err(|_| Error::runtime("the reply of the script is too large"))
}

fn write_table(table: &Table, reply: &mut Reply<'_>, depth: usize) -> Result<()> {
    let one_line = |text: mlua::LuaString| text.to_string_lossy().replace(['\r', '\n'], " ");
    if let Value::String(text) = table.raw_get("err")? {
        reply.charge(text.as_bytes().len());
        reply.error(one_line(text).trim_start_matches('-'));
    } else if let Value::String(text) = table.raw_get("ok")? {
        reply.charge(text.as_bytes().len());
        reply.simple(&one_line(text));
    } else if let Some(number) = crate::libraries::number(&table.raw_get("double")?) {
        reply.double(number);
    } else if let Value::Table(verbatim) = table.raw_get("verbatim_string")? {
        reply.verbatim(&verbatim.raw_get::<mlua::LuaString>("string")?.to_string_lossy());
    } else if let Value::Table(map) = table.raw_get("map")? {
        reply.map(map.pairs::<Value, Value>().count());
        map.for_each(|key: Value, value: Value| {
            write_value(&key, reply, depth)?;
            write_value(&value, reply, depth)
        })?;
    } else if let Value::Table(set) = table.raw_get("set")? {
        reply.set(set.pairs::<Value, Value>().count());
        set.for_each(|member: Value, _: Value| write_value(&member, reply, depth))?;
    } else {
        // An array ends at its first nil.
        reply.array(table.sequence_values::<Value>().count());
        table.sequence_values().try_for_each(|value| write_value(&value?, reply, depth))?;
    }
    Ok(())
}
