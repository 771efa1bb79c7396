//! Refuses the writes that would lose a part of a stored value (see `keys::losses`). Besides a put,
//! that can be a *move*: one batch deletes the value, and puts another of its type.

use std::any::TypeId;
use std::sync::Arc;

use smallvec::SmallVec;
use strandline_engine::{KeyspaceId, Read};

use super::batch::Edit;
use super::schemas;
use crate::keys::layout::Layout;
use crate::keys::losses::Risk;
use crate::keys::overlay::{Layered, Overlay};
use crate::keys::range::Bounds;
use crate::store::Store;
use crate::{Keyspace, Result};

/// At this many deletions, a batch reads them after all, because an ingestion can have any number.
const DELETED_MAX: usize = 4096;

/// The state of the check, from the earlier writes in a batch.
#[derive(Default)]
pub(super) struct FieldCheck {
    /// The guarded types of which a value was put.
    put: SmallVec<[TypeId; 1]>,
    /// The deletions that become moves if a value of their type is put. They are not read before.
    deleted: Vec<Deletion>,
    has_caught_up: bool,
    is_ingestion: bool,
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
    pub(super) fn for_ingestion() -> Self {
        Self { is_ingestion: true, ..Self::default() }
    }

    /// Fails if `edit` would lose something. A transaction passes its `snapshot`. Returns whether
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
        let value_type = guard.value_type;

        // A conversion ingests into another keyspace, and then drops the whole source.
        let puts = matches!(edit, Edit::Put(..));
        let is_source = |other| other != id && store.check_keyspace(other).is_ok();
        if puts
            && self.is_ingestion
            && let Some(error) = store.losses().of(value_type, is_source)
        {
            return Err(error);
        }

        let has_lost = store.losses().of(value_type, |other| other == id).is_some();
        let risk = if has_lost { Risk::Known } else { schemas::risk(store, id, guard)? };
        let keys = match edit {
            Edit::Put(key, ..) | Edit::Delete(key) => {
                (risk != Risk::None).then(|| Bounds::of_key(key))
            }
            // Scanning a range is too costly for a mere suspicion.
            Edit::DeleteRange(bounds) => (risk == Risk::Known).then(|| bounds.clone()),
        };

        let has_put = self.put.contains(&value_type);
        if let Some(target) = keys.map(|keys| Target { id, layout: Arc::clone(layout), keys, risk })
        {
            if puts || has_put {
                Reader { store, snapshot, has_caught_up: &mut self.has_caught_up }
                    .check(&target)?;
            } else {
                self.defer(store, snapshot, Deletion { value_type, target });
            }
        }
        if puts && !has_put {
            self.add_put(store, snapshot, value_type)?;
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
        let mut reader = Reader { store, snapshot, has_caught_up: &mut self.has_caught_up };
        for deletion in self.deleted.iter().filter(|one| one.value_type == value_type) {
            reader.check(&deletion.target)?;
        }
        self.deleted.retain(|deletion| deletion.value_type != value_type);
        self.put.push(value_type);
        Ok(())
    }
}

struct Reader<'a> {
    store: &'a Store,
    snapshot: Option<&'a Layered>,
    has_caught_up: &'a mut bool,
}

impl Reader<'_> {
    /// Fails if a value of `target` would lose something.
    fn check(&mut self, target: &Target) -> Result<()> {
        let Target { id, layout, keys, risk } = target;
        let guard = layout.guard().expect("only a guarded keyspace is checked");
        if keys.is_empty() {
            return Ok(());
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
        for row in layout.row_bounds(keys.clone()).pairs(state as &dyn Read, *id) {
            let Some((_, value)) = layout.live(row?.1, now_ms)? else { continue };
            guard.check(value, *id, layout.name(), self.store.losses())?;
        }
        Ok(())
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
