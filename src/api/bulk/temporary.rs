//! Hidden keyspaces that hold the data of an ingestion or a copy until that is complete.
//!
//! The owner drops such a keyspace after a failure. If it cannot, as in a crash, the keyspace is
//! [`abandoned`] and dropped in the background.

use strandline_engine::KeyspaceId;

use crate::commit::{Action, Write};
use crate::keys::layout::Layout;
use crate::keys::temporary::PREFIX;
use crate::upkeep::cleaning::abandoned;
use crate::{Db, Error, Result};

/// The hidden name includes up to this many bytes of the keyspace's future name, so that the
/// options for that name already apply to its tables.
const FUTURE_NAME_LEN_MAX: usize = 128;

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
        let writer = store.writer()?;

        // Shorten the name at a character boundary.
        let future = (0..=FUTURE_NAME_LEN_MAX).rev().find_map(|len| layout.name().get(..len));
        let name = format!(
            "{PREFIX}{}.{:x}.{}.",
            writer.role().node_id(),
            store.new_token(),
            future.unwrap_or_default()
        );

        // The name is registered before the keyspace exists. Otherwise the background job could
        // find the new keyspace unused, and drop it.
        writer.temporaries().hold(&name);
        let created = db.find_or_create(&layout.renamed(&name));
        let (id, _) = created.inspect_err(|_| writer.temporaries().release(&name))?;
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
        // A drop is unconditional, so the keyspace is first *marked* by renaming it. That conflicts
        // if an entry with an unknown outcome has meanwhile given the keyspace its final name.
        let (marked, write) = abandoned::mark(self.id, &self.name)?;
        match self.db.store().commit(write) {
            Ok(_) => {}
            // The keyspace was already marked, by an earlier attempt or by the background job.
            Err(Error::Conflict) if self.db.find(&marked)?.is_some() => {}
            // It is gone, or has its final name.
            Err(Error::Conflict) => return Ok(()),
            Err(error) => return Err(error),
        }

        match self.db.store().commit(Write::durable(Action::DropKeyspace(self.id))) {
            Ok(_) | Err(Error::KeyspaceDropped { .. }) => Ok(()),
            Err(error) => Err(error),
        }
    }

    /// Records that the keyspace needs no discarding.
    pub(crate) fn hand_over(mut self) {
        self.is_owned = false;
    }
}

impl Drop for Temporary {
    fn drop(&mut self) {
        let Ok(writer) = self.db.store().writer() else { return };
        let is_left = self.is_owned && self.discard().is_err();
        writer.temporaries().release(&self.name);
        if is_left {
            self.db.store().wake_purger();
        }
    }
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use super::*;
    use crate::fixture::{open_replicated, wait_until};

    /// Regression: abandoned keyspaces stayed until the next large ingestion.
    #[test]
    #[ignore = "slow"]
    fn abandoned_keyspaces_are_dropped_in_the_background() {
        let openers: [fn(&Path) -> Db; 2] = [|dir| Db::open(dir).unwrap(), open_replicated];
        for open in openers {
            let dir = tempfile::tempdir().unwrap();
            let layout = Layout::decode("plain");
            let db = open(dir.path());
            let interrupted = Temporary::create(&db, &layout).unwrap();
            db.close().unwrap();

            let db = open(dir.path());
            let in_use = Temporary::create(&db, &layout).unwrap();

            // This name says that node 9 owns the keyspace, and there is no such node.
            let (of_former_node, _) =
                db.find_or_create(&layout.renamed(&format!("{PREFIX}9.0.."))).unwrap();

            let exists = |id| db.store().check_keyspace(id).is_ok();
            wait_until(|| !exists(interrupted.id()) && !exists(of_former_node));
            assert!(db.find(in_use.name()).unwrap().is_some());
        }
    }
}
