//! The thread that handles the server's signals.
//!
//! SIGTERM and SIGINT stop the server in order. SIGHUP reopens the log file, reloads the log level
//! and checks the certificates. As PID 1, the thread also reaps orphaned processes.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, PoisonError, Weak};
use std::time::Duration;

use rustix::process::{WaitOptions, wait};
use strandline_cli_common::error::{Error, Result};
use strandline_server::config::logging;
use strandline_server::connection::Server;
use strandline_server::runtime::start;
use tokio::signal::unix::{SignalKind, signal};

use crate::config::flags::SettingFlags;

/// How often PID 1 reaps orphans. Reacting to SIGCHLD instead would race with any thread that is
/// waiting for its own child.
const REAP_INTERVAL: Duration = Duration::from_secs(1);

/// The state shared with the signal thread.
pub(super) struct SignalHandler {
    settings: SettingFlags,
    /// `None` until the first start has finished. The reference is dead during a restart.
    server: Mutex<Option<Weak<Server>>>,
    is_stopping: AtomicBool,
}

impl SignalHandler {
    /// Installs the handlers and starts the thread, which ends with the process.
    pub(super) fn install(settings: SettingFlags) -> Result<Arc<Self>> {
        let failed = |source| Error::System { what: "signal handlers", source };
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
        let runtime = runtime.map_err(failed)?;
        let listen = |kind| {
            let _entered = runtime.enter();
            signal(kind).map_err(failed)
        };

        let mut terminate = listen(SignalKind::terminate())?;
        let mut interrupt = listen(SignalKind::interrupt())?;
        let mut hangup = listen(SignalKind::hangup())?;
        // A write beyond the limit on file size must fail with an error, instead of ending the
        // process without a message. The handler outlives its stream.
        drop(listen(SignalKind::from_raw(rustix::process::Signal::XFSZ.as_raw()))?);

        let handler =
            Arc::new(Self { settings, server: Mutex::new(None), is_stopping: false.into() });
        let shared = handler.clone();
        let handle_signals = async move {
            loop {
                tokio::select! {
                    _ = terminate.recv() => shared.stop("SIGTERM"),
                    _ = interrupt.recv() => shared.stop("SIGINT"),
                    _ = hangup.recv() => shared.reload(),
                    () = tokio::time::sleep(REAP_INTERVAL), if std::process::id() == 1 => {
                        while let Ok(Some(_)) = wait(WaitOptions::NOHANG) {}
                    }
                }
            }
        };

        let thread = std::thread::Builder::new().name("signals".into());
        thread.spawn(move || runtime.block_on(handle_signals)).map_err(failed)?;
        Ok(handler)
    }

    /// Directs signals to `server`, including a stop signal that arrived during a restart.
    pub(super) fn attach(&self, server: &Arc<Server>) {
        *self.server.lock().unwrap_or_else(PoisonError::into_inner) = Some(Arc::downgrade(server));
        if self.is_stopping() {
            server.shutdown.ask();
        }
    }

    /// Returns whether SIGTERM or SIGINT has arrived.
    pub(super) fn is_stopping(&self) -> bool {
        self.is_stopping.load(Ordering::SeqCst)
    }

    fn server(&self) -> Option<Weak<Server>> {
        self.server.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    fn stop(&self, signal: &str) {
        tracing::info!("received {signal}, shutting down");
        self.is_stopping.store(true, Ordering::SeqCst);
        let Some(server) = self.server() else {
            // The store is still opening. Recovery is crash-safe, so there is no need to wait.
            logging::flush();
            std::process::exit(0)
        };
        if let Some(server) = server.upgrade() {
            server.stop();
        }
    }

    fn reload(&self) {
        if let Err(error) = logging::reopen() {
            tracing::warn!(%error, "cannot reopen the log file; still writing to the old one");
        }
        let Some(server) = self.server().and_then(|server| server.upgrade()) else { return };
        let level_reloaded = self.settings.load().and_then(|config| {
            server.change_config(&[("loglevel".into(), config.loglevel.word().into())])
        });
        if let Err(error) = level_reloaded {
            tracing::warn!("cannot reload the log level: {error}");
        }
        // Every handshake picks up changed certificates. Checking them here reports a bad file now
        // instead of at the next connection.
        let config = server.config().clone();
        match start::check(&config) {
            Ok(()) => tracing::info!("received SIGHUP, reloaded certificates and the log level"),
            Err(error) => tracing::warn!("received SIGHUP, keeping the previous files: {error}"),
        }
    }
}
