//! Conditions on the value of a string, and the commands `DIGEST`, `DELEX` and `DELIFEQ`.

use crate::commands::prelude::*;
use crate::types::ByteString;

/// The number of hexadecimal digits in a digest.
const DIGEST_LEN: usize = 16;

/// One of the options `IFEQ`, `IFNE`, `IFDEQ` and `IFDNE`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Comparison {
    is_of_digest: bool,
    wants_equal: bool,
}

const IFEQ: Comparison = Comparison { is_of_digest: false, wants_equal: true };

impl Comparison {
    /// Returns the option at position `at`, if that is one.
    pub(super) fn find(args: Args<'_>, at: usize) -> Option<Self> {
        let index = ["ifeq", "ifne", "ifdeq", "ifdne"].iter().position(|word| args.is(at, word))?;
        Some(Self { is_of_digest: index >= 2, wants_equal: index % 2 == 0 })
    }

    /// Returns whether the condition holds. An absent key equals nothing.
    pub(super) fn holds(self, apply: &Apply<'_>, key: &KeyState, operand: &[u8]) -> Result<bool> {
        let is_equal = match ByteString::load(apply, key.live())? {
            None => false,
            Some(string) if !self.is_of_digest => *string == *operand,
            Some(_) if operand.len() != DIGEST_LEN => {
                return refuse("ERR must be exactly 16 hexadecimal characters");
            }
            Some(string) => digest_of(&string).as_bytes().eq_ignore_ascii_case(operand),
        };
        Ok(is_equal == self.wants_equal)
    }
}

/// Returns the 64-bit XXH3 hash, which clients also compute by themselves.
fn digest_of(string: &[u8]) -> String {
    format!("{:016x}", xxhash_rust::xxh3::xxh3_64(string))
}

/// `DIGEST key`
pub(super) fn digest(reader: &mut Reader<'_>, args: Args<'_>, reply: &mut Reply<'_>) -> Result {
    let head = reader.find(args.at(1))?;
    let digest = ByteString::load(reader, head.as_ref())?.map(|string| digest_of(&string));
    reply.bulk_or_null(digest.as_ref().map(String::as_bytes));
    Ok(())
}

/// `DELEX key [IFEQ value | IFNE value | IFDEQ digest | IFDNE digest]`
pub(super) fn delex(apply: &mut Apply<'_>, args: Args<'_>, reply: &mut Reply<'_>) -> Result {
    if !matches!(args.len(), 2 | 4) {
        return refuse(Arity("delex".into()));
    }
    let key = apply.find(args.at(1))?;

    let is_met = match (key.live(), args.get(3)) {
        (None, _) => false,
        (Some(_), None) => true,
        (Some(head), Some(_)) if !head.kind().is_string() => {
            return refuse("ERR Key should be of string type if conditions are specified");
        }
        (Some(_), Some(operand)) => {
            let text = "ERR Invalid condition. Use IFEQ, IFNE, IFDEQ, or IFDNE";
            let comparison = Comparison::find(args, 2).ok_or(CommandError::other(text))?;
            comparison.holds(apply, &key, operand)?
        }
    };
    reply.integer(is_met.into());
    if is_met { apply.delete_and_notify(&key) } else { Ok(()) }
}

/// `DELIFEQ key value`
pub(super) fn delifeq(apply: &mut Apply<'_>, args: Args<'_>, reply: &mut Reply<'_>) -> Result {
    let key = apply.find(args.at(1))?;
    let is_met = IFEQ.holds(apply, &key, args.at(2))?;
    reply.integer(is_met.into());
    if is_met { apply.delete_and_notify(&key) } else { Ok(()) }
}
