//! `keyspaces`, `get` and `scan`.

use std::ffi::{OsStr, OsString};
use std::ops::Bound;

use clap::Args;
use indicatif::HumanBytes;
use serde_json::json;
use strandline::{AsPrefix, Db, KeyForm, Keyspace, Readable, RecordedTypes, Snapshot, View};
use strandline_cli_common::error::{Error, Result};
use strandline_cli_common::outln;
use strandline_cli_common::output::print_error;
use strandline_disk::text::escaped;
use strandline_engine::{KEYSPACE_DEFAULT_NAME, Range};

use super::line::{Line, Printer, from_hex};
use super::text::{escape, unescape};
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
    /// Read and print the stored bytes of keys and values as hexadecimal digits.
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
    /// The key, as `scan` prints it. A backslash starts an escape.
    #[arg(allow_negative_numbers = true)]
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
    #[arg(long, value_name = "KEY", allow_negative_numbers = true)]
    from: Option<OsString>,
    /// End before this key.
    #[arg(long, value_name = "KEY", allow_negative_numbers = true)]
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
    types: RecordedTypes,
    is_hex: bool,
}

impl Opened {
    fn new(args: &PairArgs) -> Result<Opened> {
        let db: Db = args.source.open()?;
        let keyspace = keyspace(&db, &args.source.dir, &args.keyspace)?;
        let definition = db.definition(&keyspace)?;
        let types = RecordedTypes::of(&definition)?;
        let expires = definition.expires;
        Ok(Opened { keyspace, snapshot: db.snapshot(), expires, types, is_hex: args.hex })
    }

    fn view(&self) -> View<'_> {
        self.snapshot.view(&self.keyspace)
    }

    fn line(&self, key: &[u8], value: &[u8]) -> Result<Option<Line>> {
        Line::of_pair(self.keyspace.name(), key, value, self.expires.then(|| self.view()).as_ref())
    }

    /// Returns the form that keys have in the arguments and in the printed text.
    fn key_form(&self) -> KeyForm {
        if self.is_hex { KeyForm::Bytes } else { self.types.key_form() }
    }

    fn bytes(&self, argument: &OsStr) -> Result<Vec<u8>> {
        if self.is_hex {
            from_hex("with --hex, a key", &argument.to_string_lossy())
        } else {
            unescape(argument.as_encoded_bytes())
        }
    }

    fn text(&self, argument: &OsStr) -> Result<String> {
        String::from_utf8(self.bytes(argument)?).map_err(|_| Error::Usage {
            reason: format!(
                "a key of keyspace {:?} must be UTF-8; --hex takes its stored bytes instead",
                self.keyspace.name()
            ),
        })
    }

    /// Returns the stored key for which `argument` stands.
    fn key(&self, argument: &OsStr) -> Result<Vec<u8>> {
        match self.key_form() {
            KeyForm::Bytes | KeyForm::Encoded => self.bytes(argument),
            KeyForm::String | KeyForm::Integer => {
                Ok(self.types.key_from_text(&self.text(argument)?)?)
            }
        }
    }

    fn prefix(&self, argument: &OsStr) -> Result<Vec<u8>> {
        match self.key_form() {
            KeyForm::Bytes | KeyForm::Encoded => self.bytes(argument),
            KeyForm::String => Ok(AsPrefix::<String>::to_prefix(&self.text(argument)?)?.into()),
            KeyForm::Integer => Err(Error::Usage {
                reason: "integer keys have no prefixes; use --from and --to".into(),
            }),
        }
    }

    fn shown(&self, bytes: &[u8]) -> String {
        if self.is_hex { hex::encode(bytes) } else { escape(bytes) }
    }

    /// Reverses [`key`](Self::key).
    fn shown_key(&self, key: &[u8]) -> Result<String> {
        if matches!(self.key_form(), KeyForm::Bytes | KeyForm::Encoded) {
            return Ok(self.shown(key));
        }
        let text = self.types.key_to_text(key).ok_or_else(|| Error::Wrong {
            reason: format!(
                "keyspace {:?} has the key 0x{}, which is of another type; --hex shows all keys",
                self.keyspace.name(),
                hex::encode(key)
            ),
        })?;
        Ok(escape(text.as_bytes()))
    }

    /// Returns the reason why an argument may not be the key that the user means, if there is one.
    fn note_on_encoding(&self) -> Option<String> {
        (self.key_form() == KeyForm::Encoded).then(|| {
            format!(
                "the keys of keyspace {:?} are encoded: list them with `scan --hex`, and pass one \
                 with --hex",
                self.keyspace.name()
            )
        })
    }
}

pub(super) fn get(GetArgs { pairs: args, key: argument }: &GetArgs) -> Result<()> {
    let opened = Opened::new(args)?;
    let key = opened.key(argument)?;
    let missing = || {
        let shown = escaped(argument.as_encoded_bytes());
        let mut reason = format!("keyspace {:?} has no key \"{shown}\"", args.keyspace);
        if let Some(note) = opened.note_on_encoding() {
            reason += &format!("; {note}");
        } else if argument.as_encoded_bytes().contains(&b'\\') {
            reason += r"; a backslash starts an escape, and \\ stands for a backslash";
        }
        Error::Wrong { reason }
    };

    let value = opened.view().get(&key)?.ok_or_else(missing)?;
    let shown = if args.json {
        opened.line(&key, &value)?.ok_or_else(missing)?.to_json()
    } else {
        opened.shown(&value)
    };
    let mut printer = Printer::new();
    printer.print(&[shown.as_bytes()])?;
    printer.finish()
}

pub(super) fn scan(args: &ScanArgs) -> Result<()> {
    let ScanArgs { pairs: shared, prefix, from, to, reverse, limit } = args;
    let opened = Opened::new(shared)?;
    let key =
        |argument: &Option<OsString>| argument.as_ref().map(|key| opened.key(key)).transpose();
    let Range { start, end, .. } = match prefix {
        Some(prefix) => Range::prefix(&opened.prefix(prefix)?),
        None => Range::half_open(&key(from)?.unwrap_or_default(), key(to)?.as_deref()),
    };

    let range: (Bound<Vec<u8>>, Bound<Vec<u8>>) = (start, end);
    let mut pairs = opened.snapshot.range(&opened.keyspace, range).peekable();
    if [prefix, from, to].iter().any(|bound| bound.is_some())
        && let Some(note) = opened.note_on_encoding()
        && pairs.peek().is_none()
    {
        print_error(format_args!("no key is in this range; {note}"));
    }
    let next = || if *reverse { pairs.next_back() } else { pairs.next() };

    let mut printer = Printer::new();
    for pair in std::iter::from_fn(next).take(limit.unwrap_or(usize::MAX)) {
        let (key, value) = pair?;
        let is_read = if shared.json {
            let Some(line) = opened.line(&key, &value)? else { continue };
            printer.print(&[line.to_json().as_bytes()])?
        } else {
            printer.print(&[opened.shown_key(&key)?.as_bytes(), opened.shown(&value).as_bytes()])?
        };
        if !is_read {
            break;
        }
    }
    printer.finish()
}
