//! Writes an RDB file.

use std::io::{self, Write};

use crc::Digest;

use super::file::{END, EXPIRY_MS, SELECT_DATABASE};
use super::input::{push_len, push_string};
use super::{CHECKSUM, FUNCTION, Family, Value};

/// The oldest server that can load a file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Format {
    /// Redis 7.0 and every version of Valkey, unless a hash has expiring fields. Redis 7.4 and later
    /// load those under this version too, so it serves where the keys are not known in advance.
    Redis7,
    /// The first version of this family that has hash field expiry.
    FieldExpiry(Family),
}

/// An RDB file that is being written. It is incomplete until [`finish`](Self::finish) has returned.
pub struct Writer<'a> {
    out: &'a mut dyn Write,
    checksum: Digest<'static, u64>,
    database: Option<u64>,
    family: Family,
}

impl<'a> Writer<'a> {
    /// Writes the header. Like all methods, it fails only if `out` does or a value is malformed.
    pub fn new(out: &'a mut dyn Write, format: Format) -> io::Result<Self> {
        let (header, family) = match format {
            Format::Redis7 => (b"REDIS0010", Family::Redis),
            Format::FieldExpiry(Family::Redis) => (b"REDIS0012", Family::Redis),
            Format::FieldExpiry(Family::Valkey) => (b"VALKEY080", Family::Valkey),
        };
        let mut writer = Self { out, checksum: CHECKSUM.digest(), database: None, family };
        writer.write(header)?;
        Ok(writer)
    }

    /// Returns whether `start`, the first ten bytes of a file, can come from this writer. Redis and
    /// Valkey put auxiliary fields after the header.
    pub fn has_written(start: &[u8]) -> bool {
        (start.starts_with(b"REDIS001") || start.starts_with(b"VALKEY080"))
            && matches!(start.get(9), Some(&(SELECT_DATABASE | FUNCTION | END)))
    }

    /// Writes a key. `expire_ms` is a Unix time in milliseconds.
    pub fn key(
        &mut self,
        database: u64,
        name: &[u8],
        expire_ms: Option<i64>,
        value: Value<'_>,
    ) -> io::Result<()> {
        let converted = value.converted_for(self.family).map_err(io::Error::other)?;
        let value = converted.as_deref().and_then(Value::from_payload).unwrap_or(value);

        self.begin_key(database, name, expire_ms, value.type_byte)?;
        self.write(value.bytes)
    }

    /// Writes a key without its value, which the caller must [`write`](Self::write) next.
    pub(crate) fn begin_key(
        &mut self,
        database: u64,
        name: &[u8],
        expire_ms: Option<i64>,
        type_byte: u8,
    ) -> io::Result<()> {
        let mut start = Vec::new();
        if self.database.replace(database) != Some(database) {
            start.push(SELECT_DATABASE);
            push_len(&mut start, database);
        }
        if let Some(expire_ms) = expire_ms {
            start.push(EXPIRY_MS);
            start.extend(expire_ms.to_le_bytes());
        }
        start.push(type_byte);
        push_string(&mut start, name);
        self.write(&start)
    }

    /// Writes the code of a function library.
    pub fn library(&mut self, code: &[u8]) -> io::Result<()> {
        let mut bytes = vec![FUNCTION];
        push_string(&mut bytes, code);
        self.write(&bytes)
    }

    /// Writes the end and the checksum.
    pub fn finish(mut self) -> io::Result<()> {
        self.write(&[END])?;
        self.out.write_all(&self.checksum.finalize().to_le_bytes())
    }

    pub(crate) fn write(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.checksum.update(bytes);
        self.out.write_all(bytes)
    }
}
