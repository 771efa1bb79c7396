//! The surroundings of one run: its temporary directory, its progress bar, and the watch over free
//! space and other load.
//!
//! A run writes only below a new directory. That is removed at the end, also after an interrupt or
//! on a full disk. After any other failure it is kept for inspection.

use std::cell::{Cell, RefCell};
use std::path::{Path, PathBuf};
use std::time::Duration;

use indicatif::ProgressBar;
use strandline_toolkit::error::{Error, Result};
use strandline_toolkit::output::print_error;
use strandline_toolkit::{interrupt, progress_bar, quoted, require_free_space, temp_dir};

use crate::CommonArgs;
use crate::measure::other_load::{OtherLoad, Watcher};

/// The room that a run needs apart from its data: the WAL's segments and the reserve.
const OVERHEAD_BYTES: u64 = 256 << 20;
/// Data can be in the WAL, in a table and in the output of a compaction at once.
const COPIES_OF_DATA: u64 = 3;
/// A run stops when only `max(LEFT_FREE_MIN, spare bytes / LEFT_FREE_DIVISOR)` bytes are free. The
/// spare bytes are those that it did not expect to need.
const LEFT_FREE_MIN: u64 = 128 << 20;
const LEFT_FREE_DIVISOR: u64 = 10;

/// One run of a benchmark.
pub(crate) struct Session {
    dir: PathBuf,
    /// The free space at the start.
    free_bytes: u64,
    free_bytes_min: u64,
    bar: ProgressBar,
    watcher: RefCell<Watcher>,
    is_kept: Cell<bool>,
}

impl Session {
    /// Runs `work` in a new directory, if there is room for stores with `data_bytes` of data.
    pub(crate) fn run<T>(
        common: &CommonArgs,
        data_bytes: u64,
        work: impl FnOnce(&Session) -> Result<T>,
    ) -> Result<T> {
        let parent = common.dir();
        let temp = temp_dir(Some(&parent), "bench")?;
        let needed = data_bytes.saturating_mul(COPIES_OF_DATA).saturating_add(OVERHEAD_BYTES);
        require_free_space(&parent, needed)?;

        let free_bytes = free_bytes(temp.path())?;
        let session = Session {
            dir: temp.path().into(),
            free_bytes,
            free_bytes_min: LEFT_FREE_MIN
                .max(free_bytes.saturating_sub(needed) / LEFT_FREE_DIVISOR),
            // The bar goes to standard error, so it does not disturb JSON that is saved to a file.
            bar: progress_bar(false),
            watcher: RefCell::new(Watcher::new(temp.path())),
            is_kept: Cell::new(false),
        };
        if !session.bar.is_hidden() {
            session.bar.enable_steady_tick(Duration::from_secs(1));
        }

        let result = work(&session).map_err(classify);
        session.bar.finish_and_clear();

        if session.is_kept.get() || result.as_ref().is_err_and(needs_inspection) {
            explain_inspection(&temp.keep());
        } else {
            temp.close().map_err(Error::path("remove", &session.dir))?;
        }
        result
    }

    pub(crate) fn dir(&self) -> &Path {
        &self.dir
    }

    /// Returns the space that was free at the start.
    pub(crate) fn free_bytes(&self) -> u64 {
        self.free_bytes
    }

    /// Keeps the directory, because a result was bad.
    pub(crate) fn keep(&self) {
        self.is_kept.set(true);
    }

    /// Adds to the number of times that [`Session::announce`] will be called.
    pub(crate) fn expect(&self, count: usize) {
        self.bar.inc_length(count as u64);
    }

    /// Shows what is done next.
    pub(crate) fn announce(&self, message: String) {
        self.bar.inc(1);
        self.describe(message);
    }

    /// Shows how far the announced work has come.
    pub(crate) fn describe(&self, message: String) {
        self.bar.set_message(message);
    }

    /// Fails if the run must stop. Long loops call this several times a second.
    pub(crate) fn check(&self) -> Result<()> {
        interrupt::check()?;
        self.watcher.borrow_mut().tick();

        // How much a load writes in its time is not known beforehand.
        let free = free_bytes(&self.dir)?;
        if free >= self.free_bytes_min {
            return Ok(());
        }
        let reason = format!(
            "the run was stopped after {} s, because only {} MiB were left on the disk; lower \
             --seconds, free some space or choose another directory",
            self.bar.elapsed().as_secs(),
            free >> 20,
        );
        Err(Error::Refused { reason })
    }

    pub(crate) fn other_load(&self) -> OtherLoad {
        self.watcher.borrow().so_far()
    }
}

fn free_bytes(dir: &Path) -> Result<u64> {
    let found = rustix::fs::statvfs(dir).map_err(std::io::Error::from);
    let found = found.map_err(Error::path("find the free space of", dir))?;
    Ok(found.f_bavail.saturating_mul(found.f_frsize))
}

/// Turns corruption into a bad result. After an interrupt, which also reaches a child process, any
/// failure other than a bad result is taken to be its consequence.
fn classify(error: Error) -> Error {
    let error = match error {
        Error::Log(error) => Error::Library(error.into()),
        Error::Store(error) => Error::Library(error.into()),
        error => error,
    };
    match error {
        Error::Library(strandline::Error::Corruption(cause)) => {
            Error::Wrong { reason: cause.to_string() }
        }
        Error::Wrong { .. } => error,
        error => interrupt::check().err().unwrap_or(error),
    }
}

fn needs_inspection(error: &Error) -> bool {
    match error {
        // Keeping the directory would leave the disk full.
        Error::Library(strandline::Error::DiskFull(_)) => false,
        Error::Wrong { .. } | Error::Library(_) | Error::EarlyExit { .. } => true,
        _ => false,
    }
}

fn explain_inspection(dir: &Path) {
    let entries = std::fs::read_dir(dir).into_iter().flatten().flatten();
    let stores = entries.map(|entry| entry.path()).filter(|path| path.is_dir());

    print_error(format_args!("The files of this run were kept. To check and then remove them:"));
    for store in stores {
        print_error(format_args!("  strandline verify {}", quoted(&store)));
    }
    print_error(format_args!("  rm -r {}", quoted(dir)));
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_failure_of_the_store_keeps_the_directory() {
        let reason = String::new;
        for (outcome, kept) in [
            (Ok(()), 0),
            (Err(Error::Interrupted), 0),
            (Err(Error::Refused { reason: reason() }), 0),
            (Err(Error::Wrong { reason: reason() }), 1),
            (Err(strandline_disk::Error::Closed.into()), 1),
        ] {
            let parent = tempfile::tempdir().unwrap();
            let _ = Session::run(&CommonArgs::in_dir(parent.path()), 0, |_| outcome);
            assert_eq!(parent.path().read_dir().unwrap().count(), kept);
        }
    }
}
