//! A local store as the source of backups.

use strandline_backup::{Embedded, Source};
use strandline_engine::{Engine, Index};

use crate::state::gap::Gap;

pub(super) struct LocalStore {
    pub(super) store: Embedded,
    /// Translates the first index of a restored store into the position that it reports.
    pub(super) gap: Gap,
}

impl Source for LocalStore {
    fn engine(&self) -> &Engine {
        self.store.engine()
    }

    fn program(&self) -> &str {
        self.store.program()
    }

    fn committed(&self) -> Index {
        self.store.committed()
    }

    fn position(&self, index: Index) -> u64 {
        self.gap.position(index).0
    }
}
