//! `dump`: prints a snapshot of a store as [lines](super::line) that `load` reads.

use std::io::IsTerminal;

use clap::Args;
use indicatif::ProgressBar;
use strandline::{Db, Definition, Keyspace};
use strandline_cli_common::error::Result;
use strandline_cli_common::progress_bar;

use super::line::{Boundary, Line, Printer};
use super::{Source, keyspace};

/// The arguments of `dump`.
#[derive(Debug, Args)]
pub struct DumpArgs {
    #[command(flatten)]
    source: Source,
    /// Only this keyspace. It can be repeated. The default is all keyspaces.
    #[arg(long, value_name = "NAME")]
    keyspace: Vec<String>,
    /// Hide the progress bar. The output is always JSON.
    #[arg(long)]
    json: bool,
}

pub(super) fn run(args: &DumpArgs) -> Result<()> {
    let db = args.source.open()?;
    let named = args.keyspace.iter().map(|name| keyspace(&db, &args.source.dir, name));
    let mut keyspaces = named.collect::<Result<Vec<_>>>()?;
    if keyspaces.is_empty() {
        keyspaces = db.snapshot().keyspaces()?;
    }

    // On one terminal, the bar would overwrite the lines.
    let bar = progress_bar(args.json || std::io::stdout().is_terminal()).with_message("dumping");
    if !bar.is_hidden() {
        bar.set_length(keyspaces.iter().flat_map(|keyspace| keyspace.estimate_count(..)).sum());
    }
    let mut printer = Printer::new();
    let printed = print_all(&db, &keyspaces, &mut printer, &bar);
    bar.finish_and_clear();
    printed.and(printer.finish())
}

fn print_all(db: &Db, all: &[Keyspace], printer: &mut Printer, bar: &ProgressBar) -> Result<()> {
    let snapshot = db.snapshot();
    let mut print = |line: Line| printer.print(&[line.to_json().as_bytes()]);
    print(Line::of_boundary(Boundary::Start))?;

    for keyspace in all {
        let name = keyspace.name();
        let definition = db.definition(keyspace)?;
        let expiring = definition.expires.then(|| snapshot.view(keyspace));
        let mut pairs = snapshot.iter(keyspace).peekable();

        // A pair implies a keyspace of plain bytes, and `default` exists in every store.
        let is_implied =
            definition == Definition::default() && (pairs.peek().is_some() || name == db.name());
        if !is_implied && !print(Line::of_definition(name, definition))? {
            return Ok(());
        }

        for pair in pairs {
            let (key, value) = pair?;
            bar.inc(1);
            if let Some(line) = Line::of_pair(name, &key, &value, expiring.as_ref())?
                && !print(line)?
            {
                return Ok(());
            }
        }
    }
    print(Line::of_boundary(Boundary::End)).map(drop)
}
