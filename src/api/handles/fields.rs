//! Refuses the writes that would erase a stored field. `keys::losses` has the rules.

use std::any::TypeId;
use std::sync::Arc;

use strandline_engine::{KeyspaceId, Read};

use super::batch::Edit;
use super::schemas;
use crate::keys::layout::Layout;
use crate::keys::losses::Risk;
use crate::keys::overlay::{Layered, Overlay};
use crate::keys::range::Bounds;
use crate::store::Store;
use crate::{Error, Keyspace, Result};

/// At this many deletions, a batch reads them after all, because an ingestion can have any number.
const DELETED_MAX: usize = 4096;

/// The state of the check, from the earlier writes in a batch.
#[derive(Default)]
pub(super) struct FieldCheck {
    /// The types with fields of which a value was put.
    put: Vec<TypeId>,
    /// The deletions that become moves if a value of their type is put. They are not read before.
    deleted: Vec<Deletion>,
    has_caught_up: bool,
}

struct Deletion {
    value_type: TypeId,
    target: Target,
}

/// The keys that a write replaces or deletes.
struct Target {
    id: KeyspaceId,
    layout: Arc<Layout>,
    keys: Bounds,
    risk: Risk,
}

impl FieldCheck {
    /// Fails if `edit` would erase a field. A transaction passes its `snapshot`. Returns whether
    /// the keyspace is known to be at risk, so that the result depends on the stored values.
    #[inline]
    pub(super) fn check<K, V>(
        &mut self,
        store: &Arc<Store>,
        snapshot: Option<&Layered>,
        keyspace: &Keyspace<K, V>,
        edit: &Edit<'_>,
    ) -> Result<bool> {
        let layout = keyspace.layout();
        let Some(guard) = layout.guard() else { return Ok(false) };
        let id = keyspace.id_in(store)?;
        let value_type = guard.value_type();

        let [lost_here, lost_elsewhere] = store.losses().of(value_type, id);
        let risk = if lost_here.is_some() { Risk::Known } else { schemas::risk(store, id, guard)? };
        let target = |keys| Target { id, layout: Arc::clone(layout), keys, risk };
        let mut reader = Reader { store, snapshot, has_caught_up: &mut self.has_caught_up };

        let deleted = match edit {
            Edit::Put(key, ..) => {
                if risk != Risk::None || lost_elsewhere.is_some() {
                    // A migration fills another keyspace, and then drops the whole source.
                    let is_new = !reader.check(&target(Bounds::of_key(key)))?;
                    if let Some(source) = lost_elsewhere.filter(|_| is_new) {
                        return Err(source.error);
                    }
                }
                self.add_put(store, snapshot, value_type)?;
                None
            }
            Edit::Delete(key) => (risk != Risk::None).then(|| Bounds::of_key(key)),
            // Scanning a range is too costly for a mere suspicion.
            Edit::DeleteRange(bounds) => (risk == Risk::Known).then(|| bounds.clone()),
        };

        if let Some(target) = deleted.map(target) {
            if self.put.contains(&value_type) || lost_here.is_some_and(|source| source.is_copied) {
                Reader { store, snapshot, has_caught_up: &mut self.has_caught_up }
                    .check(&target)?;
            } else {
                self.defer(store, snapshot, Deletion { value_type, target });
            }
        }
        Ok(risk == Risk::Known)
    }

    fn defer(&mut self, store: &Store, snapshot: Option<&Layered>, deletion: Deletion) {
        self.deleted.push(deletion);
        if self.deleted.len() < DELETED_MAX {
            return;
        }

        // One deletion that fails the check is enough to refuse the puts of its type.
        let mut reader = Reader { store, snapshot, has_caught_up: &mut self.has_caught_up };
        for deletion in std::mem::take(&mut self.deleted) {
            if self.deleted.iter().all(|kept| kept.value_type != deletion.value_type)
                && reader.check(&deletion.target).is_err()
            {
                self.deleted.push(deletion);
            }
        }
    }

    /// Checks the deletions that a put of this type turns into moves.
    fn add_put(
        &mut self,
        store: &Store,
        snapshot: Option<&Layered>,
        value_type: TypeId,
    ) -> Result<()> {
        if !self.put.contains(&value_type) {
            let mut reader = Reader { store, snapshot, has_caught_up: &mut self.has_caught_up };
            for deletion in self.deleted.iter().filter(|one| one.value_type == value_type) {
                reader.check(&deletion.target)?;
            }
            self.deleted.retain(|deletion| deletion.value_type != value_type);
            self.put.push(value_type);
        }
        store.losses().note_put(value_type);
        Ok(())
    }
}

struct Reader<'a> {
    store: &'a Store,
    snapshot: Option<&'a Layered>,
    has_caught_up: &'a mut bool,
}

impl Reader<'_> {
    /// Fails if a value of `target` has an unknown field. Returns whether there is any value.
    fn check(&mut self, target: &Target) -> Result<bool> {
        let Target { id, layout, keys, risk } = target;
        let guard = layout.guard().expect("only a guarded keyspace is checked");
        if keys.is_empty() {
            return Ok(false);
        }

        let latest;
        let state = match self.snapshot {
            Some(snapshot) => snapshot,
            None => {
                latest = self.latest(*risk)?;
                &latest
            }
        };

        let now_ms = if layout.expires() { self.store.now_ms() } else { 0 };
        let mut has_any = false;
        for row in layout.row_bounds(keys.clone()).pairs(state as &dyn Read, *id) {
            let Some((_, value)) = layout.live(row?.1, now_ms)? else { continue };
            if let Some(field) = guard.unknown_field(value) {
                return Err(Error::UnknownField { keyspace: layout.name().into(), field });
            }
            has_any = true;
        }
        Ok(has_any)
    }

    /// The program may have read the value through another node, which was ahead of this one. A
    /// round trip for each batch is affordable only while the program is known to be outdated.
    fn latest(&mut self, risk: Risk) -> Result<Layered> {
        if risk == Risk::Known && !*self.has_caught_up {
            self.store.current()?;
            *self.has_caught_up = true;
        }
        Ok(Layered { view: self.store.engine()?.view().into(), overlay: Overlay::default() })
    }
}
