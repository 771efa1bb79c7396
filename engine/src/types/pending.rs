//! Merges writes that are not applied yet, such as those of a transaction, with a scan of the state
//! below them.
//!
//! `Changes` and the server's overlay use this so that a command's scans see uncommitted writes. A
//! *dead run* is a series of deletions among those writes, with no visible key in between.

use crate::{Direction, Pair, Result, Value};

/// If a scan passes at least this many deletions before its first pair, it calls `on_dead_run`.
const DEAD_RUN_MIN: usize = 4;

/// Iterates over `base` with `writes` on top. Both must be ordered in `direction`, and a write
/// without a value is a deletion. The iterator ends after its first error.
///
/// If the scan begins with many deletions, `on_dead_run` gets the first key after them, or `None`
/// if there is none. The caller can then let later scans skip them.
pub fn merge_pending<K: AsRef<[u8]>>(
    base: impl Iterator<Item = Result<Pair>>,
    writes: impl Iterator<Item = (K, Option<Value>)>,
    direction: Direction,
    on_dead_run: impl FnOnce(Option<&[u8]>),
) -> impl Iterator<Item = Result<Pair>> {
    let mut base = base.peekable();
    let mut writes = writes.peekable();
    let mut has_failed = false;
    let mut next_pair = move |deleted: &mut usize| {
        while !has_failed {
            let is_base_next = match (base.peek(), writes.peek()) {
                (None, None) => break,
                (Some(Err(_)), _) | (Some(_), None) => true,
                (None, Some(_)) => false,
                (Some(Ok((key, _))), Some((written, _))) => match direction {
                    Direction::Forward => key.as_slice() < written.as_ref(),
                    Direction::Backward => key.as_slice() > written.as_ref(),
                },
            };
            if is_base_next {
                return base.next().inspect(|pair| has_failed = pair.is_err());
            }

            let (key, write) = writes.next()?;
            base.next_if(|pair| matches!(pair, Ok((hidden, _)) if hidden == key.as_ref()));
            if let Some(value) = write {
                return Some(Ok((key.as_ref().to_vec(), value)));
            }
            *deleted += 1;
        }
        None
    };

    let mut unstarted = Some(on_dead_run);
    std::iter::from_fn(move || {
        let mut deleted = 0;
        let pair = next_pair(&mut deleted).transpose();
        if let (Some(on_dead_run), Ok(first)) = (unstarted.take(), &pair)
            && deleted >= DEAD_RUN_MIN
        {
            on_dead_run(first.as_ref().map(|(key, _)| key.as_slice()));
        }
        pair.transpose()
    })
}
