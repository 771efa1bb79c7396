//! Stores that are reached over sockets: Strandline's server, Redis and its relatives, etcd and the
//! floor.

pub mod cluster;
mod etcd;
mod floor;
mod process;
pub mod redis;

use std::path::PathBuf;
use std::process::Command;

/// Returns the path of the Strandline server. Under `cargo run`, builds it first.
///
/// # Errors
///
/// Returns a message if the build fails or the binary is not next to this program.
pub fn strandline_binary() -> Result<PathBuf, String> {
    let this = std::env::current_exe().map_err(|error| error.to_string())?;
    let program = this.with_file_name("strandline");
    if let Some(cargo) = std::env::var_os("CARGO") {
        let built = Command::new(cargo)
            .args(["build", "--release", "--quiet", "-p", "strandline-cli"])
            .status()
            .map_err(|error| error.to_string())?;
        if !built.success() {
            return Err("`cargo build --release -p strandline-cli` failed".into());
        }
    }
    match program.exists() {
        true => Ok(program),
        false => Err(format!(
            "{} is missing: run `cargo build --release -p strandline-cli` or pass --binary",
            program.display()
        )),
    }
}
