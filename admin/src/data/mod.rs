//! The subcommands that show and copy the data of a store of the library.
//!
//! All but `load` open the store read-only, so they change no file, and work while a program has
//! the store open. Keys and values are bytes here: those of a typed keyspace appear encoded. Only
//! the text of `get` and `scan` has strings and integers as keys.

mod dump;
mod line;
mod load;
mod read;
mod salvage;
mod text;

use std::path::{Path, PathBuf};

use clap::{Args, Subcommand};
use strandline::{Db, Keyspace, Options};
use strandline_cli_common::error::{Error, Result};
use strandline_cli_common::quoted;

use crate::store::{OfflineStore, Scope, StoreArgs};

// Clap would take a doc comment for the description of the program that includes these.
#[expect(missing_docs)]
#[derive(Debug, Subcommand)]
pub enum DataCommand {
    /// List the keyspaces, with their types and approximate sizes.
    Keyspaces(read::KeyspacesArgs),
    /// Print the value of one key.
    Get(read::GetArgs),
    /// Print the pairs of a keyspace in the order of their keys.
    Scan(read::ScanArgs),
    /// Print all data as JSON Lines.
    Dump(dump::DumpArgs),
    /// Write the pairs of a file of JSON Lines into a store, all or none.
    Load(load::LoadArgs),
    /// Copy the intact keys of a corrupt store into a new one.
    Salvage(salvage::SalvageArgs),
}

impl DataCommand {
    /// The name of the subcommand.
    pub fn name(&self) -> &'static str {
        match self {
            DataCommand::Keyspaces(_) => "keyspaces",
            DataCommand::Get(_) => "get",
            DataCommand::Scan(_) => "scan",
            DataCommand::Dump(_) => "dump",
            DataCommand::Load(_) => "load",
            DataCommand::Salvage(_) => "salvage",
        }
    }

    /// Runs the subcommand and prints its result. Returns false if a salvage has lost keys.
    ///
    /// # Errors
    ///
    /// If the subcommand could not run, a key does not exist, or the store is corrupt.
    pub fn run(&self) -> Result<bool> {
        let outcome = match self {
            DataCommand::Keyspaces(args) => read::keyspaces(args).map(|()| true),
            DataCommand::Get(args) => read::get(args).map(|()| true),
            DataCommand::Scan(args) => read::scan(args).map(|()| true),
            DataCommand::Dump(args) => dump::run(args).map(|()| true),
            DataCommand::Load(args) => load::run(args).map(|()| true),
            DataCommand::Salvage(args) => salvage::run(args),
        };
        outcome.map_err(|error| match error {
            Error::Library(strandline::Error::InvalidArgument(reason)) => Error::Usage { reason },
            Error::Library(strandline::Error::Corruption(error)) => {
                Error::Wrong { reason: error.to_string() }
            }
            error => error,
        })
    }
}

/// The arguments that select a store to read.
#[derive(Debug, Args)]
struct Source {
    /// The store's directory. A program may have it open.
    dir: PathBuf,
    /// The id of one of the stores of a cluster node. The default is 1, the store `default`.
    #[arg(long, value_name = "ID")]
    group: Option<u64>,
}

impl Source {
    /// Returns the options with which the store can be read, and whether it is a replica.
    fn options(&self) -> Result<(Options, bool)> {
        let args = StoreArgs { dir: self.dir.clone(), group: self.group, scope: Scope::Whole };
        let store = OfflineStore::find(&args)?;
        refuse_server(&store)?;
        if !store.is_of_node() {
            return Ok((Db::options().read_only(true), false));
        }

        #[cfg(feature = "replicated")]
        return Ok((Db::options().stale_replica(store.group().0), true));
        #[cfg(not(feature = "replicated"))]
        Err(crate::lacks_feature(&self.dir, "holds a replicated store", "replicated"))
    }

    fn open(&self) -> Result<Db> {
        let (options, is_replica) = self.options()?;
        if is_replica {
            strandline_cli_common::output::print_error(format_args!(
                "this is one node's replica, which may lack the latest writes, or have some that \
                 were never acknowledged"
            ));
        }
        Ok(options.open(&self.dir)?)
    }
}

/// The rows of a server mean nothing without its commands.
fn refuse_server(store: &OfflineStore) -> Result<()> {
    if !store.is_of_server() && !store.has_server_keyspaces() {
        return Ok(());
    }
    let reason = format!(
        "{} belongs to a server; use a Redis client, or `strandline export FILE --dir {}`",
        store.dir().display(),
        quoted(store.dir())
    );
    Err(Error::Refused { reason })
}

/// Opens the existing keyspace `name` of the store in `dir`.
fn keyspace(db: &Db, dir: &Path, name: &str) -> Result<Keyspace> {
    db.raw_keyspace(name)?.ok_or_else(|| Error::Usage {
        reason: format!(
            "there is no keyspace {name:?}; `store-admin keyspaces {}` lists them",
            quoted(dir)
        ),
    })
}
