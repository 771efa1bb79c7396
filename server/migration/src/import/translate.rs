//! Rewrites the commands that newer versions of Redis and Valkey replicate.
//!
//! A source replicates a conditional command only if its condition held, so the condition can be
//! dropped. It could fail here, where expiry times are postponed.

use strandline_cli_common::error::Result;
use strandline_redis::commands::table;
use strandline_redis::resp::parse_integer;

use super::destination::{Command, keys_of, quote};
use super::refused;

/// Returns the commands that have the same effect here. Fails if there are none.
pub(super) fn translate(command: Command) -> Result<Vec<Command>> {
    let name = command[0].to_ascii_uppercase();
    let key = quote(keys_of(&command).first().map_or(&[], |key| key));
    let translated = match &name[..] {
        _ if has_later_operator(&name, &command) => None,
        b"SET" => Some(vec![without_options(command, 3, SET_OPTIONS).0]),
        b"EXPIRE" | b"PEXPIRE" | b"EXPIREAT" | b"PEXPIREAT" => {
            Some(vec![command.into_iter().take(3).collect()])
        }
        b"XADD" | b"XTRIM" => {
            let (command, at) = without_options(command, 2, STREAM_OPTIONS);
            // Redis replicates the ID that it has chosen. It leaves the `*` only if `IDMP` has
            // found a duplicate, and then nothing was added.
            match command.get(at) {
                Some(id) if id == b"*" => Some(Vec::new()),
                Some(word) if is(word, "DELREF") || is(word, "ACKED") => None,
                _ => Some(vec![command]),
            }
        }
        b"MSETEX" => split_msetex(&command),
        b"HSETEX" => Some(vec![without_options(command, 2, HSETEX_OPTIONS).0]),
        // These concern only `XADD IDMP`.
        b"XCFGSET" | b"XIDMPRECORD" => Some(Vec::new()),
        _ => table::find(&name).map(|_| vec![command]),
    };

    translated.ok_or_else(|| {
        refused(format!(
            "the source has run {} on key {key}, which is not supported in that form; the import \
             is incomplete, so stop using that command and start again",
            name.escape_ascii()
        ))
    })
}

/// Returns whether a command combines keys in a way that Redis has added since 7.4.
fn has_later_operator(name: &[u8], command: &Command) -> bool {
    match name {
        b"BITOP" => {
            let is_known = |word: &Vec<u8>| {
                ["AND", "OR", "XOR", "NOT"].iter().any(|operator| is(word, operator))
            };
            !command.get(1).is_none_or(is_known)
        }
        b"ZUNIONSTORE" | b"ZINTERSTORE" => {
            let options = command.get(keys_of(command).len() + 2..).unwrap_or_default();
            options.iter().any(|word| is(word, "COUNT"))
        }
        _ => false,
    }
}

/// The name of an option, the number of its arguments, and whether it is kept.
type Rule = (&'static str, usize, bool);

#[rustfmt::skip]
const SET_OPTIONS: &[Rule] = &[
    ("IFEQ", 1, false), ("IFNE", 1, false), ("IFDEQ", 1, false), ("IFDNE", 1, false),
    ("NX", 0, true), ("XX", 0, true), ("GET", 0, true), ("KEEPTTL", 0, true),
    ("EX", 1, true), ("PX", 1, true), ("EXAT", 1, true), ("PXAT", 1, true),
];

#[rustfmt::skip]
const HSETEX_OPTIONS: &[Rule] = &[
    ("NX", 0, false), ("XX", 0, false), ("FNX", 0, false), ("FXX", 0, false),
    ("KEEPTTL", 0, true), ("PXAT", 1, true),
];

/// The source has made an approximate trim exact, so its `LIMIT` no longer applies. `DELREF` and
/// `ACKED` have no equivalent.
#[rustfmt::skip]
const STREAM_OPTIONS: &[Rule] = &[
    ("KEEPREF", 0, false), ("IDMP", 2, false), ("IDMPAUTO", 1, false), ("LIMIT", 1, false),
    ("NOMKSTREAM", 0, true), ("MAXLEN", 1, true), ("MINID", 1, true),
];

fn is(word: &[u8], name: &str) -> bool {
    word.eq_ignore_ascii_case(name.as_bytes())
}

/// Removes options from position `at` on, up to the first word that is not an option. Also returns
/// the position of that word.
fn without_options(mut command: Command, mut at: usize, rules: &[Rule]) -> (Command, usize) {
    while let Some(&(name, count, is_kept)) =
        command.get(at).and_then(|word| rules.iter().find(|(name, ..)| is(word, name)))
    {
        let has_operator = matches!(name, "MAXLEN" | "MINID")
            && command.get(at + 1).is_some_and(|word| word == b"=" || word == b"~");
        let end = (at + 1 + usize::from(has_operator) + count).min(command.len());
        if is_kept {
            at = end;
        } else {
            command.drain(at..end);
        }
    }
    (command, at)
}

/// Turns `MSETEX count key value ... options` into a `SET` for each key, in whichever slot.
fn split_msetex(command: &Command) -> Option<Vec<Command>> {
    let count = usize::try_from(parse_integer(command.get(1)?)?).ok()?;
    let (pairs, options) = command[2..].split_at_checked(count.checked_mul(2)?)?;
    // The condition was for all keys at once, and a key can occur twice.
    let options = options.iter().filter(|word| !is(word, "NX") && !is(word, "XX"));
    let options: Command = options.cloned().collect();
    Some(pairs.chunks(2).map(|pair| [&[b"SET".to_vec()], pair, &options].concat()).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn translated(line: &str) -> Result<String> {
        let commands = translate(line.split(' ').map(Vec::from).collect())?;
        let lines: Vec<Vec<u8>> = commands.iter().map(|words| words.join(&b' ')).collect();
        Ok(String::from_utf8(lines.join(&b';')).unwrap())
    }

    #[test]
    fn newer_commands_become_older_ones() {
        for (line, expected) in [
            ("set ifeq ifeq ifeq ex keepttl", "set ifeq ifeq keepttl"),
            ("SET k v PXAT 5 IFDNE 00", "SET k v PXAT 5"),
            ("msetex 2 a nx a 2 nx PXAT 5", "SET a nx PXAT 5;SET a 2 PXAT 5"),
            ("HSETEX h FXX KEEPTTL FIELDS 1 fnx 1.5", "HSETEX h KEEPTTL FIELDS 1 fnx 1.5"),
            ("hsetex h pxat 5 nx fields 1 f v", "hsetex h pxat 5 fields 1 f v"),
            ("xadd s maxlen = 5 keepref idmp p m 1-0 idmp v", "xadd s maxlen = 5 1-0 idmp v"),
            ("xtrim s minid 5 keepref", "xtrim s minid 5"),
            ("xadd s idmp p m * f v", ""),
            ("xadd s maxlen = 5 limit 5 1-0 f v", "xadd s maxlen = 5 1-0 f v"),
            ("xcfgset s idmp-maxsize 5", ""),
            ("incr k", "incr k"),
            ("pexpireat k 5 xx gt", "pexpireat k 5"),
            ("zunionstore k 1 count", "zunionstore k 1 count"),
        ] {
            assert_eq!(translated(line).unwrap(), expected);
        }
    }

    #[test]
    fn a_command_without_an_equivalent_is_named_with_its_key() {
        for line in [
            "XNACK k g FAIL IDS 1 1-1",
            "ARSET k 0 a",
            "XTRIM k MAXLEN = 1 ACKED",
            "BITOP DIFF k a b",
            "ZUNIONSTORE k 1 a AGGREGATE COUNT",
        ] {
            let (error, name) = (translated(line).unwrap_err(), line.split(' ').next().unwrap());
            assert!(error.to_string().contains(&format!("{name} on key 'k'")), "{error}");
        }
    }
}
