//! Restores the [postponed](super::expiry) expiry times of an import that ends without finishing.
//!
//! An operator may use the copy anyway, for example because the source is gone. Its sessions and
//! locks would then never expire. A killed process cannot clean up, so a second one does:
//!
//! 1. Before the import writes a postponed time, it starts the *watchdog*: the same command with
//!    [`VARIABLE`] set, in a process group of its own.
//! 2. The watchdog waits for the end of its standard input, whose other end the import holds.
//!    Meanwhile it renews the import's [lease](strandline_redis::executor::postponed). If both
//!    processes are lost, as with their machine, the server therefore restores the times.
//! 3. An import that succeeds kills it. After an error or a kill, the input ends, and the watchdog
//!    restores all times.
//!
//! The marker stays, so the import can still be resumed. The watchdog checks the marker as the
//! import would have done, and stops if another import has taken over.

use std::io::Write;
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use serde::{Deserialize, Serialize};
use strandline_cli_common::error::{Error, Result};
use strandline_cli_common::output::print_error;
use strandline_cli_common::{process, program};
use strandline_redis::executor::postponed::Postponed;

use super::destination::Destination;
use super::{Endpoint, ImportArgs, Options, connect, resume, times};

/// Makes `strandline import` a watchdog. The prefix of settings is avoided.
const VARIABLE: &str = "_STRANDLINE_IMPORT_WATCHDOG";
/// The time that the destination gets for the writes that the import had already sent.
const SETTLE_TIME: Duration = Duration::from_secs(1);
/// The interval between the renewals of the lease, which lasts for a minute.
const RENEWAL_INTERVAL: Duration = Duration::from_secs(2);

/// The message from an import to its watchdog.
#[derive(Debug, Deserialize, Serialize)]
pub(super) struct Orders {
    pub(super) postponed: Postponed,
    /// The name of the marker key, if the user may write one.
    pub(super) marker: Option<Vec<u8>>,
    /// The suffix of the receipts, which identifies the import in its marker.
    pub(super) receipts: String,
}

/// The process of a watchdog, as its import sees it.
#[derive(Debug)]
pub(super) struct Watchdog(Child);

impl Watchdog {
    pub(super) fn start(orders: &Orders) -> Result<Watchdog> {
        let program = program()?;
        let failed = |source| Error::Spawn { program: program.clone(), source };
        let mut command = Command::new(&program);
        command.args(std::env::args_os().skip(1)).env(VARIABLE, "1");
        // Ctrl-C and the hangup of the terminal must reach only the import.
        process::use_own_group(&mut command);
        let child = command.stdin(Stdio::piped()).stdout(Stdio::null()).spawn().map_err(failed)?;

        let mut input = child.stdin.as_ref().expect("the input is a pipe");
        writeln!(input, "{}", serde_json::json!(orders)).map_err(failed)?;
        Ok(Watchdog(child))
    }

    /// Ends the watchdog. Unless the times are restored already, it does that first.
    pub(super) fn finish(mut self, are_times_restored: bool) {
        // These calls fail only if the process has ended, and it reports its own errors.
        if are_times_restored {
            let _ = self.0.kill();
        }
        // Waiting closes its input.
        let _ = self.0.wait();
    }
}

/// Returns whether this process is a watchdog.
pub(super) fn is_this_process() -> bool {
    std::env::var_os(VARIABLE).is_some()
}

/// Does the work of a watchdog.
pub(super) fn run(args: &ImportArgs) -> Result<()> {
    // Without complete orders, the import has died before it has postponed anything.
    let line = std::io::stdin().lines().next().and_then(|line| line.ok()).unwrap_or_default();
    let Ok(orders) = serde_json::from_str::<Orders>(&line) else { return Ok(()) };

    // The certificates of a destination without TLS are those of the source.
    let mut target = args.target.clone();
    if !target.access.tls {
        target.access.certificates = Default::default();
    }
    let node = Endpoint::of_node(&target, None)?;
    if let Some(key) = orders.marker.clone() {
        let node = node.clone();
        let receipts = orders.receipts.clone();
        // The thread ends with the process.
        std::thread::spawn(move || keep_lease(&node, &key, &receipts));
    }

    // An error also means that the import is gone.
    let _ = std::io::copy(&mut std::io::stdin(), &mut std::io::sink());
    std::thread::sleep(SETTLE_TIME);
    restore_times(&node, &orders).inspect_err(|_| {
        let fate = if orders.marker.is_some() { "expire late" } else { "never expire" };
        print_error(format_args!(
            "some keys of the unfinished import may {fate}; resume the import before you use the \
             destination"
        ));
    })
}

/// Renews the lease for as long as the marker `key` belongs to the import with these `receipts`.
fn keep_lease(node: &Endpoint, key: &[u8], receipts: &str) {
    // It is kept after an error, because it knows the other nodes.
    let mut known: Option<Destination> = None;
    loop {
        known = known.or_else(|| connect(node).ok());
        if let Some(destination) = &mut known {
            if resume::adopt_marker(key, receipts, destination).unwrap_or(true) {
                // The import notices it if the lease runs out.
                let _ = destination.renew_lease(key);
            }
            // The import may need the connection, if the server or a relay allows only a few.
            destination.close_connections();
        }
        std::thread::sleep(RENEWAL_INTERVAL);
    }
}

fn restore_times(node: &Endpoint, orders: &Orders) -> Result<()> {
    let mut destination = connect(node)?;
    if let Some(key) = &orders.marker
        && !resume::adopt_marker(key, &orders.receipts, &mut destination)?
    {
        return Ok(());
    }

    // This hides the progress bar, because the shell may have the terminal again.
    let options = Options { json: true, ..Options::default() };
    let Postponed { slots, has_fields } = &orders.postponed;
    let has_fields = *has_fields && destination.has_field_expiry();
    let restored = times::restore_all(&options, None, slots, &mut destination, has_fields)
        .and_then(|()| destination.remove_receipts())
        .and_then(|()| destination.end_lease());

    // If another import has taken over, the times are its concern.
    let is_replaced = orders.marker.is_some() && !destination.has_marker();
    if is_replaced { Ok(()) } else { restored }
}
