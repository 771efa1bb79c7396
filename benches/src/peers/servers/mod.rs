//! Stores that are reached over sockets: Strandline's server, Redis and its relatives, etcd, and
//! the *floor*, a minimal replicator that gives a lower bound on the cost of a replicated write.

pub mod cluster;
mod etcd;
mod floor;
mod process;
pub mod redis;
mod relay;

use std::path::PathBuf;
use std::process::Command;

use anyhow::{Result, ensure};

/// Returns the path of the Strandline server. Under `cargo run`, builds it first.
///
/// # Errors
///
/// Fails if the build fails or the binary is not next to this program.
pub fn strandline_binary() -> Result<PathBuf> {
    const BUILD: &str = "build --release --quiet -p strandline-cli";
    if let Some(cargo) = std::env::var_os("CARGO") {
        let built = Command::new(cargo).args(BUILD.split(' ')).status()?;
        ensure!(built.success(), "`cargo {BUILD}` failed");
    }

    let program = std::env::current_exe()?.with_file_name("strandline");
    ensure!(
        program.exists(),
        "{} is missing: run `cargo {BUILD}` or pass --binary",
        program.display()
    );
    Ok(program)
}
