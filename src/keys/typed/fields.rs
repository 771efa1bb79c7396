//! Finds a field that a type ignores when it decodes a value from another version of itself.
//!
//! Writing the value back would erase that field, so `keys::losses` then refuses that write.
//! `value::decode_with_loss` calls this module whenever decoding may have ignored something. The
//! *path* of a field is the series of map keys that leads to it.
//!
//! Serde ignores unknown fields, and inside a tagged enum or a flattened struct no decoder can see
//! that. This module therefore works on the encodings:
//!
//! 1. It compares the stored value with what the type encodes again. A field is a *suspect* if its
//!    path occurs less often afterwards. A field that is `None` does not count, because its absence
//!    means the same.
//! 2. The type may know a suspect, and write it under another name or not at all, as with `alias`
//!    and `skip_serializing_if`. So the suspect's value is replaced by a decoy, and decoded again.
//!    The field is unknown if that makes no difference.

use std::collections::{BTreeMap, BTreeSet};
use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher, Hash};
use std::ops::Range;

use rmp::{Marker, decode};

/// The MessagePack for `[true, {"\0": true}]`. A type that really reads a field either fails to
/// decode this, or encodes a new path afterwards.
const DECOY: &[u8] = b"\x92\xc3\x81\xa1\0\xc3";

/// The most decoys that are tried for the suspects with one path, including the suspects nested in
/// them. Each costs a decoding, and a long sequence repeats the same path for every element.
const DECOYS_MAX: usize = 64;

const NIL: u8 = 0xc0;

/// Returns the name of a field of `stored` that its type does not know. `rewrite` decodes a value
/// and encodes it again, and `kept` is its result for `stored`.
pub(super) fn unknown_field(
    stored: &[u8],
    kept: &[u8],
    rewrite: impl Fn(&[u8]) -> Option<Vec<u8>>,
) -> Option<String> {
    let [fields, kept] = [stored, kept].map(fields_of);
    let [stored_paths, kept_paths] = [&fields, &kept].map(|all| count(all, |one| one.place.path));
    let [stored_names, kept_names] = [&fields, &kept].map(|all| count(all, |one| one.name));

    let mut tried = BTreeMap::<u64, BTreeSet<Place>>::new();

    // `outer_*` is the outermost suspect around the current field: its path, and the offset at
    // which its value ends.
    let mut outer_path = 0;
    let mut outer_end = 0;
    for Field { name, place, value } in fields {
        if stored_paths.get(&place.path) <= kept_paths.get(&place.path) {
            continue;
        }

        // A field after `outer_end` is a new outermost suspect. Otherwise it is nested in one. If
        // that one was renamed, all paths in it differ, so a nested field is a suspect only if its
        // name has become rarer too.
        if value.start >= outer_end {
            outer_path = place.path;
            outer_end = value.end;
        } else if stored_names.get(name) <= kept_names.get(name) {
            continue;
        }

        // Try one decoy for each path and enum variant.
        let places = tried.entry(outer_path).or_default();
        if places.len() == DECOYS_MAX || !places.insert(place) {
            continue;
        }

        let altered = [&stored[..value.start], DECOY, &stored[value.end..]].concat();
        let Some(again) = rewrite(&altered) else { continue };
        if count(&fields_of(&again), |one| one.place.path) == kept_paths {
            return Some(name.into());
        }
    }
    None
}

/// An entry of a map that has a name, and is not `None`.
struct Field<'a> {
    name: &'a str,
    place: Place,
    value: Range<usize>,
}

#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
struct Place {
    /// A hash of the map keys that lead to a value. All elements of a sequence have the same path.
    path: u64,
    /// A hash of what may tell apart the variants of the enclosing enums: the length of each map,
    /// and its first value if that is a string, as a tag is. One variant may know a field that
    /// another ignores at the same path, so each needs its own decoy.
    variant: u64,
}

fn count<'a, T: Ord>(fields: &[Field<'a>], by: impl Fn(&Field<'a>) -> T) -> BTreeMap<T, usize> {
    let mut counts = BTreeMap::new();
    for field in fields {
        *counts.entry(by(field)).or_default() += 1;
    }
    counts
}

/// Returns the fields of a value, each before those within it.
fn fields_of(bytes: &[u8]) -> Vec<Field<'_>> {
    let mut walk = Walk { bytes, offset: 0, fields: Vec::new() };
    walk.part(Place::default());
    walk.fields.sort_unstable_by_key(|field| field.value.start);
    walk.fields
}

/// Collects the fields of a MessagePack value. The recursion needs no limit, because serde has
/// already decoded or encoded the value to the same depth.
struct Walk<'a> {
    bytes: &'a [u8],
    offset: usize,
    fields: Vec<Field<'a>>,
}

impl<'a> Walk<'a> {
    /// Advances past one MessagePack value, collects the fields in it, and returns its byte range.
    fn part(&mut self, place: Place) -> Option<Range<usize>> {
        let start = self.offset;
        let input = &self.bytes[start..];
        self.offset = self.bytes.len() - skip_token(input)?.len();

        if let Ok(len) = decode::read_map_len(&mut &*input) {
            self.entries(len, place)?;
        } else if let Ok(len) = decode::read_array_len(&mut &*input) {
            for _ in 0..len {
                self.part(place)?;
            }
        }
        Some(start..self.offset)
    }

    fn entries(&mut self, len: u32, mut map: Place) -> Option<()> {
        let bytes = self.bytes;
        for position in 0..len {
            let key = &bytes[self.part(map)?];
            if position == 0 {
                map.variant = hash((map.variant, len, text(&bytes[self.offset..])));
            }

            let place = Place { path: hash((map.path, key)), ..map };
            let value = self.part(place)?;
            if let Some(name) = text(key).filter(|_| bytes[value.start] != NIL) {
                self.fields.push(Field { name, place, value });
            }
        }
        Some(())
    }
}

/// Skips a scalar, or the header of an array or a map, and returns the input after it.
fn skip_token(mut input: &[u8]) -> Option<&[u8]> {
    use Marker as M;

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
        _ => decode::read_ext_meta(&mut input).ok()?.size,
    };

    input.get(len as usize..)
}

/// Returns the string with which `input` starts.
fn text(input: &[u8]) -> Option<&str> {
    decode::read_str_from_slice(input).ok().map(|(text, _)| text)
}

fn hash(parts: impl Hash) -> u64 {
    BuildHasherDefault::<DefaultHasher>::default().hash_one(parts)
}
