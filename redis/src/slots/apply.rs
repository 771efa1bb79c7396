//! The state machine's side of sharding: applying steps, and saving and restoring their state.

use std::ops::Bound;
use std::sync::Arc;

use serde::{Deserialize, Serialize};
use strandline_engine::{GroupId, Read};
use strandline_replication::cluster::SlotSet;

use super::rows::Row;
use super::usage::UsageTable;
use super::{Ledger, Ownership, Stage, Step};
use crate::encoding::head::Head;
use crate::encoding::{DATA, ELEMENTS, key};
use crate::error::{Result, malformed};
use crate::resp::{Args, Reply};
use crate::state::apply::{Apply, Effects};
use crate::state::expiry::Slice;
use crate::state::machine::Shared;

/// The part of the machine state that only a group of a sharded database has.
#[derive(Clone, Debug)]
pub struct Shard {
    pub(crate) ledger: Arc<Ledger>,
    /// Derived from the ledger.
    pub(crate) ownership: Arc<Ownership>,
    clearing: Option<Arc<Clearing>>,
}

/// The row at which the deletion of a stale slot continues, so that it rescans no tombstones.
#[derive(Clone, Debug, Serialize, Deserialize)]
struct Clearing {
    epoch: u32,
    slot: u16,
    is_element: bool,
    key: Vec<u8>,
}

impl Shard {
    /// Returns the state of a new group, or `None` if its database is not sharded.
    pub(crate) fn new(shared: &Shared) -> Option<Shard> {
        let ledger = Ledger::default();
        let ownership = Arc::new(ledger.ownership(shared.slots.ownership()?.group));
        Some(Shard { ledger: Arc::new(ledger), ownership, clearing: None })
    }

    /// Whether a write to `slot` must be passed to the mover.
    pub(crate) fn is_leaving(&self, slot: u16) -> bool {
        self.ledger.outgoing().is_some_and(|outgoing| outgoing.slots.contains(slot))
    }

    /// Completes an entry: counts its keys, and cancels all moves if it has flushed the epoch
    /// `flushed`.
    pub(crate) fn finish_entry(
        &mut self,
        effects: &mut Effects,
        flushed: Option<u32>,
        shared: &Shared,
    ) {
        count_keys(effects, shared);
        if let Some(epoch) = flushed {
            Arc::make_mut(&mut self.ledger).flushed(epoch);
        }
    }

    /// Shows the ownership to readers. Call this before the entry that changed it is visible.
    fn announce(&self, shared: &Shared) {
        shared.directory.move_with(|| shared.slots.set_ownership(self.ownership.clone()));
    }

    /// Appends the state. An unsharded database has a single zero byte.
    pub(crate) fn encode(shard: Option<&Shard>, shared: &Shared, out: &mut Vec<u8>) {
        let usage = shared.slots.table();
        let fields = shard.map(|shard| {
            (shard.ownership.group.0, &*shard.ledger, shard.clearing.as_deref(), &*usage)
        });
        out.extend(postcard::to_stdvec(&fields).expect("the state can always be encoded"));
    }

    /// Restores the state at the start of `bytes`, and returns it with the remaining bytes. A
    /// sharded state makes any machine sharded, so offline tools need not know the kind of a store.
    pub(crate) fn restore<'a>(
        bytes: &'a [u8],
        shared: &Shared,
    ) -> strandline_engine::Result<(Option<Shard>, &'a [u8])> {
        type Fields = Option<(u64, Ledger, Option<Clearing>, UsageTable)>;
        let (fields, rest) = postcard::take_from_bytes::<Fields>(bytes)
            .map_err(|error| malformed("machine state", format!("its slots: {error}")))?;
        let Some((group, ledger, clearing, usage)) = fields else {
            return match shared.slots.ownership() {
                None => Ok((None, rest)),
                Some(_) => Err(malformed("machine state", "it belongs to an unsharded database")),
            };
        };
        shared.slots.capture().inspect(|capture| capture.invalidate());
        *shared.slots.table() = usage;
        let ownership = Arc::new(ledger.ownership(GroupId(group)));
        let shard = Shard { ledger: Arc::new(ledger), ownership, clearing: clearing.map(Arc::new) };
        shard.announce(shared);
        Ok((Some(shard), rest))
    }
}

fn count_keys(effects: &mut Effects, shared: &Shared) {
    if !effects.usage.is_empty() {
        let mut table = shared.slots.table();
        effects.usage.drain(..).for_each(|change| table.change(change));
    }
}

/// Applies a [`Step`].
pub(crate) fn step(
    apply: &mut Apply<'_, '_>,
    args: Args<'_>,
    shared: &Shared,
    reply: &mut Reply<'_>,
) -> Result {
    let step = args.get(1).and_then(|step| postcard::from_bytes::<Step>(step).ok());
    let (Some(step), Some(rows), Some(before)) = (step, args.get(2), apply.state.shard.clone())
    else {
        let reason = "the database is not sharded, or a newer program wrote the entry";
        return Err(malformed("slot entry", reason).into());
    };
    let (mut ledger, mut clearing) = (Ledger::clone(&before.ledger), before.clearing.clone());
    let epoch = apply.state.databases.get(0).epoch;
    let answer = ledger.apply(&step, epoch);
    match step {
        Step::Clear => clearing = clear(apply, &mut ledger, clearing.as_deref())?.map(Arc::new),
        Step::Import { piece, .. } | Step::Open { piece, .. }
            if ledger.has_applied(piece) && !before.ledger.has_applied(piece) =>
        {
            import(apply, epoch, rows)?;
            if let Step::Open { next_id, .. } = step {
                apply.state.databases.skip_ids(next_id);
            }
        }
        _ => {}
    }

    // Nothing below can fail, because a rollback would not undo it.
    let ownership = ledger.ownership(before.ownership.group);
    count_keys(apply.effects, shared);
    transfer_counts(apply, &before, &ownership, shared);
    shared.slots.table().forget(&present(&before.ledger).difference(&present(&ledger)));
    let mut after = Shard { ledger: Arc::new(ledger), clearing, ..before };
    if ownership != *after.ownership {
        after.ownership = Arc::new(ownership);
        after.announce(shared);
    }
    apply.state.shard = Some(after);
    reply.raw(&answer.encode());
    Ok(())
}

/// Returns the slots that a group holds or is importing.
fn present(ledger: &Ledger) -> SlotSet {
    let sealed = ledger.outgoing().filter(|outgoing| outgoing.stage == Stage::Sealed);
    let importing = ledger.incoming().values().map(|incoming| &incoming.slots);
    let sets = importing.chain(sealed.map(|outgoing| &outgoing.slots)).chain([ledger.open()]);
    SlotSet::from_ranges(sets.flat_map(SlotSet::ranges))
}

/// Adds the keys of slots that have arrived to the database, and removes those that have left.
fn transfer_counts(apply: &mut Apply<'_, '_>, before: &Shard, after: &Ownership, shared: &Shared) {
    let (before, after) = (before.ownership.held(), after.held());
    if before == after {
        return;
    }
    let (table, left) = (shared.slots.table(), before.difference(&after));
    let (gained, lost) = (table.sum(&after.difference(&before)), table.sum(&left));
    let database = apply.state.databases.get_mut(0);
    database.keys = database.keys + gained.keys - lost.keys;
    database.expires = database.expires + gained.expires - lost.expires;
    // A watched key may have been deleted while its slot was in another group.
    apply.state.history.record_deletion_of_any_key(0, apply.index);
    apply.effects.left_slots = apply.effects.left_slots.union(&left);
}

fn import(apply: &mut Apply<'_, '_>, epoch: u32, mut rows: &[u8]) -> Result {
    while !rows.is_empty() {
        match Row::take(&mut rows).ok_or_else(|| malformed("slot entry", "a row is invalid"))? {
            Row::Head(key, value) => {
                let data_key = [&key::epoch_prefix(epoch)[..], key].concat();
                let head = value.map(|value| Head::decode(value.to_vec().into())).transpose()?;
                apply.import_head(&data_key, head.as_ref())?;
            }
            Row::Element(key, Some(value)) => apply.put_row(ELEMENTS, key, [value, &[]])?,
            Row::Element(key, None) => apply.delete_row(ELEMENTS, key)?,
            Row::Garbage(id) => apply.discard_elements(Some(id))?,
        }
    }
    Ok(())
}

/// Deletes a slice of the rows of stale slots. Returns the position in an unfinished slot.
fn clear(
    apply: &mut Apply<'_, '_>,
    ledger: &mut Ledger,
    mut resume: Option<&Clearing>,
) -> Result<Option<Clearing>> {
    let (epoch, slots) = match (resume, ledger.first_stale()) {
        (Some(at), _) => (at.epoch, SlotSet::range(at.slot..=at.slot)),
        (None, Some((epoch, slots))) => (epoch, slots.clone()),
        (None, None) => return Ok(None),
    };
    let (mut slice, mut done, mut next) = (Slice::default(), Vec::new(), None);
    for slot in slots.iter() {
        if !slice.takes(0) {
            break;
        }
        next = clear_slot(apply, (epoch, slot), resume.take(), &mut slice)?;
        if next.is_some() {
            break;
        }
        done.push(slot);
    }
    ledger.cleared(epoch, &done.into_iter().collect());
    Ok(next)
}

fn clear_slot(
    apply: &mut Apply<'_, '_>,
    (epoch, slot): (u32, u16),
    resume: Option<&Clearing>,
    slice: &mut Slice,
) -> Result<Option<Clearing>> {
    let parts = [
        (false, DATA, key::head_range(epoch, slot..=slot)),
        (true, ELEMENTS, key::element_range(slot..=slot)),
    ];
    for (is_element, keyspace, mut range) in parts {
        match resume {
            Some(at) if at.is_element && !is_element => continue,
            Some(at) if at.is_element == is_element => {
                range.start = Bound::Included(at.key.clone())
            }
            _ => {}
        }
        let (mut rows, mut next) = (Vec::new(), None);
        for row in apply.changes.range(keyspace, range) {
            let (key, value) = row?;
            if !slice.takes(key.len() + value.len()) {
                next = Some(Clearing { epoch, slot, is_element, key });
                break;
            }
            rows.push((key, value));
        }
        for (key, value) in rows {
            match is_element {
                true => apply.delete_row(ELEMENTS, &key)?,
                false => apply.write_hidden_head(&key, Some(&Head::decode(value)?), None)?,
            }
        }
        if next.is_some() {
            return Ok(next);
        }
    }
    Ok(None)
}
