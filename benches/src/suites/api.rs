//! The `api` suite: every call of the library, beside RocksDB and fjall.

use std::time::Duration;

use anyhow::{Result, bail};
use clap::builder::RangedU64ValueParser;

use super::Plan;
use crate::peers::api::STORES;
use crate::report::Entry;
use crate::report::api::{Call, Mean};
use crate::workloads::api::{KEY_LEN_MAX, Size, VariantRun, variants};

const PAIRS_DEFAULT: u64 = 1_000_000;
const DURATION_DEFAULT: Duration = Duration::from_millis(300);

#[derive(Clone, Debug, clap::Args)]
pub(super) struct Args {
    /// The length of a key.
    #[arg(long, default_value_t = 16, value_parser = lengths(8, KEY_LEN_MAX))]
    key_bytes: usize,
    /// The length of a value, in the rows whose names do not give one.
    #[arg(long, default_value_t = 100, value_parser = lengths(1, 1 << 20))]
    value_bytes: usize,
}

fn lengths(min: usize, max: usize) -> RangedU64ValueParser<usize> {
    RangedU64ValueParser::new().range(min as u64..=max as u64)
}

pub(super) fn run(plan: &Plan, args: &Args, output: &mut dyn FnMut(&dyn Entry)) -> Result<()> {
    let size = Size {
        pairs: plan.pairs.unwrap_or(PAIRS_DEFAULT),
        key_len: args.key_bytes,
        value_len: args.value_bytes,
        duration: plan.seconds.unwrap_or(DURATION_DEFAULT),
    };
    let parts = &plan.filter.workloads;
    let peers = &plan.filter.peers;
    let is_chosen = |name: &str| peers.is_empty() || peers.iter().any(|peer| peer == name);

    let mut calls = Vec::new();
    for mut variant in variants() {
        variant.retain(|name| parts.is_empty() || parts.iter().any(|part| name.contains(part)));
        let names = variant.names();
        if names.is_empty() {
            continue;
        }

        let stores =
            STORES[..1].iter().chain(STORES[1..].iter().filter(|peer| is_chosen(peer.name)));
        let run = |&opener| VariantRun { variant: &variant, opener, size, parent: &plan.dir };
        let rounds = plan.interleave(&mut stores.map(run).collect::<Vec<_>>())?;
        if let Some(error) = rounds.scores.iter().find_map(|score| score.turns.as_ref().err()) {
            bail!("among the rows {}: {error}", names.join(", "));
        }

        let interface = if variant.is_async() { "async" } else { "rust" };
        for (position, name) in names.into_iter().enumerate() {
            let call = Call::new(name, interface, &rounds, position);
            output(&call);
            calls.push(call);
        }
    }

    if let Some(mean) = Mean::of(&calls) {
        output(&mean);
    }
    Ok(())
}
