//! The subcommands that work on a disk or on the files of a closed store: `doctor`, `inspect`,
//! `verify` and `repair`.
//!
//! Two programs have them: `store-admin`, which needs only the library, and the server's binary.
//! Each passes an [`Owner`], which deals with the files that only a server has. Only `store-admin`
//! has the [`DataCommand`]s.
//!
//! | module | purpose |
//! |---|---|
//! | `doctor`, `inspect`, `verify`, `repair` | the subcommands |
//! | `data` | shows, dumps, loads and salvages the data of a store |
//! | `backup` | lists, verifies and restores backups; needs the feature `replicated` |
//! | `store` | finds and locks a store, and tells which kind of directory it is in |
//! | `node` | checks the files of a node of a cluster; needs the feature `replicated` |
//! | `owner` | the part of a check that depends on the program |
//! | `corruption` | one finding |
//!
//! A directory that a build cannot check completely is refused, before anything is reported or
//! changed.

#![deny(clippy::print_stdout)]

#[cfg(feature = "replicated")]
pub mod backup;
mod corruption;
mod data;
mod doctor;
mod inspect;
#[cfg(feature = "replicated")]
mod node;
mod owner;
mod repair;
mod store;
mod verify;

use clap::Subcommand;
use strandline_cli_common::error::Result;

pub use corruption::Corruption;
pub use data::DataCommand;
pub use doctor::DoctorArgs;
pub use inspect::InspectArgs;
pub use owner::{Library, OwnFiles, Owner, lacks_feature};
pub use repair::{REPLACE_NODE, RepairArgs};
pub use store::{OfflineStore, SERVER_KEYSPACES, refuse_nested};
pub use verify::VerifyArgs;

// Clap would take a doc comment for the description of the program that includes these.
#[expect(missing_docs)]
#[derive(Debug, Subcommand)]
pub enum Command {
    /// Check the disk and the system, and recommend changes.
    Doctor(DoctorArgs),
    /// Print a file of the store as annotated text.
    Inspect(InspectArgs),
    /// Check every checksum of a stopped store, and every file that it needs to start.
    Verify(VerifyArgs),
    /// Report corruption in a stopped store, and repair its log.
    Repair(RepairArgs),
}

impl Command {
    /// The name of the subcommand.
    pub fn name(&self) -> &'static str {
        match self {
            Command::Doctor(_) => "doctor",
            Command::Inspect(_) => "inspect",
            Command::Verify(_) => "verify",
            Command::Repair(_) => "repair",
        }
    }

    /// Runs the subcommand and prints its result. Returns false if corruption remains.
    ///
    /// # Errors
    ///
    /// If the subcommand could not run, for example because the store is open.
    pub fn run(&self, owner: &dyn Owner) -> Result<bool> {
        match self {
            Command::Doctor(args) => doctor::run(args).map(|()| true),
            Command::Inspect(args) => inspect::run(args, owner).map(|()| true),
            Command::Verify(args) => verify::run(args, owner),
            Command::Repair(args) => repair::run(args, owner),
        }
    }
}
