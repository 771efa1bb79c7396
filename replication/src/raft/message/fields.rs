//! Tells `serde` how to encode the fields of messages for which it has no good way of its own.
//!
//! It would take a vector of bytes one byte at a time, and could not let the entries of an append
//! share the memory in which they have arrived.

use std::cell::RefCell;

use bytes::Bytes;
use serde::{Deserialize, Deserializer, Serialize, Serializer};

thread_local! {
    /// The message that this thread is decoding. `serde` has no way to pass it to a field.
    static MESSAGE: RefCell<Bytes> = const { RefCell::new(Bytes::new()) };
}

/// Calls `decode`, during which fields of the type [`Bytes`] share the memory of `message`.
pub(crate) fn sharing<T>(message: &Bytes, decode: impl FnOnce() -> T) -> T {
    MESSAGE.set(message.clone());
    let decoded = decode();
    MESSAGE.take();
    decoded
}

fn share<T: From<Bytes>>(field: &[u8]) -> T {
    MESSAGE.with_borrow(|message| {
        let is_inside = message.as_ptr_range().contains(&field.as_ptr());
        if is_inside { message.slice_ref(field) } else { Bytes::copy_from_slice(field) }.into()
    })
}

/// A string of bytes.
pub(crate) mod blob {
    use super::{Bytes, Deserialize, Deserializer, Serializer, share};

    pub(crate) fn serialize<S: Serializer>(bytes: &[u8], out: S) -> Result<S::Ok, S::Error> {
        out.serialize_bytes(bytes)
    }

    pub(crate) fn deserialize<'de, D: Deserializer<'de>, T: From<Bytes>>(
        input: D,
    ) -> Result<T, D::Error> {
        <&[u8]>::deserialize(input).map(share)
    }
}

/// A list of such strings.
pub(crate) mod blobs {
    use super::{Bytes, Deserialize, Deserializer, Serialize, Serializer, blob, share};

    #[derive(Serialize)]
    struct Blob<'a>(#[serde(with = "blob")] &'a [u8]);

    pub(crate) fn serialize<S: Serializer>(
        list: &[impl AsRef<[u8]>],
        out: S,
    ) -> Result<S::Ok, S::Error> {
        out.collect_seq(list.iter().map(|bytes| Blob(bytes.as_ref())))
    }

    pub(crate) fn deserialize<'de, D: Deserializer<'de>, T: From<Bytes>>(
        input: D,
    ) -> Result<Vec<T>, D::Error> {
        Ok(Vec::<&[u8]>::deserialize(input)?.into_iter().map(share).collect())
    }
}
