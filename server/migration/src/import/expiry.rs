//! Keeps keys and hash fields from expiring in the destination while it follows the source.
//!
//! The destination lags behind the source. Suppose that a client extends the life of a key with
//! `EXPIRE` or `PERSIST` just before it expires. The key could expire in the destination before
//! that command arrives, and would be lost. The import therefore *postpones* every expiry time: it
//! adds a constant of about 240 million years for a key, and 1,100 years for a hash field. Keys
//! still disappear, because the source replicates a `DEL` when one expires. The real times are
//! [restored](super::times) before or at the *switch*, which is the cutover at the end of the
//! import. If the import ends before that, its [watchdog](super::watchdog) restores them, or else
//! the [server](strandline_redis::executor::postponed).
//!
//! A postponed time of a key is recognized by lying in the range `POSTPONED_MS`. Other times stay
//! as they are: those after the year 5138, which need no postponing, and those of the keys that the
//! destination already had with `--merge`. The import refuses a real time in or just below that
//! range, in either server, because it could be mistaken for a postponed one.
//!
//! The primaries of a Redis Cluster are imported concurrently, so each import checks and restores
//! only the keys of its own slots.

use std::cell::Cell;

use strandline_cli_common::error::{Error, Result};
use strandline_client::Reply;
use strandline_redis::encoding::head::FIELD_EXPIRE_MS_MAX;
use strandline_redis::encoding::slot::slot_of;
use strandline_redis::executor::postponed::{
    DISTANT_MS, FIELDS_POSTPONED_BY_MS, POSTPONED_MS, original,
};
use strandline_redis::rdb::{Family, Record};
use strandline_redis::resp::parse_integer;
use strandline_replication::cluster::SlotSet;

use super::destination::{Command, Destination, SCAN_COUNT, command, quote, scanned, successful};
use super::keys::undecodable;
use super::{destination, now_ms, refused};

/// The commands of [`restore_fields`], in a form that changes nothing.
pub(super) const RESTORE_FIELDS_PROBES: [&str; 4] =
    ["TYPE k", "HSCAN k 0 COUNT 1", "HPEXPIRETIME k FIELDS 1 f", "HPEXPIREAT k invalid FIELDS 1 f"];

pub(super) fn has_passed(expire_ms: i64) -> bool {
    expire_ms <= now_ms()
}

/// Returns the time that stands for `expire_ms` until the switch.
pub(super) fn postpone(key: &[u8], expire_ms: i64) -> Result<i64> {
    // A relative time just below the range would end up in it.
    let ambiguous = POSTPONED_MS.start - DISTANT_MS..POSTPONED_MS.end;
    match expire_ms {
        ..DISTANT_MS => Ok(POSTPONED_MS.start + expire_ms.max(0)),
        _ if ambiguous.contains(&expire_ms) => {
            Err(too_distant(key, "it expires between 7.6542e18 and 7.6545e18 ms"))
        }
        _ => Ok(expire_ms),
    }
}

fn too_distant(key: &[u8], problem: &str) -> Error {
    refused(format!(
        "cannot import key {}: {problem}, which --follow and append-only files do not support; \
         change that time in the source, or import an RDB file",
        quote(key)
    ))
}

/// Checks that all times of a key in a snapshot can be postponed.
pub(super) fn check_record(record: &Record<'_>) -> Result<()> {
    if let Some(expire_ms) = record.expire_ms {
        postpone(&record.key, expire_ms)?;
    }
    postpone_fields(record).map(drop)
}

/// Postpones all expiry times in a replicated command, and returns whether hash fields have any.
pub(super) fn postpone_in(command: &mut Command) -> Result<bool> {
    postpone_key_in(command)?;
    postpone_fields_in(command)
}

/// Postpones the expiry time of a key. Relative and absolute times shift alike.
fn postpone_key_in(command: &mut Command) -> Result<()> {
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
        return Ok(());
    };
    let Some(argument) = command.get(at) else { return Ok(()) };
    if let Some(time_ms) = parse_integer(argument).and_then(|time| time.checked_mul(unit_ms)) {
        command[at] = (postpone(&command[1], time_ms)? / unit_ms).to_string().into_bytes();
    }
    Ok(())
}

/// All times of fields shift alike, because a source replicates conditions such as `GT` for them.
/// The latest ones therefore have no room.
fn postpone_field(key: &[u8], expire_ms: u64) -> Result<u64> {
    match expire_ms.saturating_add(FIELDS_POSTPONED_BY_MS) {
        postponed @ ..=FIELD_EXPIRE_MS_MAX => Ok(postponed),
        _ => Err(too_distant(key, "one of its fields expires after the year 3084")),
    }
}

/// Returns a payload with postponed times, if the key is a hash with expiring fields.
pub(super) fn postpone_fields(record: &Record<'_>) -> Result<Option<Vec<u8>>> {
    if !record.value.has_field_times() {
        return Ok(None);
    }

    let failure = Cell::new(None);
    let payload = record.value.with_field_times(Family::Redis, |expire_ms| {
        postpone_field(&record.key, expire_ms).unwrap_or_else(|error| {
            failure.set(Some(error));
            expire_ms
        })
    });
    let payload = payload.map_err(undecodable)?;
    failure.take().map_or(Ok(Some(payload)), Err)
}

/// Postpones the times of hash fields in a replicated command, and returns whether it has any. Both
/// servers replicate only absolute times in milliseconds.
fn postpone_fields_in(command: &mut Command) -> Result<bool> {
    let is = |at, word: &str| destination::has_word(command, at, word);
    let number = |at: usize| u64::try_from(parse_integer(command.get(at)?)?).ok();

    let mut at = 2;
    if is(0, "restore") {
        let record =
            command.get(3).and_then(|payload| Record::of_payload(0, &command[1], None, payload));
        let Some(payload) = record.as_ref().map(postpone_fields).transpose()?.flatten() else {
            return Ok(false);
        };
        command[3] = payload;
        return Ok(true);
    } else if is(0, "hsetex") {
        // The option can come before or after the fields.
        while at < command.len() && !is(at, "pxat") {
            let count = number(at + 1).filter(|_| is(at, "fields"));
            at += count.map_or(1, |count| 2 + 2 * command.len().min(count as usize));
        }
        at += 1;
    } else if !is(0, "hpexpireat") {
        return Ok(false);
    }

    let Some(expire_ms) = number(at) else { return Ok(false) };
    command[at] = postpone_field(&command[1], expire_ms)?.to_string().into_bytes();
    Ok(true)
}

/// Checks that the switch would change no key that the destination already has in `slots`.
/// `has_fields` says whether the source can have hash fields with an expiry time.
pub(super) fn check_merged(
    destination: &mut Destination,
    slots: &SlotSet,
    has_fields: bool,
) -> Result<()> {
    let refuse = |key: &[u8], problem: &str| {
        refused(format!(
            "nothing was written, because the destination has the key {}, {problem}; --follow and \
             append-only files would shorten that time, so change it or import an RDB file, and if \
             another import has written the key, wait until that has ended",
            quote(key)
        ))
    };

    let has_fields = has_fields && destination.has_field_expiry();
    destination.scan_databases(|destination, _, keys| {
        let keys = in_slots(keys, slots);
        if let Some((key, _)) = postponed_keys(destination, &keys)?.first() {
            return Err(refuse(key, "which expires between 7.6543e18 and 7.6545e18 ms"));
        }
        if has_fields {
            visit_postponed_fields(destination, &keys, |_, key, _, _| {
                Err(refuse(key, "one of whose fields expires after the year 3084"))
            })?;
        }
        Ok(())
    })
}

/// Returns those `keys` that are in `slots`.
pub(super) fn in_slots(keys: &[Vec<u8>], slots: &SlotSet) -> Vec<Vec<u8>> {
    keys.iter().filter(|key| slots.contains(slot_of(key))).cloned().collect()
}

/// Returns those `keys` whose time has been postponed, each with its real time.
pub(super) fn postponed_keys(
    destination: &mut Destination,
    keys: &[Vec<u8>],
) -> Result<Vec<(Vec<u8>, i64)>> {
    let mut postponed = Vec::new();
    for (key, time) in keys.iter().zip(destination.read(b"PEXPIRETIME", keys)?) {
        let Reply::Integer(time) = time else {
            return Err(refused(format!("cannot read an expiry time: {time:?}")));
        };
        postponed.extend(original(time).map(|time| (key.clone(), time)));
    }
    Ok(postponed)
}

/// Restores the real expiry times of the fields of those `keys` that are hashes.
pub(super) fn restore_fields(destination: &mut Destination, keys: &[Vec<u8>]) -> Result<()> {
    visit_postponed_fields(destination, keys, |destination, key, field, time| {
        let time = time.to_string().into_bytes();
        destination.write(command(&[b"HPEXPIREAT", key, &time, b"FIELDS", b"1", field]), 0)
    })
}

/// Passes the key, the name and the real time of each postponed field of `keys` to `visit`.
fn visit_postponed_fields(
    destination: &mut Destination,
    keys: &[Vec<u8>],
    mut visit: impl FnMut(&mut Destination, &[u8], &[u8], i64) -> Result<()>,
) -> Result<()> {
    let types = keys.iter().zip(destination.read(b"TYPE", keys)?);
    let hashes = types.filter(|(_, kind)| matches!(kind, Reply::Status(name) if name == "hash"));
    let mut cursors: Vec<_> = hashes.map(|(key, _)| (key, b"0".to_vec())).collect();

    while !cursors.is_empty() {
        let scans = cursors.iter().map(|(key, cursor)| {
            command(&[b"HSCAN", key, cursor, b"COUNT", SCAN_COUNT, b"NOVALUES"])
        });
        let pages = destination.read_all(scans.collect())?;
        let mut queries = Vec::new();
        for ((key, _), page) in std::mem::take(&mut cursors).into_iter().zip(pages) {
            let (next, fields) = scanned(&successful("HSCAN", page)?)?;
            cursors.extend(next.map(|next| (key, next)));
            if !fields.is_empty() {
                let count = fields.len().to_string();
                let start = command(&[b"HPEXPIRETIME", key, b"FIELDS", count.as_bytes()]);
                queries.push([start, fields].concat());
            }
        }

        for (query, times) in queries.iter().zip(destination.read_all(queries.clone())?) {
            for (field, time) in query[4..].iter().zip(successful("HPEXPIRETIME", times)?.items()) {
                if let Reply::Integer(time) = time
                    && let original @ 0.. = time - FIELDS_POSTPONED_BY_MS.cast_signed()
                {
                    visit(destination, &query[1], field, original)?;
                }
            }
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_switch_restores_near_times_and_leaves_distant_ones() {
        let postpone = |time| postpone(b"k", time).unwrap();
        for time in [0, 1, DISTANT_MS - 1] {
            assert_eq!(original(postpone(time)), Some(time));
        }
        for time in [DISTANT_MS, 1 << 53, 1 << 62, i64::MAX] {
            assert_eq!((postpone(time), original(time)), (time, None));
        }
        assert_eq!(original(postpone(-5)), Some(0));
    }

    #[test]
    fn times_that_cannot_be_restored_are_refused() {
        assert!(postpone(b"k", POSTPONED_MS.start).is_err());
        assert!(postpone(b"k", POSTPONED_MS.end - 1).is_err());
        assert_eq!(postpone_field(b"k", 1 << 45).unwrap(), FIELD_EXPIRE_MS_MAX);
        assert!(postpone_field(b"k", (1 << 45) + 1).is_err());
    }

    #[test]
    fn every_form_of_expiry_is_postponed() {
        let words = |line: &str| line.split(' ').map(|word| word.into()).collect::<Command>();
        for (line, expected) in [
            ("PEXPIREAT k 5 NX", "PEXPIREAT k 7654300000000000005 NX"),
            ("setex k 5 v", "setex k 7654300000000005 v"),
            ("SET ex px NX PXAT 5", "SET ex px NX PXAT 7654300000000000005"),
            ("set k v ex 5", "set k v ex 7654300000000005"),
            ("RESTORE k 5 x ABSTTL", "RESTORE k 7654300000000000005 x ABSTTL"),
            ("RESTORE k 0 x", "RESTORE k 0 x"),
            ("HPEXPIREAT k 1 GT FIELDS 1 f", "HPEXPIREAT k 35184372088832 GT FIELDS 1 f"),
            ("HSETEX k PXAT 1 FIELDS 1 f v", "HSETEX k PXAT 35184372088832 FIELDS 1 f v"),
            ("HSETEX k FIELDS 1 pxat 1 PXAT 1", "HSETEX k FIELDS 1 pxat 1 PXAT 35184372088832"),
            ("HSETEX k KEEPTTL FIELDS 1 pxat 1", "HSETEX k KEEPTTL FIELDS 1 pxat 1"),
            ("HSET k f px 5 v", "HSET k f px 5 v"),
        ] {
            let mut command = words(line);
            postpone_in(&mut command).unwrap();
            assert_eq!(command, words(expected));
        }
    }
}
