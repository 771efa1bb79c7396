//! `keyspaces`, `get` and `scan`.

use std::ffi::{OsStr, OsString};
use std::ops::Bound;

use clap::Args;
use indicatif::HumanBytes;
use serde_json::json;
use strandline::{Db, Keyspace, Readable, Snapshot, View};
use strandline_cli_common::error::{Error, Result};
use strandline_cli_common::outln;
use strandline_disk::text::escaped;
use strandline_engine::{KEYSPACE_DEFAULT_NAME, Range};

use super::line::{Line, Printer, from_hex};
use super::{Source, keyspace};

/// The arguments of `keyspaces`.
#[derive(Debug, Args)]
pub struct KeyspacesArgs {
    #[command(flatten)]
    source: Source,
    /// Print JSON.
    #[arg(long)]
    json: bool,
}

/// The arguments that `get` and `scan` share.
#[derive(Debug, Args)]
struct PairArgs {
    #[command(flatten)]
    source: Source,
    /// The name of the keyspace.
    #[arg(long, value_name = "NAME", default_value = KEYSPACE_DEFAULT_NAME)]
    keyspace: String,
    /// Read the keys in the arguments as hexadecimal digits, and print keys and values so.
    #[arg(long)]
    hex: bool,
    /// Print each pair as a line of JSON, like `dump`.
    #[arg(long)]
    json: bool,
}

/// The arguments of `get`.
#[derive(Debug, Args)]
pub struct GetArgs {
    #[command(flatten)]
    pairs: PairArgs,
    /// The key.
    key: OsString,
}

/// The arguments of `scan`.
#[derive(Debug, Args)]
pub struct ScanArgs {
    #[command(flatten)]
    pairs: PairArgs,
    /// Only the keys that start with this.
    #[arg(long, value_name = "KEY", conflicts_with_all = ["from", "to"])]
    prefix: Option<OsString>,
    /// Start at this key.
    #[arg(long, value_name = "KEY")]
    from: Option<OsString>,
    /// End before this key.
    #[arg(long, value_name = "KEY")]
    to: Option<OsString>,
    /// Print the highest key first.
    #[arg(long)]
    reverse: bool,
    /// Print at most this many pairs.
    #[arg(long, value_name = "COUNT")]
    limit: Option<usize>,
}

pub(super) fn keyspaces(args: &KeyspacesArgs) -> Result<()> {
    let db = args.source.open()?;
    let keyspaces = db.snapshot().keyspaces()?;
    let name_len = |keyspace: &Keyspace| escaped(keyspace.name()).chars().count();
    let width = keyspaces.iter().map(name_len).fold("keyspace".len(), usize::max);
    if !args.json {
        outln!("{:<width$} {:>12} {:>12}  types", "keyspace", "about keys", "about size");
    }

    let mut described = Vec::new();
    for keyspace in &keyspaces {
        let definition = db.definition(keyspace)?;
        let keys = keyspace.estimate_count(..)?;
        let size = keyspace.estimate_size(..)?;
        if args.json {
            described.push(json!({
                "name": keyspace.name(),
                "types": definition.types,
                "expires": definition.expires,
                "estimated_keys": keys,
                "estimated_bytes": size,
            }));
        } else {
            let name = escaped(keyspace.name());
            let size = HumanBytes(size).to_string();
            let types = escaped(definition.types.as_deref().unwrap_or("bytes"));
            let expiry = if definition.expires { ", expiring" } else { "" };
            outln!("{name:<width$} {keys:>12} {size:>12}  {types}{expiry}");
        }
    }
    if args.json {
        outln!("{}", json!({ "keyspaces": described }));
    }
    Ok(())
}

/// One keyspace at one moment.
struct Opened {
    keyspace: Keyspace,
    snapshot: Snapshot,
    expires: bool,
}

impl Opened {
    fn new(args: &PairArgs) -> Result<Opened> {
        let db: Db = args.source.open()?;
        let keyspace = keyspace(&db, &args.source.dir, &args.keyspace)?;
        let expires = db.definition(&keyspace)?.expires;
        Ok(Opened { keyspace, snapshot: db.snapshot(), expires })
    }

    fn view(&self) -> View<'_> {
        self.snapshot.view(&self.keyspace)
    }

    fn line(&self, key: &[u8], value: &[u8]) -> Result<Option<Line>> {
        Line::of_pair(self.keyspace.name(), key, value, self.expires.then(|| self.view()).as_ref())
    }
}

impl PairArgs {
    fn key(&self, argument: &OsStr) -> Result<Vec<u8>> {
        if self.hex {
            from_hex("with --hex, a key", &argument.to_string_lossy())
        } else {
            Ok(argument.as_encoded_bytes().into())
        }
    }

    fn shown(&self, bytes: &[u8]) -> Vec<u8> {
        if self.hex { hex::encode(bytes).into() } else { bytes.into() }
    }
}

pub(super) fn get(GetArgs { pairs: args, key }: &GetArgs) -> Result<()> {
    let key = args.key(key)?;
    let opened = Opened::new(args)?;
    let missing = || {
        let key = args.shown(&key);
        let reason = format!("keyspace {:?} has no key \"{}\"", args.keyspace, escaped(&key));
        Error::Wrong { reason }
    };

    let value = opened.view().get(&key)?.ok_or_else(missing)?;
    let shown = if args.json {
        opened.line(&key, &value)?.ok_or_else(missing)?.to_json().into()
    } else {
        args.shown(&value)
    };
    let mut printer = Printer::new();
    printer.print(&[&shown])?;
    printer.finish()
}

pub(super) fn scan(args: &ScanArgs) -> Result<()> {
    let ScanArgs { pairs: shared, prefix, from, to, reverse, limit } = args;
    let key =
        |argument: &Option<OsString>| argument.as_ref().map(|key| shared.key(key)).transpose();
    let Range { start, end, .. } = match key(prefix)? {
        Some(prefix) => Range::prefix(&prefix),
        None => Range::half_open(&key(from)?.unwrap_or_default(), key(to)?.as_deref()),
    };

    let opened = Opened::new(shared)?;
    let range: (Bound<Vec<u8>>, Bound<Vec<u8>>) = (start, end);
    let mut pairs = opened.snapshot.range(&opened.keyspace, range);
    let next = || if *reverse { pairs.next_back() } else { pairs.next() };

    let mut printer = Printer::new();
    for pair in std::iter::from_fn(next).take(limit.unwrap_or(usize::MAX)) {
        let (key, value) = pair?;
        let is_read = if shared.json {
            let Some(line) = opened.line(&key, &value)? else { continue };
            printer.print(&[line.to_json().as_bytes()])?
        } else {
            printer.print(&[&shared.shown(&key), &shared.shown(&value)])?
        };
        if !is_read {
            break;
        }
    }
    printer.finish()
}
