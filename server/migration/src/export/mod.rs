//! `strandline export`: copies the data of a server, a cluster or a backup to an RDB file or to a
//! running Redis or Valkey.
//!
//! Every node can answer `PSYNC`, so an export to a server is an [`import`] with the roles
//! exchanged. A backup is restored into a temporary directory, and then yields the same snapshot.
//! So does the directory of a stopped server, except for the keys that damaged tables have lost.

mod earlier;

use std::io::{BufWriter, Write};
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use clap::{ArgGroup, Args};
use strandline_cli_common::error::{self, Error, Result};
use strandline_cli_common::{interrupt, outln, temp_dir};
use strandline_node::backup::Point;
use strandline_redis::feed::salvage::LeftOut;
use strandline_redis::rdb::{Family, Format, Writer};
use strandline_replication::cluster::DEFAULT_DATABASE;

use crate::Target;
use crate::import::{self, Endpoint, Options, Progress, Snapshot, databases};

/// The warning for an export with `--without-peers`.
const WITHOUT_PEERS: &str = "if this node had peers, the file may lack acknowledged writes, or have writes that never \
     committed";

/// Copy data to an RDB file or to a running Redis or Valkey.
#[derive(Debug, Args)]
#[command(group(ArgGroup::new("stored").args(["backup", "dir"])))]
pub struct ExportArgs {
    /// An RDB file, or a URL like those of `strandline import`.
    #[arg(value_name = "TARGET")]
    to: String,
    /// Read the password for the URL from this file, which keeps it out of the list of processes.
    /// The URL can still name a user, as redis://USER@HOST.
    #[arg(long, value_name = "FILE")]
    url_password_file: Option<PathBuf>,
    #[command(flatten)]
    from: Target,
    /// Keep the target server up to date. To switch over, stop writing to Strandline and press
    /// Ctrl-C, or send SIGTERM.
    #[arg(long)]
    follow: bool,
    /// Allow a target server that already has keys. Keys with the same name are replaced.
    #[arg(long)]
    merge: bool,
    /// Do not compare the target server with the source.
    #[arg(long)]
    no_compare: bool,
    /// Write the expiry times of hash fields for Valkey 9, and not for Redis 7.4 or later. A target
    /// server is recognized without this.
    #[arg(long)]
    valkey: bool,
    /// Export the backup in this directory or at s3://BUCKET/PREFIX, instead of --node.
    #[arg(long, value_name = "URL", conflicts_with_all = ["follow", "node", "user"])]
    backup: Option<String>,
    /// Export the intact keys in the directory of a stopped standalone server or cluster of one,
    /// instead of --node. The directory is not changed, and TARGET must be a new file.
    #[arg(long, value_name = "DIR", conflicts_with_all = ["follow", "node", "user"])]
    dir: Option<PathBuf>,
    /// Export --dir even though its node has peers or has lost its cluster map, because no other
    /// node is left. The file may lack acknowledged writes, or have writes that never committed.
    #[arg(long, requires = "dir", conflicts_with_all = ["backup", "follow", "node", "user"])]
    without_peers: bool,
    /// The file with the key of an encrypted backup. The export itself is not encrypted.
    #[arg(long, value_name = "FILE", requires = "backup")]
    backup_key_file: Option<PathBuf>,
    /// The state of the backup, as for `strandline restore`. The default is the latest.
    #[arg(long, value_name = "TIME|INDEX|BACKUP", requires = "backup")]
    at: Option<Point>,
    /// The named database in the backup or in --dir. On a running cluster, use --user USER@DATABASE.
    #[arg(long, value_name = "NAME", requires = "stored")]
    database: Option<String>,
    /// The directory for the snapshots, the changes and a restored backup. The default is TMPDIR.
    #[arg(long, value_name = "DIR")]
    temp_dir: Option<PathBuf>,
}

impl ExportArgs {
    /// The file to be written, if the source is the directory of a stopped server.
    pub fn salvage_file(&self) -> Option<&Path> {
        self.dir.is_some().then(|| Path::new(&self.to))
    }
}

/// One database in the directory of a stopped server.
#[derive(Debug)]
pub struct DirectorySource<'a> {
    /// The directory.
    pub dir: &'a Path,
    /// The name of the database.
    pub database: &'a str,
    /// Whether the user has stated that no other node is left.
    pub without_peers: bool,
}

/// One database in a backup.
#[derive(Debug)]
pub struct BackupSource<'a> {
    /// A directory, or `s3://BUCKET/PREFIX`.
    pub url: &'a str,
    /// The file with the key, if the backup is encrypted.
    pub key_file: Option<&'a Path>,
    /// The state to restore.
    pub point: &'a Point,
    /// The name of the database.
    pub database: &'a str,
    /// Whether to hide the progress.
    pub is_quiet: bool,
}

/// Writes a database of a backup to an RDB file in a temporary directory, and returns the names of
/// the other databases. The caller supplies it, because only the server can restore its backups.
pub type Dump = fn(&BackupSource<'_>, &Path) -> Result<Vec<String>>;

/// Like [`Dump`], for the directory of a stopped server. Also returns what the file lacks.
pub type Salvage = fn(&DirectorySource<'_>, &Path) -> Result<(Vec<String>, LeftOut)>;

/// Runs the subcommand. Exits with 1 if a target server differs from the source, or if a directory
/// is damaged.
pub fn run(args: &ExportArgs, dump: Dump, salvage: Salvage) -> ExitCode {
    error::exit("export", export(args, dump, salvage))
}

fn export(args: &ExportArgs, dump: Dump, salvage: Salvage) -> Result<bool> {
    let server = Endpoint::parse(
        &args.to,
        &args.from.access.certificates,
        args.url_password_file.as_deref(),
    )?;
    if server.is_none() && (args.follow || args.merge) {
        let reason = "--follow and --merge need a server, such as redis://127.0.0.1:6379".into();
        return Err(Error::Usage { reason });
    }
    if server.is_some() && args.dir.is_some() {
        let reason = "--dir writes only to a file, which `strandline import` can then load".into();
        return Err(Error::Usage { reason });
    }
    let node = Endpoint::of_node(&args.from, server.as_ref())?;
    let options = Options {
        json: args.from.json,
        follow: args.follow,
        merge: args.merge,
        no_compare: args.no_compare,
        temp_dir: args.temp_dir.clone(),
        ..Options::default()
    };
    interrupt::watch()?;

    let Some(server) = server else {
        return export_file(args, &options, &node, dump, salvage);
    };
    let mut destination = import::connect(&server)?;
    let mut progress = Progress::default();
    import::prepare(&options, &progress, &mut destination)?;
    if args.valkey && destination.family() != Family::Valkey {
        let reason = format!("{server} is not Valkey; leave out --valkey");
        return Err(Error::Usage { reason });
    }
    let report = match &args.backup {
        Some(url) => {
            let (snapshot, others) = read_backup(args, url, dump)?;
            let mut report = import::copy_snapshot(&options, snapshot, &mut destination)?;
            report.other_databases = others;
            report
        }
        None => import::copy_server(&options, &node, &mut progress, &mut destination)?,
    };
    Ok(import::print(&report, "exported", how_to_select(args), options.json))
}

/// Returns the flag that selects a named database.
fn how_to_select(args: &ExportArgs) -> &'static str {
    let is_stored = args.backup.is_some() || args.dir.is_some();
    if is_stored { "--database NAME" } else { "--user USER@DATABASE" }
}

/// Returns false if the file may lack some data.
fn export_file(
    args: &ExportArgs,
    options: &Options,
    node: &Endpoint,
    dump: Dump,
    salvage: Salvage,
) -> Result<bool> {
    let path = Path::new(&args.to);
    let failed = |source| Error::Path { operation: "write", path: path.into(), source };
    if args.dir.is_some() && path.exists() {
        let reason = format!(
            "{} exists, and an export with --dir may have fewer keys; choose another file",
            path.display()
        );
        return Err(Error::Refused { reason });
    }
    earlier::check_replaceable(path)?;
    // The file gets its name only when it is complete and durable.
    let dir = path.parent().filter(|dir| !dir.as_os_str().is_empty()).unwrap_or(Path::new("."));
    let file = tempfile::Builder::new().prefix(".strandline-export-").tempfile_in(dir);
    let file = file.map_err(failed)?;

    let mut left_out = LeftOut::default();
    let (snapshots, others) = match (&args.backup, &args.dir) {
        (Some(url), _) => {
            read_backup(args, url, dump).map(|(snapshot, others)| (vec![snapshot], others))?
        }
        (None, Some(dir)) => {
            let temporary = temp_dir(args.temp_dir.as_deref(), "export")?;
            let snapshot = temporary.path().join("snapshot.rdb");
            let others;
            let database = args.database.as_deref().unwrap_or(DEFAULT_DATABASE);
            let source = DirectorySource { dir, database, without_peers: args.without_peers };
            (others, left_out) = salvage(&source, &snapshot)?;
            (vec![Snapshot::open(&snapshot, "the directory")?], others)
        }
        (None, None) => {
            let others = databases::find_others(node)?;
            (import::fetch(options, node)?, others)
        }
    };

    let format = choose_format(args, options, &snapshots)?;
    let mut out = BufWriter::new(file.as_file());
    let mut keys = 0_u64;
    let mut writer = Writer::new(&mut out, format).map_err(failed)?;
    for snapshot in &snapshots {
        let read = snapshot.read("writing", options, |record| {
            keys += 1;
            writer.key(record.database, &record.key, record.expire_ms, record.value).map_err(failed)
        })?;
        for code in read.libraries() {
            writer.library(code).map_err(failed)?;
        }
    }
    writer.finish().and_then(|()| out.flush()).map_err(failed)?;
    drop(out);

    file.as_file().sync_all().map_err(failed)?;
    let kept = earlier::keep_if_needed(path, options, &snapshots)?;
    file.persist(path).map_err(|error| failed(error.error))?;
    std::fs::File::open(dir).and_then(|dir| dir.sync_all()).map_err(failed)?;

    let is_complete = left_out.files.is_empty() && left_out.keys == 0;
    if options.json {
        let mut json = serde_json::json!({ "keys": keys, "other_databases": others });
        if let Some(kept) = &kept {
            json["earlier_export"] = kept.to_string_lossy().into();
        }
        if args.without_peers {
            json["warning"] = WITHOUT_PEERS.into();
        }
        if !is_complete {
            let files: Vec<_> = left_out.files.iter().map(|file| file.to_string_lossy()).collect();
            json["left_out"] = serde_json::json!({
                "keys": left_out.keys,
                "names": names(&left_out),
                "function_libraries": left_out.has_libraries,
                "files": files,
            });
        }
        outln!("{json}");
        return Ok(is_complete);
    }
    outln!("exported {keys} keys to {}", path.display());
    if let Some(kept) = &kept {
        outln!("most keys of the earlier export are gone, so it is kept as {}", kept.display());
    }
    if let Format::FieldExpiry(family) = format {
        let servers = match family {
            Family::Redis => "Redis 7.4 or later; for Valkey 9, export with --valkey",
            Family::Valkey => "Valkey 9 or later",
        };
        outln!("some hash fields have an expiry time, so the file needs {servers}");
    }
    databases::print_others(&others, how_to_select(args));
    if args.without_peers {
        outln!("{WITHOUT_PEERS}");
    }
    if !is_complete {
        print_left_out(&left_out);
    }
    Ok(is_complete)
}

fn print_left_out(left_out: &LeftOut) {
    for file in &left_out.files {
        outln!("{} is corrupt or missing", file.display());
    }
    outln!("LEFT OUT {} keys whose newest value cannot be read completely", left_out.keys);
    if !left_out.names.is_empty() {
        outln!("these are among them, unless they were deleted: {}", names(left_out).join(" "));
    }
    if left_out.has_libraries {
        outln!("LEFT OUT the function libraries, if there were any");
    }
}

fn names(left_out: &LeftOut) -> Vec<String> {
    left_out.names.iter().map(|name| name.escape_ascii().to_string()).collect()
}

/// Returns the oldest format that can hold the keys.
fn choose_format(args: &ExportArgs, options: &Options, snapshots: &[Snapshot]) -> Result<Format> {
    let mut has_field_times = false;
    for snapshot in snapshots {
        snapshot.read("checking", options, |record| {
            has_field_times |= record.value.has_field_times();
            Ok(())
        })?;
    }

    let family = if args.valkey { Family::Valkey } else { Family::Redis };
    Ok(if has_field_times { Format::FieldExpiry(family) } else { Format::Redis7 })
}

/// Returns a snapshot of one database of a backup, and the names of the others.
fn read_backup(args: &ExportArgs, url: &str, dump: Dump) -> Result<(Snapshot, Vec<String>)> {
    let dir = temp_dir(args.temp_dir.as_deref(), "export")?;
    let path = dir.path().join("snapshot.rdb");
    let source = BackupSource {
        url,
        key_file: args.backup_key_file.as_deref(),
        point: args.at.as_ref().unwrap_or(&Point::Latest),
        database: args.database.as_deref().unwrap_or(DEFAULT_DATABASE),
        is_quiet: args.from.json,
    };

    let others = dump(&source, &path)?;
    Ok((Snapshot::open(&path, "the backup")?, others))
}
