//! The arguments of `open` and of `Node`, as the library's options.

use std::path::PathBuf;
use std::str::FromStr;

use pyo3::prelude::*;
use pyo3::pybacked::PyBackedBytes;
use strandline::backup::{Key, Retention, Target};
use strandline::replicated::{Mode, NodeOptions, Secret, Tls};
use strandline::{CachePriority, Compression, Db, Durability, MemoryBudget, Options};

use crate::arguments::{Seconds, keywords};
use crate::errors::{Failure, Result};

/// The id of the store `default` in a cluster.
pub(crate) const DEFAULT_STORE_ID: u64 = 1;

/// The name of a keyspace, its compression, its cache priority and the length of its prefixes.
type Tuning = (String, Option<String>, Option<String>, Option<usize>);

keywords! {
    /// The arguments of `open`. `None` stands for the library's default.
    struct Settings {
        pub sync: bool,
        pub read_only: bool,
        pub create: bool,
        pub stale: bool,
        memory_budget: Option<usize>,
        memtable_size: Option<usize>,
        compaction_rate: Option<u64>,
        scrub_rate: Option<u64>,
        sync_interval: Option<Seconds>,
        retain_commits: u64,
        keyspaces: Vec<Tuning>,
        /// The target, its key, the interval and the number of intervals to keep.
        backups: Option<(String, Option<PyBackedBytes>, Seconds, usize)>,
    }
}

/// Calls a method of a builder if its argument is present.
fn set<B, T>(builder: B, method: impl FnOnce(B, T) -> B, argument: Option<T>) -> B {
    match argument {
        Some(argument) => method(builder, argument),
        None => builder,
    }
}

pub(crate) fn parse<T: FromStr<Err: ToString>>(text: Option<&str>) -> Result<Option<T>> {
    text.map(str::parse).transpose().map_err(Failure::invalid)
}

pub(crate) fn durability(syncs: bool) -> Durability {
    if syncs { Durability::Disk } else { Durability::Memory }
}

impl Settings {
    pub(super) fn options(&self) -> Result<Options> {
        let mut options = Db::options().durability(durability(self.sync));
        options = options.retain_commits(self.retain_commits);
        options = options.read_only(self.read_only).create(self.create);
        options = set(options, Options::memory_budget, self.memory_budget.map(MemoryBudget::new));
        options = set(options, Options::memtable_size, self.memtable_size);
        options = set(options, Options::compaction_rate, self.compaction_rate);
        options = set(options, Options::scrub_rate, self.scrub_rate);
        options = set(options, Options::sync_interval, self.sync_interval.map(|span| span.0));
        options = set(options, Options::stale_replica, self.stale.then_some(DEFAULT_STORE_ID));
        self.keyspaces.iter().try_fold(options, tune)
    }

    /// Adds the schedule of backups. Opening its target can wait.
    pub(super) fn with_backups(&self, options: &Options) -> Result<Options> {
        let Some((url, key, every, keep)) = &self.backups else { return Ok(options.clone()) };
        let target = Target::open(url)?.with_key(key.as_deref().map(Key::new).transpose()?);
        Ok(options.clone().backups(target, Retention { every: every.0, keep: *keep }))
    }
}

fn tune(options: Options, (name, compression, priority, prefix_len): &Tuning) -> Result<Options> {
    let unknown = |option, value: &str| Failure::invalid(format!("{value:?} is not a {option}"));
    let options = match compression.as_deref() {
        None => options,
        Some("none") => options.compression(name, Compression::None),
        Some("lz4") => options.compression(name, Compression::Lz4),
        Some("zstd") => options.compression(name, Compression::Zstd),
        Some(other) => return Err(unknown("compression", other)),
    };
    let options = match priority.as_deref() {
        None => options,
        Some("low") => options.cache_priority(name, CachePriority::Low),
        Some("normal") => options.cache_priority(name, CachePriority::Normal),
        Some("high") => options.cache_priority(name, CachePriority::High),
        Some(other) => return Err(unknown("cache priority", other)),
    };
    Ok(set(options, |options, len| options.prefix_filter(name, len), *prefix_len))
}

keywords! {
    /// The keyword arguments of `Node`. `None` stands for the library's default.
    struct NodeSettings {
        cluster_name: String,
        secret_file: Option<PathBuf>,
        secret: Option<PyBackedBytes>,
        tls: Option<(PathBuf, PathBuf, PathBuf)>,
        tls_stage: String,
        init: bool,
        witness: bool,
        listen: Option<String>,
        request_timeout: Seconds,
        join_timeout: Option<Seconds>,
        election_timeout: Option<Seconds>,
        lease_reads: Option<u32>,
        retention_bytes: Option<u64>,
        snapshot_bytes_per_second: Option<u64>,
        route: Option<String>,
        commit: Option<String>,
        min_in_sync: Option<u8>,
    }
}

impl NodeSettings {
    fn mode(&self) -> Result<Mode> {
        let default = Mode::default();
        Ok(Mode {
            route: parse(self.route.as_deref())?.unwrap_or(default.route),
            commit: parse(self.commit.as_deref())?.unwrap_or(default.commit),
            min_in_sync: self.min_in_sync.unwrap_or(default.min_in_sync),
        })
    }

    fn secure(&self, mut node: NodeOptions) -> Result<NodeOptions> {
        if self.secret.is_some() && self.secret_file.is_some() {
            return Err(Failure::invalid("pass either secret or secret_file"));
        }
        let secret = self.secret.as_deref().map(Secret::new).transpose();
        node = set(node, NodeOptions::secret, secret.map_err(Failure::invalid)?);
        node = set(node, NodeOptions::secret_file, self.secret_file.as_ref());

        match &self.tls {
            Some((certificate, key, authority)) => {
                let stage = self.tls_stage.parse().map_err(Failure::invalid)?;
                let tls = Tls::load(certificate, key, authority).map_err(Failure::invalid)?;
                Ok(node.tls(tls.in_stage(stage)))
            }
            None if self.tls_stage == "complete" => Ok(node),
            None => Err(Failure::invalid("tls_stage needs tls")),
        }
    }
}

/// The options of a node.
#[pyclass(frozen)]
pub(crate) struct Node(pub(super) NodeOptions);

#[pymethods]
impl Node {
    #[new]
    fn new(address: &str, join: &str, all: NodeSettings) -> Result<Self> {
        let mut node = all.secure(NodeOptions::new(address, join))?.mode(all.mode()?);
        node = node.cluster_name(all.cluster_name).init(all.init).witness(all.witness);
        node = node.request_timeout(all.request_timeout.0);
        node = set(node, NodeOptions::listen, all.listen);
        node = set(node, NodeOptions::join_timeout, all.join_timeout.map(|span| span.0));
        node = set(node, NodeOptions::election_timeout, all.election_timeout.map(|span| span.0));
        node = set(node, NodeOptions::lease_reads, all.lease_reads);
        node = set(node, NodeOptions::retention_bytes, all.retention_bytes);
        Ok(Self(set(node, NodeOptions::snapshot_bytes_per_second, all.snapshot_bytes_per_second)))
    }
}
