//! Detects a handle whose keyspace has been replaced.
//!
//! A handle knows its keyspace by number. After `swap_keyspaces`, or two renamings with the same
//! effect, it would go on using data that the program is about to drop. So a handle is *stale* while
//! the name under which it was opened belongs to another keyspace. There are two exceptions:
//!
//! - If that keyspace was created under the name, the handle's own has only been renamed, and
//!   nothing was moved into its place. The handle stays with its data.
//! - A handle of a dropped keyspace reports the drop instead.
//!
//! A read checks this in the state that it reads, and a write when it takes its place in the log.
//! A node may not have applied a swap yet, so a replicated write also carries its names, and every
//! replica checks them (see `proof`).

use std::sync::Arc;

use strandline_engine::{Engine, Index, KeyspaceId, Read, View};

use crate::{Error, Result};

/// The name under which a handle has found its keyspace.
#[derive(Debug)]
pub(crate) struct Binding {
    keyspace: KeyspaceId,
    name: String,
    /// An index at which the keyspace had this name, or 0 if none is known.
    opened: Index,
}

impl Binding {
    /// Returns `None` for the default keyspace, which cannot be replaced.
    pub(crate) fn new(engine: &Engine, keyspace: KeyspaceId, name: &str) -> Option<Arc<Self>> {
        (keyspace != KeyspaceId::DEFAULT).then(|| {
            // The name may have moved since the caller looked it up.
            let view = engine.view();
            let opened =
                if view.keyspace(name) == Some(keyspace) { view.index() } else { Index(0) };
            Arc::new(Self { keyspace, name: name.into(), opened })
        })
    }

    pub(crate) fn key(&self) -> (KeyspaceId, &str) {
        (self.keyspace, &self.name)
    }

    /// Fails if the handle is stale in the latest state of `engine`.
    pub(crate) fn check(&self, engine: &Engine) -> Result<()> {
        if engine.keyspace(&self.name) == Some(self.keyspace) {
            return Ok(());
        }
        self.check_in(engine, &engine.view())
    }

    /// Fails if the handle is stale in `view`. It never is in a view from before its opening.
    pub(crate) fn check_in(&self, engine: &Engine, view: &View) -> Result<()> {
        let is_replacement = |holder| holder != self.keyspace && !self.was_created(engine, holder);
        if view.index() > self.opened
            && view.keyspace(&self.name).is_some_and(is_replacement)
            && view.has_keyspace(self.keyspace)
        {
            return Err(Error::KeyspaceReplaced { name: self.name.clone() });
        }
        Ok(())
    }

    /// Returns whether the name now belongs to a keyspace that was created under it. The replicas
    /// cannot tell that from a replacement, so they are not asked to check such a name.
    #[cfg(feature = "replicated")]
    pub(crate) fn is_name_reused(&self, engine: &Engine) -> bool {
        let holder = engine.keyspace(&self.name).filter(|holder| *holder != self.keyspace);
        holder.is_some_and(|holder| self.was_created(engine, holder))
    }

    /// Returns whether `other` was created under this name after the handle was opened.
    fn was_created(&self, engine: &Engine, other: KeyspaceId) -> bool {
        // For an index before its creation, the engine returns the first name of a keyspace. One
        // that existed at `opened` cannot have had this name then.
        let then = engine.keyspace_name_at(other, self.opened);
        then.is_some_and(|stored| stored.split('\0').next() == Some(&self.name))
    }
}

/// The bindings of the handles through which a write was made, sorted and without repetitions.
#[derive(Clone, Debug, Default)]
pub(crate) struct Bindings(Vec<Arc<Binding>>);

impl Bindings {
    pub(crate) fn insert(&mut self, binding: &Arc<Binding>) {
        if let Err(position) = self.0.binary_search_by(|known| known.key().cmp(&binding.key())) {
            self.0.insert(position, Arc::clone(binding));
        }
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = &Binding> {
        self.0.iter().map(Arc::as_ref)
    }
}
