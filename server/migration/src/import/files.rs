//! Imports an RDB file, an append-only file, or a directory of append-only files.
//!
//! All of them are a snapshot, commands, or a snapshot followed by commands. The commands are applied
//! like those of a running source, but each is checked before anything is written.

use std::collections::BTreeMap;
use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

use strandline_cli_common::error::{Error, Result};
use strandline_cli_common::output::print_error;
use strandline_cli_common::{interrupt, progress_bar};
use strandline_redis::executor::postponed::Postponed;
use strandline_redis::rdb::aof::{self, AofError, Commands};
use strandline_redis::resp::parse_integer;
use strandline_replication::cluster::SlotSet;

use super::destination::{Command, Destination, command, keys_of, quote};
use super::expiry;
use super::follow::{self, Follower};
use super::load::load;
use super::resume::{Origin, Progress};
use super::translate::translate;
use super::{Options, Report, Snapshot, copy, load_libraries, refuse_unsupported, refused, times};

/// The databases and keys that the destination cannot hold, each with the reason.
type Unsupported = BTreeMap<(u64, Vec<u8>), String>;

pub(super) fn import(
    args: &Options,
    path: &Path,
    progress: &mut Progress,
    destination: &mut Destination,
) -> Result<Report> {
    let origin = Origin { ids: vec![name_of(path)], ..Origin::default() };
    let open = |path: &PathBuf| Snapshot::open(path, &path.display().to_string());
    let files = list(path)?.iter().map(open).collect::<Result<Vec<_>>>()?;
    let base = files.first().filter(|file| file.is_rdb());

    if files[0].bytes.is_empty() && path.as_os_str() == files[0].name.as_str() {
        return Err(refused(format!("cannot import {}: it is empty", path.display())));
    }

    let mut unsupported = Unsupported::new();
    let mut start = 0;
    let mut libraries = Vec::new();
    if let Some(base) = base {
        let mut too_distant = None;
        let file = base.read("checking", args, |record| {
            let Some(feature) = record.unsupported else {
                too_distant = too_distant.take().or(expiry::check_record(&record).err());
                return destination.check_record(&record);
            };
            unsupported
                .insert((record.database, record.key.into_owned()), format!("has {feature}"));
            Ok(())
        })?;
        start = file.offset();
        libraries = file.libraries().to_vec();
        if files.iter().map(|file| file.bytes.len()).sum::<usize>() == start {
            return copy(args, origin, &files[..1], progress, destination);
        }

        // Times are postponed only if commands follow.
        if let Some(error) = too_distant {
            return Err(error);
        }
    }
    let log = Log { files: &files, start };
    check(args, &log, &mut unsupported, destination)?;
    progress.check_replay(args)?;
    if args.merge {
        expiry::check_merged(destination, &SlotSet::all(), true)?;
    }
    for ((_, key), reason) in &unsupported {
        print_error(format_args!("skipped key {}, which {reason}", quote(key)));
    }

    // A key must not expire before the commands that have extended it are applied.
    let args = &Options { postpones: true, ..args.clone() };
    progress.note_postponed(Postponed { slots: SlotSet::all(), has_fields: true });
    let bases = &files[..usize::from(base.is_some())];
    let is_repeated = progress.begin(args, origin, bases, destination)?;
    let mut report = Report { is_repeated, ..load_libraries(&libraries, destination)? };
    report.unsupported = unsupported.len() as u64;
    let is_wanted = |database, key: &[u8]| !unsupported.contains_key(&(database, key.to_vec()));
    load(args, bases, destination, &mut report, |record| is_wanted(record.database, &record.key))?;
    log.read("copying", args, |database, command| {
        let is_skipped = keys_of(&command).iter().any(|key| !is_wanted(database, key));
        if is_skipped && !is_deletion(&command) {
            Ok(())
        } else {
            Follower { args, database }.apply(command, destination, &mut report)
        }
    })?;

    let has_fields = !report.postponed_hashes.is_empty();
    times::restore_all(args, None, &SlotSet::all(), destination, has_fields)?;
    destination.remove_receipts()?;
    Ok(report)
}

/// Returns a name for the files that does not depend on the working directory.
pub(super) fn name_of(path: &Path) -> String {
    path.canonicalize().as_deref().unwrap_or(path).display().to_string()
}

/// Returns the files to load, in order. There is at least one.
fn list(path: &Path) -> Result<Vec<PathBuf>> {
    let failed = |source| Error::Path { operation: "read", path: path.into(), source };
    let is_manifest =
        |path: &Path| path.extension().is_some_and(|extension| extension == "manifest");
    let mut manifest = path.to_path_buf();
    if path.is_dir() {
        let paths = std::fs::read_dir(path).map_err(failed)?.map(|entry| Ok(entry?.path()));
        let mut paths = paths.collect::<std::io::Result<Vec<_>>>().map_err(failed)?;
        // Redis writes a new manifest under a temporary name, and macOS may add a `._NAME`.
        let is_other = |name: &OsStr| {
            name.as_bytes().starts_with(b"temp-") || name.as_bytes().starts_with(b"._")
        };
        paths.retain(|path| is_manifest(path) && !path.file_name().is_some_and(is_other));
        [manifest] = <[PathBuf; 1]>::try_from(paths).map_err(|paths| {
            refused(format!(
                "{} has {} manifests; name one of them, an RDB file or the appendonlydir of Redis",
                path.display(),
                paths.len()
            ))
        })?;
    } else if !is_manifest(path) {
        return Ok(vec![manifest]);
    }

    let names = std::fs::File::open(&manifest).and_then(strandline_disk::text::read);
    let names = aof::manifest(names.map_err(failed)?.as_bytes());
    let names =
        names.map_err(|error| refused(format!("cannot import {}: {error}", manifest.display())))?;
    Ok(names.iter().map(|name| manifest.with_file_name(OsStr::from_bytes(name))).collect())
}

/// The commands in some files.
struct Log<'a> {
    files: &'a [Snapshot],
    /// The length of the snapshot at the start of the first file.
    start: usize,
}

impl Log<'_> {
    /// Passes every command to `each`, with its database. Returns the number of bytes in an incomplete last command or
    /// transaction, which Redis also drops.
    fn read(
        &self,
        activity: &'static str,
        args: &Options,
        mut each: impl FnMut(u64, Command) -> Result<()>,
    ) -> Result<usize> {
        for (at, file) in self.files.iter().enumerate() {
            let bar = progress_bar(args.json).with_message(activity);
            bar.set_length(file.bytes.len() as u64);
            let mut commands = Commands::new(&file.bytes, if at == 0 { self.start } else { 0 });
            let mut database = 0;
            let mut visit = |arguments: &Vec<&[u8]>| match arguments[..] {
                [name, number] if name.eq_ignore_ascii_case(b"select") => {
                    database = parse_integer(number).map_or(u64::MAX, i64::unsigned_abs);
                    Ok(())
                }
                _ => each(database, command(arguments)),
            };

            loop {
                interrupt::check()?;
                match commands.next_group() {
                    Ok(Some(group)) => {
                        for command in &group {
                            visit(command)?;
                        }
                    }
                    Ok(None) => break,
                    Err(AofError::Truncated(offset)) if at + 1 == self.files.len() => {
                        return Ok(file.bytes.len() - offset);
                    }
                    Err(AofError::Malformed(0)) => {
                        let problem = "it is neither an RDB file nor an append-only file";
                        return Err(refused(format!("cannot import {}: {problem}", file.name)));
                    }
                    Err(error) => {
                        return Err(refused(format!("cannot import {}: {error}", file.name)));
                    }
                }
                bar.set_position(commands.offset() as u64);
            }
            bar.finish_and_clear();
        }
        Ok(0)
    }
}

/// Checks that the destination can execute every command, and adds the keys of those that it cannot
/// to `unsupported`.
fn check(
    args: &Options,
    log: &Log<'_>,
    unsupported: &mut Unsupported,
    destination: &Destination,
) -> Result<()> {
    let dropped = log.read("checking", args, |database, command| {
        follow::check_merge(args, &command)?;
        let name = command[0].to_ascii_uppercase();
        let key = keys_of(&command).first().map(|key| key.to_vec());
        match (translate(command), key) {
            (Ok(all), _) => {
                for mut command in all {
                    destination.check_command(database, &command)?;
                    expiry::postpone_in(&mut command)?;
                }
            }
            (Err(_), Some(key)) => {
                let reason = || format!("is written by {}", name.escape_ascii());
                unsupported.entry((database, key)).or_insert_with(reason);
            }
            (Err(error), None) => return Err(error),
        }
        Ok(())
    })?;
    if dropped > 0 {
        print_error(format_args!(
            "the last {dropped} bytes are an incomplete write, and are left out"
        ));
    }
    if unsupported.is_empty() {
        return Ok(());
    }
    if !args.skip_unsupported {
        let named = unsupported.iter().map(|((_, key), reason)| format!("{} {reason}", quote(key)));
        return Err(refuse_unsupported(args, unsupported.len(), named));
    }

    // Leaving out a key must not change what other keys contain.
    let check_alone = |database, command: Command| {
        let keys = keys_of(&command);
        let name = command[0].to_ascii_uppercase();
        let is_left_out = |key: &&[u8]| unsupported.contains_key(&(database, key.to_vec()));
        let spreads = keys.len() > 1 && !is_deletion(&command) || name == b"MOVE";
        if name != b"SWAPDB" && !(spreads && keys.iter().any(is_left_out)) {
            return Ok(());
        }
        Err(refused(format!(
            "nothing was written, because {} on {} involves a key that would be skipped; run \
             BGREWRITEAOF in the source, and import the new files",
            name.escape_ascii(),
            quote(command.get(1).map_or(&[], |key| key))
        )))
    };
    log.read("checking", args, check_alone).map(drop)
}

fn is_deletion(command: &Command) -> bool {
    command[0].eq_ignore_ascii_case(b"del") || command[0].eq_ignore_ascii_case(b"unlink")
}
