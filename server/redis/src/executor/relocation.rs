//! The relocation: moves the keys with one prefix from slot 0 into the slots that their rule gives
//! them. It is the first step of spreading the prefix over several groups.
//!
//! A database that is not sharded stores its keys in slot 0 of one group, its *home*. A *rule*
//! gives a prefix a *block* of 1,024 slots. The slot is part of the key of each head row, so the
//! existing keys must be rewritten. One pass over slot 0 does that, in slices between the requests
//! of clients. It reports no events and breaks no watches, because no value changes.
//!
//! Meanwhile, a lookup tries the block and then slot 0. A new key goes into the block, so no
//! matching key ever appears in the part of slot 0 that the pass has finished.
//!
//! The id of a collection contains the slot of its head, so the element rows of a large one must be
//! copied too. That pauses all writes to the home, and needs the operator's consent above a size.

use std::ops::Bound;

use strandline_engine::{Read, Value};
use strandline_replication::cluster::Rule;

use crate::encoding::head::Head;
use crate::encoding::{DATA, key};
use crate::error::{Failure, Result};
use crate::resp::Reply;
use crate::slots::rows::SMALL_PIECE_LEN_MAX;
use crate::slots::{HeldRule, Obstacle, Placement, slot_by_rule};
use crate::state::apply::Apply;
use crate::state::budget::{NEW_ROWS_LEN_MAX, Slice, range_bounded};
use crate::state::collection::Collection;

/// A collection is copied without consent up to this many elements and bytes. That pauses the home
/// for about half a second.
const ELEMENTS_MAX: u64 = 100_000;
const COLLECTION_LEN_MAX: usize = 64 << 20;

/// Moving a head takes as much of a slice as reading this many.
const MOVE_COST: usize = 5;
/// A slice moves no further head once it has written this many bytes.
const SLICE_LEN_MAX: usize = SMALL_PIECE_LEN_MAX;

/// Continues the relocation of a rule by one slice.
pub(super) fn relocate(
    apply: &mut Apply<'_>,
    held: &mut HeldRule,
    reply: &mut Reply<'_>,
) -> Result {
    apply.grow()?;
    let (heads, next) = find_heads(apply, held)?;

    let round_len_max = apply.changes.overlay.round_len() + SLICE_LEN_MAX;
    for (data_key, head) in heads {
        let is_full = apply.changes.overlay.round_len() >= round_len_max;
        if !is_full {
            held.obstacle = move_head(apply, &held.rule, &data_key, &head, reply)?;
        }
        if is_full || held.obstacle.is_some() {
            held.position = data_key[key::SLOT_END..].to_vec();
            return Ok(());
        }
    }

    if next.is_none() {
        held.placement = Placement::Block;
    }
    held.position = next.unwrap_or_default();
    Ok(())
}

/// Some heads with their data keys, and the position after them unless slot 0 has ended.
type Found = (Vec<(Vec<u8>, Head)>, Option<Vec<u8>>);

/// Returns the matching heads in the next slice of slot 0.
fn find_heads(apply: &Apply<'_>, held: &HeldRule) -> Result<Found> {
    let databases = &apply.state.databases;
    let epoch = databases.get(databases.ruled()).epoch;
    let mut range = key::head_range(epoch, 0..=0);
    range.start = Bound::Included([&key::slot_prefix(epoch, 0)[..], &held.position].concat());

    // The executor's view would skip any number of tombstones, such as those that the relocation
    // of another prefix has left. The committed rows therefore set a limit first.
    let committed = range_bounded(apply.changes.base, DATA, range.clone());
    let (_, limit) = take_slice(committed, &held.rule)?;
    if let Some(limit) = &limit {
        range.end = Bound::Excluded(limit.clone());
    }

    let rows = apply.changes.range(DATA, range);
    let rows = rows.map(|row| Ok(row.map(|(data_key, value)| (data_key, Some(value)))?));
    let (heads, next) = take_slice(rows, &held.rule)?;
    Ok((heads, next.or(limit).map(|data_key| data_key[key::SLOT_END..].to_vec())))
}

/// Returns the matching heads in one slice of `rows`, and the data key at which the next one begins.
/// A row without a value is a pause.
fn take_slice(
    rows: impl Iterator<Item = Result<(Vec<u8>, Option<Value>)>>,
    rule: &Rule,
) -> Result<Found> {
    let mut slice = Slice::default();
    let mut heads = Vec::new();
    let mut len = 0;

    for row in rows {
        let (data_key, value) = row?;
        let fits = |value: &Value| slice.takes(data_key.len() + value.len()) && len < SLICE_LEN_MAX;
        let Some(value) = value.filter(fits) else { return Ok((heads, Some(data_key))) };

        if key::user_key(&data_key).starts_with(&rule.prefix) {
            slice.count(MOVE_COST, 0);
            len += data_key.len() + value.len();
            heads.push((data_key, Head::decode(value)?));
        }
    }
    Ok((heads, None))
}

/// Moves one head into the block, or returns why that is not done.
fn move_head(
    apply: &mut Apply<'_>,
    rule: &Rule,
    data_key: &[u8],
    head: &Head,
    reply: &mut Reply<'_>,
) -> Result<Option<Obstacle>> {
    let slot = slot_by_rule(rule, key::user_key(data_key));
    if head.elements_id().is_none() {
        return apply.relocate(data_key, head, slot, 0).map(|()| None);
    }

    let len = Collection::open(Some(head), head.kind())?.len;
    let obstacle = Obstacle { key: key::user_key(data_key).to_vec(), len };
    if len > ELEMENTS_MAX && !rule.copies_large {
        return Ok(Some(obstacle));
    }

    let len_max = if rule.copies_large { NEW_ROWS_LEN_MAX } else { COLLECTION_LEN_MAX };
    match apply.atomically(reply, |apply, _| apply.relocate(data_key, head, slot, len_max)) {
        Err(Failure::Refused(_)) => Ok(Some(obstacle)),
        result => result.map(|()| None),
    }
}
