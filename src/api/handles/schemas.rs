//! Compares the types of a new handle with the [schema](crate::keys::schema) of its keyspace, and
//! records them there.
//!
//! The schema is changed in a transaction, so of two programs with incompatible keys that open a
//! new keyspace at the same time, only one succeeds. A handle puts nothing before that commit, so
//! the schema precedes every pair of the handle in the log. If a full disk refuses the commit, the
//! handle's first put makes it. A command cannot, and has the schema among its own writes instead.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use strandline_engine::KeyspaceId;

use crate::commit::{Action, INTERNAL_KEYSPACE, OnConflict, Write};
use crate::keys::layout::Layout;
use crate::keys::losses::{Guard, Risk};
use crate::keys::schema::shape::Shape;
use crate::keys::schema::{ANYWHERE, Schema, is_standard};
use crate::store::Store;
use crate::{
    Batch, Durability, Error, KeyType, Keyspace, Result, Snapshot, Transaction, Value, ValueType,
};

/// A keyspace without a schema is compared with its types by reading up to this many pairs, and
/// about this many bytes, from each of its ends.
const SAMPLE_LEN_MAX: usize = 512;
const SAMPLE_SIZE_MAX: usize = 2 << 20;

/// Recording gives up after this many conflicts with other programs that extend the same schema.
const ATTEMPTS_MAX: usize = 1000;

/// The types of a handle that was opened on a full disk, and so could not record them.
pub(crate) struct Unrecorded {
    schema: Schema,
    is_recorded: AtomicBool,
}

impl Unrecorded {
    fn new(store: &Store, schema: Schema) -> Self {
        store.losses().note_unrecorded();
        Self { schema, is_recorded: AtomicBool::new(false) }
    }

    /// Records the types, unless that has succeeded before. A put calls this first.
    #[cold]
    pub(super) fn record(&self, store: &Arc<Store>, id: KeyspaceId, name: &str) -> Result<()> {
        let is_in_command =
            || Ok::<_, Error>(store.writer()?.machine().check_outside_command().is_err());
        if !self.is_recorded.load(Ordering::Acquire) && !is_in_command()? {
            reserve_internal_keyspace(store)?;
            update(store, id, |row| self.added_to(row, name))?;
            self.is_recorded.store(true, Ordering::Release);
        }
        Ok(())
    }

    /// Like [`record`](Self::record), but writes to the transaction of a command. That may still be
    /// discarded, so the types count as recorded only once the store has them.
    #[cold]
    pub(super) fn record_in(&self, tx: &mut Transaction, id: KeyspaceId, name: &str) -> Result<()> {
        let store = Arc::clone(tx.store());
        if self.is_recorded.load(Ordering::Acquire) {
            return Ok(());
        }
        if self.added_to(read_row(&store, id)?.as_deref(), name)?.is_none() {
            self.is_recorded.store(true, Ordering::Release);
            return Ok(());
        }

        let rows = internal_keyspace(&store)?.ok_or_else(|| {
            Error::Unavailable(format!(
                "keyspace {name:?} was opened on a full disk; open it again"
            ))
        })?;
        let key = Schema::row_key(id);
        let schema = self.added_to(tx.get(&rows, key)?.as_deref(), name)?;
        schema.map_or(Ok(()), |schema| tx.put(&rows, key, schema.encode()))
    }

    fn added_to(&self, row: Option<&[u8]>, name: &str) -> Result<Option<Schema>> {
        merged(row, &self.schema, |difference| misread(name, &difference))
    }
}

/// Fails if `K` would misread the keys of the keyspace. Otherwise this records the types, and
/// returns the layout for a handle, with what remains to be recorded. The store must have caught
/// up.
pub(crate) fn adopt<K: KeyType, V: ValueType>(
    store: &Arc<Store>,
    id: KeyspaceId,
    layout: Layout,
) -> Result<(Layout, Option<Unrecorded>)> {
    let value_shape = if is_standard::<V>() { None } else { V::value_shape() };
    let guard = value_shape.filter(|shape| shape.has_fields()).map(|shape| Guard::new::<V>(&shape));
    if guard.is_none() && is_standard::<K>() {
        return Ok((layout, None));
    }

    let layout = layout.with_guard(guard);
    let unrecorded = record::<K>(store, id, &layout)?;
    Ok((layout, unrecorded))
}

fn record<K: KeyType>(
    store: &Arc<Store>,
    id: KeyspaceId,
    layout: &Layout,
) -> Result<Option<Unrecorded>> {
    let key = K::key_shape().unwrap_or_default();
    let extend = |row: Option<&[u8]>| extended::<K>(store, id, layout, &key, row);
    let mut recorded = Ok(None);
    if let Some(schema) = extend(read_row(store, id)?.as_deref())?
        && !store.is_read_only()
    {
        // If there is still no row, the pairs need not be sampled again.
        let change =
            |row: Option<&[u8]>| if row.is_some() { extend(row) } else { Ok(Some(schema.clone())) };
        recorded = match reserve_internal_keyspace(store).and_then(|()| update(store, id, change)) {
            // A program must be able to open a keyspace on a full disk, to delete from it.
            Err(Error::DiskFull(_)) => Ok(Some(Unrecorded::new(store, schema))),
            outcome => outcome.map(|()| None),
        };
    }

    if layout.guard().is_some() {
        store.losses().note_opening();
    }
    recorded
}

/// A replicated store keeps its own rows in the first keyspace after the default one. A local
/// store creates that keyspace too, for schemas, and so that it can later become a replicated
/// store.
pub(crate) fn reserve_internal_keyspace(store: &Store) -> Result<()> {
    let is_missing = store.engine()?.keyspace(INTERNAL_KEYSPACE).is_none();
    if is_missing && store.writer()?.role().is_local() {
        store.commit(Write::durable(Action::CreateKeyspace(INTERNAL_KEYSPACE.into())))?;
    }
    Ok(())
}

/// Returns the schema in `row` with what the handle's types add to it, unless they add nothing.
fn extended<K: KeyType>(
    store: &Arc<Store>,
    id: KeyspaceId,
    layout: &Layout,
    key: &Shape,
    row: Option<&[u8]>,
) -> Result<Option<Schema>> {
    let old = row.map(Schema::decode).transpose()?;
    let mut new = old.clone().unwrap_or_default();
    new.fields.extend(layout.guard().into_iter().flat_map(|guard| guard.fields().iter().cloned()));

    let misread = |difference: String| misread(layout.name(), &difference);

    // The pairs may be older than the schema. A type that cannot decode all their keys is not
    // recorded, because that could lock out the program that has written them.
    let is_first_key = new.key == Shape::default() && *key != Shape::default();
    let needs_sample = (old.is_none() || is_first_key) && !store.is_read_only();
    if !needs_sample || sample::<K>(store, id, layout, &mut new).map_err(misread)? {
        new.key.merge(key, "key").map_err(misread)?;
    }
    Ok((old.as_ref() != Some(&new)).then_some(new))
}

fn misread(keyspace: &str, difference: &str) -> Error {
    Error::WrongType {
        keyspace: keyspace.into(),
        reason: format!(
            "its keys would be misread, because {difference}; open it with the earlier key type, \
             or convert it: copy its pairs from that type to a new keyspace, and call \
             `Db::swap_keyspaces`"
        ),
    }
}

/// Adds the unknown fields of some stored values to `schema`. Returns whether all their keys
/// decode, and fails if none does.
fn sample<K: KeyType>(
    store: &Arc<Store>,
    id: KeyspaceId,
    layout: &Layout,
    schema: &mut Schema,
) -> Result<bool, String> {
    let raw: Keyspace = Keyspace::new(Arc::clone(store), id, Arc::new(layout.clone()));
    let snapshot = Snapshot::new(Arc::clone(store), store.view());
    let ends: [&mut dyn Iterator<Item = _>; 2] =
        [&mut snapshot.iter(&raw), &mut snapshot.iter(&raw).rev()];

    let mut has_decoded = false;
    let mut failure = None;
    for end in ends {
        // The reads that need a corrupt pair report it.
        let mut size = 0;
        for (key, value) in end.take(SAMPLE_LEN_MAX).map_while(Result::ok) {
            size += key.len() + value.len();
            match K::decode_key(key, layout.name()) {
                Err(Error::WrongType { reason, .. }) => failure = Some(reason),
                _ => has_decoded = true,
            }

            let unknown = layout.guard().and_then(|guard| guard.unknown_field(value));
            schema.fields.extend(unknown.map(|name| format!("{ANYWHERE}{name}")));
            if size >= SAMPLE_SIZE_MAX {
                break;
            }
        }
    }

    match failure {
        Some(reason) if !has_decoded => Err(format!("they do not decode ({reason})")),
        failure => Ok(failure.is_none()),
    }
}

/// Replaces the schema by what `change` makes of its row, if anything.
fn update(
    store: &Arc<Store>,
    id: KeyspaceId,
    change: impl Fn(Option<&[u8]>) -> Result<Option<Schema>>,
) -> Result<()> {
    let rows = internal_keyspace(store)?.expect("the internal keyspace was reserved");
    let key = Schema::row_key(id);

    // A keyspace can be opened within the closure of `Db::transact`, which cannot be nested.
    for _ in 0..ATTEMPTS_MAX {
        let mut tx = Transaction::of(store, store.writer()?.begin());
        let Some(schema) = change(tx.get(&rows, key)?.as_deref())? else { return Ok(()) };
        tx.put(&rows, key, schema.encode())?;
        tx.set_durability(Durability::Disk);

        let (_open, write) = tx.into_write(OnConflict::Wait)?;
        match store.commit(write) {
            Err(Error::Conflict) => {}
            outcome => return outcome.map(drop),
        }
    }
    Err(Error::Conflict)
}

/// Gives the keyspace `to`, which nobody uses yet, the schema of `from`.
pub(crate) fn copy(store: &Arc<Store>, from: KeyspaceId, to: KeyspaceId) -> Result<()> {
    let Some(row) = read_row(store, from)? else { return Ok(()) };
    update(store, to, |_| Schema::decode(&row).map(Some))
}

/// Adds the `encoded` schema to that of the keyspace `id`, unless their keys have other shapes.
pub(crate) fn merge(store: &Arc<Store>, id: KeyspaceId, name: &str, encoded: &[u8]) -> Result<()> {
    let added = Schema::decode(encoded)?;
    let misread = |reason| Error::WrongType { keyspace: name.into(), reason };
    update(store, id, |row| merged(row, &added, misread))
}

/// Returns the schema in `row` with what `added` adds to it, unless that is nothing.
fn merged(
    row: Option<&[u8]>,
    added: &Schema,
    misread: impl FnOnce(String) -> Error,
) -> Result<Option<Schema>> {
    let old = row.map(Schema::decode).transpose()?;
    let mut new = old.clone().unwrap_or_default();
    new.fields.extend(added.fields.iter().cloned());
    new.key.merge(&added.key, "key").map_err(misread)?;
    Ok((old.as_ref() != Some(&new)).then_some(new))
}

/// Deletes the schema of a keyspace that was dropped.
pub(crate) fn delete(store: &Arc<Store>, id: KeyspaceId) -> Result<()> {
    let (Some(rows), Some(_)) = (internal_keyspace(store)?, read_row(store, id)?) else {
        return Ok(());
    };
    let mut batch = Batch::new(Arc::clone(store));
    batch.delete(&rows, Schema::row_key(id))?;
    store.commit(Write::durable(Action::Batch(batch.take().0))).map(drop)
}

/// Returns the risk to the keyspace `id`, by its schema on this node.
pub(super) fn risk(store: &Store, id: KeyspaceId, guard: &Guard) -> Result<Risk> {
    let is_local = store.writer()?.role().is_local();
    guard.risk(store.losses().openings().filter(|_| is_local), || read_row(store, id))
}

pub(crate) fn read_row(store: &Store, id: KeyspaceId) -> Result<Option<Value>> {
    let engine = store.engine()?;
    let Some(internal) = engine.keyspace(INTERNAL_KEYSPACE) else { return Ok(None) };
    Ok(engine.get(internal, &Schema::row_key(id))?)
}

fn internal_keyspace(store: &Arc<Store>) -> Result<Option<Keyspace>> {
    let id = store.engine()?.keyspace(INTERNAL_KEYSPACE);
    let layout = Arc::new(Layout::decode(INTERNAL_KEYSPACE));
    Ok(id.map(|id| Keyspace::new(Arc::clone(store), id, layout)))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fixture::open_replicated;
    use crate::{Change, Machine};

    #[test]
    fn a_replicated_command_records_the_types_in_its_own_commit() {
        struct Marker(Keyspace);

        impl Machine for Marker {
            type Command = ();
            type Reply = ();
            type Error = Error;

            fn apply(&self, tx: &mut Transaction, (): ()) -> Result<()> {
                tx.put(&self.0, "mark", "")
            }
        }

        let dir = tempfile::tempdir().unwrap();
        let db = open_replicated(dir.path());
        let schema = Schema { fields: [".added".to_owned()].into(), ..Schema::default() };
        let unrecorded = Unrecorded::new(db.store(), schema.clone());
        let marks = db.keyspace("marks").unwrap().with_unrecorded(Some(unrecorded));
        let mut feed = db.changes(db.position()).unwrap();

        db.register(Marker(marks.clone())).unwrap().execute(&()).unwrap();
        let commit = feed.next_timeout(std::time::Duration::from_secs(60)).unwrap().unwrap();
        assert!(matches!(commit.changes[..], [Change::Put { .. }]), "{commit:?}");
        assert_eq!(db.definition(&marks).unwrap().schema, Some(schema.encode()));
    }
}
