//! `load`: writes a file of [lines](super::line) into a store.
//!
//! All pairs go into one ingestion, so they take effect together or not at all, also after a crash.
//! Their keyspaces have to exist before that. A load that fails drops those that it has created.
//!
//! Each pair is checked against the recorded types of its keyspace, because one key that does not
//! decode would make a program's scans fail.

use std::collections::BTreeMap;
use std::fs;
use std::io::{self, BufRead, BufReader, Read};
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use clap::Args;
use encoding_rs_io::DecodeReaderBytesBuilder;
use serde::de::IgnoredAny;
use serde_json::json;
use strandline::{Db, Definition, Ingestion, Keyspace, RecordedTypes, VALUE_LEN_MAX};
use strandline_cli_common::error::{Error, Result};
use strandline_cli_common::{outln, progress_bar};

use super::line::{Boundary, Line, Statement};
use super::refuse_server;
use crate::store::{OfflineStore, Scope, StoreArgs, refuse_nested};

/// JSON takes up to six bytes for each byte of a value. This also leaves room for the key.
const LINE_LEN_MAX: usize = 7 * VALUE_LEN_MAX;

/// In milliseconds this time is in 1973, and in seconds it is in the year 5138. An expiry time
/// below it is therefore in seconds, or is a time to live.
const EXPIRY_MS_MIN: u64 = 100_000_000_000;

const CUT_REMEDY: &str = "run `dump` again and check its exit code, or remove the lines with the \
                          field `dump` to load a part on purpose";

/// The name under which Python records values that are JSON.
const JSON: &str = "Json";

/// The arguments of `load`.
#[derive(Debug, Args)]
pub struct LoadArgs {
    /// The directory of a local store that no program has open. It is created if necessary.
    dir: PathBuf,
    /// A file as `dump` prints it, or - for the standard input.
    #[arg(default_value = "-")]
    file: PathBuf,
    /// Print JSON.
    #[arg(long)]
    json: bool,
}

pub(super) fn run(args: &LoadArgs) -> Result<()> {
    let bar = progress_bar(args.json).with_message("loading");
    let input: Box<dyn Read> = if args.file == Path::new("-") {
        Box::new(io::stdin().lock())
    } else {
        let file = fs::File::open(&args.file).map_err(Error::path("open", &args.file))?;
        bar.set_length(file.metadata().map_or(0, |metadata| metadata.len()));
        Box::new(file)
    };

    refuse_nested(&args.dir)?;
    let is_new = !args.dir.try_exists().map_err(Error::path("open", &args.dir))?;
    if !is_new {
        let store = StoreArgs { dir: args.dir.clone(), group: None, scope: Scope::Shared };
        refuse_server(&OfflineStore::find(&store)?)?;
    }

    let db = Db::open(&args.dir)?;
    let mut loader = Loader::new(&db);
    let loaded = loader.load(bar.wrap_read(input), &args.file);
    bar.finish_and_clear();
    let Loader { pairs, expired, .. } = loader;
    // Windows removes no file that a handle still has open.
    drop(loader);
    let closed = db.close();

    // The directory has only the empty store that this call has created.
    if is_new && matches!(loaded, Err(Error::Usage { .. } | Error::Path { .. })) {
        let _ = fs::remove_dir_all(&args.dir);
    }
    loaded?;
    closed?;

    if args.json {
        outln!("{}", json!({ "pairs": pairs, "expired": expired }));
    } else {
        let noun = if pairs == 1 { "pair" } else { "pairs" };
        let rest = format!("; {expired} more had already expired");
        outln!("loaded {pairs} {noun}{}", if expired == 0 { "" } else { &rest });
    }
    Ok(())
}

struct Loader<'a> {
    db: &'a Db,
    keyspaces: BTreeMap<String, Destination>,
    /// The names of the keyspaces that did not exist before.
    created: Vec<String>,
    /// The number of pairs that had not expired when they were read.
    pairs: u64,
    expired: u64,
    place: Place,
}

/// Where the input is, which may be several dumps and other files in a row.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Place {
    Beginning,
    InDump,
    Outside,
}

impl<'a> Loader<'a> {
    fn new(db: &'a Db) -> Self {
        let place = Place::Beginning;
        Self { db, keyspaces: BTreeMap::new(), created: Vec::new(), pairs: 0, expired: 0, place }
    }

    fn load(&mut self, input: impl Read, path: &Path) -> Result<()> {
        let mut ingestion = self.db.ingest();
        if let Err(error) = self.read_lines(input, path, &mut ingestion) {
            drop(ingestion);
            for name in &self.created {
                // A keyspace that stays behind is empty.
                if let Ok(Some(keyspace)) = self.db.raw_keyspace(name) {
                    let _ = self.db.drop_keyspace(&keyspace);
                }
            }
            return Err(error);
        }
        Ok(ingestion.commit().map(drop)?)
    }

    fn read_lines(&mut self, input: impl Read, path: &Path, into: &mut Ingestion) -> Result<()> {
        // Bytes that are not UTF-8 must reach the parser, which refuses them.
        let decoded = DecodeReaderBytesBuilder::new().utf8_passthru(true).build(input);
        let mut input = BufReader::new(decoded);
        let mut bytes = Vec::new();
        for number in 1_u64.. {
            bytes.clear();
            let len = input.by_ref().take(LINE_LEN_MAX as u64).read_until(b'\n', &mut bytes);
            if len.map_err(Error::path("read", path))? == 0 {
                break;
            }
            self.add_line(&bytes, into).map_err(|error| at_line(error, number))?;
        }

        let fault = match self.place {
            Place::Outside => return Ok(()),
            Place::Beginning => "the input is empty; check the command or the file that it is from",
            Place::InDump => &format!("the dump is cut short; {CUT_REMEDY}"),
        };
        Err(Error::Usage { reason: format!("nothing was loaded, because {fault}") })
    }

    fn cross(&mut self, boundary: Boundary) -> Result<()> {
        let fault = match (boundary, self.place == Place::InDump) {
            (Boundary::Start, true) => "the dump before it is cut short",
            (Boundary::End, false) => "it ends a dump whose start is missing",
            (_, was_in_dump) => {
                self.place = if was_in_dump { Place::Outside } else { Place::InDump };
                return Ok(());
            }
        };
        Err(Error::Usage { reason: format!("{fault}; {CUT_REMEDY}") })
    }

    fn add_line(&mut self, bytes: &[u8], into: &mut Ingestion) -> Result<()> {
        let invalid = |reason: String| Error::Usage { reason };
        if bytes.len() == LINE_LEN_MAX {
            return Err(invalid("it is longer than the largest pair".into()));
        }
        let text = str::from_utf8(bytes);
        let text = text.map_err(|_| invalid("it is not UTF-8; save the file as UTF-8".into()))?;

        // Files that were joined have a byte order mark at the start of each, and may lack a line
        // end between them.
        let text = text.trim_start_matches('\u{feff}').trim_end();
        // The parser would also accept an array, and take its elements for the fields in turn.
        if !text.is_empty() && !text.trim_start().starts_with('{') {
            return Err(invalid(
                r#"each line must be one object, like {"key":"a","value":"b"}"#.into(),
            ));
        }
        for line in serde_json::Deserializer::from_str(text).into_iter::<Line>() {
            let line = line.map_err(|error| {
                // The parser has seen only this line, so its own line number is always 1.
                invalid(error.to_string().replace(" at line 1 column ", " at column "))
            })?;
            let (name, statement) = line.decode()?;
            self.add(name, statement, into)?;
        }
        Ok(())
    }

    fn add(&mut self, name: String, statement: Statement, into: &mut Ingestion) -> Result<()> {
        if self.place == Place::Beginning {
            self.place = Place::Outside;
        }
        let (key, value, expires_at_ms) = match statement {
            Statement::Boundary(boundary) => return self.cross(boundary),
            Statement::Definition(definition) => return self.open(&name, Some(&definition)),
            Statement::Pair { key, value, expires_at_ms } => (key, value, expires_at_ms),
        };
        if !self.keyspaces.contains_key(&name) {
            self.open(&name, None)?;
        }

        let destination = &self.keyspaces[&name];
        destination.check_pair(&key, &value)?;
        let Some(time_ms) = expires_at_ms else {
            self.pairs += 1;
            return Ok(into.put(&destination.keyspace, key, value)?);
        };

        // An expired pair is written too, because it replaces an earlier value of its key.
        destination.check_expiry(time_ms)?;
        into.put_until(&destination.keyspace, &key, &value, time_ms)?;
        let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
        if Duration::from_millis(time_ms) <= now {
            self.expired += 1;
        } else {
            self.pairs += 1;
        }
        Ok(())
    }

    /// Opens or creates a keyspace. Without a definition, one that exists may have any types.
    fn open(&mut self, name: &str, definition: Option<&Definition>) -> Result<()> {
        let existing = self.db.raw_keyspace(name)?;
        if existing.is_none() {
            self.created.push(name.into());
        }
        let keyspace = match (existing, definition) {
            (Some(keyspace), None) => keyspace,
            (Some(keyspace), Some(wanted)) => {
                let found = self.db.definition(&keyspace)?;
                let defined = self.db.define_keyspace(name, wanted);
                defined.map_err(|error| explain_mismatch(error, name, found, wanted))?
            }
            (None, _) => {
                self.db.define_keyspace(name, definition.unwrap_or(&Definition::default()))?
            }
        };

        let definition = self.db.definition(&keyspace)?;
        let types = RecordedTypes::of(&definition)?;
        self.keyspaces.insert(name.into(), Destination { keyspace, definition, types });
        Ok(())
    }
}

/// A keyspace that is loaded, and what it records.
struct Destination {
    keyspace: Keyspace,
    definition: Definition,
    types: RecordedTypes,
}

impl Destination {
    fn check_pair(&self, key: &[u8], value: &[u8]) -> Result<()> {
        let (part, fault, remedy) = if let Some(fault) = self.types.fault_of_key(key) {
            let text = str::from_utf8(key).ok();
            let encoded = text.and_then(|text| self.types.key_from_text(text).ok());
            let example = encoded.map(|key| format!(r#": "key_hex":"{}""#, hex::encode(key)));
            ("key", fault, example.unwrap_or_default())
        } else if let Some(fault) = self.fault_of_value(value) {
            ("value", fault, String::new())
        } else {
            return Ok(());
        };

        let reason = format!(
            "the {part} does not fit keyspace {:?}, whose types are <{}> ({fault}); give it in its \
             encoded form, as `dump` does{remedy}",
            self.keyspace.name(),
            self.definition.types.as_deref().unwrap_or_default()
        );
        Err(Error::Usage { reason })
    }

    fn fault_of_value(&self, value: &[u8]) -> Option<String> {
        // A Rust type can have this name too, and its values are MessagePack. Any one letter is
        // valid MessagePack, but is far more likely to be a mistake.
        let is_packed =
            || !value.is_ascii() && RecordedTypes::fault_of_message_pack(value).is_none();
        if self.types.value_name() != JSON || is_packed() {
            return self.types.fault_of_value(value);
        }
        let Ok(text) = str::from_utf8(value) else { return Some("it is not UTF-8".into()) };
        serde_json::from_str::<IgnoredAny>(text)
            .err()
            .map(|error| format!("it is not JSON: {error}"))
    }

    fn check_expiry(&self, time_ms: u64) -> Result<()> {
        let reason = if !self.definition.expires {
            format!(
                "the keys of keyspace {:?} cannot expire; they can only in a new keyspace, whose \
                 pairs follow a line like {}",
                self.keyspace.name(),
                r#"{"keyspace":"NAME","definition":{"expires":true}}"#
            )
        } else if time_ms < EXPIRY_MS_MIN {
            format!(
                "`expires_at_ms` is {time_ms}, which is before 1974; give it in milliseconds since \
                 the Unix epoch, and not in seconds"
            )
        } else {
            return Ok(());
        };
        Err(Error::Usage { reason })
    }
}

/// Rewords the refusal of a definition, because the library's remedies are for a program.
fn explain_mismatch(
    error: strandline::Error,
    name: &str,
    found: Definition,
    wanted: &Definition,
) -> Error {
    let differs = found.types != wanted.types || wanted.expires && !found.expires;
    if !differs || !matches!(error, strandline::Error::WrongType { .. }) {
        return error.into();
    }
    let line = Line::of_definition(name, Definition { schema: None, ..found }).to_json();
    let reason = format!(
        "the keyspace exists with another type or without expiry, which cannot be changed: {line}; \
         use that definition, or another keyspace"
    );
    Error::Usage { reason }
}

/// Names the line in an error that its contents have caused.
fn at_line(error: Error, number: u64) -> Error {
    use strandline::Error::{Incompatible, InvalidArgument, WrongType};

    match error {
        Error::Usage { .. }
        | Error::Library(InvalidArgument(_) | WrongType { .. } | Incompatible(_)) => Error::Usage {
            reason: format!("nothing was loaded, because of line {number}: {error}"),
        },
        error => error,
    }
}
