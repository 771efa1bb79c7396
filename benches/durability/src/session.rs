//! The surroundings of one run: its temporary directory, its progress bar, and the watch over free
//! space and other load.
//!
//! A run writes only below a new directory. That is removed at the end, also after an interrupt or
//! on a full disk. After any other failure it is kept for inspection.
//!
//! A thread that waits for a hung disk cannot notice an interrupt. Another thread therefore ends
//! the process if the run has not stopped by itself some time after the signal, or after a node of
//! a replicated run has failed.

use std::cell::{Cell, RefCell};
use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::sync::mpsc::{self, Receiver, RecvTimeoutError, Sender};
use std::time::Duration;

use indicatif::ProgressBar;
use strandline_cli_common::error::{EXIT_CANNOT, Error, Result};
use strandline_cli_common::output::print_error;
use strandline_cli_common::{interrupt, progress_bar, quoted, require_free_space, temp_dir};

use crate::CommonArgs;
use crate::measure::TICK;
use crate::measure::other_load::{OtherLoad, Watcher};

/// The room that a run needs apart from its data: the WAL's segments and the reserve.
const OVERHEAD_BYTES: u64 = 256 << 20;
/// Data can be in the WAL, in a table and in the output of a compaction at once.
const COPIES_OF_DATA: u64 = 3;
/// A run stops when only `max(LEFT_FREE_MIN, spare bytes / LEFT_FREE_DIVISOR)` bytes are free. The
/// spare bytes are those that it did not expect to need.
const LEFT_FREE_MIN: u64 = 128 << 20;
const LEFT_FREE_DIVISOR: u64 = 10;
/// The time that an interrupted run gets to stop, and then the time to remove its directory.
const STOP_TIME_MAX: Duration = Duration::from_secs(5);

/// The data that the stores of a run are expected to hold.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Data {
    pub bytes: u64,
    /// The flags that would make it smaller.
    pub flags: Option<&'static str>,
}

/// One run of a benchmark.
pub(crate) struct Session {
    dir: PathBuf,
    /// The free space at the start.
    free_bytes: u64,
    free_bytes_min: u64,
    bar: ProgressBar,
    watcher: RefCell<Watcher>,
    is_kept: Cell<bool>,
    /// Tells [`exit_if_hung`] why the run is stopping.
    #[cfg_attr(not(feature = "replicated"), expect(dead_code, reason = "only nodes use it"))]
    stopping: Sender<String>,
}

impl Session {
    /// Runs `work` in a new directory, if there is room for stores with that `data`.
    pub(crate) fn run<T>(
        common: &CommonArgs,
        data: Data,
        work: impl FnOnce(&Session) -> Result<T>,
    ) -> Result<T> {
        let parent = common.dir();
        let temp = temp_dir(Some(&parent), "bench").map_err(explain_parent)?;
        let (running, ended) = mpsc::channel();
        let dir = temp.path().to_owned();
        std::thread::spawn(move || exit_if_hung(&ended, &dir));

        let needed = data.bytes.saturating_mul(COPIES_OF_DATA).saturating_add(OVERHEAD_BYTES);
        require_free_space(&parent, needed).map_err(|error| match (error, data.flags) {
            (Error::Refused { reason }, Some(flags)) => {
                Error::Refused { reason: format!("{reason}, or lower {flags}") }
            }
            (error, _) => error,
        })?;

        let free_bytes = free_bytes(temp.path())?;
        let session = Session {
            dir: temp.path().into(),
            free_bytes,
            free_bytes_min: LEFT_FREE_MIN
                .max(free_bytes.saturating_sub(needed) / LEFT_FREE_DIVISOR),
            // The bar goes to standard error, so it does not disturb JSON that is saved to a file.
            bar: progress_bar(false),
            watcher: RefCell::new(Watcher::new(temp.path())),
            stopping: running.clone(),
            is_kept: Cell::new(false),
        };
        if !session.bar.is_hidden() {
            session.bar.enable_steady_tick(Duration::from_secs(1));
        }

        let result = work(&session).map_err(|error| session.classify(error));
        session.bar.finish_and_clear();

        if session.is_kept.get() || result.as_ref().is_err_and(needs_inspection) {
            explain_inspection(&temp.keep());
        } else {
            temp.close().map_err(Error::path("remove", &session.dir))?;
        }
        result
    }

    /// Returns a session in the directory of a parent process, which will remove it.
    #[cfg(feature = "replicated")]
    pub(crate) fn within(dir: &Path) -> Result<Session> {
        Ok(Session {
            dir: dir.into(),
            free_bytes: free_bytes(dir)?,
            free_bytes_min: LEFT_FREE_MIN,
            bar: ProgressBar::hidden(),
            watcher: RefCell::new(Watcher::new(dir)),
            stopping: mpsc::channel().0,
            is_kept: Cell::new(false),
        })
    }

    pub(crate) fn dir(&self) -> &Path {
        &self.dir
    }

    /// Returns the space that was free at the start.
    pub(crate) fn free_bytes(&self) -> u64 {
        self.free_bytes
    }

    /// Ends the process with `error` if a hung disk keeps the run from cleaning up after it.
    #[cfg(feature = "replicated")]
    pub(crate) fn limit_cleanup(&self, error: &Error) {
        // Other errors may need the directory, which the watching thread would remove.
        if let Error::Refused { reason } = error {
            let _ = self.stopping.send(reason.clone());
        }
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

    /// Turns corruption into a bad result, and a full disk into a refusal, because keeping the
    /// directory would leave the disk full. After an interrupt, which also reaches a child process,
    /// any failure other than a bad result is taken to be its consequence.
    pub(crate) fn classify(&self, error: Error) -> Error {
        let error = match error {
            Error::Log(error) => Error::Library(error.into()),
            Error::Store(error) => Error::Library(error.into()),
            error => error,
        };
        match error {
            Error::Library(strandline::Error::Corruption(cause)) => {
                Error::Wrong { reason: cause.to_string() }
            }
            Error::Library(strandline::Error::DiskFull(cause)) => {
                let advice = "free some space or choose another directory";
                Error::Refused { reason: format!("the run was stopped: {cause}; {advice}") }
            }
            Error::Library(strandline::Error::InvalidArgument(reason)) => Error::Usage { reason },
            Error::Wrong { .. } => error,
            // A child does not tell why it has failed, so look whether the disk is full.
            Error::EarlyExit { .. } => self.check().err().unwrap_or(error),
            error => interrupt::check().err().unwrap_or(error),
        }
    }
}

/// Ends the process if the run has not `ended` soon after an interrupt, or after it has sent a
/// reason to stop. The channel closes at the end of the run.
fn exit_if_hung(ended: &Receiver<String>, dir: &Path) {
    let reason = loop {
        match ended.recv_timeout(TICK) {
            Ok(reason) => break reason,
            Err(RecvTimeoutError::Disconnected) => return,
            Err(_) if interrupt::check().is_err() => break "interrupted".into(),
            Err(_) => {}
        }
    };
    loop {
        match ended.recv_timeout(STOP_TIME_MAX) {
            Ok(_) => {}
            Err(RecvTimeoutError::Disconnected) => return,
            Err(RecvTimeoutError::Timeout) => break,
        }
    }

    // Removing the files can hang too.
    let (sender, removal) = mpsc::channel();
    let doomed = dir.to_owned();
    std::thread::spawn(move || sender.send(std::fs::remove_dir_all(doomed).is_ok()));
    let files = match removal.recv_timeout(STOP_TIME_MAX) {
        Ok(true) => "all temporary files were removed".into(),
        _ => format!("once the disk responds, run: rm -r {}", quoted(dir)),
    };
    print_error(format_args!(
        "strandline bench: {reason}; the run did not stop, so its disk may hang; {files}"
    ));
    std::process::exit(EXIT_CANNOT.into());
}

/// Explains why no directory can be created. The usual advice, to change the owner, is meant for
/// the directory of a store, and would harm one such as /var/lib.
fn explain_parent(error: Error) -> Error {
    let Error::Path { path, source, .. } = error else { return error };
    let path = path.display();
    let advice = "use --dir to name an existing directory that you can write to";
    match source.kind() {
        ErrorKind::NotFound | ErrorKind::NotADirectory => {
            Error::Usage { reason: format!("{path} is missing or is not a directory; {advice}") }
        }
        _ => Error::Refused {
            reason: format!("cannot create a directory in {path}: {source}; {advice}"),
        },
    }
}

fn free_bytes(dir: &Path) -> Result<u64> {
    let found = strandline_disk::platform::volume(dir);
    let found = found.map_err(Error::path("find the free space of", dir))?;
    Ok(found.available)
}

fn needs_inspection(error: &Error) -> bool {
    matches!(error, Error::Wrong { .. } | Error::Library(_) | Error::EarlyExit { .. })
}

fn explain_inspection(dir: &Path) {
    let entries = std::fs::read_dir(dir).into_iter().flatten().flatten();
    let stores = entries.map(|entry| entry.path()).filter(|path| path.is_dir());

    print_error(format_args!("The files of this run were kept. To check and then remove them:"));
    for store in stores {
        let command = strandline_cli_common::verify_command(&store, cfg!(feature = "replicated"));
        print_error(format_args!("  {command}"));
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
            let _ = Session::run(&CommonArgs::in_dir(parent.path()), Data::default(), |_| outcome);
            assert_eq!(parent.path().read_dir().unwrap().count(), kept);
        }
    }

    #[test]
    fn a_child_that_fails_on_a_full_disk_does_not_keep_the_directory() {
        let session = Session {
            dir: std::env::temp_dir(),
            free_bytes: 0,
            free_bytes_min: u64::MAX,
            bar: ProgressBar::hidden(),
            watcher: RefCell::new(Watcher::new(Path::new("/"))),
            stopping: mpsc::channel().0,
            is_kept: Cell::new(false),
        };
        let error = session.classify(Error::EarlyExit { output: String::new() });
        assert!(!needs_inspection(&error) && error.to_string().contains("free some"), "{error}");
    }

    /// Regression: Ctrl-C did nothing while the disk hung.
    #[test]
    #[ignore = "slow"]
    #[cfg(unix)] // Windows has no signals.
    fn an_interrupt_ends_a_run_that_hangs() {
        const PARENT: &str = "STRANDLINE_TEST_HUNG_RUN";
        if let Some(parent) = std::env::var_os(PARENT) {
            interrupt::watch().unwrap();
            let hang = |_: &Session| -> Result<()> {
                let kill = format!("kill -INT {}", std::process::id());
                std::process::Command::new("sh").args(["-c", &kill]).status().unwrap();
                loop {
                    std::thread::park();
                }
            };
            Session::run(&CommonArgs::in_dir(parent.as_ref()), Data::default(), hang).unwrap();
        }

        let parent = tempfile::tempdir().unwrap();
        let mut command = std::process::Command::new(std::env::current_exe().unwrap());
        command.args(["an_interrupt_ends_a_run_that_hangs", "--ignored"]);
        let output = command.env(PARENT, parent.path()).output().unwrap();
        assert_eq!(output.status.code(), Some(EXIT_CANNOT.into()), "{output:?}");
        assert!(String::from_utf8_lossy(&output.stderr).contains("did not stop"), "{output:?}");
        assert_eq!(parent.path().read_dir().unwrap().count(), 0);
    }
}
