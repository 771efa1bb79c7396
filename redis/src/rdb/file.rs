//! Reads the keys of an RDB file.
//!
//! ```text
//! "REDIS" | version (4 digits) | opcode and its data, or type, key and value ... | 0xff | CRC-64
//! ```

use std::borrow::Cow;

use super::input::Input;
use super::value::{self, Element, Value};
use super::{CHECKSUM, MALFORMED, VERSION_MAX};
use crate::error::CommandError;
use crate::resp::parse_integer;

const MODULE_1: u8 = 6;
const MODULE_2: u8 = 7;
const FUNCTION: u8 = 0xf5;
const MODULE_AUX: u8 = 0xf7;
const IDLE: u8 = 0xf8;
const FREQUENCY: u8 = 0xf9;
const AUX: u8 = 0xfa;
const RESIZE_DATABASE: u8 = 0xfb;
const EXPIRY_MS: u8 = 0xfc;
const EXPIRY_S: u8 = 0xfd;
const SELECT_DATABASE: u8 = 0xfe;
const END: u8 = 0xff;

/// Files have a checksum from this version on.
const CHECKSUM_VERSION: u16 = 5;

/// Why an RDB file cannot be read.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum FileError {
    /// The file does not start with `REDIS` and a version.
    #[error("it is not an RDB file of Redis 7.2, Valkey 8 or an earlier version")]
    NotRdb,
    /// The version is too new.
    #[error(
        "it has RDB version {0}, and only versions up to {VERSION_MAX} (Redis 7.2 and Valkey 8) \
         are supported"
    )]
    Version(u16),
    /// The file ends early.
    #[error("it is truncated: the record at byte {0} is incomplete; copy the file again")]
    Truncated(usize),
    /// A record cannot be decoded.
    #[error("the record at byte {0} is corrupt; check the file with redis-check-rdb")]
    Malformed(usize),
    /// The checksum at the end is wrong.
    #[error("its checksum does not match, so it is corrupt; copy the file again")]
    Checksum,
    /// Other data follows, as in an append-only file with an RDB preamble.
    #[error("more data follows its end; if it is an append-only file, import from Redis instead")]
    Trailing,
    /// A key has a type that a module defines.
    #[error(
        "key '{key}' has the module type {module}, and modules are not supported; convert or \
         delete such keys in the source"
    )]
    Module {
        /// The key, with unprintable bytes escaped.
        key: String,
        /// The name of the type, such as `ReJSON-RL`.
        module: String,
    },
}

/// A key in an RDB file.
#[derive(Debug)]
pub struct Record<'a> {
    /// The number of its database.
    pub database: u64,
    /// The key.
    pub key: Cow<'a, [u8]>,
    /// Its expiry time, in milliseconds since the Unix epoch.
    pub expire_ms: Option<i64>,
    /// Its value, which has been checked.
    pub value: Value<'a>,
    /// The number of elements in the value.
    pub elements: usize,
    /// An upper estimate of the bytes in the value, both encoded and decoded.
    pub len: usize,
}

/// The unread part of an RDB file.
#[derive(Debug)]
pub struct File<'a> {
    bytes: &'a [u8],
    input: Input<'a>,
    version: u16,
    database: u64,
    stream_database: u64,
    functions: usize,
}

enum Step<'a> {
    Record(Record<'a>),
    Module(Cow<'a, [u8]>, u64),
    End,
}

impl<'a> File<'a> {
    /// Starts reading a file.
    ///
    /// # Errors
    ///
    /// If the header is invalid.
    pub fn open(bytes: &'a [u8]) -> Result<Self, FileError> {
        let header = bytes.strip_prefix(b"REDIS").and_then(|rest| rest.split_at_checked(4));
        let (digits, rest) = header.ok_or(FileError::NotRdb)?;
        let version = std::str::from_utf8(digits).ok().and_then(|digits| digits.parse().ok());
        let version = version.ok_or(FileError::NotRdb)?;
        if version > VERSION_MAX {
            return Err(FileError::Version(version));
        }
        let input = Input::new(rest);
        Ok(Self { bytes, input, version, database: 0, stream_database: 0, functions: 0 })
    }

    /// The number of bytes that have been read.
    pub fn offset(&self) -> usize {
        self.bytes.len() - self.input.len()
    }

    /// The database that is selected where the replication stream continues this snapshot.
    pub fn stream_database(&self) -> u64 {
        self.stream_database
    }

    /// The number of function libraries that have been skipped.
    pub fn functions(&self) -> usize {
        self.functions
    }

    /// Returns the next key, or `None` once the end and the checksum have been checked. It must not
    /// be called again after that.
    ///
    /// # Errors
    ///
    /// If the file is truncated or corrupt, or has a key of a module type.
    pub fn next_record(&mut self) -> Result<Option<Record<'a>>, FileError> {
        let offset = self.offset();
        match self.step() {
            Ok(Step::Record(record)) => Ok(Some(record)),
            Ok(Step::End) => self.check_end().map(|()| None),
            Ok(Step::Module(key, id)) => {
                let key = key.escape_ascii().to_string();
                Err(FileError::Module { key, module: module_name(id) })
            }
            Err(_) if self.input.has_run_out() => Err(FileError::Truncated(offset)),
            Err(_) => Err(FileError::Malformed(offset)),
        }
    }

    fn step(&mut self) -> Result<Step<'a>, CommandError> {
        let (input, mut expire_ms) = (&mut self.input, None);
        loop {
            match input.byte()? {
                END => return Ok(Step::End),
                SELECT_DATABASE => self.database = input.number()?,
                EXPIRY_MS => expire_ms = Some(input.signed(8)?),
                EXPIRY_S => expire_ms = Some(input.signed(4)? * 1000),
                RESIZE_DATABASE => _ = (input.number()?, input.number()?),
                IDLE => _ = input.number()?,
                FREQUENCY => _ = input.byte()?,
                FUNCTION => self.functions += input.string().map(|_| 1)?,
                MODULE_AUX => skip_module_data(input)?,
                AUX => {
                    let (name, value) = (input.string()?, input.string()?);
                    if *name == *b"repl-stream-db" {
                        let database = parse_integer(&value).unwrap_or(0);
                        self.stream_database = u64::try_from(database).unwrap_or(0);
                    }
                }
                MODULE_1 | MODULE_2 => return Ok(Step::Module(input.string()?, input.number()?)),
                type_byte => return self.record(type_byte, expire_ms).map(Step::Record),
            }
        }
    }

    fn record(
        &mut self,
        type_byte: u8,
        expire_ms: Option<i64>,
    ) -> Result<Record<'a>, CommandError> {
        value::kind_of(type_byte)?;
        let key = self.input.string()?;
        let (start, mut elements, mut len) = (self.offset(), 0, 0);
        // A value does not say how long it is, so it must be decoded to find the next key.
        value::decode(type_byte, &mut self.input, &mut |element| {
            (elements, len) = (elements + 1, len + data_len(element));
            Ok::<(), CommandError>(())
        })?;
        let value = Value { type_byte, bytes: &self.bytes[start..self.offset()] };
        let len = len.max(value.bytes.len());
        Ok(Record { database: self.database, key, expire_ms, value, elements, len })
    }

    fn check_end(&mut self) -> Result<(), FileError> {
        let offset = self.offset();
        if self.version >= CHECKSUM_VERSION {
            let stored = self.input.array().map_err(|_| FileError::Truncated(offset))?;
            // Redis writes zero if checksums are turned off.
            if stored != [0; 8] && stored != CHECKSUM.checksum(&self.bytes[..offset]).to_le_bytes()
            {
                return Err(FileError::Checksum);
            }
        }
        if self.input.is_empty() { Ok(()) } else { Err(FileError::Trailing) }
    }
}

fn data_len(element: Element<'_>) -> usize {
    use Element::*;
    match element {
        String(name) | ListElement(name) | SetMember(name) | SortedSetMember(name, _) => name.len(),
        Group { name, .. } | Consumer { name, .. } => name.len(),
        HashField(field, value) => field.len() + value.len(),
        StreamEntry(_, strings) => strings.iter().map(|string| string.len() + 4).sum(),
        StreamState { .. } | Pending { .. } => 0,
    }
}

/// Skips the data that a module keeps outside of keys: its id and a list of tagged values.
fn skip_module_data(input: &mut Input<'_>) -> Result<(), CommandError> {
    input.number()?;
    loop {
        match input.number()? {
            0 => return Ok(()),
            1 | 2 => _ = input.number()?,
            3 => _ = input.bytes(4)?,
            4 => _ = input.bytes(8)?,
            5 => _ = input.string()?,
            _ => return Err(MALFORMED),
        }
    }
}

/// The id of a module type holds nine characters of six bits, followed by ten bits of version.
fn module_name(id: u64) -> String {
    const ALPHABET: &[u8] = b"ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789-_";
    (0..9).map(|at| char::from(ALPHABET[(id >> (58 - 6 * at)) as usize & 63])).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn file(version: &str, records: &[u8]) -> Vec<u8> {
        let mut bytes = [b"REDIS", version.as_bytes(), records, &[END]].concat();
        if version >= "0005" {
            bytes.extend(CHECKSUM.checksum(&bytes).to_le_bytes());
        }
        bytes
    }

    /// Describes each key as its database, name, expiry time and elements.
    fn read(bytes: &[u8]) -> Result<Vec<String>, FileError> {
        let (mut file, mut keys) = (File::open(bytes)?, Vec::new());
        while let Some(Record { database, key, expire_ms, value, .. }) = file.next_record()? {
            let mut text = format!("{database} {} {expire_ms:?}", key.escape_ascii());
            let describe = |element: Element<'_>| {
                text += &match element {
                    Element::String(a) | Element::ListElement(a) | Element::SetMember(a) => {
                        format!(" {}", a.escape_ascii())
                    }
                    Element::HashField(a, b) => {
                        format!(" {}={}", a.escape_ascii(), b.escape_ascii())
                    }
                    Element::SortedSetMember(a, score) => format!(" {}:{score}", a.escape_ascii()),
                    other => format!(" {other:?}"),
                };
                Ok::<(), CommandError>(())
            };
            value.decode(describe).unwrap();
            keys.push(text);
        }
        Ok(keys)
    }

    /// A ziplist with the elements `a` and 5, as a string of the RDB format.
    const ZIPLIST: &[u8] = b"\x10\x10\0\0\0\x0d\0\0\0\x02\0\0\x01a\x03\xf6\xff";

    #[test]
    fn the_encodings_of_old_and_new_versions_are_read() {
        let integers =
            b"\x0a\x01k\x27\x27\0\0\0\0\0\0\0\x05\0\0\xfe\xff\x03\xc0\0\x80\x04\xf0\x01\0\
            \x01\x05\xd0\0\0\0\x01\x06\xe0\0\0\0\0\x01\0\0\0\xff";
        let cases: [(&str, &[u8], &str); 9] = [
            ("0002", b"\xfe\x03\xfd\x02\0\0\0\0\x01k\x01v", "3 k Some(2000) v"),
            ("0002", b"\x09\x01k\x09\x01\x01f\x01\x02v??\xff", "0 k None f=v"),
            ("0003", b"\x03\x01k\x02\x01a\x031.5\x01b\xff", "0 k None a:1.5 b:-inf"),
            ("0004", integers, "0 k None -1 -32768 65537 16777216 4294967296"),
            ("0006", &[b"\x0c\x01k", ZIPLIST].concat(), "0 k None a:5"),
            ("0006", &[b"\x0d\x01k", ZIPLIST].concat(), "0 k None a=5"),
            ("0007", &[b"\x0e\x01k\x02", ZIPLIST, ZIPLIST].concat(), "0 k None a 5 a 5"),
            ("0009", b"\xf7\x01\x02\x02\x05\x01x\0\xf8\x05\0\x01k\x01v", "0 k None v"),
            ("0011", b"\xf5\x01f\x14\x01k\x0a\x0a\0\0\0\x01\0\x81a\x02\xff", "0 k None a"),
        ];
        for (version, records, expected) in cases {
            assert_eq!(read(&file(version, records)), Ok(vec![expected.to_owned()]));
        }
    }

    #[test]
    fn truncation_and_corruption_are_detected_at_every_byte() {
        let bytes = file("0009", &[b"\xfa\x01a\x01b\x0d\x01k", ZIPLIST].concat());
        for at in 9..bytes.len() {
            assert!(matches!(read(&bytes[..at]), Err(FileError::Truncated(_))), "byte {at}");
            let mut flipped = bytes.clone();
            flipped[at] ^= 4;
            assert!(read(&flipped).is_err(), "byte {at}");
        }
        assert_eq!(read(&[&bytes[..], b"*1"].concat()), Err(FileError::Trailing));
        assert_eq!(read(&file("0012", b"")), Err(FileError::Version(12)));
        assert_eq!(read(b"*2\r\n$6\r\nSELECT"), Err(FileError::NotRdb));
    }

    #[test]
    fn a_module_type_is_named() {
        let error = read(&file("0009", b"\x07\x03doc\x81\x45\xe2\x52\x38\xdf\x91\x2c\x03"));
        let (key, module) = ("doc".into(), "ReJSON-RL".into());
        assert_eq!(error, Err(FileError::Module { key, module }));
    }
}
