//! The suites `sustained` and `sustained-server`, which measure one store after another.
//!
//! This module turns their flags into settings. The loads themselves are in `crate::sustained`.

use std::time::Duration;

use anyhow::{Result, ensure};
use clap::{Args, ValueEnum, value_parser};

use super::Plan;
use crate::peers::servers::cluster::Nodes;
use crate::peers::stores;
use crate::report::Entry;
use crate::sustained::{child, server, store};
use crate::workloads::embedded::KEY_LEN;
use crate::workloads::{store_dir, sync_file_system};

const PAIRS_DEFAULT: u64 = 12_000_000;
const STEP_TIME_DEFAULT: Duration = Duration::from_secs(3600);
const SERVER_TIME_DEFAULT: Duration = Duration::from_secs(120);

/// The flags of `sustained`.
#[derive(Clone, Debug, Args)]
pub(super) struct StoreArgs {
    /// Only these stores, in this order.
    #[arg(long = "store", value_delimiter = ',', value_name = "NAME,...")]
    #[arg(value_parser = store_names(), default_values = store_names())]
    stores: Vec<String>,
    /// The size of the loaded keys and values, instead of --pairs.
    #[arg(long, value_parser = value_parser!(u64).range(1..1 << 24))]
    data_mib: Option<u64>,
    /// The length of a value.
    #[arg(long, default_value_t = 200, value_parser = value_parser!(u16).range(1..))]
    value_bytes: u16,
    /// The number of overwrites, as a percentage of the loaded pairs.
    #[arg(long, default_value_t = 50, value_parser = value_parser!(u64).range(..=10_000))]
    overwrite_percent: u64,
    /// Limit the memory of each store, including the page cache, with a control group.
    #[arg(long, value_parser = value_parser!(u64).range(1..1 << 24))]
    memory_mib: Option<u64>,
}

/// The flags of `sustained-server`.
#[derive(Clone, Debug, Args)]
pub(super) struct ServerArgs {
    /// Only these stores, in this order.
    #[arg(long = "store", value_delimiter = ',', value_name = "NAME,...")]
    #[arg(default_values = ["strandline", "three-nodes", "kvrocks"])]
    stores: Vec<Server>,
}

#[derive(Clone, Copy, Debug, ValueEnum)]
enum Server {
    Strandline,
    ThreeNodes,
    Kvrocks,
}

fn store_names() -> [&'static str; 3] {
    stores::sustained().map(|store| store.name)
}

pub(super) fn embedded(
    plan: &Plan,
    args: &StoreArgs,
    output: &mut dyn FnMut(&dyn Entry),
) -> Result<()> {
    refuse_flags_of_rounds(plan)?;
    ensure!(plan.pairs.is_none() || args.data_mib.is_none(), "give either --pairs or --data-mib");

    let value_bytes = usize::from(args.value_bytes);
    let pairs_in = |mib: u64| (mib << 20).div_ceil((KEY_LEN + value_bytes) as u64);
    let settings = store::Settings {
        pairs: args.data_mib.map(pairs_in).or(plan.pairs).unwrap_or(PAIRS_DEFAULT),
        value_bytes,
        overwrite_percent: args.overwrite_percent,
        step_seconds_max: plan.seconds.unwrap_or(STEP_TIME_DEFAULT).as_secs_f64(),
        memory_limit_bytes: args.memory_mib.map(|mib| mib << 20),
    };
    for store in &args.stores {
        output(&child::run(store, &plan.dir, settings)?);
    }
    Ok(())
}

pub(super) fn servers(
    plan: &Plan,
    args: &ServerArgs,
    output: &mut dyn FnMut(&dyn Entry),
) -> Result<()> {
    refuse_flags_of_rounds(plan)?;

    for store in &args.stores {
        let dir = store_dir("sustained", &plan.dir)?;
        sync_file_system(&plan.dir)?;

        let strandline = |count| Nodes::strandline(&plan.binary()?, dir.path(), count);
        let (name, nodes) = match store {
            Server::Strandline => ("strandline", strandline(1)),
            Server::ThreeNodes => ("three-nodes", strandline(3)),
            Server::Kvrocks => ("kvrocks", Nodes::kvrocks(dir.path())),
        };
        output(&server::run(name, nodes, plan.seconds.unwrap_or(SERVER_TIME_DEFAULT)));
    }
    Ok(())
}

fn refuse_flags_of_rounds(plan: &Plan) -> Result<()> {
    ensure!(
        plan.rounds.is_none() && plan.filter.selects_everything(),
        "a sustained load has one round and one workload; select the stores with --store"
    );
    Ok(())
}
