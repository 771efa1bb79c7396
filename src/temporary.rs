//! Hidden keyspaces that hold the data of an ingestion or a copy until that is complete.
//!
//! The name of each says which node and which opening of the store has created it. Its owner drops
//! it after a failure. After a crash, the node's next large ingestion or copy does, or that of any
//! node once the owner has left the store.

use strandline_engine::{KeyspaceId, Rename, Renaming};

use crate::keys::layout::Layout;
use crate::write::{Action, Write};
use crate::{Db, Error, Result};

/// A name is this prefix, the node, the opening, a token and the future name, each ended by a dot.
const PREFIX: &str = "strandline.temporary.";

/// The most bytes of the future name that it includes.
const FUTURE_NAME_LEN_MAX: usize = 128;

/// Ends the name of a keyspace that is about to be dropped.
const DISCARDED: char = '~';

/// A hidden keyspace, which is discarded when this is dropped, unless it was
/// [handed over](Temporary::hand_over).
pub(crate) struct Temporary {
    db: Db,
    id: KeyspaceId,
    name: String,
    is_owned: bool,
}

impl Temporary {
    /// Creates a keyspace with the properties of `layout`, whose name is the future one.
    pub(crate) fn create(db: &Db, layout: &Layout) -> Result<Self> {
        let store = db.store();
        let future = (0..=FUTURE_NAME_LEN_MAX).rev().find_map(|len| layout.name().get(..len));
        let name = format!(
            "{PREFIX}{}.{:x}.{:x}.{}.",
            own_node(db),
            store.opening(),
            store.new_token(),
            future.unwrap_or_default()
        );
        let (id, _) = db.find_or_create(&layout.renamed(&name))?;
        Ok(Self { db: db.clone(), id, name, is_owned: true })
    }

    pub(crate) fn id(&self) -> KeyspaceId {
        self.id
    }

    pub(crate) fn name(&self) -> &str {
        &self.name
    }

    /// Drops the keyspace, unless an entry has already dropped or renamed it.
    pub(crate) fn discard(&self) -> Result<()> {
        discard(&self.db, self.id, &self.name)
    }

    /// Records that the keyspace needs no discarding.
    pub(crate) fn hand_over(mut self) {
        self.is_owned = false;
    }
}

impl Drop for Temporary {
    fn drop(&mut self) {
        if self.is_owned {
            // If this fails, the keyspace stays hidden, as after a crash.
            let _ = self.discard();
        }
    }
}

/// Returns the name that a hidden keyspace is going to have.
pub(crate) fn future_name(name: &str) -> Option<&str> {
    name.strip_prefix(PREFIX)?.splitn(4, '.').nth(3)?.strip_suffix('.')
}

/// Drops the hidden keyspaces whose owners are gone. This adds no data, so it works on a full disk.
pub(crate) fn discard_abandoned(db: &Db) -> Result<()> {
    let opening = format!("{:x}", db.store().opening());
    let keyspaces = db.store().view()?.keyspaces();
    for (id, stored) in keyspaces {
        let mut fields = stored.strip_prefix(PREFIX).unwrap_or_default().split('.');
        let Some(Ok(node)) = fields.next().map(str::parse) else { continue };

        let is_in_use = if node == own_node(db) {
            fields.next() == Some(&opening)
        } else {
            is_member(db, node)
        };
        if !is_in_use {
            discard(db, id, Layout::decode(&stored).name())?;
        }
    }
    Ok(())
}

fn discard(db: &Db, keyspace: KeyspaceId, name: &str) -> Result<()> {
    // A drop has no condition, and the entry that gives a finished copy its name may be on its way.
    // Only one of the two renamings can take effect.
    let marked = format!("{}{DISCARDED}", name.trim_end_matches(DISCARDED));
    let renaming = Renaming { first: Rename { keyspace, from: name, to: &marked }, second: None };
    match db.store().commit(Write::durable(Action::Entry(renaming.encode()?))) {
        Ok(_) => {}
        Err(Error::Conflict) if db.find(&marked)?.is_some() => {}
        Err(Error::Conflict) => return Ok(()),
        Err(error) => return Err(error),
    }

    match db.store().commit(Write::durable(Action::DropKeyspace(keyspace))) {
        Ok(_) | Err(Error::KeyspaceDropped { .. }) => Ok(()),
        Err(error) => Err(error),
    }
}

/// Returns the id of this node, or 0 in a local store.
#[cfg_attr(not(feature = "replicated"), expect(unused_variables))]
fn own_node(db: &Db) -> u64 {
    #[cfg(feature = "replicated")]
    if let Some(replica) = db.store().replica() {
        return replica.node().id().0;
    }
    0
}

/// Returns whether another node may have a replica of the store.
#[cfg_attr(not(feature = "replicated"), expect(unused_variables))]
fn is_member(db: &Db, node: u64) -> bool {
    #[cfg(feature = "replicated")]
    if let Some(replica) = db.store().replica() {
        let node = strandline_node::NodeId(node);
        return replica.node().map().is_none_or(|map| map.hosts(replica.group().id(), node));
    }
    false
}

#[cfg(test)]
mod tests {
    use strandline_disk::SimulatedDisk;

    use super::*;
    use crate::testing::TestDisk;

    #[test]
    fn only_the_keyspaces_of_an_earlier_opening_are_abandoned() {
        let disk = TestDisk::new(SimulatedDisk::new(1));
        let layout = Layout::decode("plain");
        let db = disk.open("/db").unwrap();
        let old = Temporary::create(&db, &layout).unwrap();
        db.close().unwrap();

        let db = disk.open("/db").unwrap();
        let new = Temporary::create(&db, &layout).unwrap();
        let exist = || [&old, &new].map(|it| db.store().check_keyspace(it.id()).is_ok());
        assert_eq!(exist(), [true, true]);
        discard_abandoned(&db).unwrap();
        assert_eq!(exist(), [false, true]);
    }
}
