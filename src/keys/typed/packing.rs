//! Stores the sequences of `u8` in a typed value with one byte for each element. Serde presents
//! them as numbers, and MessagePack takes two bytes for each number from 128 up.
//!
//! `tracer` calls `pack` while it encodes a value, and `value` calls `unpack` before it decodes
//! one.
//!
//! A packed sequence is a MessagePack extension, which becomes an array again before the value is
//! decoded. No type can therefore tell that it was packed, whatever type has written it.
//!
//! A binary string would not do. It could not be told from one that a type has written itself, and
//! inside a tagged, untagged or flattened part serde takes it for text and never for a sequence.

use std::borrow::Cow;

use rmp::{Marker, decode, encode};
use serde::{Serialize, Serializer};

/// The type of the extension. Text rarely contains this byte, and a value without it needs no
/// unpacking.
const PACKED: u8 = 0x7f;

/// Writes a sequence of `u8` to a serializer of `rmp_serde`.
pub(super) fn pack<S: Serializer>(bytes: &[u8], out: S) -> Result<S::Ok, S::Error> {
    let extension = (PACKED.cast_signed(), Binary(bytes));
    out.serialize_newtype_struct(rmp_serde::MSGPACK_EXT_STRUCT_NAME, &extension)
}

struct Binary<'a>(&'a [u8]);

impl Serialize for Binary<'_> {
    fn serialize<S: Serializer>(&self, out: S) -> Result<S::Ok, S::Error> {
        out.serialize_bytes(self.0)
    }
}

/// Replaces each packed sequence by an array, which at most doubles the size. Malformed input is
/// left for the decoder to report.
pub(super) fn unpack(value: &[u8]) -> Cow<'_, [u8]> {
    if !value.contains(&PACKED) {
        return value.into();
    }

    let mut unpacked = Vec::new();
    let mut uncopied = value;
    let mut rest = value;
    while let Some((packed, after)) = next_token(rest) {
        if let Some(bytes) = packed {
            unpacked.reserve(uncopied.len() + bytes.len());
            unpacked.extend_from_slice(&uncopied[..uncopied.len() - rest.len()]);
            encode::write_array_len(&mut unpacked, bytes.len() as u32).expect("a vector grows");
            unpacked.extend(bytes.iter().flat_map(|byte| [Marker::U8.to_u8(), *byte]));
            uncopied = after;
        }
        rest = after;
    }

    if unpacked.is_empty() {
        return value.into();
    }
    unpacked.extend_from_slice(uncopied);
    unpacked.into()
}

/// Skips a scalar, or the header of an array or a map. Returns its bytes if it is a packed sequence,
/// and the input after it.
pub(super) fn next_token(mut input: &[u8]) -> Option<(Option<&[u8]>, &[u8])> {
    use Marker as M;

    let mut is_packed = false;

    // A fixed length includes the marker byte. The `read_*` calls consume the header instead, and
    // return the length of the payload.
    let len = match M::from_u8(*input.first()?) {
        M::Null
        | M::True
        | M::False
        | M::FixPos(_)
        | M::FixNeg(_)
        | M::FixArray(_)
        | M::FixMap(_) => 1,
        M::U8 | M::I8 => 2,
        M::U16 | M::I16 | M::Array16 | M::Map16 => 3,
        M::U32 | M::I32 | M::F32 | M::Array32 | M::Map32 => 5,
        M::U64 | M::I64 | M::F64 => 9,
        M::FixStr(_) | M::Str8 | M::Str16 | M::Str32 => decode::read_str_len(&mut input).ok()?,
        M::Bin8 | M::Bin16 | M::Bin32 => decode::read_bin_len(&mut input).ok()?,
        _ => {
            let extension = decode::read_ext_meta(&mut input).ok()?;
            is_packed = extension.typeid == PACKED.cast_signed();
            extension.size
        }
    };

    let (bytes, after) = input.split_at_checked(len as usize)?;
    Some((is_packed.then_some(bytes), after))
}
