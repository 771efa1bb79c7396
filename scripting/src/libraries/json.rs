//! The `cjson` library: `encode`, `decode` and `null`, with lua-cjson's default settings.
//!
//! `serde_json` does the parsing. The encoder is written here because lua-cjson copies any bytes
//! into a string, escapes `/` and prints 14 digits, and scripts store and compare its output.

use std::fmt;

use mlua::{Error, Lua, LuaString, Result, Table, Value};
use serde::de::{self, DeserializeSeed, MapAccess, SeqAccess, Visitor};

use super::{check_depth, check_len, measure, number};

/// An array with at most this many positions may have any number of holes.
const SPARSE_LEN_MAX: usize = 10;

pub(super) fn load(lua: &Lua) -> Result<Table> {
    let encode = lua.create_function(|lua, value: Value| {
        let mut out = Vec::new();
        encode(lua, &value, &mut out, 0)?;
        lua.create_string(out)
    })?;
    let decode = lua.create_function(|lua, text: LuaString| {
        let bytes = text.as_bytes();
        let mut parser = serde_json::Deserializer::from_slice(&bytes);
        let value = Decoder(lua).deserialize(&mut parser);
        value.and_then(|value| parser.end().map(|()| value)).map_err(Error::runtime)
    })?;
    let cjson = lua.create_table_from([("encode", encode), ("decode", decode)])?;
    cjson.set("null", Value::NULL)?;
    Ok(cjson)
}

fn encode(lua: &Lua, value: &Value, out: &mut Vec<u8>, depth: usize) -> Result<()> {
    match value {
        Value::Nil | Value::LightUserData(_) => out.extend(b"null"),
        Value::Boolean(flag) => out.extend(flag.to_string().bytes()),
        Value::String(text) => encode_string(&text.as_bytes(), out),
        Value::Table(table) => encode_table(lua, table, out, depth + 1)?,
        _ if number(value).is_some_and(f64::is_finite) => {
            out.extend(lua.convert::<LuaString>(value)?.as_bytes().iter());
        }
        Value::Number(_) => {
            return Err(Error::runtime("Cannot serialise number: must not be NaN or Inf"));
        }
        _ => {
            let name = value.type_name();
            return Err(Error::runtime(format!("Cannot serialise {name}: type not supported")));
        }
    }
    check_len(out.len())
}

fn encode_table(lua: &Lua, table: &Table, out: &mut Vec<u8>, depth: usize) -> Result<()> {
    check_depth(depth)?;
    // An empty table is an object.
    let (count, Some(len @ 1..)) = measure(table)? else {
        return encode_object(lua, table, out, depth);
    };
    if len > SPARSE_LEN_MAX && len > 2 * count {
        return Err(Error::runtime("Cannot serialise table: excessively sparse array"));
    }
    for position in 1..=len {
        out.push(if position == 1 { b'[' } else { b',' });
        encode(lua, &table.raw_get(position)?, out, depth)?;
    }
    out.push(b']');
    Ok(())
}

fn encode_object(lua: &Lua, table: &Table, out: &mut Vec<u8>, depth: usize) -> Result<()> {
    out.push(b'{');
    let start = out.len();
    table.for_each(|key: Value, value: Value| {
        let invalid = "Cannot serialise table: table key must be a number or string";
        let key = lua.coerce_string(key)?.ok_or(Error::runtime(invalid))?;
        if out.len() > start {
            out.push(b',');
        }
        encode_string(&key.as_bytes(), out);
        out.push(b':');
        encode(lua, &value, out, depth)
    })?;
    out.push(b'}');
    Ok(())
}

fn encode_string(text: &[u8], out: &mut Vec<u8>) {
    out.push(b'"');
    for &byte in text {
        match byte {
            b'"' | b'\\' | b'/' => out.extend([b'\\', byte]),
            b'\n' | b'\r' | b'\t' => out.extend(byte.escape_ascii()),
            0x08 => out.extend(b"\\b"),
            0x0c => out.extend(b"\\f"),
            ..0x20 | 0x7f => out.extend(format!("\\u{byte:04x}").bytes()),
            _ => out.push(byte),
        }
        if check_len(out.len()).is_err() {
            return; // The caller makes the same check and reports it.
        }
    }
    out.push(b'"');
}

/// Builds Lua values while parsing, so that they count against the interpreter's memory limit.
#[derive(Clone, Copy)]
struct Decoder<'a>(&'a Lua);

impl<'de> DeserializeSeed<'de> for Decoder<'_> {
    type Value = Value;

    fn deserialize<D: de::Deserializer<'de>>(self, parser: D) -> Decoded<D::Error> {
        parser.deserialize_any(self)
    }
}

type Decoded<E> = std::result::Result<Value, E>;

impl<'de> Visitor<'de> for Decoder<'_> {
    type Value = Value;

    fn expecting(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.write_str("a JSON value")
    }

    fn visit_unit<E>(self) -> Decoded<E> {
        Ok(Value::NULL)
    }

    fn visit_bool<E>(self, flag: bool) -> Decoded<E> {
        Ok(Value::Boolean(flag))
    }

    fn visit_i64<E>(self, number: i64) -> Decoded<E> {
        Ok(Value::Number(number as f64))
    }

    fn visit_u64<E>(self, number: u64) -> Decoded<E> {
        Ok(Value::Number(number as f64))
    }

    fn visit_f64<E>(self, number: f64) -> Decoded<E> {
        Ok(Value::Number(number))
    }

    fn visit_str<E: de::Error>(self, text: &str) -> Decoded<E> {
        self.0.create_string(text).map(Value::String).map_err(E::custom)
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut items: A) -> Decoded<A::Error> {
        let table = self.0.create_table().map_err(de::Error::custom)?;
        while let Some(item) = items.next_element_seed(self)? {
            table.raw_push(item).map_err(de::Error::custom)?;
        }
        Ok(Value::Table(table))
    }

    fn visit_map<A: MapAccess<'de>>(self, mut entries: A) -> Decoded<A::Error> {
        let table = self.0.create_table().map_err(de::Error::custom)?;
        while let Some((key, value)) = entries.next_entry_seed(self, self)? {
            table.raw_set(key, value).map_err(de::Error::custom)?;
        }
        Ok(Value::Table(table))
    }
}
