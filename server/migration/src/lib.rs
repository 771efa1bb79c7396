//! `strandline import` and `strandline export`, which copy data from and to Redis and Valkey.
//!
//! Both are ordinary clients of the two servers, so this crate does not depend on ours.

#![deny(clippy::print_stdout)]

pub mod export;
pub mod import;

use strandline_client::access::{Access, DEFAULT_NODE};

/// The flags that select the Strandline side of a copy.
#[derive(Clone, Debug, clap::Args)]
struct Target {
    /// The client address of any node of the cluster.
    #[arg(long, value_name = "HOST:PORT", default_value = DEFAULT_NODE)]
    node: String,
    #[command(flatten)]
    access: Access,
    /// Print JSON.
    #[arg(long)]
    json: bool,
}
