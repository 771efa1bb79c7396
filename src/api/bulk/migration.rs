//! The operations with which a program changes how its data is arranged in keyspaces.
//!
//! Rows and handles know a keyspace only by its number, so a renaming changes just the engine's
//! list of names. Its log entry works like a compare-and-swap: it states the names that the
//! keyspaces must have. If another thread or node has changed those first, the entry has no effect,
//! and the names are looked up again.

use strandline_engine::{KeyspaceId, Range, Read, Rename, Renaming, keyspace_create_entry};

use super::temporary::Temporary;
use crate::api::handles::closure;
use crate::api::handles::schemas;
use crate::commit::{Action, OnConflict, Write};
use crate::keys::layout::Layout;
use crate::upkeep::cleaning::abandoned;
use crate::{Bytes, Db, Error, KeyType, Keyspace, Result, Transaction, ValueType};

/// A renaming gives up after this many conflicts with other changes of the same names.
const ATTEMPTS_MAX: usize = 1000;

impl Db {
    /// Like [`typed_keyspace`](Db::typed_keyspace), but returns `None` instead of creating the
    /// keyspace.
    ///
    /// # Errors
    ///
    /// [`Error::InvalidArgument`] for an invalid name, [`Error::WrongType`], or those of a read
    /// from a [`Keyspace`](Keyspace#errors).
    pub fn existing_keyspace<K: KeyType, V: ValueType>(
        &self,
        name: &str,
    ) -> Result<Option<Keyspace<K, V>>> {
        let Some((id, found)) = self.find_visible(name)? else { return Ok(None) };
        found.check(&self.layout::<K, V>(name, false))?;
        self.typed_handle(id, found).map(Some)
    }

    /// Opens an existing keyspace of any types as bytes, for example to list or
    /// [drop](Db::drop_keyspace) it. Returns `None` if there is none with this name.
    ///
    /// Typed keys and values appear in their encoded form. Writes through this handle are not
    /// checked: a pair that its types cannot decode fails typed reads with [`Error::WrongType`].
    ///
    /// # Errors
    ///
    /// [`Error::InvalidArgument`] for an invalid name, or those of a read from a
    /// [`Keyspace`](Keyspace#errors).
    pub fn raw_keyspace(&self, name: &str) -> Result<Option<Keyspace>> {
        Ok(self.find_visible(name)?.map(|(id, found)| self.handle(id, found)))
    }

    /// Renames a keyspace of any types, atomically, durably and in constant time. Existing handles
    /// stay with the keyspace, and snapshots and transactions are not affected. If another keyspace
    /// is then renamed to `from`, or is swapped with this one, those handles fail as after a
    /// [swap](Db::swap_keyspaces).
    ///
    /// # Errors
    ///
    /// [`Error::InvalidArgument`] if `from` does not exist or is `default`, or if `to` exists or is
    /// not a [valid name](Db::keyspace). Otherwise the error of a write.
    pub fn rename_keyspace(&self, from: &str, to: &str) -> Result<()> {
        self.commit_renaming(|| {
            let (keyspace, stored) = self.plan_rename(from, to)?;
            self.check_unused(to)?;
            let first = Rename { keyspace, from, to: &stored };
            Ok(Renaming { first, second: None }.encode()?)
        })
    }

    /// Exchanges the names of two keyspaces, atomically, durably and in constant time. Each keeps
    /// its pairs and its types.
    ///
    /// Open the names again afterwards. On every node, reads and writes through the earlier handles
    /// fail with [`Error::KeyspaceReplaced`], and so does the commit of an earlier write to one, or
    /// of a transaction that has read through one and writes anything.
    /// Those handles still work with earlier snapshots, and with [`Db::drop_keyspace`].
    ///
    /// ```
    /// # let db = strandline::Db::temporary()?;
    /// db.typed_keyspace::<u32, String>("users")?.put(7, "ada".to_owned())?;
    /// db.typed_keyspace::<u64, String>("new users")?.put(7, "Ada".to_owned())?;
    /// db.swap_keyspaces("users", "new users")?;
    /// db.drop_keyspace(&db.raw_keyspace("new users")?.unwrap())?;
    ///
    /// let users = db.existing_keyspace::<u64, String>("users")?.unwrap();
    /// assert_eq!(users.get(7)?.unwrap(), "Ada");
    /// # Ok::<(), strandline::Error>(())
    /// ```
    ///
    /// # Errors
    ///
    /// [`Error::InvalidArgument`] if the names are equal, or one does not exist or is `default`.
    /// Otherwise the error of a write.
    pub fn swap_keyspaces(&self, a: &str, b: &str) -> Result<()> {
        if a == b {
            return Err(Error::InvalidArgument(format!("{a:?} cannot be swapped with itself")));
        }
        self.commit_renaming(|| {
            let (keyspace, stored) = self.plan_rename(a, b)?;
            let first = Rename { keyspace, from: a, to: &stored };
            let (keyspace, stored) = self.plan_rename(b, a)?;
            let second = Some(Rename { keyspace, from: b, to: &stored });
            Ok(Renaming { first, second }.encode()?)
        })
    }

    /// Creates the keyspace `to` as a copy of `from`, with its types and its times to live. The
    /// copy is of one moment, and appears whole or not at all, also after a crash. It costs as much
    /// as [ingesting](Db::ingest) the pairs, and other reads and writes continue meanwhile.
    ///
    /// # Errors
    ///
    /// [`Error::InvalidArgument`] if `from` does not exist, or if `to` exists or is not a
    /// [valid name](Db::keyspace). Otherwise the error of a read or a write.
    pub fn copy_keyspace(&self, from: &str, to: &str) -> Result<()> {
        closure::check_outside(self.store())?;
        let (source, layout) = self.require(from)?;
        let stored = layout.renamed(to).encode();
        keyspace_create_entry(&stored)?;
        self.check_unused(to)?;

        let writer = self.store().writer()?;
        writer.role().check_writable()?;
        abandoned::discard(&writer)?;

        // The copy is filled under a hidden name and renamed at the end, so a crash never leaves an
        // incomplete keyspace under the name `to`.
        let copy = Temporary::create(self, &layout.renamed(to))?;
        self.copy_rows(source, copy.id())?;
        schemas::copy(self.store(), source, copy.id())?;

        self.commit_renaming(|| {
            self.store().check_keyspace(copy.id())?;
            self.check_unused(to)?;
            let first = Rename { keyspace: copy.id(), from: copy.name(), to: &stored };
            Ok(Renaming { first, second: None }.encode()?)
        })?;
        copy.hand_over();
        Ok(())
    }

    /// Puts a new keyspace with the types of `wanted` in the place of an empty one, which fails the
    /// handles of the earlier types on every node. Returns whether the name must be opened again.
    pub(crate) fn replace_if_empty(
        &self,
        id: KeyspaceId,
        found: &Layout,
        wanted: &Layout,
    ) -> Result<bool> {
        let store = self.store();
        let Some(layout) = found.successor(wanted).filter(|_| !store.is_read_only()) else {
            return Ok(false);
        };

        // The swap commits as this transaction, so a put in the meantime makes it conflict. Only a
        // transaction with a write has its reads validated, but the deletion itself is dropped.
        let old: Keyspace = self.handle(id, found.clone());
        let mut tx = Transaction::of(store, store.writer()?.begin());
        match tx.iter(&old).next() {
            None => tx.delete(&old, "")?,
            Some(pair) => {
                return Ok(matches!(
                    pair,
                    Err(Error::KeyspaceReplaced { .. } | Error::KeyspaceDropped { .. })
                ));
            }
        }

        let new = Temporary::create(self, &layout)?;
        let first = Rename { keyspace: new.id(), from: new.name(), to: &layout.encode() };
        let second =
            Rename { keyspace: id, from: found.name(), to: &found.renamed(new.name()).encode() };
        let action = Action::Entry(Renaming { first, second: Some(second) }.encode()?);
        store.writer()?.role().expect_renaming();
        let (_open, write) = tx.into_write(OnConflict::Wait)?;
        match store.commit(Write { reads: write.reads, ..Write::durable(action) }) {
            Err(Error::Conflict) => return Ok(true),
            outcome => outcome?,
        };

        // If this fails, the background job drops the keyspace, whose name is a temporary one.
        let _ = store
            .commit(Write::durable(Action::DropKeyspace(id)))
            .and_then(|_| schemas::delete(store, id));
        Ok(true)
    }

    /// Copies the rows as they are stored. The target is opened as plain bytes without expiry, so
    /// that an expiring keyspace's deadlines and their index are copied unchanged.
    fn copy_rows(&self, from: KeyspaceId, to: KeyspaceId) -> Result<()> {
        let view = self.store().view()?;
        self.store().check_keyspace_in(&view, from)?;

        let rows: Keyspace = self.handle(to, Layout::new::<Bytes, Bytes>("", false));
        let mut ingestion = self.ingest();
        for row in view.range(from, Range::all()) {
            let (key, value) = row?;
            ingestion.put(&rows, key, &value[..])?;
        }
        ingestion.commit().map(drop)
    }

    /// Commits the renaming entry that `plan` builds from the current names. After a conflict it
    /// calls `plan` again.
    fn commit_renaming(&self, plan: impl Fn() -> Result<Vec<u8>>) -> Result<()> {
        closure::check_outside(self.store())?;
        self.store().writer()?.role().expect_renaming();
        for _ in 0..ATTEMPTS_MAX {
            match self.store().commit(Write::durable(Action::Entry(plan()?))) {
                Err(Error::Conflict) => {}
                outcome => return outcome.map(drop),
            }
        }
        Err(Error::Conflict)
    }

    /// Returns the keyspace `from`, and what the catalogue stores for it under the name `to`.
    fn plan_rename(&self, from: &str, to: &str) -> Result<(KeyspaceId, String)> {
        let (keyspace, layout) = self.require(from)?;
        if keyspace == KeyspaceId::DEFAULT {
            return Err(Error::InvalidArgument("the default keyspace cannot be renamed".into()));
        }
        Ok((keyspace, layout.renamed(to).encode()))
    }

    fn require(&self, name: &str) -> Result<(KeyspaceId, Layout)> {
        let missing = || Error::InvalidArgument(format!("keyspace {name:?} does not exist"));
        self.find_visible(name)?.ok_or_else(missing)
    }

    fn check_unused(&self, name: &str) -> Result<()> {
        match self.find_visible(name)? {
            Some(_) => Err(Error::InvalidArgument(format!("keyspace {name:?} exists"))),
            None => Ok(()),
        }
    }

    /// Looks up a name that comes from the program, which must not reach the store's own keyspaces.
    fn find_visible(&self, name: &str) -> Result<Option<(KeyspaceId, Layout)>> {
        Layout::new::<Bytes, Bytes>(name, false).check_name()?;
        self.find(name)
    }
}
