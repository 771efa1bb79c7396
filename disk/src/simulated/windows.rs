//! The operations that the simulated disk refuses when it has the rules of Windows.
//!
//! The parent module lists the rules. A file is *open* while it has a user, under any of its names.
//! A name is *doomed* if it was removed while its file is open. It goes when the last user does.

use std::io::{self, ErrorKind};
use std::path::Path;

use super::names::FileId;
use super::state::DiskState;

/// The error for a sharing violation, or for a file that this process itself keeps open.
fn in_use() -> io::Error {
    io::Error::new(ErrorKind::ResourceBusy, "the file is in use (simulated rules of Windows)")
}

impl DiskState {
    fn is_open(&self, file: FileId) -> bool {
        self.files.get(&file).is_some_and(|content| content.users > 0)
    }

    /// Refuses any use of a doomed name.
    pub(super) fn check_not_doomed(&self, path: &Path) -> io::Result<()> {
        if self.names.is_doomed(path) { Err(ErrorKind::PermissionDenied.into()) } else { Ok(()) }
    }

    /// Refuses to read or write a file that another handle has locked.
    pub(super) fn check_not_locked(&self, file: FileId) -> io::Result<()> {
        if self.has_windows_rules && self.locks.contains(&file) { Err(in_use()) } else { Ok(()) }
    }

    /// Refuses to rename or remove `path` if its name is doomed, or if a sharing violation is due.
    pub(super) fn check_not_held(&mut self, path: &Path) -> io::Result<()> {
        self.check_not_doomed(path)?;

        let burst = &mut self.sharing_violations;
        let is_due = burst.count > 0 && self.counters.operations >= burst.from;
        if !self.has_windows_rules || !is_due || !self.names.exists(path)? {
            return Ok(());
        }
        burst.count -= 1;
        self.counters.faults += 1;
        Err(in_use())
    }

    /// Refuses to replace an open file or a directory, and to move a directory with an open file.
    pub(super) fn check_rename(&mut self, from: &Path, to: &Path) -> io::Result<()> {
        if !self.has_windows_rules {
            return Ok(());
        }
        self.check_not_held(from)?;

        let replaces_open_file = self.names.file(to).is_ok_and(|file| self.is_open(file));
        let moves_open_file = self.names.directory(from).is_ok_and(|directory| {
            self.names.files_below(directory).iter().any(|(_, file)| self.is_open(*file))
        });
        if replaces_open_file || moves_open_file || self.names.directory(to).is_ok() {
            return Err(in_use());
        }
        Ok(())
    }

    /// Removes a name, or dooms it if the rules of Windows keep it until its file is closed.
    pub(super) fn remove(&mut self, path: &Path) -> io::Result<()> {
        self.check_not_held(path)?;
        let file = self.names.file(path)?;
        if self.has_windows_rules && self.is_open(file) {
            return self.names.doom(path);
        }
        self.names.remove(path)?;
        self.collect(file);
        Ok(())
    }
}
