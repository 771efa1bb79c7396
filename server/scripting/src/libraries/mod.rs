//! The native libraries that Redis offers to scripts: `bit`, `cjson`, `cmsgpack`, `struct`, `os`,
//! string patterns, random numbers, and the part of `redis` that does not need the host.
//!
//! Functions with any number of arguments or results exchange them as a table whose field `n` is
//! their count. `sandbox.lua` wraps those functions.

mod bit;
mod json;
mod msgpack;
mod pattern;
mod random;
mod structure;

use std::rc::Rc;
use std::time::Instant;

use mlua::{Error, Lua, Result, Table, Value, Variadic};

use crate::run::Run;
use crate::script::sha1_hex;
use crate::{DEPTH_MAX, OUTPUT_LEN_MAX};
pub(crate) use json::JsonSettings;

/// Returns a table that holds each library under its name.
pub(crate) fn load(lua: &Lua, run: &Rc<Run>, settings: &Rc<JsonSettings>) -> Result<Table> {
    let started = Instant::now();
    let clock = lua.create_function(move |_, ()| Ok(started.elapsed().as_secs_f64()))?;
    lua.create_table_from([
        ("os", lua.create_table_from([("clock", clock)])?),
        ("bit", bit::load(lua)?),
        ("cjson", json::load(lua, run, settings)?),
        ("cmsgpack", msgpack::load(lua, run.clone())?),
        ("struct", structure::load(lua, run.clone())?),
        ("pattern", pattern::load(lua, run)?),
        ("random", random::load(lua)?),
        ("redis", load_redis(lua, run.clone())?),
    ])
}

fn load_redis(lua: &Lua, run: Rc<Run>) -> Result<Table> {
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
        ("REDIS_VERSION_NUM", 0x0007_0400),
    ])?;
    redis.set("REDIS_VERSION", "7.4.0")?;

    // As in Redis, a value that is neither a string nor a number counts as an empty string.
    let sha1hex = |lua: &Lua, arguments: Variadic<Value>| {
        let [value] = &arguments[..] else {
            return Err(Error::runtime("wrong number of arguments"));
        };
        let text = lua.coerce_string(value.clone())?;
        Ok(text.map_or_else(|| sha1_hex(&[]), |text| sha1_hex(&text.as_bytes())))
    };
    redis.set("sha1hex", lua.create_function(sha1hex)?)?;
    redis.set("log", lua.create_function(log)?)?;

    let setresp = move |lua: &Lua, version: Value| {
        let version =
            lua.coerce_number(version)?.filter(|version| matches!(*version as i64, 2 | 3));
        let version = version.ok_or_else(|| Error::runtime("RESP version must be 2 or 3."))?;
        run.uses_resp3.set(version >= 3.0);
        Ok(())
    };
    redis.set("setresp", lua.create_function(setresp)?)?;
    Ok(redis)
}

fn log(lua: &Lua, (level, parts): (Value, Variadic<Value>)) -> Result<()> {
    /// The rest of a longer message is dropped.
    const LINE_LEN_MAX: usize = 1024;
    if parts.is_empty() {
        return Err(Error::runtime("redis.log() requires two arguments or more."));
    }
    let level = lua.coerce_number(level)?;
    let level =
        level.ok_or_else(|| Error::runtime("First argument must be a number (log level)."))?;

    let mut line = Vec::new();
    for part in parts {
        // As in Redis, a value that is neither a string nor a number is left out.
        let Some(part) = lua.coerce_string(part)? else { continue };
        line.extend(part.as_bytes().iter().chain(b" ").take(LINE_LEN_MAX - line.len()));
    }
    let line = line.trim_ascii_end().escape_ascii();
    match level as i64 {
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
fn measure(table: &Table, run: &Run) -> Result<(usize, Option<usize>)> {
    // The size of the output does not bound the time, since even an emptied table is slow to visit.
    run.spend(1)?;
    let mut count = 0;
    let mut highest = Some(0);
    table.for_each(|key: Value, _: Value| {
        let position = key.as_usize().filter(|position| *position > 0);
        highest = highest.zip(position).map(|(highest, position)| highest.max(position));
        count += 1;
        Ok(())
    })?;
    Ok((count, highest))
}

/// Fails if an encoder may not hold `len` bytes.
fn check_len(lua: &Lua, run: &Run, len: usize) -> Result<()> {
    if len > OUTPUT_LEN_MAX {
        Err(Error::runtime("the encoded value is too large"))
    } else {
        run.check_buffer(lua, len)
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
