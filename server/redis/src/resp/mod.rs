//! The Redis protocol: parses requests from byte slices and writes replies to buffers. It does no
//! I/O.
//!
//! A request is a flat array of bulk strings or an inline line. The parser never recurses, and it
//! borrows the arguments from the read buffer. It allocates only for bytes that have arrived, never
//! for an announced length. Replies are written in RESP2 or RESP3, as the client chose with
//! `HELLO`.

mod args;
mod inline;
mod limits;
mod reply;
mod request;
mod spill;

pub use args::{Args, Span};
pub use inline::split_words;
pub use limits::Limits;
pub use reply::{Mark, Protocol, Reply, format_double};
pub(crate) use reply::{encode_strings, push_decimal};
pub use request::{Parsed, Parser, ProtocolError, parse_integer, parse_unsigned};
pub use spill::Spill;
