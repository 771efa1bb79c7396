//! The native libraries that Redis offers to scripts: `bit`, `cjson`, `cmsgpack`, `struct`, and the
//! part of `redis` that does not need the host.
//!
//! Functions with any number of arguments or results exchange them as a table whose field `n` is
//! their count. `sandbox.lua` wraps those functions.

mod bit;
mod json;
mod msgpack;
mod structure;

use mlua::{Error, Lua, LuaString, Result, Table, Value, Variadic};

use crate::script::sha1_hex;
use crate::{DEPTH_MAX, OUTPUT_LEN_MAX};

/// Returns a table that holds each library under its name.
pub(crate) fn load(lua: &Lua) -> Result<Table> {
    lua.create_table_from([
        ("bit", bit::load(lua)?),
        ("cjson", json::load(lua)?),
        ("cmsgpack", msgpack::load(lua)?),
        ("struct", structure::load(lua)?),
        ("redis", load_redis(lua)?),
    ])
}

fn load_redis(lua: &Lua) -> Result<Table> {
    let redis = lua.create_table_from([
        ("LOG_DEBUG", 0),
        ("LOG_VERBOSE", 1),
        ("LOG_NOTICE", 2),
        ("LOG_WARNING", 3),
        ("REPL_NONE", 0),
        ("REPL_AOF", 1),
        ("REPL_SLAVE", 2),
        ("REPL_REPLICA", 2),
        ("REPL_ALL", 3),
        ("REDIS_VERSION_NUM", 0x0007_000f),
    ])?;
    redis.set("REDIS_VERSION", "7.0.15")?;
    let sha1hex = |_: &Lua, text: Option<LuaString>| {
        let text = text.ok_or(Error::runtime("wrong number of arguments"))?;
        Ok(sha1_hex(&text.as_bytes()))
    };
    redis.set("sha1hex", lua.create_function(sha1hex)?)?;
    redis.set("log", lua.create_function(log)?)?;
    Ok(redis)
}

fn log(_: &Lua, (level, parts): (u8, Variadic<LuaString>)) -> Result<()> {
    /// The rest of a longer message is dropped.
    const LINE_LEN_MAX: usize = 1024;
    let mut line = Vec::new();
    for part in parts.iter() {
        line.extend(part.as_bytes().iter().chain(b" ").take(LINE_LEN_MAX - line.len()));
    }
    let line = line.trim_ascii_end().escape_ascii();
    match level {
        0 | 1 => tracing::debug!("script: {line}"),
        2 => tracing::info!("script: {line}"),
        3 => tracing::warn!("script: {line}"),
        _ => return Err(Error::runtime("Invalid debug level.")),
    }
    Ok(())
}

/// Returns the value of a Lua number. All numbers of Lua 5.1 are doubles, but `mlua` presents the
/// whole ones as integers.
pub(crate) fn number(value: &Value) -> Option<f64> {
    match value {
        Value::Integer(number) => Some(*number as f64),
        Value::Number(number) => Some(*number),
        _ => None,
    }
}

/// Returns the number of entries of a table, and its highest key if all keys are positive integers.
fn measure(table: &Table) -> Result<(usize, Option<usize>)> {
    let (mut count, mut highest) = (0, Some(0));
    table.for_each(|key: Value, _: Value| {
        let position = key.as_usize().filter(|position| *position > 0);
        highest = highest.zip(position).map(|(highest, position)| highest.max(position));
        count += 1;
        Ok(())
    })?;
    Ok((count, highest))
}

/// Fails if an encoder has produced too much. Its buffer is outside Lua's memory limit.
fn check_len(len: usize) -> Result<()> {
    if len > OUTPUT_LEN_MAX {
        Err(Error::runtime("the encoded value is too large"))
    } else {
        Ok(())
    }
}

fn check_depth(depth: usize) -> Result<()> {
    if depth > DEPTH_MAX { Err(Error::runtime("excessive nesting")) } else { Ok(()) }
}

/// Collects the results of a function that may have any number of them.
struct Results {
    table: Table,
    count: usize,
}

impl Results {
    fn new(lua: &Lua) -> Result<Self> {
        Ok(Self { table: lua.create_table()?, count: 0 })
    }

    fn one(lua: &Lua, bytes: &[u8]) -> Result<Table> {
        let mut results = Self::new(lua)?;
        results.push(Value::String(lua.create_string(bytes)?))?;
        results.finish()
    }

    fn push(&mut self, value: Value) -> Result<()> {
        self.count += 1;
        self.table.raw_set(self.count, value)
    }

    fn finish(self) -> Result<Table> {
        self.table.raw_set("n", self.count)?;
        Ok(self.table)
    }
}
