//! `strandline cluster`: inspects or changes a running cluster through any of its nodes.

mod candidates;
mod certificates;
mod init;
mod query;
mod recover;
mod remove;
mod room;
mod set;
mod slots;
mod spread;
mod status;
mod suggest;
mod transfer;
mod upgrade;

use std::process::ExitCode;

use clap::{Args, Subcommand};
use strandline_cli_common::error;
use strandline_client::access::{Access, DEFAULT_NODE};

/// The longest timeout: one day.
const SECONDS_MAX: u64 = 86_400;

/// The subcommands of `strandline cluster`.
#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Bring the keys with a prefix back to one group, or cancel `cluster spread`.
    Gather(spread::GatherArgs),
    /// Found a cluster on a waiting node, without the other nodes in its `join` setting.
    Init(Target),
    /// Move slots to another group, or cancel a move.
    Move(slots::MoveArgs),
    /// Rebuild a cluster that has lost a majority for good. Acknowledged writes can be lost.
    Recover(recover::RecoverArgs),
    /// Remove a node. A leader transfers its leadership first.
    Remove(remove::RemoveArgs),
    /// Generate a certificate authority and a TLS certificate for the nodes.
    Certificates(certificates::CertificatesArgs),
    /// Change the replication mode, or a setting that all nodes share.
    Set(set::SetArgs),
    /// Spread the keys with a prefix over more groups, or list the largest prefixes.
    Spread(spread::SpreadArgs),
    /// Show whether all is well, the nodes, the leaders and the replication lag.
    Status(status::StatusArgs),
    /// Transfer leadership to another node without losing writes.
    Transfer(transfer::TransferArgs),
    /// Raise the cluster version once all nodes run a new release. They cannot be rolled back then.
    Upgrade(Target),
}

/// Flags that select a running cluster.
#[derive(Clone, Debug, Args)]
pub(crate) struct Target {
    /// The client address of any node of the cluster.
    #[arg(long, value_name = "HOST:PORT", default_value = DEFAULT_NODE)]
    pub(crate) node: String,
    #[command(flatten)]
    pub(crate) access: Access,
    /// Print JSON.
    #[arg(long)]
    pub(crate) json: bool,
}

/// Runs a subcommand. `docs/server/reference/command-line.md` lists the exit codes.
pub(crate) fn run(command: &Command) -> ExitCode {
    match command {
        Command::Certificates(args) => {
            error::exit("cluster certificates", certificates::make(args))
        }
        Command::Gather(args) => error::exit("cluster gather", spread::gather(args)),
        Command::Init(target) => error::exit("cluster init", init::run(target)),
        Command::Move(args) => error::exit("cluster move", slots::run(args)),
        Command::Recover(args) => error::exit("cluster recover", recover::recover(args)),
        Command::Remove(args) => error::exit("cluster remove", remove::run(args)),
        Command::Set(args) => error::exit("cluster set", set::set(args)),
        Command::Spread(args) => error::exit("cluster spread", spread::spread(args)),
        Command::Status(args) => error::exit("cluster status", status::run(args)),
        Command::Transfer(args) => error::exit("cluster transfer", transfer::run(args)),
        Command::Upgrade(target) => error::exit("cluster upgrade", upgrade::run(target)),
    }
}
