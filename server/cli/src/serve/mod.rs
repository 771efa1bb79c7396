//! `strandline serve`: runs a node until a signal or `SHUTDOWN` stops it.

mod preflight;
mod service;
mod signals;

use std::io::Write;
use std::process::ExitCode;

use strandline_cli_common::error::{self, Error, Result};
use strandline_cli_common::interrupt;
use strandline_server::config::Config;
use strandline_server::config::logging;
use strandline_server::core::descriptors;
use strandline_server::runtime::start;

use super::config::flags::SettingFlags;
use super::server_error::explain;
use service::RuntimeFiles;
use signals::SignalHandler;

pub(super) fn run(settings: &SettingFlags) -> ExitCode {
    let outcome = settings.load().map_err(explain).and_then(|config| {
        if service::should_detach(&config) {
            return service::detach();
        }
        let has_log_file = config.logfile.is_some();
        let result = serve(settings, config);
        if let Err(error) = &result
            && has_log_file
        {
            tracing::error!("{error}");
        }
        logging::flush();
        result.map(|()| ExitCode::SUCCESS)
    });
    outcome.unwrap_or_else(|error| error::exit("serve", Err(error)))
}

fn serve(settings: &SettingFlags, config: Config) -> Result<()> {
    logging::init(&config).map_err(|source| Error::Path {
        operation: "open the log file",
        path: config.logfile.clone().unwrap_or_default(),
        source,
    })?;
    #[cfg(feature = "canary")]
    if let Ok(name) = std::env::var(strandline_harness::CANARY_VARIABLE) {
        tracing::warn!("canary {name} is on: this server has a deliberate bug");
        strandline_disk::canary::switch_on(&name);
    }

    // The kernel drops signals that PID 1 does not handle, so install the handlers before the
    // store opens, which can take long.
    let signals = SignalHandler::install(settings.clone())?;
    // This lets a signal end the wait of an error message for a full pipe.
    interrupt::watch()?;
    let runtime = tokio::runtime::Builder::new_current_thread().build();
    let runtime = runtime.map_err(|source| Error::System { what: "an event loop", source })?;
    preflight::run(&config)?;
    descriptors::raise(config.maxclients);

    let mut node = start::start(config.clone()).map_err(explain)?;
    signals.attach(node.server());
    let _files = RuntimeFiles::create(&config);
    if cfg!(debug_assertions) {
        tracing::warn!(
            "this build is not optimised: use `cargo build --release -p strandline-cli`"
        );
    }
    announce_ready(&config, &node);

    loop {
        runtime.block_on(node.server().shutdown.asked());
        if signals.is_stopping() || !node.server().shutdown.is_restart() {
            service::notify("STOPPING=1");
            node.finish().map_err(explain)?;
            tracing::info!("stopped");
            return Ok(());
        }
        node = node.restart().map_err(explain)?;
        signals.attach(node.server());
    }
}

/// Prints one line per listening socket and notifies the service manager.
fn announce_ready(config: &Config, node: &start::RunningServer) {
    let addresses = node.addresses().into_iter().map(|address| address.to_string());
    let socket = config.unixsocket.as_ref().map(|path| path.display().to_string());
    let addresses: Vec<_> = addresses.chain(socket).collect();
    for address in &addresses {
        tracing::info!("accepting connections on {address}");
    }

    // A full pipe blocks the write, and this thread must stay free to stop the server.
    let print = move || {
        let mut output = std::io::stdout().lock();
        for address in addresses {
            // The reader of standard output may have exited, which must not stop the server.
            let _ = writeln!(output, "ready on {address}");
        }
        let _ = output.flush();
        service::finish_detaching();
    };
    if let Err(error) = std::thread::Builder::new().name("ready".into()).spawn(print) {
        tracing::warn!(%error, "cannot print that the server is ready");
    }
    service::notify("READY=1");
}
