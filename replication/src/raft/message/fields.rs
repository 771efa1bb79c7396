//! The encoding of the fields of messages. Integers are little-endian. A sequence of bytes is
//! preceded by its length as a `u32`.

use bytes::Bytes;

use crate::ids::NodeId;
use crate::{Error, Index, ReplicaId, Result, Term};

/// A value that is encoded in the same way in every message.
pub(crate) trait Field: Sized {
    /// Appends the value to `out`.
    fn put(&self, out: &mut Vec<u8>);

    fn take(input: &mut Reader<'_>) -> Result<Self>;
}

/// A cursor over the fields of a message.
pub(crate) struct Reader<'a> {
    bytes: &'a [u8],
    /// The owner of `bytes`, if fields can share its memory.
    owner: Option<&'a Bytes>,
    pub(crate) at: usize,
}

impl<'a> Reader<'a> {
    pub(crate) fn new(bytes: &'a [u8]) -> Self {
        Self { bytes, owner: None, at: 0 }
    }

    /// Starts at the offset `at`. Fields of the type [`Bytes`] are not copied.
    pub(crate) fn sharing(owner: &'a Bytes, at: usize) -> Self {
        Self { bytes: owner, owner: Some(owner), at }
    }

    pub(crate) fn take<T: Field>(&mut self) -> Result<T> {
        T::take(self)
    }

    /// Reads `count` fields. Memory is allocated only for fields that are present, so a huge count
    /// in a corrupt message just gives an error.
    pub(crate) fn take_many<T: Field>(&mut self, count: u64) -> Result<Vec<T>> {
        (0..count).map(|_| self.take()).collect()
    }

    /// Reads a length and that many bytes.
    pub(crate) fn slice(&mut self) -> Result<&'a [u8]> {
        let len = usize::try_from(self.take::<u32>()?).unwrap_or(usize::MAX);
        let Some(bytes) = self.rest().get(..len) else {
            return Err(self.invalid(format!("field of {len} bytes is truncated")));
        };
        self.at += len;
        Ok(bytes)
    }

    pub(crate) fn rest(&self) -> &'a [u8] {
        &self.bytes[self.at..]
    }

    /// Checks that no bytes are left.
    pub(crate) fn finish(&self) -> Result<()> {
        match self.rest() {
            [] => Ok(()),
            _ => Err(self.invalid("unexpected bytes after the last field")),
        }
    }

    pub(crate) fn invalid(&self, reason: impl Into<String>) -> Error {
        Error::Message { offset: self.at, reason: reason.into() }
    }
}

pub(crate) fn put_words(out: &mut Vec<u8>, words: impl IntoIterator<Item = u64>) {
    for word in words {
        word.put(out);
    }
}

/// Appends a length or a count as a `u32`.
pub(crate) fn put_len(out: &mut Vec<u8>, len: usize) {
    // Anything this long exceeds the limit on a message, and is never sent.
    u32::try_from(len).unwrap_or(u32::MAX).put(out);
}

pub(crate) fn put_slice(out: &mut Vec<u8>, bytes: &[u8]) {
    put_len(out, bytes.len());
    out.extend_from_slice(bytes);
}

macro_rules! integer_fields {
    ($($integer:ty),*) => {$(
        impl Field for $integer {
            fn put(&self, out: &mut Vec<u8>) {
                out.extend_from_slice(&self.to_le_bytes());
            }

            fn take(input: &mut Reader<'_>) -> Result<Self> {
                let short = || input.invalid("the message ends within a field");
                let bytes = input.rest().first_chunk().ok_or_else(short)?;
                input.at += size_of::<Self>();
                Ok(Self::from_le_bytes(*bytes))
            }
        }
    )*};
}

integer_fields!(u8, u16, u32, u64);

macro_rules! number_fields {
    ($($newtype:ty),*) => {$(
        impl Field for $newtype {
            fn put(&self, out: &mut Vec<u8>) {
                self.0.put(out);
            }

            fn take(input: &mut Reader<'_>) -> Result<Self> {
                input.take().map(Self)
            }
        }
    )*};
}

number_fields!(Index, NodeId, ReplicaId, Term);

impl Field for bool {
    fn put(&self, out: &mut Vec<u8>) {
        out.push(u8::from(*self));
    }

    fn take(input: &mut Reader<'_>) -> Result<Self> {
        let offset = input.at;
        match input.take::<u8>()? {
            0 => Ok(false),
            1 => Ok(true),
            other => {
                Err(Error::Message { offset, reason: format!("flag has invalid value {other}") })
            }
        }
    }
}

impl Field for Bytes {
    fn put(&self, out: &mut Vec<u8>) {
        put_slice(out, self);
    }

    fn take(input: &mut Reader<'_>) -> Result<Self> {
        let bytes = input.slice()?;
        Ok(input
            .owner
            .map_or_else(|| Bytes::copy_from_slice(bytes), |owner| owner.slice_ref(bytes)))
    }
}
