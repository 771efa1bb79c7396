//! Keeps keys from expiring in the destination while it follows the source.
//!
//! The destination lags. A key could expire there just before the `PERSIST` or `EXPIRE` arrives
//! that has saved it in the source, and it would be lost. Every expiry time is therefore postponed
//! by the same large amount. The source replicates a `DEL` when a key expires, and the real times
//! are restored at the switch.

use strandline_redis::resp::parse_integer;

use super::destination::Command;
use super::now_ms;

/// About 3,170 years. A whole number of seconds, because some commands count in seconds.
const POSTPONED_BY_MS: i64 = 100_000_000_000_000;

pub(super) fn has_passed(expire_ms: i64) -> bool {
    expire_ms <= now_ms()
}

pub(super) fn postpone(expire_ms: i64) -> i64 {
    expire_ms.saturating_add(POSTPONED_BY_MS)
}

/// Returns the real expiry time if this one has been postponed.
pub(super) fn original(expire_ms: i64) -> Option<i64> {
    (expire_ms >= POSTPONED_BY_MS).then(|| expire_ms - POSTPONED_BY_MS)
}

/// Postpones the expiry time in a replicated command. Relative and absolute times shift alike.
pub(super) fn postpone_in(command: &mut Command) {
    let is = |at: usize, word: &str| command[at].eq_ignore_ascii_case(word.as_bytes());
    let is_any = |at: usize, words: &[&str]| words.iter().any(|word| is(at, word));
    let option = |words: &[&str]| (3..command.len()).find(|at| is(0, "set") && is_any(*at, words));
    let (at, unit_ms) = if is_any(0, &["expire", "expireat", "setex"]) {
        (2, 1000)
    } else if is_any(0, &["pexpire", "pexpireat", "psetex"])
        || is(0, "restore") && command.get(2).is_some_and(|ttl| ttl != b"0")
    {
        (2, 1)
    } else if let Some(at) = option(&["ex", "exat"]) {
        (at + 1, 1000)
    } else if let Some(at) = option(&["px", "pxat"]) {
        (at + 1, 1)
    } else {
        return;
    };
    let Some(argument) = command.get_mut(at) else { return };
    // A time too large to be postponed will not be reached anyway.
    if let Some(time) = parse_integer(argument).filter(|time| *time < i64::MAX / 2 / unit_ms) {
        *argument = (time + POSTPONED_BY_MS / unit_ms).to_string().into_bytes();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_form_of_expiry_is_postponed() {
        let words = |line: &str| line.split(' ').map(|word| word.into()).collect::<Command>();
        for (line, expected) in [
            ("PEXPIREAT k 5 NX", "PEXPIREAT k 100000000000005 NX"),
            ("setex k 5 v", "setex k 100000000005 v"),
            ("SET ex px NX PXAT 5", "SET ex px NX PXAT 100000000000005"),
            ("set k v ex 5", "set k v ex 100000000005"),
            ("RESTORE k 5 x ABSTTL", "RESTORE k 100000000000005 x ABSTTL"),
            ("RESTORE k 0 x", "RESTORE k 0 x"),
            ("HSET k f px 5 v", "HSET k f px 5 v"),
        ] {
            let mut command = words(line);
            postpone_in(&mut command);
            assert_eq!(command, words(expected));
        }
    }
}
