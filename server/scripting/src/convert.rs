//! Converts the result of a script to RESP by the rules of Redis's Lua API.
//!
//! RESP types that Lua lacks are tables with one field: `ok`, `err`, `double`, `map`, `set`,
//! `big_number` and `verbatim_string`. All table accesses are raw, so a conversion never runs a script's code.

use std::rc::Rc;

use mlua::{Error, Lua, LuaString, Result, Table, Value};
use strandline_redis::resp::Reply;

use crate::run::Run;
use crate::{DEPTH_MAX, Host, OUTPUT_LEN_MAX};

/// The names of the special fields. Creating them once makes each lookup several times faster.
#[derive(Debug)]
pub(crate) struct Converter {
    err: LuaString,
    ok: LuaString,
    double: LuaString,
    big_number: LuaString,
    verbatim_string: LuaString,
    map: LuaString,
    set: LuaString,
    run: Rc<Run>,
}

impl Converter {
    pub(crate) fn new(lua: &Lua, run: Rc<Run>) -> Result<Self> {
        Ok(Self {
            err: lua.create_string("err")?,
            ok: lua.create_string("ok")?,
            double: lua.create_string("double")?,
            verbatim_string: lua.create_string("verbatim_string")?,
            map: lua.create_string("map")?,
            set: lua.create_string("set")?,
            big_number: lua.create_string("big_number")?,
            run,
        })
    }

    /// Writes the value that a script returned. After an error, `reply` may hold a part of it.
    pub(crate) fn write_reply(
        &self,
        value: &Value,
        host: &mut dyn Host,
        reply: &mut Reply<'_>,
    ) -> Result<()> {
        reply.set_limit(OUTPUT_LEN_MAX);
        self.write_value(value, host, reply, 0)
    }

    fn write_value(
        &self,
        value: &Value,
        host: &mut dyn Host,
        reply: &mut Reply<'_>,
        depth: usize,
    ) -> Result<()> {
        // The size of the reply does not bound the time, since even an emptied map is slow to visit.
        self.run.spend(1)?;

        if !matches!(value, Value::String(_)) {
            reply.charge(0);
        }
        match value {
            Value::String(text) => reply.bulk(&text.as_bytes()),
            Value::Integer(number) => reply.integer(*number),
            Value::Number(number) => reply.integer(*number as i64),
            // A script can return booleans once it has called `redis.setresp(3)`.
            Value::Boolean(flag) if self.run.uses_resp3.get() => reply.boolean(*flag),
            Value::Boolean(true) => reply.integer(1),
            Value::Table(_) if depth == DEPTH_MAX => reply.error("ERR reached lua stack limit"),
            Value::Table(table) => self.write_table(table, host, reply, depth + 1)?,
            _ => reply.null(),
        }
        // Tables that share their elements can describe an exponentially large reply.
        reply.check_limit().map_err(|_| too_large())
    }

    /// Counts the elements of a table, unless the run is stopped meanwhile.
    fn count(&self, mut elements: impl Iterator) -> Result<usize> {
        Ok(elements.try_fold(0, |count, _| self.run.spend(0).map(|()| count + 1))?)
    }

    fn write_table(
        &self,
        table: &Table,
        host: &mut dyn Host,
        reply: &mut Reply<'_>,
        depth: usize,
    ) -> Result<()> {
        let one_line = |text: LuaString| to_text(&text).map(|text| text.replace(['\r', '\n'], " "));
        if let Value::String(text) = table.raw_get(&self.err)? {
            let line = one_line(text)?;
            reply.charge(line.len());
            let line = line.trim_start_matches('-');
            host.note_returned_error(line);

            // A proxy or a cluster client would follow a redirection, and run the script again.
            if depth == 1 && line.split_ascii_whitespace().next() == Some("MOVED") {
                reply.error(&format!("ERR {line}"))
            } else {
                reply.error(line)
            }
        } else if let Value::String(text) = table.raw_get(&self.ok)? {
            let line = one_line(text)?;
            reply.charge(line.len());
            reply.simple(&line);
        } else if let Some(number) = crate::libraries::number(&table.raw_get(&self.double)?) {
            reply.double(number);
        } else if let Value::String(digits) = table.raw_get(&self.big_number)? {
            reply.big_number(&one_line(digits)?);
        } else if let Value::Table(verbatim) = table.raw_get(&self.verbatim_string)? {
            reply.verbatim(&to_text(&verbatim.raw_get("string")?)?);
        } else if let Value::Table(map) = table.raw_get(&self.map)? {
            reply.map(self.count(map.pairs::<Value, Value>())?);
            map.for_each(|key: Value, value: Value| {
                self.write_value(&key, host, reply, depth)?;
                self.write_value(&value, host, reply, depth)
            })?;
        } else if let Value::Table(set) = table.raw_get(&self.set)? {
            reply.set(self.count(set.pairs::<Value, Value>())?);
            set.for_each(|member: Value, _: Value| self.write_value(&member, host, reply, depth))?;
        } else {
            // An array ends at its first nil.
            reply.array(self.count(table.sequence_values::<Value>())?);
            for value in table.sequence_values() {
                self.write_value(&value?, host, reply, depth)?;
            }
        }
        Ok(())
    }
}

/// Converts a string to UTF-8, unless the result cannot fit into a reply. An invalid byte becomes
/// three, outside Lua's memory limit.
fn to_text(text: &LuaString) -> Result<String> {
    let mut len = 0;
    for chunk in text.as_bytes().utf8_chunks() {
        len += chunk.valid().len();
        if !chunk.invalid().is_empty() {
            len += char::REPLACEMENT_CHARACTER.len_utf8();
        }
        if len > OUTPUT_LEN_MAX {
            return Err(too_large());
        }
    }
    Ok(text.to_string_lossy())
}

fn too_large() -> Error {
    Error::runtime("the reply of the script is too large")
}
