//! Adapters for Strandline and the stores that it is compared with.
//!
//! Each adapter configures its store for the best speed at which an acknowledged write is still
//! durable. `benches/README.md` lists the settings.

pub mod api;
pub(crate) mod ledgers;
pub mod logs;
pub mod servers;
pub mod stores;
pub mod strandline;

use std::process::Command;

use crate::workloads::writes::Opener;

/// A store to compare with.
#[derive(Clone, Copy, Debug)]
pub struct Peer<O = Opener> {
    /// The name in the report.
    pub name: &'static str,
    /// The way to open it, or the reason why it is unavailable.
    pub opener: Result<O, &'static str>,
}

impl Peer {
    const fn of(opener: Opener) -> Peer {
        Peer { name: opener.name, opener: Ok(opener) }
    }

    /// Returns a peer that needs an installed program of the same name.
    fn program(opener: Opener, if_missing: &'static str) -> Peer {
        let available = if is_installed(opener.name) { Ok(opener) } else { Err(if_missing) };
        Peer { opener: available, ..Peer::of(opener) }
    }
}

/// Returns true if `program --version` succeeds.
pub fn is_installed(program: &str) -> bool {
    Command::new(program).arg("--version").output().is_ok_and(|output| output.status.success())
}
