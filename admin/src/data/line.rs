//! The lines of JSON that `dump` prints and `load` reads.
//!
//! ```text
//! {"dump":"start"}
//! {"keyspace":"sessions","definition":{"expires":true}}
//! {"keyspace":"sessions","key":"ada","value_hex":"ff00","expires_at_ms":1800000000000}
//! {"dump":"end"}
//! ```
//!
//! A key or a value is a string if it is valid UTF-8, and otherwise hexadecimal. A definition
//! precedes the pairs of its keyspace. Without one, a new keyspace holds plain bytes.
//!
//! The first and the last line reveal a dump that was cut short. They count nothing, so that users
//! can edit the lines between them. A file from another source needs neither.

use std::io::{self, BufWriter, ErrorKind, StdoutLock, Write};
use std::time::UNIX_EPOCH;

use serde::{Deserialize, Serialize};
use strandline::{Definition, Readable, View};
use strandline_cli_common::error::{Error, Result};
use strandline_disk::text::escaped;
use strandline_engine::KEYSPACE_DEFAULT_NAME;

/// A line with all fields that it may have.
#[derive(Debug, Default, Deserialize, Serialize)]
#[serde(default, deny_unknown_fields)]
pub(super) struct Line {
    #[serde(skip_serializing_if = "Option::is_none")]
    dump: Option<Boundary>,
    #[serde(skip_serializing_if = "Option::is_none")]
    keyspace: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    definition: Option<DefinitionFields>,
    #[serde(skip_serializing_if = "Option::is_none")]
    key: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    key_hex: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    value: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    value_hex: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    expires_at_ms: Option<u64>,
}

#[derive(Debug, Default, Deserialize, Serialize)]
#[serde(default, deny_unknown_fields)]
struct DefinitionFields {
    #[serde(skip_serializing_if = "Option::is_none")]
    types: Option<String>,
    expires: bool,
    #[serde(skip_serializing_if = "Option::is_none")]
    schema_hex: Option<String>,
}

/// The header or the trailer of a dump.
#[derive(Clone, Copy, Debug, Deserialize, Serialize)]
#[serde(rename_all = "lowercase")]
pub(super) enum Boundary {
    Start,
    End,
}

/// The contents of a line, apart from the name of its keyspace.
pub(super) enum Statement {
    Boundary(Boundary),
    Definition(Definition),
    Pair { key: Vec<u8>, value: Vec<u8>, expires_at_ms: Option<u64> },
}

impl Line {
    pub(super) fn of_boundary(boundary: Boundary) -> Line {
        Line { dump: Some(boundary), ..Line::default() }
    }

    pub(super) fn of_definition(keyspace: &str, definition: Definition) -> Line {
        let Definition { types, expires, schema } = definition;
        let fields = DefinitionFields { types, expires, schema_hex: schema.map(hex::encode) };
        Line { keyspace: Some(keyspace.into()), definition: Some(fields), ..Line::default() }
    }

    /// Returns the line of a pair. The expiry time is looked up in `expiring`, if that is given,
    /// and the result is `None` if the key has expired meanwhile.
    pub(super) fn of_pair(
        keyspace: &str,
        key: &[u8],
        value: &[u8],
        expiring: Option<&View<'_>>,
    ) -> Result<Option<Line>> {
        let mut expires_at_ms = None;
        if let Some(view) = expiring {
            match view.expires_at(key)? {
                Some(time) => {
                    let since_epoch = time.duration_since(UNIX_EPOCH).unwrap_or_default();
                    expires_at_ms = Some(since_epoch.as_millis() as u64);
                }
                None if !view.contains_key(key)? => return Ok(None),
                None => {}
            }
        }

        let keyspace = Some(keyspace.into());
        let (key, key_hex) = encode(key);
        let (value, value_hex) = encode(value);
        Ok(Some(Line {
            keyspace,
            key,
            key_hex,
            value,
            value_hex,
            expires_at_ms,
            ..Line::default()
        }))
    }

    /// Returns the name of the keyspace, and what the line says about it.
    pub(super) fn decode(self) -> Result<(String, Statement)> {
        let keyspace = self.keyspace.unwrap_or_else(|| KEYSPACE_DEFAULT_NAME.into());
        let key = decode("key", self.key, self.key_hex)?;
        let value = decode("value", self.value, self.value_hex)?;
        let expires_at_ms = self.expires_at_ms;

        let statement = match (self.dump, self.definition, key, value) {
            (Some(boundary), None, None, None) => Statement::Boundary(boundary),
            (None, None, Some(key), Some(value)) => Statement::Pair { key, value, expires_at_ms },
            (None, Some(DefinitionFields { types, expires, schema_hex }), None, None)
                if expires_at_ms.is_none() =>
            {
                let schema = decode("schema", None, schema_hex)?;
                Statement::Definition(Definition { types, expires, schema })
            }
            _ => {
                let reason = "it needs either a `key` and a `value`, or only a `definition`".into();
                return Err(Error::Usage { reason });
            }
        };
        Ok((keyspace, statement))
    }

    pub(super) fn to_json(&self) -> String {
        serde_json::to_string(self).expect("a line has only strings and numbers")
    }
}

/// Returns `bytes` either as text or as hexadecimal digits.
pub(super) fn encode(bytes: &[u8]) -> (Option<String>, Option<String>) {
    match str::from_utf8(bytes) {
        Ok(text) => (Some(text.into()), None),
        Err(_) => (None, Some(hex::encode(bytes))),
    }
}

fn decode(field: &str, text: Option<String>, digits: Option<String>) -> Result<Option<Vec<u8>>> {
    match (text, digits) {
        (text, None) => Ok(text.map(String::into_bytes)),
        (None, Some(digits)) => from_hex(&format!("`{field}_hex`"), &digits).map(Some),
        (Some(_), Some(_)) => {
            Err(Error::Usage { reason: format!("it has both `{field}` and `{field}_hex`") })
        }
    }
}

/// Decodes hexadecimal digits, which an error calls `what`.
pub(super) fn from_hex(what: &str, digits: &str) -> Result<Vec<u8>> {
    hex::decode(digits.strip_prefix("0x").unwrap_or(digits)).map_err(|error| Error::Usage {
        reason: format!("{what} needs two hexadecimal digits for each byte: {error}"),
    })
}

/// Prints many lines. Unlike `outln!`, it buffers them, and says when their reader has gone.
pub(super) struct Printer(BufWriter<StdoutLock<'static>>);

impl Printer {
    pub(super) fn new() -> Printer {
        Printer(BufWriter::with_capacity(64 << 10, io::stdout().lock()))
    }

    /// Prints `fields` with tabs between them. Returns false if nobody reads the output any more.
    pub(super) fn print(&mut self, fields: &[&[u8]]) -> Result<bool> {
        let fields: Vec<_> = fields.iter().map(|field| escaped(*field)).collect();
        is_read(writeln!(self.0, "{}", fields.join("\t")))
    }

    pub(super) fn finish(mut self) -> Result<()> {
        is_read(self.0.flush()).map(drop)
    }
}

fn is_read(written: io::Result<()>) -> Result<bool> {
    match written {
        Ok(()) => Ok(true),
        Err(error) if error.kind() == ErrorKind::BrokenPipe => Ok(false),
        Err(error) => Err(Error::Refused { reason: format!("cannot write the output: {error}") }),
    }
}
