//! The schema of a keyspace: what the programs that have opened it have shown of their types. See
//! `docs/format/library.md`.
//!
//! It has the [shape](shape::Shape) of the key type, and [facts](values) about all versions of the
//! value type. It only grows. It is one row of the internal keyspace, under the keyspace's number,
//! so it follows a renaming, and every replica, checkpoint and backup has it.

pub(crate) mod shape;
pub(crate) mod values;

use std::any::type_name;
use std::collections::BTreeSet;

use strandline_engine::KeyspaceId;

use self::shape::{Kind, Shape};
use crate::types::error::StorageError;
use crate::{Error, Result};

const VERSION: u8 = 1;

/// Starts the key of a schema's row. No other key in the internal keyspace has its length.
const ROW_TAG: u8 = b't';

/// Precedes the name of a field that was found in a stored value, and whose path is not known.
pub(crate) const ANYWHERE: char = '?';

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Schema {
    pub key: Shape,
    /// The paths of the fields that values may have.
    pub fields: BTreeSet<String>,
    pub facts: BTreeSet<String>,
}

impl Schema {
    pub(crate) fn row_key(keyspace: KeyspaceId) -> [u8; 5] {
        let mut key = [ROW_TAG; 5];
        key[1..].copy_from_slice(&keyspace.0.to_le_bytes());
        key
    }

    pub(crate) fn encode(&self) -> Vec<u8> {
        let mut out = vec![VERSION];
        put_texts(&mut out, self.fields.iter());
        // Release 0.1 has no facts, but keeps the names of the outermost shape without using them.
        put_shape(
            &mut out,
            &Shape { names: self.facts.iter().cloned().collect(), ..self.key.clone() },
        );
        out
    }

    /// Adds what `other` records. Fails with the difference if their keys have other shapes.
    pub(crate) fn merge(&mut self, other: &Schema) -> Result<(), String> {
        self.fields.extend(other.fields.iter().cloned());
        self.facts.extend(other.facts.iter().cloned());
        self.key.merge(&other.key, "key")
    }

    pub(crate) fn decode(row: &[u8]) -> Result<Self> {
        let decode = || {
            let mut input = Input(row.strip_prefix(&[VERSION])?);
            let fields = input.list(Input::text)?.into_iter().collect();
            let mut key = input.shape()?;
            let facts = key.names.drain(..).collect();
            input.0.is_empty().then_some(Self { key, fields, facts })
        };
        decode().ok_or_else(|| {
            let reason = "a later version has recorded the types of a keyspace; use that version";
            Error::Incompatible(StorageError::new(std::io::Error::other(reason)))
        })
    }
}

/// Returns whether `T` is made only of Rust's own types and [`Bytes`](crate::Bytes). Its name then
/// determines its shape.
pub(crate) fn is_standard<T>() -> bool {
    let is_in_path = |letter: char| letter.is_alphanumeric() || "_:".contains(letter);
    type_name::<T>().split(|letter| !is_in_path(letter)).all(|path| {
        let home = path.split_once("::").map(|(home, _)| home);
        matches!(home, None | Some("core" | "alloc" | "std")) || path == type_name::<crate::Bytes>()
    })
}

fn put_len(out: &mut Vec<u8>, len: usize) {
    out.extend(u32::try_from(len).expect("a shape has a bounded size").to_le_bytes());
}

fn put_text(out: &mut Vec<u8>, text: &str) {
    put_len(out, text.len());
    out.extend(text.as_bytes());
}

fn put_texts<'a>(out: &mut Vec<u8>, texts: impl ExactSizeIterator<Item = &'a String>) {
    put_len(out, texts.len());
    for text in texts {
        put_text(out, text);
    }
}

fn put_shape(out: &mut Vec<u8>, shape: &Shape) {
    out.push(match shape.kind {
        Kind::Opaque => 0,
        Kind::Scalar(_) => 1,
        Kind::Option => 2,
        Kind::Sequence => 3,
        Kind::Map => 4,
        Kind::Tuple => 5,
        Kind::Struct => 6,
        Kind::Enum => 7,
        Kind::Recursive => 8,
    });
    if let Kind::Scalar(name) = &shape.kind {
        put_text(out, name);
    }

    put_texts(out, shape.names.iter());
    put_len(out, shape.parts.len());
    for part in &shape.parts {
        put_shape(out, part);
    }
}

/// The rest of a row. The recursion needs no limit, because only the store writes such rows.
struct Input<'a>(&'a [u8]);

impl Input<'_> {
    fn len(&mut self) -> Option<usize> {
        let (len, rest) = self.0.split_first_chunk()?;
        self.0 = rest;
        Some(u32::from_le_bytes(*len) as usize)
    }

    fn text(&mut self) -> Option<String> {
        let len = self.len()?;
        String::from_utf8(self.0.split_off(..len)?.to_vec()).ok()
    }

    fn list<T>(&mut self, element: impl Fn(&mut Self) -> Option<T>) -> Option<Vec<T>> {
        (0..self.len()?).map(|_| element(self)).collect()
    }

    fn shape(&mut self) -> Option<Shape> {
        let kind = match *self.0.split_off_first()? {
            0 => Kind::Opaque,
            1 => Kind::Scalar(self.text()?),
            2 => Kind::Option,
            3 => Kind::Sequence,
            4 => Kind::Map,
            5 => Kind::Tuple,
            6 => Kind::Struct,
            7 => Kind::Enum,
            8 => Kind::Recursive,
            _ => return None,
        };
        let names = self.list(Self::text)?;
        Some(Shape { names, ..Shape::new(kind, self.list(Self::shape)?) })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_schema_has_a_fixed_encoding() {
        let id = Shape { names: vec!["A".into()], ..Shape::new(Kind::Scalar("u8".into()), vec![]) };
        let key = Shape::new(Kind::Enum, vec![id]);
        let schema = Schema { key, fields: [".x".into()].into(), ..Schema::default() };
        let golden = [
            &b"\x01\x01\0\0\0\x02\0\0\0.x"[..],
            b"\x07\0\0\0\0\x01\0\0\0",
            b"\x01\x02\0\0\0u8\x01\0\0\0\x01\0\0\0A\0\0\0\0",
        ]
        .concat();

        assert_eq!(schema.encode(), golden);
        assert_eq!(Schema::decode(&golden).unwrap(), schema);
        assert!((0..golden.len()).all(|len| Schema::decode(&golden[..len]).is_err()));
        assert_eq!(Schema::row_key(KeyspaceId(0x102)), *b"t\x02\x01\0\0");

        let with_fact = Schema { facts: [":u8".into()].into(), ..Schema::default() };
        let golden = b"\x01\0\0\0\0\0\x01\0\0\0\x03\0\0\0:u8\0\0\0\0";
        assert_eq!(with_fact.encode(), golden);
        assert_eq!(Schema::decode(golden).unwrap(), with_fact);

        use Kind::*;
        let kinds = [Option, Sequence, Map, Tuple, Struct, Enum, Recursive];
        for (number, kind) in [(0, Opaque)].into_iter().chain((2..).zip(kinds)) {
            let schema = Schema { key: Shape { kind, ..Shape::default() }, ..Schema::default() };
            assert_eq!(schema.encode()[5], number);
            assert_eq!(Schema::decode(&schema.encode()).unwrap(), schema);
        }
    }

    #[test]
    fn only_the_types_of_rust_itself_are_standard() {
        assert!(is_standard::<(String, [u8; 2], Vec<std::net::IpAddr>)>());
        assert!(is_standard::<crate::Bytes>());
        assert!(!is_standard::<(u8, Option<Schema>)>());
    }
}
