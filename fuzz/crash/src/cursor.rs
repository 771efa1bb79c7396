//! Compares a cursor of the store with the pairs that the in-memory model has in its range. The
//! runner in `execute` does this whenever it checks a range scan.

use std::ops::Deref;

use strandline::{AsKey, Cursor, KeyType, ValueType};
use strandline_disk::simulated::Random;

use crate::outcome::{Result, ensure};
use crate::program::quoted;

/// The number of moves of one check.
const MOVES: usize = 8;

/// Moves the cursor at random, and compares each result with `pairs`. The seed is derived from
/// `pairs`, so the moves can be replayed. A seek goes to one of `targets` or the empty key, or to
/// the key that directly follows it.
pub(crate) fn check_cursor<T>(
    mut cursor: Cursor<T, T>,
    pairs: &[(&[u8], &[u8])],
    targets: &[&[u8]],
) -> Result
where
    T: KeyType<Owned = Vec<u8>> + ValueType<Owned: Deref<Target = [u8]>>,
    Vec<u8>: AsKey<T>,
{
    let mut random = Random::new(pairs.iter().map(|(_, value)| value.len() as u64).sum());
    // The pairs are numbered from 1. Place 0 is before the first pair, and `end` is after the last.
    let end = pairs.len() + 1;
    let mut place = None;
    let mut moves = Vec::new();

    for _ in 0..MOVES {
        let mut key =
            targets.get(random.index(targets.len() + 1)).map_or(vec![], |key| key.to_vec());

        // Appending a zero byte gives the next possible key.
        key.resize(key.len() + random.index(2), 0);
        let below = pairs.partition_point(|(other, _)| *other < &key[..]);
        let up_to = pairs.partition_point(|(other, _)| *other <= &key[..]);

        let target = quoted(&key);
        let (name, found, next) = match random.index(10) {
            0 => ("seek_to_first".into(), cursor.seek_to_first(), 1),
            1 => ("seek_to_last".into(), cursor.seek_to_last(), end - 1),
            2 => (format!("seek {target}"), cursor.seek(key), below + 1),
            3 => (format!("seek_for_prev {target}"), cursor.seek_for_prev(key), up_to),
            4..7 => ("next".into(), cursor.next(), end.min(place.unwrap_or(0) + 1)),
            _ => ("prev".into(), cursor.prev(), place.unwrap_or(end).saturating_sub(1)),
        };
        moves.push(name);
        place = Some(next);

        let found = found?;
        let found = found.as_ref().map(|(key, value)| (&key[..], &value[..]));
        let expected = next.checked_sub(1).and_then(|number| pairs.get(number)).copied();
        ensure(found == expected, || format!("a cursor is wrong after {}", moves.join(", ")))?;
    }
    Ok(())
}
