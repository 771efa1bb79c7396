//! A local store as the source of backups.

use strandline_backup::{Embedded, Source};
use strandline_engine::{Engine, Epochs, Index};

pub(super) struct LocalStore {
    pub(super) store: Embedded,
    pub(super) epochs: Epochs,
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

    fn epochs(&self) -> Epochs {
        self.epochs.clone()
    }
}
