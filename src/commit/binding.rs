//! Detects a handle whose keyspace has been replaced.
//!
//! A handle knows its keyspace by number. After `swap_keyspaces`, or two renamings with the same
//! effect, it would go on using data that the program is about to drop. So a handle is *stale* while
//! another keyspace has a name that its own has *lost* since it was opened. There are three
//! exceptions:
//!
//! - If that keyspace was created under the name, the handle's own has only been renamed, and
//!   nothing was moved into its place. The handle stays with its data.
//! - If its keyspace has returned to a name, as after a second swap, the names in between do not
//!   count.
//! - A handle of a dropped keyspace reports the drop instead, unless it was dropped to give its
//!   name a new key type.
//!
//! A read checks this in the state that it reads, and a write when it takes its place in the log.
//! The write of a transaction also checks the handles through which that has read. A node may not
//! have applied a swap yet, so a replicated write carries its bindings, and every replica checks
//! them (see `proof`).

use strandline_engine::{Engine, Index, KeyspaceId, KeyspaceName, Read, View};

use crate::keys::layout::{Layout, RESERVED_PREFIX};
use crate::{Error, Result};

/// The moment at which a handle has found its keyspace. The catalogue knows the name that it had
/// then, so a write can copy this without touching memory that other threads share.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Binding {
    pub keyspace: KeyspaceId,
    /// An index at which the keyspace had the handle's name.
    pub opened: Index,
}

impl Binding {
    /// Returns `None` for the default keyspace, which cannot be replaced, and for a keyspace that
    /// was not found by its name.
    pub(crate) fn new(engine: &Engine, keyspace: KeyspaceId, name: &str) -> Option<Self> {
        if keyspace == KeyspaceId::DEFAULT {
            return None;
        }
        let view = engine.view();
        if view.keyspace(name) == Some(keyspace) {
            return Some(Self { keyspace, opened: view.index() });
        }

        // The name has moved since the caller looked it up.
        let Some(names) = view.keyspace_names_since(keyspace, Index(0)) else {
            return Some(Self { keyspace, opened: Index(0) });
        };
        let replaced = names.filter(|had| had.name == name).last()?.replaced;
        Some(Self { keyspace, opened: replaced.map_or(view.index(), before) })
    }

    /// Fails if the handle is stale in `view`.
    pub(crate) fn check(self, view: &View) -> Result<()> {
        self.replaced_name(view).map_or(Ok(()), |name| Err(Error::KeyspaceReplaced { name }))
    }

    /// Returns the name that makes the handle stale in `view`. It never is in a view from before
    /// its opening. Replicas decide logged writes by this, so a change of the rules is one of the
    /// format.
    pub(crate) fn replaced_name(self, view: &View) -> Option<String> {
        if view.index() <= self.opened || !view.has_keyspace(self.keyspace) {
            return None;
        }

        // After so many renamings that its name is forgotten, the handle counts as stale.
        let Some(names) = view.keyspace_names_since(self.keyspace, self.opened) else {
            let stored = view.keyspace_name(self.keyspace).unwrap_or_default();
            return Some(Layout::decode(stored).name().into());
        };
        let is_replaced = |lost: &KeyspaceName<'_>| {
            view.keyspace(lost.name).is_some_and(|holder| !was_created(view, holder, *lost))
        };
        let current = names.clone().last().map(|current| current.name);
        let mut lost = names.take_while(|had| Some(had.name) != current);
        lost.find(is_replaced).map(|lost| lost.name.into())
    }
}

/// Returns the error for a use of a keyspace that was dropped.
pub(crate) fn dropped_error(engine: &Engine, keyspace: KeyspaceId) -> Error {
    let stored = engine.keyspace_name(keyspace).unwrap_or_default();

    // An empty keyspace that makes way for a new key type gets a hidden name before it is dropped.
    if stored.starts_with(RESERVED_PREFIX) {
        let view = engine.view();
        let names = view.keyspace_names_since(keyspace, Index(0)).into_iter().flatten();
        if let Some(lost) = names.filter(|had| !had.name.starts_with(RESERVED_PREFIX)).last() {
            return Error::KeyspaceReplaced { name: lost.name.into() };
        }
    }
    Error::KeyspaceDropped { name: Layout::decode(&stored).name().into() }
}

fn before(index: Index) -> Index {
    Index(index.0 - 1)
}

/// Returns whether `holder` was created under a name after another keyspace had `lost` it.
fn was_created(view: &View, holder: KeyspaceId, lost: KeyspaceName<'_>) -> bool {
    // For an index before its creation, the engine begins with the first name of a keyspace. One
    // that existed before the name was lost cannot have had it then.
    let names = lost.replaced.and_then(|index| view.keyspace_names_since(holder, before(index)));
    names.and_then(|mut names| names.next()).is_some_and(|then| then.name == lost.name)
}

/// The bindings of the handles that a write has used, without repetitions.
#[derive(Clone, Debug, Default)]
pub(crate) struct Bindings {
    /// Most writes use one handle, and so allocate nothing.
    first: Option<Binding>,
    /// Sorted.
    others: Vec<Binding>,
}

impl Bindings {
    pub(crate) fn insert(&mut self, binding: Binding) {
        if *self.first.get_or_insert(binding) != binding
            && let Err(position) = self.others.binary_search(&binding)
        {
            self.others.insert(position, binding);
        }
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = Binding> {
        self.first.iter().chain(&self.others).copied()
    }
}
