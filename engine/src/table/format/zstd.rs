//! Compresses blocks with zstd, if the feature `zstd` is on.
//!
//! A block is one frame without a dictionary. Each thread keeps its contexts, because creating one
//! costs more than processing a block.

pub(in crate::table) use backend::{compress, decompress};

/// Whether this build reads and writes zstd blocks.
pub(in crate::table) const IS_AVAILABLE: bool = cfg!(feature = "zstd");

#[cfg(feature = "zstd")]
mod backend {
    use std::cell::RefCell;

    use zstd_safe::{CCtx, DCtx, compress_bound, get_error_name};

    /// The fastest level that also encodes literals with fewer bits, which is most of what zstd
    /// gains over LZ4. Level 3 gains little more.
    const LEVEL: i32 = 1;

    thread_local! {
        static COMPRESSOR: RefCell<CCtx<'static>> = RefCell::new(CCtx::create());
        static DECOMPRESSOR: RefCell<DCtx<'static>> = RefCell::new(DCtx::create());
    }

    /// Compresses `block` into the start of `into`. Returns the length, unless that failed.
    pub(in crate::table) fn compress(block: &[u8], into: &mut Vec<u8>) -> Option<usize> {
        into.resize(compress_bound(block.len()), 0);
        let compress = |context: &RefCell<CCtx<'_>>| {
            context.borrow_mut().compress(into.as_mut_slice(), block, LEVEL).ok()
        };
        COMPRESSOR.try_with(compress).ok()?
    }

    /// Decompresses `stored` and returns the length. It fails if `into` is too short.
    pub(in crate::table) fn decompress(stored: &[u8], into: &mut [u8]) -> Result<usize, String> {
        let decompressed = DECOMPRESSOR
            .try_with(|context| context.borrow_mut().decompress(into, stored))
            // A thread can still read while its local variables are being destroyed.
            .unwrap_or_else(|_| DCtx::create().decompress(into, stored));
        decompressed.map_err(|code| get_error_name(code).to_owned())
    }
}

#[cfg(not(feature = "zstd"))]
mod backend {
    pub(in crate::table) fn compress(_: &[u8], _: &mut Vec<u8>) -> Option<usize> {
        None
    }

    /// This build opens no table that may hold such a block, so finding one is corruption.
    pub(in crate::table) fn decompress(_: &[u8], _: &mut [u8]) -> Result<usize, String> {
        Err("a zstd block in a table whose format version has none".to_owned())
    }
}
