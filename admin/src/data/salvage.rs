//! `salvage`: runs [`strandline::salvage()`], and lists what is lost.

use std::path::PathBuf;

use clap::Args;
use serde_json::{Value, json};
use strandline::{LostRange, Salvaged};
use strandline_cli_common::error::{Error, Result};
use strandline_cli_common::{outln, progress_bar};

use super::Source;
use super::line::encode;
use super::text::escape;
use crate::store::refuse_nested;

/// The arguments of `salvage`.
#[derive(Debug, Args)]
pub struct SalvageArgs {
    #[command(flatten)]
    source: Source,
    /// The directory of the new store, which must be empty or missing.
    to: PathBuf,
    /// Confirm that no other node is left, to salvage a replica into a local store.
    #[arg(long)]
    without_peers: bool,
    /// Print JSON.
    #[arg(long)]
    json: bool,
}

/// Returns whether nothing was lost.
pub(super) fn run(args: &SalvageArgs) -> Result<bool> {
    refuse_nested(&args.to)?;
    let (options, is_replica) = args.source.options()?;
    if is_replica && !args.without_peers {
        let reason = "this is one node's replica, and other nodes may have newer data; let them \
                      repair it, or if no other node is left, add --without-peers";
        return Err(Error::Refused { reason: reason.into() });
    }

    // A damaged store cannot say how many keys it has, so the bar has no end.
    let bar = progress_bar(args.json);
    let salvaged = strandline::salvage_with(&options, &args.source.dir, &args.to, |keys| {
        bar.set_message(format!("salvaged {keys} keys"));
    });
    bar.finish_and_clear();
    let salvaged = salvaged?;

    if args.json {
        let lost: Vec<_> = salvaged.lost.iter().map(describe).collect();
        let files: Vec<_> =
            salvaged.damaged_files.iter().map(|one| one.to_string_lossy()).collect();
        outln!("{}", json!({ "keys": salvaged.keys, "lost": lost, "damaged_files": files }));
    } else {
        print(&salvaged);
    }
    Ok(salvaged.lost.is_empty())
}

/// Gives each bound as text or as hexadecimal digits, like the key in a dump.
fn describe(range: &LostRange) -> Value {
    let mut described = json!({ "keyspace": range.keyspace });
    for (field, bound) in [("start", Some(&range.start)), ("end", range.end.as_ref())] {
        match bound.map(|bound| encode(bound)).unwrap_or_default() {
            (_, Some(digits)) => described[format!("{field}_hex")] = digits.into(),
            (text, None) => described[field] = text.into(),
        }
    }
    described
}

fn print(Salvaged { keys, lost, damaged_files, .. }: &Salvaged) {
    for file in damaged_files {
        outln!("{} is damaged", file.display());
    }
    for LostRange { keyspace, start, end, .. } in lost {
        let end =
            end.as_ref().map_or("its end".into(), |end| format!("before \"{}\"", escape(end)));
        outln!("keyspace {keyspace:?} may lack keys from \"{}\" to {end}", escape(start));
    }
    let verdict = if lost.is_empty() { "none is lost" } else { "all of them are current" };
    outln!("salvaged {keys} keys; {verdict}");
}
