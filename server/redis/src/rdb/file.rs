//! Reads the keys of an RDB file.
//!
//! ```text
//! "REDIS" | version (4 digits) | opcode and its data, or type, key and value ... | 0xff | CRC-64
//! ```
//!
//! A file of Valkey 9 starts with `VALKEY` and 3 digits instead.

use std::borrow::Cow;

use super::input::Input;
use super::unsupported::{self, Unsupported};
use super::value::{self, Element, METADATA, VALKEY_EXPIRING_HASH, Value};
use super::{CHECKSUM, FUNCTION, VALKEY_VERSION, VERSION_MAX, require};
use crate::error::CommandError;
use crate::resp::parse_integer;

/// A module type of the release candidates of Redis 4.0, whose end only the module can find.
const OLD_MODULE: u8 = 6;
const VALKEY_SLOT_IMPORT: u8 = 0xf3;
const SLOT_SIZES: u8 = 0xf4;
const MODULE_AUX: u8 = 0xf7;
const IDLE: u8 = 0xf8;
const FREQUENCY: u8 = 0xf9;
const AUX: u8 = 0xfa;
const RESIZE_DATABASE: u8 = 0xfb;
pub(super) const EXPIRY_MS: u8 = 0xfc;
const EXPIRY_S: u8 = 0xfd;
pub(super) const SELECT_DATABASE: u8 = 0xfe;
pub(super) const END: u8 = 0xff;

/// Files have a checksum from this version on.
const CHECKSUM_VERSION: u16 = 5;

/// Why an RDB file cannot be read.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum FileError {
    /// The file does not start with `REDIS` or `VALKEY` and a version.
    #[error("it is not an RDB file")]
    NotRdb,
    /// The version is too new.
    #[error(
        "it has RDB version {0}, and only those of Redis up to 8.8 and of Valkey up to 9.1 are \
         supported"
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
    /// Other data follows, as in an append-only file with an RDB preamble. The RDB file itself is
    /// intact, and ends at [`File::offset`].
    #[error("more data follows its end")]
    Trailing,
    /// An unsupported value cannot even be skipped.
    #[error("key '{key}' has {feature}, which is not supported; delete such keys in the source")]
    Unsupported {
        /// The key, with unprintable bytes escaped.
        key: String,
        /// The feature that its value needs.
        feature: Unsupported,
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
    /// The reason why this server cannot hold the key. Its value must not be used then.
    pub unsupported: Option<Unsupported>,
    /// The number of elements in the value.
    pub elements: usize,
    /// An upper estimate of the bytes in the value, both encoded and decoded.
    pub len: usize,
}

impl<'a> Record<'a> {
    /// Returns the key that `RESTORE` creates from `payload`, or `None` if that is invalid.
    pub fn of_payload(
        database: u64,
        key: &'a [u8],
        expire_ms: Option<i64>,
        payload: &'a [u8],
    ) -> Option<Self> {
        let Value { type_byte, bytes } = Value::from_payload(payload)?;
        let mut input = Input::new(bytes);
        let record = Self::read(database, key.into(), expire_ms, type_byte, &mut input).ok()?;
        (record.unsupported.is_none() && input.is_empty()).then_some(record)
    }

    /// Reads the value at the start of `input`.
    fn read(
        database: u64,
        key: Cow<'a, [u8]>,
        expire_ms: Option<i64>,
        type_byte: u8,
        input: &mut Input<'a>,
    ) -> Result<Self, CommandError> {
        let rest = input.rest();
        let mut elements = 0;
        let mut len = 0;
        // A value does not say how long it is, so it must be decoded to find the next key.
        let unsupported = value::read(type_byte, input, &mut |element| {
            elements += 1;
            len += data_len(element);
            Ok::<(), CommandError>(())
        })?;
        let value = Value { type_byte, bytes: &rest[..rest.len() - input.len()] };
        let len = len.max(value.bytes.len());
        Ok(Self { database, key, expire_ms, value, unsupported, elements, len })
    }

    /// Returns the number of bytes in the longest element of a supported value.
    pub fn longest_element(&self) -> usize {
        let mut longest = 0;
        // The value has been checked.
        _ = self.value.decode(|element| {
            longest = longest.max(data_len(element));
            Ok::<(), CommandError>(())
        });
        longest
    }
}

/// The unread part of an RDB file.
#[derive(Debug)]
pub struct File<'a> {
    bytes: &'a [u8],
    input: Input<'a>,
    version: u16,
    database: u64,
    stream_database: u64,
    libraries: Vec<Vec<u8>>,
}

enum Step<'a> {
    Record(Record<'a>),
    OldModule(Cow<'a, [u8]>, u64),
    End,
}

impl<'a> File<'a> {
    /// Starts reading a file.
    ///
    /// # Errors
    ///
    /// If the header is invalid.
    pub fn open(bytes: &'a [u8]) -> Result<Self, FileError> {
        let (header, rest) = bytes.split_at_checked(9).ok_or(FileError::NotRdb)?;
        let (digits, known) = match (header.strip_prefix(b"REDIS"), header.strip_prefix(b"VALKEY"))
        {
            (Some(digits), _) => (digits, 0..=VERSION_MAX),
            (_, Some(digits)) => (digits, VALKEY_VERSION..=VALKEY_VERSION),
            _ => return Err(FileError::NotRdb),
        };
        let version = std::str::from_utf8(digits).ok().and_then(|digits| digits.parse().ok());
        let version = version.ok_or(FileError::NotRdb)?;
        if !known.contains(&version) {
            return Err(FileError::Version(version));
        }
        let input = Input::new(rest);
        Ok(Self { bytes, input, version, database: 0, stream_database: 0, libraries: Vec::new() })
    }

    /// The number of bytes that have been read.
    pub fn offset(&self) -> usize {
        self.bytes.len() - self.input.len()
    }

    /// Returns a second reader at the same position, without the libraries that have been read.
    pub fn fork(&self) -> Self {
        let input = Input::new(&self.bytes[self.offset()..]);
        Self { input, libraries: Vec::new(), ..*self }
    }

    /// The database that is selected where the replication stream continues this snapshot.
    pub fn stream_database(&self) -> u64 {
        self.stream_database
    }

    /// The code of the function libraries that have been read.
    pub fn libraries(&self) -> &[Vec<u8>] {
        &self.libraries
    }

    /// Returns the next key, or `None` once the end and the checksum have been checked. It must not
    /// be called again after that.
    ///
    /// # Errors
    ///
    /// If the file is truncated or corrupt, or has a value whose end cannot be found.
    pub fn next_record(&mut self) -> Result<Option<Record<'a>>, FileError> {
        let offset = self.offset();
        match self.step() {
            Ok(Step::Record(record)) => Ok(Some(record)),
            Ok(Step::End) => self.check_end().map(|()| None),
            Ok(Step::OldModule(key, id)) => {
                let key = key.escape_ascii().to_string();
                Err(FileError::Unsupported { key, feature: Unsupported::Module(id) })
            }
            Err(_) if self.input.has_run_out() => Err(FileError::Truncated(offset)),
            Err(_) => Err(FileError::Malformed(offset)),
        }
    }

    fn step(&mut self) -> Result<Step<'a>, CommandError> {
        let input = &mut self.input;
        let mut expire_ms = None;
        let is_valkey = self.version == VALKEY_VERSION;
        let mut has_metadata = false;

        loop {
            match input.byte()? {
                END => return Ok(Step::End),
                SELECT_DATABASE => self.database = input.number()?,
                EXPIRY_MS => expire_ms = Some(input.signed(8)?),
                EXPIRY_S => expire_ms = Some(input.signed(4)? * 1000),
                RESIZE_DATABASE => _ = (input.number()?, input.number()?),
                IDLE => _ = input.number()?,
                FREQUENCY => _ = input.byte()?,
                FUNCTION => self.libraries.push(input.string()?.into_owned()),
                MODULE_AUX => _ = unsupported::skip_module(input)?,
                SLOT_SIZES => _ = (input.number()?, input.number()?, input.number()?),
                VALKEY_SLOT_IMPORT if is_valkey => {
                    // The name of a migration that is in progress, and its ranges of slots.
                    input.string()?;
                    for _ in 0..input.number()? {
                        _ = (input.number()?, input.number()?);
                    }
                }
                METADATA => has_metadata = unsupported::skip_metadata(input).map(|()| true)?,
                AUX => {
                    let name = input.string()?;
                    let value = input.string()?;
                    if *name == *b"repl-stream-db" {
                        let database = parse_integer(&value).unwrap_or(0);
                        self.stream_database = u64::try_from(database).unwrap_or(0);
                    }
                }
                OLD_MODULE => return Ok(Step::OldModule(input.string()?, input.number()?)),
                type_byte => {
                    require(is_valkey || type_byte != VALKEY_EXPIRING_HASH)?;
                    let key = input.string()?;
                    let mut record = Record::read(self.database, key, expire_ms, type_byte, input)?;
                    if has_metadata {
                        record.unsupported.get_or_insert(Unsupported::Metadata);
                    }
                    return Ok(Step::Record(record));
                }
            }
        }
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
        HashField(field, value, _) => field.len() + value.len(),
        StreamEntry(_, strings) => strings.iter().map(|string| string.len() + 4).sum(),
        StreamState { .. } | Pending { .. } => 0,
    }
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
        while let Some(record) = file.next_record()? {
            let Record { database, key, expire_ms, value, unsupported, .. } = record;
            if let Some(feature) = unsupported {
                keys.push(format!("{} has {feature}", key.escape_ascii()));
                continue;
            }
            let mut text = format!("{database} {} {expire_ms:?}", key.escape_ascii());
            let describe = |element: Element<'_>| {
                text += &match element {
                    Element::String(a) | Element::ListElement(a) | Element::SetMember(a) => {
                        format!(" {}", a.escape_ascii())
                    }
                    Element::HashField(a, b, time) => {
                        let time = time.map_or(String::new(), |time| format!("@{time}"));
                        format!(" {}={}{time}", a.escape_ascii(), b.escape_ascii())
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
        assert_eq!(read(&file("0015", b"")), Err(FileError::Version(15)));
        assert_eq!(read(&file("0080", b"")), Err(FileError::Version(80)));
        assert_eq!(read(b"VALKEY081"), Err(FileError::Version(81)));
        assert_eq!(read(b"*2\r\n$6\r\nSELECT"), Err(FileError::NotRdb));
    }

    #[test]
    fn a_module_type_that_cannot_be_skipped_is_named() {
        let error = read(&file("0008", b"\x06\x03doc\x81\x45\xe2\x52\x38\xdf\x91\x2c\x03"));
        assert!(error.unwrap_err().to_string().contains("'doc' has the module type ReJSON-RL"));
    }

    const ID: &[u8] = b"\0\0\0\0\0\0\0\x01\0\0\0\0\0\0\0\x01";

    /// Returns files of current versions, and a part of the description of their first key. Each
    /// has a second key, and no checksum.
    fn current_files() -> Vec<(Vec<u8>, &'static str)> {
        let (redis, valkey, time) = ("REDIS0014", "VALKEY080", &b"\0@\x94R\xa3\x03\0\0"[..]);
        let (stream, producers) =
            (&b"\0\0\x01\x01\0\0\0\0\x01"[..], b"@d@d\x01\x01p\x01\x01m\x01\x01\x01\0");
        let group = [b"\x01\x01g\x01\x01\x01\x01", ID, time, b"\x01"].concat();
        let owned = [b"\x01\x01c", time, time, b"\x01", ID].concat();
        let packed =
            |time| [&b"\x0e\x0e\0\0\0\x03\0\x81a\x02\x01\x01"[..], &[time, 1, 0xff]].concat();
        let cases: [(&str, &[&[u8]], &str); 15] = [
            (redis, &[b"\xf4\x01\x02\x03\0\x01k\x01v"], "None v"),
            (valkey, &[b"\xf3\x03job\x01\x05\x06\0\x01k\x01v"], "None v"),
            (redis, &[b"\xf3\x01meta\x02\x05\0\0\x01k\x01v"], "k has metadata of a module"),
            (redis, &[b"\x18\x01k", time, b"\x01\0\x01a\xc0\x01"], "None a=1"),
            (
                redis,
                &[b"\x18\x01k", time, b"\x02\x01\x01b\xc0\x02\0\x01a\xc0\x01"],
                "b=2@4000000000000 a=1",
            ),
            (redis, &[b"\x19\x01k", time, &packed(0)], "None a=1"),
            (redis, &[b"\x19\x01k", time, &packed(9)], "a=1@9"),
            (valkey, &[b"\x16\x01k\x01\x01a\xc0\x01", &[0xff; 8]], "None a=1"),
            (valkey, &[b"\x16\x01k\x01\x01a\xc0\x01", time], "a=1@4000000000000"),
            ("REDIS0013", &[b"\x1a\x01k", stream, &group, &owned, producers], "Pending"),
            (redis, &[b"\x1b\x01k", stream, &group, &owned, b"\0", producers], "Pending"),
            (
                redis,
                &[b"\x1b\x01k", stream, &group, b"\0\x01", ID, producers],
                "k has pending entries",
            ),
            (redis, &[b"\x1c\x01k\x02\0\0\x03\x01a\x05\x01", time], "k has the type array"),
            (redis, &[b"\x1c\x01k\x01\x01\0\0\0\x01a"], "k has the type array"),
            (
                redis,
                &[b"\x07\x01k\x81\xbd\xe7-\xa2\xbb\x1e\xb4\0\x02\x02\x05\x01e\0"],
                "type vectorset",
            ),
        ];
        let file = |(header, parts, expected): (&str, &[&[u8]], _)| {
            ([header.as_bytes(), &parts.concat(), b"\0\x01z\x01v\xff", &[0; 8]].concat(), expected)
        };
        cases.map(file).into()
    }

    #[test]
    fn values_of_current_versions_are_read_or_named_and_skipped() {
        for (bytes, expected) in current_files() {
            let keys = read(&bytes).unwrap_or_else(|error| panic!("{expected}: {error}"));
            assert!(keys[0].contains(expected) && keys[1..] == ["0 z None v"], "{keys:?}");

            // `RESTORE` must agree with the file.
            let record = File::open(&bytes).unwrap().next_record().unwrap().unwrap();
            let payload = record.value.to_payload();
            let decoded =
                Value::from_payload(&payload).unwrap().decode(|_| Ok::<_, CommandError>(()));
            let is_supported = matches!(record.unsupported, None | Some(Unsupported::Metadata));
            assert_eq!(decoded.is_ok(), is_supported, "{expected}");
        }
    }

    #[test]
    fn type_22_is_read_only_as_valkey_defines_it() {
        let value = [&b"\x01\x01a\x01b"[..], &[0xff; 8]].concat();
        let bytes = file("0012", &[b"\x16\x01k", &value[..]].concat());
        assert_eq!(read(&bytes), Err(FileError::Malformed(9)));
        let payload = crate::rdb::seal([b"\x16", &value[..]].concat(), 12);
        assert!(Value::from_payload(&payload).is_none());
    }

    #[test]
    #[ignore = "slow"]
    fn no_changed_or_missing_byte_causes_a_panic() {
        for (bytes, _) in current_files() {
            for at in 0..bytes.len() {
                assert!(read(&bytes[..at]).is_err());
                for byte in 0..=u8::MAX {
                    let mut changed = bytes.clone();
                    changed[at] = byte;
                    _ = read(&changed);
                }
            }
        }
    }
}
