//! The stand-in for the file of a table that cannot be opened.

use strandline_disk::{Error, File, Result};

/// A file whose every operation fails with the error that kept the real one from opening.
#[derive(Debug)]
pub(super) struct LostFile(pub(super) Error);

impl File for LostFile {
    fn read_at(&self, _: &mut [u8], _: u64) -> Result<usize> {
        Err(self.0.duplicate())
    }

    fn write_at(&self, _: &[u8], _: u64) -> Result<()> {
        Err(self.0.duplicate())
    }

    fn sync(&self) -> Result<()> {
        Err(self.0.duplicate())
    }

    fn len(&self) -> Result<u64> {
        Err(self.0.duplicate())
    }

    fn allocate(&self, _: u64) -> Result<()> {
        Err(self.0.duplicate())
    }
}
