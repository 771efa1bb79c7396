//! The source of a function library, and the functions that it registers.

use mlua::{LuaString, Table};
use strandline_redis::commands::functions::{Function, LEN_MAX};

use crate::Error;
use crate::script::sha1_hex;

/// The flags of a function, in the order in which `FUNCTION LIST` shows them.
const FLAGS: [&str; 5] =
    ["no-writes", "allow-oom", "allow-stale", "no-cluster", "allow-cross-slot-keys"];

const INVALID_NAME: &str = "Library names can only contain letters, numbers, or underscores(_) and \
                            must be at least one character long";

/// The source of a library, which starts with `#!lua name=NAME`.
#[derive(Debug)]
pub(crate) struct Library<'a> {
    name: String,
    pub(crate) digest: String,
    /// The Lua code, which starts with a newline so that errors report the right line numbers.
    pub(crate) code: &'a [u8],
}

impl<'a> Library<'a> {
    /// Computes the digest of `source` and reads its first line.
    pub(crate) fn parse(source: &'a [u8]) -> Result<Self, Error> {
        let invalid = |text: &str| Error::Invalid(text.into());
        if source.len() > LEN_MAX {
            return Err(Error::Invalid(format!(
                "the library is over the limit of {LEN_MAX} bytes"
            )));
        }
        let rest = source.strip_prefix(b"#!").ok_or_else(|| invalid("Missing library metadata"))?;
        let end = memchr::memchr(b'\n', rest).ok_or_else(|| invalid("Invalid library metadata"))?;
        let line = String::from_utf8_lossy(&rest[..end]);
        let (engine, options) = line.split_once(char::is_whitespace).unwrap_or((&line, ""));

        let mut name = None;
        for option in options.split_whitespace() {
            let value = option.split_once('=').filter(|(key, _)| key.eq_ignore_ascii_case("name"));
            let unknown = || Error::Invalid(format!("Invalid metadata value given: {option}"));
            if name.replace(value.ok_or_else(unknown)?.1.trim_matches(['"', '\''])).is_some() {
                return Err(invalid(
                    "Invalid metadata value, name argument was given multiple times",
                ));
            }
        }
        let name = name.ok_or_else(|| invalid("Library name was not given"))?;
        if name.is_empty() || !name.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'_')
        {
            return Err(invalid(INVALID_NAME));
        }
        if !engine.eq_ignore_ascii_case("lua") {
            return Err(Error::Invalid(format!("Engine '{engine}' not found")));
        }
        Ok(Self { name: name.to_owned(), digest: sha1_hex(source), code: &rest[end..] })
    }

    /// Describes the functions that `functions.lua` has collected while the library ran.
    pub(crate) fn functions(&self, registered: &Table) -> mlua::Result<Vec<Function>> {
        let mut functions = Vec::new();
        let mut len = 0;
        for pair in registered.pairs::<String, Table>() {
            let (name, fields) = pair?;
            let description = fields.raw_get::<Option<LuaString>>("description")?;
            let description = description.map(|text| text.as_bytes().to_vec());
            // Many functions can share one long description, which Lua stores only once.
            len += name.len() + self.name.len() + description.as_ref().map_or(0, Vec::len);
            if len > LEN_MAX {
                return Err(mlua::Error::runtime("the names and descriptions are too long"));
            }

            let flags: Table = fields.raw_get("flags")?;
            let flags = FLAGS.into_iter().filter(|flag| flags.raw_get(*flag).unwrap_or(false));
            functions.push(Function {
                name,
                library: self.name.clone(),
                digest: self.digest.clone(),
                description,
                flags: flags.map(str::to_owned).collect(),
            });
        }
        Ok(functions)
    }
}
