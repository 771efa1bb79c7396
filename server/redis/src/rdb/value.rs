//! Decodes a value in any encoding into its elements.

use super::input::Input;
use super::packed::{self, Packed};
use super::unsupported::{self, Unsupported};
use super::{MALFORMED, VALKEY_VERSION, VERSION_MAX, decimal, hash, require, seal, stream, unseal};
use crate::encoding::head::Kind;
use crate::error::CommandError;
use crate::parse::numbers;
use crate::types::StreamId;

// The type bytes.
pub(crate) const STRING: u8 = 0;
pub(crate) const LIST: u8 = 1;
pub(crate) const SET: u8 = 2;
const TEXT_SORTED_SET: u8 = 3;
pub(crate) const HASH: u8 = 4;
pub(crate) const SORTED_SET: u8 = 5;
const MODULE: u8 = 7;
const ZIPMAP_HASH: u8 = 9;
const ZIPLIST_LIST: u8 = 10;
const INTEGER_SET: u8 = 11;
const ZIPLIST_SORTED_SET: u8 = 12;
const ZIPLIST_HASH: u8 = 13;
const ZIPLIST_QUICKLIST: u8 = 14;
pub(crate) const STREAM_1: u8 = 15;
const PACKED_HASH: u8 = 16;
const PACKED_SORTED_SET: u8 = 17;
const QUICKLIST: u8 = 18;
/// Adds the counters of Redis 7.0.
pub(crate) const STREAM_2: u8 = 19;
const PACKED_SET: u8 = 20;
/// Adds the time at which each consumer was last active.
pub(super) const STREAM_3: u8 = 21;
/// Release candidates of Redis 7.4 used this number differently. Their files are refused.
pub(super) const VALKEY_EXPIRING_HASH: u8 = 22;
pub(super) const EXPIRING_HASH: u8 = 24;
pub(super) const PACKED_EXPIRING_HASH: u8 = 25;
/// Adds the message ids with which `XADD IDMP` detects duplicates.
pub(super) const STREAM_4: u8 = 26;
/// Adds the pending entries that have no consumer.
pub(super) const STREAM_5: u8 = 27;
const ARRAY: u8 = 28;
/// Precedes the type of a key to which a module has attached data. Only Redis has it.
pub(super) const METADATA: u8 = 243;

// The kinds of node in a quicklist: one element, or a listpack of elements.
const PLAIN_NODE: u64 = 1;
const PACKED_NODE: u64 = 2;

/// A part of a value. A stream yields its entries, its state, and then each group, followed by each
/// of its consumers with that consumer's pending entries. Times are Unix times in milliseconds.
#[derive(Clone, Copy, Debug, PartialEq)]
#[expect(missing_docs, reason = "the fields are those of the Redis commands")]
pub enum Element<'a> {
    /// A whole string.
    String(&'a [u8]),
    /// The next element of a list.
    ListElement(&'a [u8]),
    /// A member of a set.
    SetMember(&'a [u8]),
    /// A field of a hash, its value, and its expiry time if it has one.
    HashField(&'a [u8], &'a [u8], Option<u64>),
    /// A member of a sorted set and its score, which is not NaN.
    SortedSetMember(&'a [u8], f64),
    /// An entry of a stream, with its fields and values alternating. IDs increase.
    StreamEntry(StreamId, &'a [&'a [u8]]),
    /// The counters of a stream.
    StreamState { last_id: StreamId, max_deleted_id: StreamId, entries_added: u64 },
    /// A consumer group.
    Group { name: &'a [u8], last_delivered: StreamId, entries_read: Option<u64> },
    /// A consumer of the last group.
    Consumer { name: &'a [u8], seen_ms: u64, active_ms: Option<u64> },
    /// A pending entry of the last consumer.
    Pending { id: StreamId, delivered_ms: u64, deliveries: u64 },
}

/// Receives the elements of a value.
pub(crate) type Visit<'a, E> = &'a mut dyn FnMut(Element<'_>) -> Result<(), E>;

/// An encoded value.
///
/// ```
/// use strandline_redis::error::CommandError;
/// use strandline_redis::rdb::{Element, Value};
///
/// // The reply of Redis 6 to DUMP for the string "10".
/// let value = Value::from_payload(b"\x00\xc0\n\t\x00\xbem\x06\x89Z(\x00\n").unwrap();
/// value.decode(|element| {
///     assert_eq!(element, Element::String(b"10"));
///     Ok::<(), CommandError>(())
/// })?;
/// # Ok::<(), CommandError>(())
/// ```
#[derive(Clone, Copy, Debug)]
pub struct Value<'a> {
    pub(super) type_byte: u8,
    pub(super) bytes: &'a [u8],
}

impl<'a> Value<'a> {
    /// Returns the value in a reply of `DUMP`, or `None` if the version or the checksum is wrong.
    pub fn from_payload(payload: &'a [u8]) -> Option<Self> {
        let (type_byte, bytes) = unseal(payload)?.split_first()?;
        Some(Self { type_byte: *type_byte, bytes })
    }

    /// Returns whether the value is a string.
    pub fn is_string(&self) -> bool {
        self.type_byte == STRING
    }

    /// Returns the value as a payload for `RESTORE`. Redis 7.0 accepts it if it has the encoding.
    pub fn to_payload(&self) -> Vec<u8> {
        let version = match self.type_byte {
            ..=STREAM_2 => 10,
            PACKED_SET | STREAM_3 => 11,
            VALKEY_EXPIRING_HASH => VALKEY_VERSION,
            STREAM_4.. => VERSION_MAX,
            _ => 12,
        };
        seal([&[self.type_byte], self.bytes].concat(), version)
    }

    /// Passes each element to `visit`.
    ///
    /// # Errors
    ///
    /// The first error of `visit`, or a [`CommandError`] if the value is malformed or
    /// [`Unsupported`].
    pub fn decode<E: From<CommandError>>(
        &self,
        mut visit: impl FnMut(Element<'_>) -> Result<(), E>,
    ) -> Result<(), E> {
        let mut input = Input::new(self.bytes);
        decode(self.type_byte, &mut input, &mut visit)?;
        Ok(require(input.is_empty())?)
    }
}

/// Returns the kind of key that a type byte stands for.
pub(crate) fn kind_of(type_byte: u8) -> Result<Kind, CommandError> {
    Ok(match type_byte {
        STRING => Kind::String,
        LIST | ZIPLIST_LIST | ZIPLIST_QUICKLIST | QUICKLIST => Kind::List,
        SET | INTEGER_SET | PACKED_SET => Kind::Set,
        HASH | ZIPMAP_HASH | ZIPLIST_HASH | PACKED_HASH => Kind::Hash,
        TEXT_SORTED_SET | SORTED_SET | ZIPLIST_SORTED_SET | PACKED_SORTED_SET => Kind::SortedSet,
        VALKEY_EXPIRING_HASH | EXPIRING_HASH | PACKED_EXPIRING_HASH => Kind::Hash,
        STREAM_1 | STREAM_2 | STREAM_3 | STREAM_4 | STREAM_5 => Kind::Stream,
        MODULE => return Err(CommandError::other("ERR module types are not supported")),
        ARRAY => return Err(Unsupported::Array.into()),
        METADATA => return Err(Unsupported::Metadata.into()),
        _ => return Err(MALFORMED),
    })
}

/// Decodes the value at the start of `input`.
pub(crate) fn decode<E: From<CommandError>>(
    type_byte: u8,
    input: &mut Input<'_>,
    visit: Visit<'_, E>,
) -> Result<(), E> {
    kind_of(type_byte)?;
    match read(type_byte, input, visit)? {
        Some(feature) => Err(CommandError::from(feature).into()),
        None => Ok(()),
    }
}

/// Like [`decode`], but an unsupported value is no error. Its elements must be discarded.
pub(super) fn read<E: From<CommandError>>(
    type_byte: u8,
    input: &mut Input<'_>,
    visit: Visit<'_, E>,
) -> Result<Option<Unsupported>, E> {
    let kind = match type_byte {
        MODULE => return Ok(Some(Unsupported::Module(unsupported::skip_module(input)?))),
        ARRAY => return Ok(unsupported::skip_array(input).map(|()| Some(Unsupported::Array))?),
        _ => kind_of(type_byte)?,
    };

    match type_byte {
        _ if kind == Kind::Stream => return stream::decode(type_byte, input, visit),
        _ if hash::has_times(type_byte) => hash::decode(type_byte, input, visit)?,
        STRING => visit(Element::String(&input.string()?))?,
        LIST | SET | HASH | TEXT_SORTED_SET | SORTED_SET => decode_plain(type_byte, input, visit)?,
        ZIPLIST_LIST | ZIPLIST_HASH | ZIPLIST_SORTED_SET => {
            decode_packed(kind, Packed::ziplist(&input.string()?)?, visit)?;
        }
        PACKED_SET | PACKED_HASH | PACKED_SORTED_SET => {
            decode_packed(kind, Packed::listpack(&input.string()?)?, visit)?;
        }
        ZIPLIST_QUICKLIST => {
            for _ in 0..input.number()? {
                decode_packed(kind, Packed::ziplist(&input.string()?)?, visit)?;
            }
        }
        QUICKLIST => {
            for _ in 0..input.number()? {
                match input.number()? {
                    PLAIN_NODE => visit(Element::ListElement(&input.string()?))?,
                    PACKED_NODE => decode_packed(kind, Packed::listpack(&input.string()?)?, visit)?,
                    _ => return Err(MALFORMED.into()),
                }
            }
        }
        INTEGER_SET => decode_integer_set(&input.string()?, visit)?,
        ZIPMAP_HASH => {
            let bytes = input.string()?;
            let mut pairs = packed::zipmap(&bytes)?;
            while !pairs.is_empty() {
                let (field, value) = packed::zipmap_pair(&mut pairs)?;
                visit(Element::HashField(field, value, None))?;
            }
        }
        _ => return Err(MALFORMED.into()),
    }
    Ok(None)
}

/// Decodes a count and that many elements.
fn decode_plain<E: From<CommandError>>(
    type_byte: u8,
    input: &mut Input<'_>,
    visit: Visit<'_, E>,
) -> Result<(), E> {
    for _ in 0..input.number()? {
        let name = input.string()?;
        match type_byte {
            LIST => visit(Element::ListElement(&name)),
            SET => visit(Element::SetMember(&name)),
            HASH => visit(Element::HashField(&name, &input.string()?, None)),
            SORTED_SET => visit(scored(&name, f64::from_le_bytes(input.array()?))?),
            _ => visit(scored(&name, text_score(input)?)?),
        }?;
    }
    Ok(())
}

/// Reads a score as a length of 1 byte and its digits. The largest lengths stand for special
/// values.
fn text_score(input: &mut Input<'_>) -> Result<f64, CommandError> {
    match input.byte()? {
        253 => Ok(f64::NAN),
        254 => Ok(f64::INFINITY),
        255 => Ok(f64::NEG_INFINITY),
        len => numbers::double(input.bytes(len.into())?).map_err(|_| MALFORMED),
    }
}

fn scored(name: &[u8], score: f64) -> Result<Element<'_>, CommandError> {
    require(!score.is_nan()).map(|()| Element::SortedSetMember(name, score))
}

/// Decodes the strings of a compact encoding, in which a hash or a sorted set has two per element.
fn decode_packed<E: From<CommandError>>(
    kind: Kind,
    mut strings: Packed<'_>,
    visit: Visit<'_, E>,
) -> Result<(), E> {
    while !strings.is_empty() {
        let name = strings.string()?;
        match kind {
            Kind::List => visit(Element::ListElement(&name)),
            Kind::Set => visit(Element::SetMember(&name)),
            Kind::Hash => visit(Element::HashField(&name, &strings.string()?, None)),
            _ => visit(scored(&name, numbers::double(&strings.string()?).map_err(|_| MALFORMED)?)?),
        }?;
    }
    Ok(())
}

/// Decodes the width of the integers in bytes, their number, and the integers.
fn decode_integer_set<E: From<CommandError>>(bytes: &[u8], visit: Visit<'_, E>) -> Result<(), E> {
    let mut integers = Input::new(bytes);
    let width = integers.signed(4)?;
    require(matches!(width, 2 | 4 | 8))?;
    for _ in 0..integers.signed(4)? {
        visit(Element::SetMember(&decimal(integers.signed(width as usize)?)))?;
    }
    Ok(require(integers.is_empty())?)
}
