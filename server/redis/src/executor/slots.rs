//! Executes the requests that change the slots and the rules of a group.

use std::ops::Bound;
use std::sync::Arc;

use strandline_engine::{Error, KeyspaceId, Pair, Range, Read, Value};
use strandline_replication::cluster::{Rules, SlotSet};
use strandline_replication::group::{Executor, ReplyBuffer, Work};

use super::RedisExecutor;
use super::expiry::{delete_heads, discard_unfinished, in_slices};
use super::machine::Shared;
use super::relocation::relocate;
use crate::commands::functions::{self, Catalog};
use crate::encoding::head::Head;
use crate::encoding::number::{ordered, split_ordered};
use crate::encoding::{ELEMENTS, key};
use crate::error::{Result, malformed};
use crate::resp::{Args, Reply};
use crate::slots::rows::Row;
use crate::slots::{Answer, Clearing, Ledger, Ownership, Placement, SlotChange, Stage};
use crate::state::apply::{Apply, Effects, State};
use crate::state::budget::Slice;
use crate::types::delete_rows;

/// Completes a request: counts its keys, and cancels all moves if it has flushed the epoch
/// `flushed`.
pub(crate) fn finish_request(state: &mut State, effects: &mut Effects, flushed: Option<u32>) {
    for change in effects.usage.drain(..) {
        state.usage.change(change);
    }
    let Some(epoch) = flushed else { return };

    let mut ledger = Ledger::clone(&state.shard.ledger);
    ledger.flushed(epoch);
    if ledger != *state.shard.ledger {
        state.shard = state.shard.with(ledger, state.shard.clearing.clone());
    }
}

/// Executes a [`SlotChange`].
pub(crate) fn change_slots(apply: &mut Apply<'_>, args: Args<'_>, reply: &mut Reply<'_>) -> Result {
    let change = args.get(1).and_then(|change| postcard::from_bytes::<SlotChange>(change).ok());
    let Some((change, rows)) = change.zip(args.get(2)) else {
        return Err(malformed("slot change", "a newer program may have sent the request").into());
    };
    let before = apply.state.shard.clone();

    // All other slot changes must go through on a full disk, or a move could leave its slots
    // closed.
    if matches!(change, SlotChange::Import { .. }) {
        apply.grow()?;
    }
    let mut ledger = Ledger::clone(&before.ledger);
    let mut clearing = before.clearing.clone();
    let epoch = apply.state.databases.get(0).epoch;
    let mut answer = ledger.apply(&change, epoch);
    match change {
        // The target must learn which of the rows that it has received are garbage.
        SlotChange::Seal { .. } => discard_unfinished(apply)?,
        SlotChange::Clear => in_slices(apply, args, |apply, slice| {
            clearing = clear(apply, &mut ledger, clearing.as_deref(), slice)?.map(Arc::new);
            Ok(ledger.first_stale().is_some())
        })?,
        SlotChange::Follow(ref wanted) => follow(apply.state, &mut ledger, wanted),
        SlotChange::Relocate => {
            if let Some(held) = ledger.relocating_mut() {
                relocate(apply, held, reply)?;
            }
        }
        SlotChange::Libraries => answer = take_libraries(apply, ledger.is_home(), epoch, rows)?,
        SlotChange::Import { piece, .. } | SlotChange::Open { piece, .. }
            if ledger.has_applied(piece) && !before.ledger.has_applied(piece) =>
        {
            let libraries = import(apply, epoch, rows)?;
            if let SlotChange::Open { next_id, .. } = change {
                apply.state.databases.skip_ids(next_id);
                // No client has sent `FUNCTION` to a group without slots, but its home may have.
                let own = functions::version(&apply.changes)?;
                let is_first = before.ownership.held().is_empty() && libraries.version() == own;
                if is_first || libraries.version() > own && !ledger.is_home() {
                    libraries.write(apply)?;
                }
            }
        }
        _ => {}
    }

    // Nothing below can fail, because a rollback would not undo it.
    let after = before.with(ledger, clearing);
    finish_request(apply.state, apply.effects, None);
    transfer_counts(apply.state, &before.ownership, &after.ownership);
    apply.state.usage.forget(&present(&before.ledger).difference(&present(&after.ledger)));
    apply.state.shard = after;
    reply.raw(&answer.encode());
    Ok(())
}

/// Executes [`SlotChange::Libraries`].
fn take_libraries(apply: &mut Apply<'_>, is_home: bool, epoch: u32, rows: &[u8]) -> Result<Answer> {
    let own = functions::version(&apply.changes)?;
    let offered = import(apply, epoch, rows)?;
    if is_home {
        let mut libraries = Catalog::read(&apply.changes)?;
        libraries.set_version_after(own.max(offered.version()), apply.time_ms);
        return libraries.write(apply).map(|()| Answer::Done);
    }

    if offered.version() < own {
        return Ok(Answer::NewerLibraries(own));
    }
    offered.write(apply).map(|()| Answer::Done)
}

/// Takes the rules of a home towards those of the map.
fn follow(state: &mut State, ledger: &mut Ledger, wanted: &Rules) {
    // While no key depends on a rule, it does not matter where `SWAPDB` has taken the keys.
    let is_unplaced = ledger.held_rules().iter().all(|held| held.placement == Placement::Home);
    if is_unplaced && ledger.is_home() && state.databases.block_keys == 0 {
        state.databases.rule_first();
    }

    let is_swapped = state.databases.ruled() != 0;
    ledger.follow(wanted, |slots| state.usage.sum(slots).keys > 0, is_swapped);
}

/// Returns the slots that a group holds or is importing.
fn present(ledger: &Ledger) -> SlotSet {
    let sealed = ledger.outgoing().filter(|outgoing| outgoing.stage == Stage::Sealed);
    let importing = ledger.incoming().values().map(|incoming| &incoming.slots);
    let sets = importing.chain(sealed.map(|outgoing| &outgoing.slots)).chain([ledger.open()]);
    SlotSet::from_ranges(sets.flat_map(SlotSet::ranges))
}

/// Adds the keys of slots that have arrived to the database, and removes those that have left.
fn transfer_counts(state: &mut State, before: &Ownership, after: &Ownership) {
    let gained = state.usage.sum(&after.held().difference(&before.held()));
    let lost = state.usage.sum(&before.held().difference(&after.held()));
    let database = state.databases.get_mut(0);
    database.keys = database.keys + gained.keys - lost.keys;
    database.expires = database.expires + gained.expires - lost.expires;
    if !after.is_sharded() {
        state.databases.block_keys = state.databases.block_keys + gained.keys - lost.keys;
    }
}

/// Writes the rows of a piece, except for the source's function libraries, which it returns.
fn import(apply: &mut Apply<'_>, epoch: u32, mut rows: &[u8]) -> Result<Catalog> {
    let mut libraries = Catalog::default();
    while !rows.is_empty() {
        match Row::take(&mut rows).ok_or_else(|| malformed("slot change", "a row is invalid"))? {
            Row::Head(key, value) => {
                let data_key = [&key::epoch_prefix(epoch)[..], key].concat();
                let head = value.map(|value| Head::decode(value.to_vec().into())).transpose()?;
                apply.import_head(&data_key, head.as_ref())?;
            }
            Row::Element(key, Some(value)) if key.starts_with(key::FUNCTIONS_PREFIX) => {
                libraries.insert_row(key, value);
            }
            Row::Element(key, Some(value)) => apply.put_row(ELEMENTS, key, [value, &[]])?,
            Row::Element(key, None) => apply.delete_row(ELEMENTS, key)?,
            Row::Garbage(id) => apply.discard_elements(Some(id))?,
        }
    }
    Ok(libraries)
}

/// Deletes a slice of the rows of stale slots. Returns the position in an unfinished slot.
fn clear(
    apply: &mut Apply<'_>,
    ledger: &mut Ledger,
    mut resume: Option<&Clearing>,
    slice: &mut Slice,
) -> Result<Option<Clearing>> {
    let (epoch, slots) = match (resume, ledger.first_stale()) {
        (Some(at), _) => (at.epoch, SlotSet::range(at.slot..=at.slot)),
        (None, Some((epoch, slots))) => (epoch, slots.clone()),
        (None, None) => return Ok(None),
    };
    let mut done = Vec::new();
    let mut next = None;
    for slot in slots.iter() {
        if !slice.takes(0) {
            break;
        }
        next = clear_slot(apply, (epoch, slot), resume.take(), slice)?;
        if next.is_some() {
            break;
        }
        done.push(slot);
    }
    ledger.cleared(epoch, &done.into_iter().collect());
    Ok(next)
}

fn clear_slot(
    apply: &mut Apply<'_>,
    (epoch, slot): (u32, u16),
    resume: Option<&Clearing>,
    slice: &mut Slice,
) -> Result<Option<Clearing>> {
    let resumed = |is_element, mut range: Range| {
        if let Some(at) = resume.filter(|at| at.is_element == is_element) {
            range.start = Bound::Included(at.key.clone());
        }
        range
    };

    if resume.is_none_or(|at| !at.is_element) {
        let heads = resumed(false, key::head_range(epoch, slot..=slot));
        let delete = |apply: &mut Apply<'_>, key: &[u8], head: &Head| {
            apply.write_hidden_head(key, Some(head), None)
        };
        if let Some(key) = delete_heads(apply, heads, slice, delete)? {
            return Ok(Some(Clearing { epoch, slot, is_element: false, key }));
        }
    }
    let next = clear_elements(apply, resumed(true, key::element_range(slot..=slot)), slice)?;
    Ok(next.map(|key| Clearing { epoch, slot, is_element: true, key }))
}

/// Deletes the collections in a range. Returns the key at which the next slice must continue.
fn clear_elements(
    apply: &mut Apply<'_>,
    mut range: Range,
    slice: &mut Slice,
) -> Result<Option<Vec<u8>>> {
    loop {
        let first = apply.changes.range(ELEMENTS, range.clone()).next().transpose()?;
        let Some((first, _)) = first else { return Ok(None) };
        if !slice.takes(0) {
            return Ok(Some(first));
        }
        if let Some(next) = delete_rows(apply, &first, None, slice)? {
            return Ok(Some(next));
        }

        let (id, _) = split_ordered(&first).expect("an element key starts with an id");
        range.start = Bound::Included(ordered(id + 1).into());
    }
}

/// Executes a slot change that reads no rows, such as [`SlotChange::Restart`], on a store that is
/// closed and whose machine had `shared`. Appends the command of its round to `entry`.
///
/// # Errors
///
/// If the slot change needs rows.
pub fn run_without_rows(
    change: &SlotChange,
    shared: Arc<Shared>,
    time_ms: u64,
    entry: &mut Vec<u8>,
) -> Result<(), Error> {
    let counters = shared.published.counters();
    let mut executor = RedisExecutor::new(shared);
    executor.begin(&NoRows, counters, 1, time_ms)?;

    let work = Work { requests: &[change.encode(time_ms)], origin: None, time_ms, must_wait: true };
    executor.work([&NoRows; 2], work, ReplyBuffer { bytes: &mut Vec::new(), format: 0 })?;
    executor.end_round(entry);
    Ok(())
}

/// Fails every read.
struct NoRows;

impl Read for NoRows {
    fn get(&self, _: KeyspaceId, _: &[u8]) -> Result<Option<Value>, Error> {
        Err(Error::Closed)
    }

    fn range<'a>(
        &'a self,
        _: KeyspaceId,
        _: Range,
    ) -> Box<dyn Iterator<Item = Result<Pair, Error>> + 'a> {
        Box::new(std::iter::once(Err(Error::Closed)))
    }
}
