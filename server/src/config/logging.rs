//! The destination, format and level of log messages.
//!
//! The `tracing` subscriber is global to the process, so this state is too. A server that is
//! embedded in another program does not call [`init`], and the other functions then do nothing.

use std::fs::File;
use std::io::{self, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::sync::{Mutex, OnceLock, PoisonError};

use tracing_subscriber::filter::LevelFilter;
use tracing_subscriber::layer::{Layer, SubscriberExt};
use tracing_subscriber::{Registry, fmt, reload};

use crate::config::{Config, LogFormat, LogLevel};

static LEVEL: OnceLock<reload::Handle<LevelFilter, Registry>> = OnceLock::new();
static FILE: Mutex<Option<(PathBuf, File)>> = Mutex::new(None);

/// Installs the subscriber.
///
/// # Errors
///
/// Fails if the log file cannot be opened or a subscriber is already installed.
pub fn init(config: &Config) -> io::Result<()> {
    if let Some(path) = &config.logfile {
        *FILE.lock().unwrap_or_else(PoisonError::into_inner) = Some((path.into(), open(path)?));
    }
    // A failure to write a message, for example on a full disk, must not panic the calling thread.
    let output = fmt::layer().with_writer(|| Output).with_target(false).log_internal_errors(false);
    let output = match config.log_format {
        LogFormat::Json => output.json().flatten_event(true).boxed(),
        LogFormat::Text | LogFormat::Legacy => output.boxed(),
    };
    let (filter, handle) = reload::Layer::new(level(config));
    LEVEL.get_or_init(|| handle);
    let subscriber = Registry::default().with(filter).with(output);
    tracing::subscriber::set_global_default(subscriber).map_err(io::Error::other)
}

/// Applies the `loglevel` setting.
pub fn set_level(config: &Config) {
    if let Some(handle) = LEVEL.get() {
        // This fails only if the subscriber was dropped, and the global one never is.
        let _ = handle.reload(level(config));
    }
}

/// Opens the log file again after it has been rotated.
///
/// # Errors
///
/// Fails if the file cannot be opened. The old file then stays in use.
pub fn reopen() -> io::Result<()> {
    if let Some((path, file)) = &mut *FILE.lock().unwrap_or_else(PoisonError::into_inner) {
        *file = open(path)?;
    }
    Ok(())
}

fn open(path: &Path) -> io::Result<File> {
    File::options().append(true).create(true).mode(0o600).open(path)
}

fn level(config: &Config) -> LevelFilter {
    match config.loglevel {
        LogLevel::Debug => LevelFilter::TRACE,
        LogLevel::Verbose => LevelFilter::DEBUG,
        LogLevel::Warning => LevelFilter::WARN,
        LogLevel::Nothing => LevelFilter::OFF,
        LogLevel::Notice => LevelFilter::INFO,
    }
}

/// Writes to the log file, or to standard error if there is none.
struct Output;

impl Write for Output {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        match &mut *FILE.lock().unwrap_or_else(PoisonError::into_inner) {
            Some((_, file)) => file.write(bytes),
            None => io::stderr().write(bytes),
        }
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
