//! Compares the types of a new handle with the [schema](crate::keys::schema) of its keyspace, and
//! records them there.
//!
//! The schema is changed in a transaction, so two programs that open a keyspace at the same time
//! cannot both record incompatible types. A handle puts nothing before that commit, so the schema
//! precedes every pair of the handle in the log. If a full disk refuses the commit, the handle's
//! first put makes it. A command cannot, and has the schema among its own writes instead.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use strandline_engine::{KeyspaceId, Read};

use crate::commit::{Action, INTERNAL_KEYSPACE, OnConflict, Write};
use crate::keys::layout::Layout;
use crate::keys::losses::{Guard, Loss, Risk};
use crate::keys::range::Bounds;
use crate::keys::schema::shape::{Kind, Shape};
use crate::keys::schema::{ANYWHERE, Schema, is_standard};
use crate::store::Store;
use crate::{Batch, Durability, Error, KeyType, Keyspace, Result, Transaction, Value, ValueType};

/// A type that is new to a keyspace is tried on up to this many pairs, and about this many bytes,
/// from each of its ends. A recorded key type is tried on a few, because its shape does not show
/// what it makes of a text.
const FEW: usize = 4;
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
        merged(row, &self.schema, |difference| misread(name, "keys", &difference))
    }
}

/// Fails if `K` or `V` would misread the pairs of the keyspace. Otherwise this records the types,
/// and returns the layout for a handle, with what remains to be recorded. The store must have
/// caught up.
pub(crate) fn adopt<K: KeyType, V: ValueType>(
    store: &Arc<Store>,
    id: KeyspaceId,
    layout: Layout,
) -> Result<(Layout, Option<Unrecorded>)> {
    // The names of Rust's own types say everything, unless the program has replaced them.
    let name = layout.name();
    let has_own_names = layout.check(&Layout::new::<K, V>(name, false)).is_ok();
    let is_key_known = has_own_names && is_standard::<K>();
    let values = if has_own_names && is_standard::<V>() { None } else { V::describe_value() };
    if values.is_none() && (is_key_known || K::describe_key().is_none()) {
        return Ok((layout, None));
    }

    let extend = |row: Option<&[u8]>, own: &Schema| {
        if let (Some(row), Some(values)) = (row, &values) {
            let checked = Schema::decode(row)?.check_values(&values.shape);
            checked.map_err(|difference| misread(name, "values", &difference))?;
        }
        merged(row, own, |difference| misread(name, "keys", &difference))
    };
    let mut own =
        values.as_ref().map(|values| Schema::of_values(&values.shape)).unwrap_or_default();
    own.key = K::describe_key().map(|key| key.shape.clone()).unwrap_or_default();
    let row = read_row(store, id)?;
    extend(row.as_deref(), &own)?;

    // The pairs may be older than the schema. A type that cannot read them all is not recorded,
    // because that could lock out the program that has written them.
    let old = row.as_deref().map(Schema::decode).transpose()?.unwrap_or_default();
    let sample = Sample { store, id, layout: &layout, old: &old };
    if !is_key_known && !sample.has_keys_of::<K>()? {
        own.key = Shape::default();
    }
    let is_doubtful = !own.facts.is_subset(&old.facts) && !sample.has_values_of::<V>(&mut own)?;
    if is_doubtful {
        own.forget_kinds();
    }

    let mut unrecorded = None;
    if extend(row.as_deref(), &own)?.is_some() && !store.is_read_only() {
        let change = |row: Option<&[u8]>| extend(row, &own);
        match reserve_internal_keyspace(store).and_then(|()| update(store, id, change)) {
            // A program must be able to open a keyspace on a full disk, to delete from it.
            Err(Error::DiskFull(_)) => unrecorded = Some(Unrecorded::new(store, own)),
            outcome => outcome?,
        }
    }

    store.losses().note_opening();
    store.losses().read_schema.get_or_init(|| {
        let store = Arc::downgrade(store);
        Box::new(move |id| {
            let row = read_row(&*store.upgrade().ok_or(Error::Closed)?, id)?;
            row.map_or_else(|| Ok(Schema::default()), |row| Schema::decode(&row))
        })
    });
    let values = values.filter(|values| is_doubtful || values.can_lose());
    Ok((layout.with_guard(values.map(|values| Guard::new::<V>(&values, is_doubtful))), unrecorded))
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

fn misread(keyspace: &str, subject: &str, difference: &str) -> Error {
    Error::WrongType {
        keyspace: keyspace.into(),
        reason: format!(
            "its {subject} would be misread, because {difference}; otherwise open it with the \
             earlier type, or convert it: copy its pairs from that type to a new keyspace, and \
             call `Db::swap_keyspaces`"
        ),
    }
}

/// Tries the types of a new handle on some stored pairs.
struct Sample<'a> {
    store: &'a Store,
    id: KeyspaceId,
    layout: &'a Layout,
    old: &'a Schema,
}

impl Sample<'_> {
    /// Returns up to `len` pairs from each end of the keys with this `prefix`.
    fn pairs(&self, prefix: &[u8], len: usize) -> Result<Vec<(Vec<u8>, Value)>> {
        let view = self.store.engine()?.view();
        let rows = self.layout.row_bounds(Bounds::of_prefix(prefix)).to_range();
        let mut pairs = Vec::new();
        for end in [rows.clone(), rows.backward()] {
            // The reads that need a corrupt pair report it.
            let mut size = 0;
            for (key, row) in view.range(self.id, end).take(len).map_while(Result::ok) {
                size += key.len() + row.len();
                let value = self.layout.split(row).ok().map(|(_, value)| value);
                pairs.extend(self.layout.key_of(key).zip(value));
                if size >= SAMPLE_SIZE_MAX {
                    break;
                }
            }
        }
        Ok(pairs)
    }

    /// Returns whether the shape of `K` may be recorded. Fails if lookups would miss stored keys.
    fn has_keys_of<K: KeyType>(&self) -> Result<bool> {
        let is_new = self.old.key == Shape::default();
        let own = K::describe_key().unwrap_or_default();

        // Each variant can hold another type. An earlier version need not decode the later ones.
        let prefixes = if own.shape.kind == Kind::Enum && !is_new {
            (2..=u8::MAX).take(own.shape.parts.len()).map(|tag| vec![tag]).collect()
        } else {
            vec![Vec::new()]
        };

        let mut has_all = true;
        for prefix in prefixes.iter().filter(|_| own.shape != Shape::default()) {
            let pairs = self.pairs(prefix, if is_new { SAMPLE_LEN_MAX } else { FEW })?;
            let found: Vec<_> = pairs.iter().map(|(key, _)| K::is_found_again(key)).collect();
            let difference = match found.iter().find_map(|found| found.as_ref().err()) {
                _ if found.contains(&Ok(false)) => "it encodes them differently".into(),
                Some(error)
                    if found.contains(&Ok(true)) || !is_new && error.contains("variant") =>
                {
                    has_all = false;
                    continue;
                }
                Some(error) => format!("they do not decode ({error})"),
                None => continue,
            };
            return Err(misread(self.layout.name(), "keys", &difference));
        }
        Ok(has_all || !is_new)
    }

    /// Returns whether the shape of `V` may be recorded, and adds the stored fields that it lacks
    /// to `own`. Fails if it can read none of the values.
    fn has_values_of<V: ValueType>(&self, own: &mut Schema) -> Result<bool> {
        let name = self.layout.name();
        let is_first = self.old.kinds().next().is_none();
        let mut has_all = true;
        let mut has_any = false;
        let mut failure = None;
        for (_, value) in self.pairs(&[], if is_first { SAMPLE_LEN_MAX } else { FEW })? {
            let read = V::decode_with_loss(value, name, true).and_then(|(_, lost)| {
                let Some(lost) = lost else { return Ok(Default::default()) };
                lost.check_read(name, || Ok(self.old.clone())).map(|()| lost.0)
            });
            match read {
                Err(Error::WrongType { reason, .. }) => failure = Some(reason),
                read => {
                    has_any = true;
                    for (loss, field) in read?.into_iter().filter(|_| is_first) {
                        has_all &= matches!(loss, Loss::Unknown | Loss::Unset);
                        own.fields
                            .extend((loss == Loss::Unknown).then(|| format!("{ANYWHERE}{field}")));
                    }
                }
            }
        }

        match failure {
            Some(reason) if !has_any && !reason.contains("unknown variant") => {
                Err(misread(name, "values", &format!("they do not decode ({reason})")))
            }
            failure => Ok(!is_first || has_all && failure.is_none()),
        }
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

/// Adds the `encoded` schema to that of the keyspace `id`, unless their types do not fit.
pub(crate) fn merge(store: &Arc<Store>, id: KeyspaceId, name: &str, encoded: &[u8]) -> Result<()> {
    let added = Schema::decode(encoded)?;
    let misread = |reason| Error::WrongType { keyspace: name.into(), reason };
    update(store, id, |row| {
        if let Some(row) = row {
            Schema::decode(row)?.check_names(&added).map_err(misread)?;
        }
        merged(row, &added, misread)
    })
}

/// Returns the schema in `row` with what `added` adds to it, unless that is nothing.
fn merged(
    row: Option<&[u8]>,
    added: &Schema,
    misread: impl FnOnce(String) -> Error,
) -> Result<Option<Schema>> {
    let mut schema = row.map(Schema::decode).transpose()?.unwrap_or_default();
    schema.merge(added).map_err(misread)?;
    Ok((row != Some(&schema.encode())).then_some(schema))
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
