//! The destination, format and level of log messages.
//!
//! The `tracing` subscriber is global to the process, so this state is too. A server that is
//! embedded in another program does not call [`init`], and the other functions then do nothing.
//!
//! Any thread may log, and none may hang with a frozen disk or a full pipe. A separate thread
//! therefore writes the messages, and the others wait for it only briefly.

#![allow(clippy::disallowed_methods, reason = "the log belongs to the real process")]

use std::fs::File;
use std::io::{self, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::mpsc::{self, RecvTimeoutError, SyncSender};
use std::sync::{Arc, Mutex, OnceLock};
use std::time::Duration;

use strandline_disk::text::escaped;
use tracing_subscriber::filter::LevelFilter;
use tracing_subscriber::layer::{Layer, SubscriberExt};
use tracing_subscriber::{Registry, fmt, reload};

use crate::config::{Config, LogFormat, LogLevel};
use crate::sync::lock;

/// A thread waits this long for its message to be written, so that a crash rarely loses one.
const WRITE_TIMEOUT: Duration = Duration::from_millis(50);

/// The wait for the last messages when the process exits.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(2);

/// The most messages that wait for a stalled output. Further ones are only counted.
const QUEUED_MAX: usize = 4096;

static LEVEL: OnceLock<reload::Handle<LevelFilter, Registry>> = OnceLock::new();
static FILE: Mutex<Option<(PathBuf, Arc<File>)>> = Mutex::new(None);
static OUTPUT: OnceLock<Arc<Output>> = OnceLock::new();

/// Installs the subscriber.
///
/// # Errors
///
/// Fails if the log file cannot be opened or a subscriber is already installed.
pub fn init(config: &Config) -> io::Result<()> {
    if let Some(path) = &config.logfile {
        *lock(&FILE) = Some((path.into(), open(path)?.into()));
    }

    let writer = Arc::new(Output::start(write)?);
    OUTPUT.get_or_init(|| writer.clone());
    let output = fmt::layer().with_writer(writer).with_target(false);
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
    if let Some((path, file)) = &mut *lock(&FILE) {
        *file = open(path)?.into();
    }
    Ok(())
}

/// Waits briefly until the queued messages are written. Call it before the process exits.
pub fn flush() {
    let (written, wait) = mpsc::channel();
    if OUTPUT.get().is_some_and(|output| output.messages.try_send((Vec::new(), written)).is_ok()) {
        let _ = wait.recv_timeout(FLUSH_TIMEOUT);
    }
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
fn write(message: &[u8]) {
    // The thread that handles signals needs the lock, so it is not held during a write.
    let file = lock(&FILE).as_ref().map(|(_, file)| file.clone());
    let message = as_one_line(message);
    let message = message.as_bytes();

    // There is nowhere to report a failure, such as a full disk.
    let _ = match file {
        Some(mut file) => file.write_all(message),
        None => io::stderr().write_all(message),
    };
}

/// Keeps a name or a key in a message from forging another line, or from controlling a terminal.
fn as_one_line(message: &[u8]) -> String {
    match message.strip_suffix(b"\n") {
        Some(line) => escaped(line).into_owned() + "\n",
        None => escaped(message).into_owned(),
    }
}

/// Passes messages to the thread that writes them.
struct Output {
    /// Each message comes with a channel that disconnects when it has been written.
    messages: SyncSender<(Vec<u8>, mpsc::Sender<()>)>,
    backlog: Arc<Backlog>,
}

#[derive(Default)]
struct Backlog {
    /// Whether a thread has given up waiting since the last write ended. No other waits meanwhile.
    is_stalled: AtomicBool,
    dropped: AtomicU64,
}

impl Output {
    fn start(mut write: impl FnMut(&[u8]) + Send + 'static) -> io::Result<Output> {
        let (messages, queued) = mpsc::sync_channel(QUEUED_MAX);
        let output = Output { messages, backlog: Arc::default() };

        let backlog = output.backlog.clone();
        std::thread::Builder::new().name("logging".into()).spawn(move || {
            for (message, written) in queued {
                write(&message);
                drop(written);

                // The warning must not wait for this very thread, so the stall ends after it.
                let dropped = backlog.dropped.swap(0, Ordering::Relaxed);
                if dropped > 0 {
                    backlog.is_stalled.store(true, Ordering::Relaxed);
                    tracing::warn!(dropped, "log messages were lost because their output stalled");
                }
                backlog.is_stalled.store(false, Ordering::Relaxed);
            }
        })?;
        Ok(output)
    }
}

impl Write for &Output {
    fn write(&mut self, message: &[u8]) -> io::Result<usize> {
        let (written, wait) = mpsc::channel();
        if self.messages.try_send((message.to_vec(), written)).is_err() {
            self.backlog.dropped.fetch_add(1, Ordering::Relaxed);
        } else if !self.backlog.is_stalled.load(Ordering::Relaxed)
            && wait.recv_timeout(WRITE_TIMEOUT) == Err(RecvTimeoutError::Timeout)
        {
            self.backlog.is_stalled.store(true, Ordering::Relaxed);
        }
        Ok(message.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_message_stays_on_one_line() {
        assert_eq!(as_one_line(b"zone a\nERROR \x07\n"), "zone a\\nERROR \\x07\n");
    }

    #[test]
    fn a_stalled_output_blocks_no_thread_and_keeps_the_oldest_messages() {
        let (sender, written) = mpsc::sync_channel(0);
        let output = Output::start(move |message| _ = sender.send(message.to_vec())).unwrap();
        let messages = (0..2 * QUEUED_MAX).map(|number| number.to_string().into_bytes());

        for message in messages.clone() {
            (&output).write_all(&message).unwrap();
        }
        assert!(output.backlog.dropped.load(Ordering::Relaxed) > 0);
        assert!(written.iter().take(QUEUED_MAX).eq(messages.take(QUEUED_MAX)));
    }
}
