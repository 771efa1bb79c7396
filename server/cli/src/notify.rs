//! `strandline notify test`: checks the alert channels.

use clap::Subcommand;
use strandline_cli_common::error::{Error, Result};
use strandline_cli_common::outln;
use strandline_server::core::events::{Event, Record};
use strandline_server::monitor::alerts::Channel;

use super::config::flags::SettingFlags;
use super::server_error::explain;

#[derive(Debug, Subcommand)]
pub(super) enum Command {
    /// Send a test event to the script and the webhook in these settings.
    ///
    /// Give it the same configuration file as `serve`, and run it as the server's user. The server
    /// need not be running.
    Test {
        /// Print one JSON object.
        #[arg(long)]
        json: bool,
        #[command(flatten)]
        settings: SettingFlags,
    },
}

/// Makes one attempt per channel. Returns whether all of them succeeded.
pub(super) fn run(Command::Test { json, settings }: &Command) -> Result<bool> {
    let config = settings.load().map_err(explain)?;
    let channels = Channel::all(&config).map_err(explain)?;
    if channels.is_empty() {
        let reason = "no channel is configured: pass the server's --config, or --notify-script or \
                      --notify-webhook";
        return Err(Error::Usage { reason: reason.into() });
    }
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    let runtime = runtime.map_err(|source| Error::System { what: "an event loop", source })?;

    // The event comes from no node.
    let record = Record::new(Event::Test, 0);
    let mut results = Vec::new();
    let mut is_good = true;
    for channel in channels {
        let name = channel.name();
        let error = runtime.block_on(channel.send(&record)).err().map(|error| error.to_string());
        is_good &= error.is_none();
        match (json, &error) {
            (true, _) => {}
            (false, None) => outln!("{name}: delivered"),
            (false, Some(reason)) => outln!("{name}: failed: {reason}"),
        }
        results.push(serde_json::json!({ "channel": name, "error": error }));
    }
    if *json {
        outln!("{}", serde_json::json!({ "delivered": is_good, "channels": results }));
    }
    Ok(is_good)
}
