//! Encoding and decoding of the sections of a table file. Each module has the layout of its
//! section. Numbers are little-endian, except the number of the keyspace at the start of a full
//! key, which is big-endian so that keys sort by it.

pub(crate) mod block;
pub(crate) mod corruption;
pub(crate) mod filter;
pub(crate) mod footer;
pub(crate) mod index;
pub(crate) mod pointer;
pub(crate) mod properties;
pub(crate) mod trailer;
pub(crate) mod zstd;

/// Like [`slice::partition_point`] over a range of numbers, for a predicate that can fail.
#[inline]
pub(super) fn partition_point<E>(
    std::ops::Range { start: mut low, end: mut high }: std::ops::Range<usize>,
    is_before: impl Fn(usize) -> Result<bool, E>,
) -> Result<usize, E> {
    while low < high {
        let middle = low + (high - low) / 2;
        if is_before(middle)? {
            low = middle + 1;
        } else {
            high = middle;
        }
    }
    Ok(low)
}
