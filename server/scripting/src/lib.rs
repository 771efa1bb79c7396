//! A sandboxed Lua 5.1 interpreter with the scripting API of Redis 7.0.
//!
//! This crate runs a script and converts values between Lua and RESP. It knows nothing about
//! storage or replication: `redis.call` goes to a [`Host`], which the caller provides.
//! [`Scripts`] is the host that passes those calls to the executor. This is a
//! separate crate because the interpreter is written in C, and the library crates must not need a C
//! compiler.
//!
//! A script cannot load binary code, reach files, change globals or keep state between runs. It is stopped
//! when it exceeds [`INSTRUCTIONS_MAX`] or [`MEMORY_MAX`], or when its host asks for that.
//!
//! ```
//! use strandline_redis::resp::{Protocol, Reply};
//! use strandline_scripting::{Host, Interpreter, Script};
//!
//! struct Pong;
//!
//! impl Host for Pong {
//!     fn call(&mut self, _: &[Vec<u8>], reply: &mut Reply<'_>) -> Result<(), String> {
//!         reply.simple("PONG");
//!         Ok(())
//!     }
//!
//!     fn is_allowed(&self, _: &[Vec<u8>]) -> Option<bool> {
//!         Some(true)
//!     }
//! }
//!
//! let script = Script::parse(b"return redis.call('PING').ok .. ARGV[1]")?;
//! let mut out = Vec::new();
//! let mut reply = Reply::new(&mut out, Protocol::Resp2);
//! Interpreter::new()?.run(&script, &[], &[b"!"], &mut Pong, &mut reply)?;
//! assert_eq!(out, b"$5\r\nPONG!\r\n");
//! # Ok::<(), strandline_scripting::Error>(())
//! ```

mod cache;
mod convert;
mod eval;
mod host;
mod interpreter;
mod libraries;
mod library;
mod memory;
mod run;
mod script;
mod stack;
#[cfg(test)]
mod tests;

pub use eval::{CacheChange, NO_SCRIPT, Scripts};
pub use host::Host;
pub use interpreter::{Interpreter, MEMORY_MAX};
pub use run::INSTRUCTIONS_MAX;
pub use script::Script;

/// The longest reply of a script, and the longest string that an encoder builds, in bytes.
const OUTPUT_LEN_MAX: usize = 48 << 20;

/// The deepest nesting of tables that is converted or decoded.
const DEPTH_MAX: usize = 100;

/// The reason why a script did not return a value. `Display` gives the text of the error reply.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Error {
    /// The script has a syntax error or an invalid first line. It did not run.
    #[error("ERR {0}")]
    Invalid(String),
    /// The script raised an error. As in Redis, the writes that it made before that count.
    #[error("{0}")]
    Raised(String),
    /// The script exceeded a limit or was stopped. The caller must discard its writes.
    #[error("{0}")]
    Aborted(String),
}
