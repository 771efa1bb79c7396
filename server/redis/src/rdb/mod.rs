//! Decodes the RDB format of Redis up to 8.8 (version 14) and of Valkey up to 9.1 (version 80).
//!
//! `RESTORE` and the import of RDB files share this decoder. It turns a [`Value`] in any encoding
//! into a sequence of [`Element`]s, and never trusts a length in its input.
//!
//! The two projects share the versions up to 11. Since then they have given different meanings to
//! type 22 and opcode 243, so the version also says whose file it is. A value that needs a feature
//! which this server lacks is read to its end and reported as [`Unsupported`].

pub mod aof;
mod file;
pub(crate) mod hash;
pub(crate) mod input;
pub(crate) mod packed;
pub(crate) mod stream;
mod unsupported;
pub(crate) mod value;
mod writer;

use std::borrow::Cow;

use crc::{CRC_64_REDIS, Crc, Digest};

pub use file::{File, FileError, Record};
pub use hash::Family;
pub use unsupported::Unsupported;
pub use value::{Element, Value};
pub use writer::{Format, Writer};

use crate::error::CommandError;

type Result<T = (), E = CommandError> = std::result::Result<T, E>;

/// The newest version of Redis that can be read.
const VERSION_MAX: u16 = 14;
/// The only version of Valkey that Redis does not have.
const VALKEY_VERSION: u16 = 80;

/// The opcode that precedes the code of a function library.
pub(crate) const FUNCTION: u8 = 0xf5;

/// The bytes that [`seal`] appends.
pub(crate) const SEAL_LEN: usize = 10;

pub(crate) static CHECKSUM: Crc<u64> = Crc::<u64>::new(&CRC_64_REDIS);

const MALFORMED: CommandError = CommandError::other("ERR Bad data format");
/// The reply for a payload that [`unseal`] rejects.
pub(crate) const DAMAGED: CommandError =
    CommandError::other("ERR DUMP payload version or checksum are wrong");

pub(crate) fn require(is_well_formed: bool) -> Result<(), CommandError> {
    if is_well_formed { Ok(()) } else { Err(MALFORMED) }
}

/// Returns the string that an integer in a compact encoding stands for.
fn decimal(number: i64) -> Cow<'static, [u8]> {
    number.to_string().into_bytes().into()
}

/// Turns a type byte and a value into a payload of `DUMP`, by appending a version and a checksum.
pub(crate) fn seal(payload: Vec<u8>, version: u16) -> Vec<u8> {
    seal_last(payload, version, CHECKSUM.digest())
}

/// Like [`seal`], for the last piece of a payload. `checksum` covers the earlier pieces.
pub(crate) fn seal_last(mut last: Vec<u8>, version: u16, mut checksum: Digest<'_, u64>) -> Vec<u8> {
    last.extend(version.to_le_bytes());
    checksum.update(&last);
    last.extend(checksum.finalize().to_le_bytes());
    last
}

/// Returns the type byte and the value in a payload, if its version and checksum are right.
pub(crate) fn unseal(payload: &[u8]) -> Option<&[u8]> {
    let (covered, checksum) = payload.split_last_chunk()?;
    let (body, version) = covered.split_last_chunk()?;
    let is_intact = CHECKSUM.checksum(covered) == u64::from_le_bytes(*checksum);
    let is_known = match u16::from_le_bytes(*version) {
        VALKEY_VERSION => true,
        version => version <= VERSION_MAX && body.first() != Some(&value::VALKEY_EXPIRING_HASH),
    };
    (is_intact && is_known).then_some(body)
}
