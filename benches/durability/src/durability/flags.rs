//! The flags that set the options of the store, and those that name its nodes.

use std::path::PathBuf;

use clap::{Args, ValueEnum, value_parser};
use serde::{Deserialize, Serialize};
use strandline::{Compression, Db, MemoryBudget, Options};
use strandline_cli_common::error::{Error, Result};
use strandline_disk::SyncMethod;

use crate::SECONDS_MAX;
use crate::workload::flags::size;

/// With fewer nodes, a store does not survive the loss of one.
const NODES_MIN: usize = 3;
const NODES_MAX: usize = 7;
const JOIN_TIMEOUT_SECONDS: u64 = 60;

/// The options of the store. The field names are those of the JSON.
#[derive(Clone, Copy, Debug, Default, PartialEq, Args, Serialize, Deserialize)]
#[command(next_help_heading = "Options of the store")]
pub(super) struct StoreArgs {
    /// The limit on the memory of memtables, caches and buffers. Without it, they use about 640.
    #[arg(long, value_name = "N", value_parser = size(1, 1 << 20))]
    memory_mib: Option<usize>,
    /// The size at which a memtable is flushed. The default is 64.
    #[arg(long, value_name = "N", value_parser = size(1, 2048))]
    memtable_mib: Option<usize>,
    /// The limit on compaction, in MiB per second. It gives way when writers would be slowed down.
    #[arg(long, value_name = "N", value_parser = size(1, 1 << 20))]
    compaction_mib_per_second: Option<usize>,
    /// The compression of tables. It gains nothing without --compressible-percent.
    #[arg(long, value_name = "NAME")]
    compression: Option<Codec>,
}

#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize, ValueEnum)]
#[serde(rename_all = "lowercase")]
enum Codec {
    None,
    Lz4,
    Zstd,
}

impl StoreArgs {
    pub(super) fn options(&self, sync_method: SyncMethod) -> Options {
        let mut options =
            Db::options().with_engine(|engine| engine.sync_method = Some(sync_method));
        if let Some(mib) = self.memory_mib {
            options = options.memory_budget(MemoryBudget::new(mib << 20));
        }
        if let Some(mib) = self.memtable_mib {
            options = options.memtable_size(mib << 20);
        }
        if let Some(mib) = self.compaction_mib_per_second {
            options = options.compaction_rate((mib as u64) << 20);
        }
        match self.compression {
            None => options,
            Some(Codec::None) => options.compression("*", Compression::None),
            Some(Codec::Lz4) => options.compression("*", Compression::Lz4),
            Some(Codec::Zstd) => options.compression("*", Compression::Zstd),
        }
    }

    /// Lists the options that were given, if any.
    pub(super) fn describe(&self) -> Option<String> {
        let parts = [
            self.memory_mib.map(|mib| format!("{mib} MiB of memory")),
            self.memtable_mib.map(|mib| format!("memtables of {mib} MiB")),
            self.compaction_mib_per_second.map(|mib| format!("compaction at {mib} MiB/s")),
            self.compression.map(|codec| format!("compression {codec:?}").to_lowercase()),
        ];
        parts.into_iter().flatten().reduce(|all, part| format!("{all}, {part}"))
    }
}

/// The nodes of a replicated store, each in a process of its own.
#[derive(Debug, Args)]
#[command(next_help_heading = "A replicated store")]
pub(super) struct NodeArgs {
    /// Run the load on a replicated store of this many local processes.
    #[arg(long, value_name = "N",
          value_parser = size(NODES_MIN as u64, NODES_MAX as u64))]
    pub replicas: Option<usize>,
    /// Run one node at this address of --join. Its replica also uses the port that is 10000 higher.
    #[arg(long, value_name = "HOST:PORT")]
    pub listen: Option<String>,
    /// All nodes, in the same order on each. The first runs the load and prints the results.
    #[arg(long, value_name = "HOST:PORT,...", value_delimiter = ',')]
    pub join: Vec<String>,
    /// The secret with which the nodes authenticate each other. Only loopback addresses need none.
    #[arg(long, value_name = "FILE")]
    pub secret_file: Option<PathBuf>,
    /// How many seconds a node waits for the others to be started. The default is 60.
    #[arg(long, value_name = "SECONDS",
          value_parser = value_parser!(u64).range(1..=SECONDS_MAX))]
    join_timeout: Option<u64>,
}

impl NodeArgs {
    pub(super) fn are_given(&self) -> bool {
        self.count().is_some()
    }

    pub(super) fn count(&self) -> Option<usize> {
        self.replicas.or(self.listen.as_ref().map(|_| self.join.len()))
    }

    /// Returns the number of nodes that this command starts.
    pub(super) fn count_here(&self) -> Option<usize> {
        self.replicas.or(self.listen.as_ref().and(Some(1)))
    }

    #[cfg_attr(not(feature = "replicated"), allow(dead_code, reason = "only nodes join"))]
    pub(super) fn join_timeout_seconds(&self) -> u64 {
        self.join_timeout.unwrap_or(JOIN_TIMEOUT_SECONDS)
    }

    /// Refuses flags of real machines with `--replicas`, or without `--listen`. Clap's rules are
    /// not used, because its errors suggest command lines that combine both kinds of flags.
    fn check_combination(&self) -> Result<()> {
        let flags = [
            ("--listen", self.listen.is_some()),
            ("--join", !self.join.is_empty()),
            ("--secret-file", self.secret_file.is_some()),
            ("--join-timeout", self.join_timeout.is_some()),
        ];
        let given = flags.iter().filter(|(_, is_given)| *is_given).map(|(flag, _)| *flag);
        let given = given.collect::<Vec<_>>().join(" and ");

        let reason = if given.is_empty() {
            return Ok(());
        } else if self.replicas.is_some() {
            format!(
                "--replicas starts and connects all nodes on this machine; omit {given}, or omit \
                 --replicas and run one command with --listen and --join on each machine"
            )
        } else if self.listen.is_none() || self.join.is_empty() {
            format!("a node needs both --listen and --join; add what is missing, or omit {given}")
        } else {
            return Ok(());
        };
        Err(Error::Usage { reason })
    }

    /// Refuses a wrong list of nodes. `uses_results` is set if other flags need the results.
    pub(super) fn check(&self, uses_results: bool) -> Result<()> {
        self.check_combination()?;

        let Some(listen) = &self.listen else { return Ok(()) };
        let is_repeated = |node| self.join.iter().filter(|other| *other == node).count() > 1;

        let reason = if !(NODES_MIN..=NODES_MAX).contains(&self.join.len()) {
            format!("--join must list {NODES_MIN} to {NODES_MAX} nodes, including this one")
        } else if self.join.iter().any(is_repeated) {
            "--join lists a node twice; give each node an address of its own".into()
        } else if !self.join.contains(listen) {
            format!("--join does not list {listen}; give --listen one of its addresses")
        } else if uses_results && self.join[0] != *listen {
            format!("only {} gets the results; pass --report and --baseline there", self.join[0])
        } else {
            return Ok(());
        };
        Err(Error::Usage { reason })
    }
}
