//! Encoding and decoding of the sections of a table file. `docs/format/table.md` is the
//! specification.

pub(crate) mod block;
pub(crate) mod corruption;
pub(crate) mod filter;
pub(crate) mod footer;
pub(crate) mod index;
pub(crate) mod pointer;
pub(crate) mod properties;
pub(crate) mod trailer;
