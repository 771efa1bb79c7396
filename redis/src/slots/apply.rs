//! Executes the steps of sharding, and logs, saves and restores their state.

use std::ops::Bound;
use std::sync::Arc;

use serde::{Deserialize, Serialize};
use strandline_engine::{GroupId, Read};
use strandline_replication::cluster::SlotSet;

use super::rows::Row;
use super::usage::UsageTable;
use super::{Ledger, Ownership, Stage, Step};
use crate::commands::functions::Catalog;
use crate::encoding::head::Head;
use crate::encoding::{DATA, ELEMENTS, key};
use crate::error::{Result, malformed};
use crate::resp::{Args, Reply};
use crate::state::apply::{Apply, Effects, State};
use crate::state::expiry::{Slice, discard_unfinished};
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

    /// Whether this is a clone of `other`.
    pub(crate) fn is_same(&self, other: &Shard) -> bool {
        Arc::ptr_eq(&self.ledger, &other.ledger)
    }

    /// Encodes the slots for the entry of a round that has changed them.
    pub(crate) fn encode_slots(&self) -> Vec<u8> {
        let fields = (&*self.ledger, self.clearing.as_deref());
        postcard::to_stdvec(&fields).expect("the state can always be encoded")
    }

    /// Decodes the result of [`encode_slots`](Self::encode_slots), and shows it to readers.
    pub(crate) fn install(
        before: Option<&Shard>,
        bytes: &[u8],
        shared: &Shared,
    ) -> strandline_engine::Result<Shard> {
        let before = before.ok_or_else(|| malformed("round", "the database is not sharded"))?;
        let (ledger, clearing) = postcard::from_bytes::<(Ledger, Option<Clearing>)>(bytes)
            .map_err(|error| malformed("round", format!("its slots: {error}")))?;
        let after = before.with(ledger, clearing.map(Arc::new));
        if !Arc::ptr_eq(&before.ownership, &after.ownership) {
            after.announce(shared);
        }
        Ok(after)
    }

    /// Returns the next state. It shares the ownership with this one unless that has changed.
    fn with(&self, ledger: Ledger, clearing: Option<Arc<Clearing>>) -> Shard {
        let changed =
            Some(ledger.ownership(self.ownership.group)).filter(|new| *new != *self.ownership);
        let ownership = changed.map_or_else(|| self.ownership.clone(), Arc::new);
        Shard { ledger: Arc::new(ledger), ownership, clearing }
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

/// Completes a request: counts its keys, and cancels all moves if it has flushed the epoch
/// `flushed`.
pub(crate) fn finish_request(state: &mut State, effects: &mut Effects, flushed: Option<u32>) {
    effects.usage.drain(..).for_each(|change| state.usage.change(change));
    if let Some((shard, epoch)) = state.shard.as_mut().zip(flushed) {
        let mut ledger = Ledger::clone(&shard.ledger);
        ledger.flushed(epoch);
        shard.ledger = Arc::new(ledger);
    }
}

/// Executes a [`Step`].
pub(crate) fn step(apply: &mut Apply<'_, '_>, args: Args<'_>, reply: &mut Reply<'_>) -> Result {
    let step = args.get(1).and_then(|step| postcard::from_bytes::<Step>(step).ok());
    let (Some(step), Some(rows), Some(before)) = (step, args.get(2), apply.state.shard.clone())
    else {
        let reason = "the database is not sharded, or a newer program sent the request";
        return Err(malformed("slot step", reason).into());
    };
    // All other steps must go through on a full disk, or a move could leave its slots closed.
    if matches!(step, Step::Import { .. }) {
        apply.grow()?;
    }
    let (mut ledger, mut clearing) = (Ledger::clone(&before.ledger), before.clearing.clone());
    let epoch = apply.state.databases.get(0).epoch;
    let answer = ledger.apply(&step, epoch);
    match step {
        // The target must learn which of the rows that it has received are garbage.
        Step::Seal { .. } => discard_unfinished(apply)?,
        Step::Clear => clearing = clear(apply, &mut ledger, clearing.as_deref())?.map(Arc::new),
        Step::Import { piece, .. } | Step::Open { piece, .. }
            if ledger.has_applied(piece) && !before.ledger.has_applied(piece) =>
        {
            let libraries = import(apply, epoch, rows)?;
            if let Step::Open { next_id, .. } = step {
                apply.state.databases.skip_ids(next_id);
                // No client has sent `FUNCTION` to a group without slots.
                if before.ownership.held().is_empty() {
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
fn transfer_counts(state: &mut State, before: &Ownership, after: &Ownership) {
    let (before, after) = (before.held(), after.held());
    let gained = state.usage.sum(&after.difference(&before));
    let lost = state.usage.sum(&before.difference(&after));
    let database = state.databases.get_mut(0);
    database.keys = database.keys + gained.keys - lost.keys;
    database.expires = database.expires + gained.expires - lost.expires;
}

/// Writes the rows of a piece, except for the source's function libraries, which it returns.
fn import(apply: &mut Apply<'_, '_>, epoch: u32, mut rows: &[u8]) -> Result<Catalog> {
    let mut libraries = Catalog::default();
    while !rows.is_empty() {
        match Row::take(&mut rows).ok_or_else(|| malformed("slot step", "a row is invalid"))? {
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
