//! The data types of a program, and their description in words for the report of a failure.
//!
//! Every step is valid in every state: for example, a write creates its keyspace if necessary. Any
//! steps can therefore be removed from a program, which is what shrinking does.

use std::fmt::{self, Display, Formatter};
use std::ops::Bound;
use std::time::Duration;

use strandline::Durability;
use strandline_disk::simulated::{Fault, Random, Survival};

use crate::target::Aim;

/// The keyspace that always exists.
pub(crate) const DEFAULT: &str = "default";
/// The keyspace whose keys can expire.
pub(crate) const EXPIRING: &str = "tides";
/// Two keyspaces of the same kind, which are renamed to each other.
pub(crate) const TWINS: [&str; 2] = ["moons", "planets"];
/// The time that [`Step::Idle`] lets pass. All other steps together take far less.
pub(crate) const IDLE_TIME: Duration = Duration::from_secs(3600);
/// The times to live. They end at once, at the next [`Step::Idle`], at the one after it, and never.
///
/// The store finds expired keys through index rows, which can come due before the key expires and
/// must then be rewritten. The third value is only a little more than `IDLE_TIME`, so that the
/// first idle step usually causes such a rewrite.
pub(crate) const TTLS: [Duration; 4] = [
    Duration::ZERO,
    Duration::from_secs(1800),
    Duration::from_secs(4200),
    Duration::from_secs(100 * 365 * 24 * 3600),
];

/// A configuration of the store, and the calls and faults to run against it. After the last step,
/// the power is cut and the store is checked once more.
#[derive(Clone, Debug)]
pub struct Program {
    pub(crate) setup: Setup,
    /// A fault that is planned before the store is created.
    pub(crate) first_fault: Option<Planned>,
    pub(crate) steps: Vec<Step>,
    pub(crate) aim: Aim,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Setup {
    /// Decides which sectors survive a fault, and the order in which writes complete.
    pub disk_seed: u64,
    pub ignores_fsync: bool,
    pub has_windows_rules: bool,
    /// Whether the disk completes concurrent writes in a random order.
    pub reorders: bool,
    /// Whether segments, tables and levels are so small that a few writes fill them.
    pub has_tiny_files: bool,
    /// Without a block cache, every read sees what has happened to a table since the last one.
    pub has_cache: bool,
    /// Whether batches and transactions are committed by their async methods.
    pub commits_async: bool,
    /// Whether the named keyspaces are typed.
    pub has_types: bool,
    pub has_hard_links: bool,
    /// Whether the WAL's larger segments are only reserved. Tiny files never grow to that size.
    pub reserves_zeros: bool,
    /// The limit on compaction in bytes per second, or 0 for none.
    pub compaction_rate: u64,
    pub memtable_size: usize,
    /// The number of commits that the store keeps for the change feed.
    pub retained_commits: u64,
    /// The level of writes that do not choose one.
    pub durability: Durability,
}

impl Setup {
    /// Returns the length of the prefixes in filters. Unless it is 0, the keyspaces also differ in
    /// their compression and cache priority.
    pub(crate) fn prefix_len(&self) -> usize {
        (self.disk_seed % 3) as usize
    }

    /// Returns whether the store's background jobs also run between the steps. A slow compaction
    /// takes so much time itself that keys could then expire.
    pub(crate) fn pauses(&self) -> bool {
        self.disk_seed % 7 < 2 && !(1..1 << 20).contains(&self.compaction_rate)
    }

    /// Returns whether the store keeps scheduled backups.
    pub(crate) fn has_backups(&self) -> bool {
        self.pauses() && self.disk_seed.is_multiple_of(7) && !self.erases()
    }

    /// Returns whether the program plants recognisable values, and erases them.
    pub(crate) fn erases(&self) -> bool {
        self.disk_seed % 5 == 2
    }
}

#[derive(Clone, Debug)]
pub(crate) enum Step {
    /// One call of a keyspace's own method.
    Write {
        write: Write,
        is_async: bool,
    },
    Batch {
        writes: Vec<Write>,
        durability: Durability,
    },
    /// Reads a key, lets `rival` commit, writes, scans its own writes and commits.
    Transaction {
        read: Place,
        rival: Option<Write>,
        writes: Vec<Write>,
        /// The index in `writes` at which a savepoint is set. The writes from there on are rolled
        /// back before the commit.
        savepoint: Option<usize>,
        /// Whether it runs in `Db::transact`, which retries after a conflict.
        is_retried: bool,
    },
    CompareAndSwap {
        place: Place,
        /// Whether the expected value is the current one, so that the swap must succeed.
        is_match: bool,
        new: Option<Filler>,
    },
    DropKeyspace(&'static str),
    /// Renames the first keyspace of `TWINS` to the second, or swaps them if both exist.
    Rename,
    /// Reads the store and all open snapshots in every way.
    Read {
        place: Place,
        range: Range,
    },
    Snapshot,
    /// Opens a read-only store beside the writer, or lets it catch up.
    Reader,
    /// Ingests these writes, of which the range deletions go first. It may be cancelled at the end.
    Ingest {
        writes: Vec<Write>,
        is_cancelled: bool,
    },
    /// Replaces the second keyspace of `TWINS` by a copy of the first.
    Copy,
    /// Commits large writes at level `Memory`, plans the fault and then syncs, so that several WAL
    /// writes are in flight when the fault happens.
    Burst(Planned),
    /// Follows the change feed from this many commits ago.
    Changes(u64),
    Sync,
    Compact {
        keyspace: &'static str,
        range: Range,
    },
    Checkpoint,
    /// Erases the deleted values, and searches all files for them.
    Erase {
        /// The number of values that have been planted so far.
        planted: u64,
    },
    Reopen,
    /// Lets an hour pass on the disk's clock, and deletes the keys that have expired.
    Idle,
    /// Lets the background jobs run for this long, while the backup target works or fails.
    Pause {
        duration: Duration,
        is_target_failing: bool,
    },
    /// Makes all writes of the disk fail for a while. The store must report that, and resume.
    Outage,
    /// Crashes now. Each fault interrupts one attempt to recover.
    Crash {
        crash: Fault,
        survival: Survival,
        in_recovery: Vec<Planned>,
    },
    /// Schedules a fault, which hits a later step.
    Plan(Planned),
    /// Makes `count` consecutive syncs fail, starting this many operations from now.
    FailSyncs {
        after: u64,
        count: u64,
    },
    /// Keeps files from growing, or allows it again.
    SetFull(bool),
    /// Fills a small volume, deletes the data and expects writes to resume. With `has_rival`,
    /// another program takes the remaining free space before the deletion.
    FillVolume {
        has_rival: bool,
    },
    Corrupt(Corruption),
}

/// A fault at the I/O operation that is `after` operations ahead.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Planned {
    pub after: u64,
    pub fault: Fault,
}

/// Damage to stored bytes. The numbers choose among the files and bytes that exist at that time.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Corruption {
    pub kind: CorruptionKind,
    pub file: usize,
    pub byte: usize,
    /// Whether the store is closed before the damage, and reopened after it.
    pub is_closed: bool,
}

#[derive(Clone, Copy, Debug)]
pub(crate) enum CorruptionKind {
    FlippedBit,
    BadSector,
    MisdirectedWrite,
}

/// A key together with its keyspace.
#[derive(Clone, Debug)]
pub(crate) struct Place {
    pub keyspace: &'static str,
    pub key: Vec<u8>,
}

pub(crate) type Range = (Bound<Vec<u8>>, Bound<Vec<u8>>);

#[derive(Clone, Debug)]
pub(crate) struct Write {
    pub keyspace: &'static str,
    pub edit: Edit,
}

#[derive(Clone, Debug)]
pub(crate) enum Edit {
    Put(Vec<u8>, Filler),
    PutWithTtl(Vec<u8>, Filler, Duration),
    Delete(Vec<u8>),
    DeleteRange(Range),
    DeletePrefix(Vec<u8>),
}

/// Describes a value. Different seeds give different values, so that a stale one is noticed.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Filler {
    pub len: usize,
    pub seed: u64,
}

impl Filler {
    /// Returns the value, which is compressible for even seeds.
    pub(crate) fn bytes(self) -> Vec<u8> {
        let mut noise = vec![0; if self.seed.is_multiple_of(2) { 16 } else { self.len }];
        Random::new(self.seed).fill(&mut noise);
        let mut bytes = noise.repeat(self.len.div_ceil(noise.len().max(1)));
        bytes.truncate(self.len);
        bytes
    }
}

impl Program {
    /// Makes the disk report every sync as done without doing it. No store survives that.
    #[must_use]
    pub fn ignoring_fsync(mut self, ignores_fsync: bool) -> Self {
        self.setup.ignores_fsync = ignores_fsync;
        self
    }

    /// Runs the same steps on a disk with the rules of Linux.
    #[must_use]
    pub fn without_windows_rules(mut self) -> Self {
        self.setup.has_windows_rules = false;
        self
    }

    /// Adds aimed crashes. They do not change what the steps do.
    #[must_use]
    pub fn aiming(self, aim: Aim) -> Self {
        Program { aim, ..self }
    }

    /// Replaces the program's crashes, I/O errors and corruption by one `fault`, which follows this
    /// many I/O operations. A test can thus try each fault at each operation.
    #[must_use]
    pub fn with_only_fault(mut self, after: u64, fault: Fault) -> Self {
        use Step::{Burst, Corrupt, Crash, FailSyncs, FillVolume, Outage, Plan};
        self.steps.retain(|step| {
            !matches!(
                step,
                Burst(_)
                    | Corrupt(_)
                    | Crash { .. }
                    | FailSyncs { .. }
                    | FillVolume { .. }
                    | Outage
                    | Plan(_)
            )
        });
        Program { first_fault: Some(Planned { after, fault }), ..self }
    }

    /// Describes the program, one line for each step.
    pub fn lines(&self) -> Vec<String> {
        let steps = self.steps.iter().map(Step::to_string);
        let last = "cut the power, reopen the store and compare it with the model".to_owned();
        let first = self.first_fault.iter().map(Planned::to_string);
        let aimed = match &self.aim {
            Aim::Only(Some(target)) => Some(format!("on a copy of the disk {target}")),
            _ => None,
        };
        first.chain([self.setup.to_string()]).chain(steps).chain([last]).chain(aimed).collect()
    }
}

impl Display for Program {
    fn fmt(&self, out: &mut Formatter<'_>) -> fmt::Result {
        for (number, line) in (1..).zip(self.lines()) {
            writeln!(out, "{number:>4}. {line}")?;
        }
        Ok(())
    }
}

impl Display for Setup {
    fn fmt(&self, out: &mut Formatter<'_>) -> fmt::Result {
        let Setup { durability, memtable_size, .. } = self;
        write!(
            out,
            "open a store at level {durability:?} with a memtable of {memtable_size} bytes"
        )?;
        let paced = format!("compaction at {} bytes per second", self.compaction_rate);
        let traits = [
            (self.has_tiny_files, "tiny files"),
            (!self.has_cache, "no block cache"),
            (self.commits_async, "async commits"),
            (self.has_backups(), "scheduled backups"),
            (self.has_types, "typed keyspaces"),
            (self.prefix_len() == 1, "keyspace options with prefixes of 1 byte"),
            (self.prefix_len() == 2, "keyspace options with prefixes of 2 bytes"),
            (self.retained_commits > 0, "retained commits"),
            (self.compaction_rate > 0, &*paced),
            (!self.has_hard_links, "no hard links"),
            (self.reserves_zeros && !self.has_tiny_files, "reserved segments"),
            (self.reorders, "reordered writes"),
            (self.has_windows_rules, "the rules of Windows"),
            (self.ignores_fsync, "on a disk that ignores fsync"),
        ];
        for (_, text) in traits.iter().filter(|(is_on, _)| *is_on) {
            write!(out, ", {text}")?;
        }
        Ok(())
    }
}

impl Display for Step {
    fn fmt(&self, out: &mut Formatter<'_>) -> fmt::Result {
        match self {
            Step::Write { write, is_async: false } => write!(out, "{write}"),
            Step::Write { write, is_async: true } => write!(out, "{write}, async"),
            Step::Batch { writes, durability } => {
                write!(out, "commit a batch at level {durability:?}: {}", list(writes))
            }
            Step::Transaction { read, rival, writes, savepoint, is_retried } => {
                let call = if *is_retried { "transact" } else { "commit a transaction" };
                write!(out, "{call}: get {read}; {}", list(writes))?;
                if let Some(kept) = savepoint {
                    write!(out, "; roll back to a savepoint after {kept} writes")?;
                }
                if let Some(rival) = &rival {
                    write!(out, " (meanwhile, {rival})")?;
                }
                Ok(())
            }
            Step::CompareAndSwap { place, is_match, new } => {
                let expected = if *is_match { "its" } else { "another" };
                let new = new.map_or("nothing".into(), |new| format!("{} bytes", new.len));
                write!(out, "compare {place} with {expected} value and swap in {new}")
            }
            Step::DropKeyspace(name) => write!(out, "drop the keyspace {name}"),
            Step::Rename => write!(out, "rename or swap the keyspaces {}", TWINS.join(" and ")),
            Step::Read { place, range } => write!(out, "get {place} and scan {}", bounds(range)),
            Step::Snapshot => write!(out, "take a snapshot"),
            Step::Reader => write!(out, "read from a read-only store"),
            Step::Ingest { writes, is_cancelled } => {
                let writes: Vec<_> = writes.iter().map(Write::to_string).collect();
                let end = if *is_cancelled { ", and cancel that" } else { "" };
                write!(out, "ingest [{}]{end}", writes.join(", "))
            }
            Step::Copy => write!(out, "copy the keyspace {}", TWINS.join(" to ")),
            Step::Burst(planned) => write!(out, "sync a burst of large writes; {planned}"),
            Step::Changes(count) => write!(out, "read the last {count} commits from the feed"),
            Step::Sync => write!(out, "sync"),
            Step::Compact { keyspace, range } => {
                write!(out, "compact {} in {keyspace}", bounds(range))
            }
            Step::Checkpoint => write!(out, "write a checkpoint"),
            Step::Erase { .. } => write!(out, "erase the deleted values, and search for them"),
            Step::Reopen => write!(out, "close and reopen the store"),
            Step::Idle => write!(out, "wait for an hour and delete the expired keys"),
            Step::Pause { duration, is_target_failing } => {
                let target =
                    if *is_target_failing { ", while the backup target fails" } else { "" };
                write!(out, "let the background jobs run for {duration:?}{target}")
            }
            Step::Outage => write!(out, "fail all writes for 10 s, and let the store resume"),
            Step::Crash { crash, survival, in_recovery } => {
                match crash {
                    Fault::PowerCut => {
                        let percent = survival.sectors / 10;
                        write!(out, "cut the power; {percent}% of the unsynced sectors survive")?;
                    }
                    _ => write!(out, "kill the process")?,
                }
                for planned in in_recovery {
                    write!(out, "; in recovery, {planned}")?;
                }
                Ok(())
            }
            Step::Plan(planned) => write!(out, "{planned}"),
            Step::FailSyncs { after, count } => {
                write!(out, "after {after} I/O operations, fail {count} syncs")
            }
            Step::SetFull(true) => write!(out, "the disk becomes full"),
            Step::SetFull(false) => write!(out, "the disk has room again"),
            Step::FillVolume { has_rival } => {
                let rival = if *has_rival { " together with another program" } else { "" };
                write!(out, "fill the volume{rival}, delete the data and write again")
            }
            Step::Corrupt(Corruption { kind, is_closed, .. }) => {
                let damage = match kind {
                    CorruptionKind::FlippedBit => "flip a bit",
                    CorruptionKind::BadSector => "make a sector unreadable",
                    CorruptionKind::MisdirectedWrite => "copy a block to the wrong place",
                };
                let store = if *is_closed { "closed" } else { "open" };
                write!(out, "{damage} in a file of the {store} store")
            }
        }
    }
}

impl Display for Planned {
    fn fmt(&self, out: &mut Formatter<'_>) -> fmt::Result {
        let fault = match self.fault {
            Fault::PowerCut => "cut the power",
            Fault::Kill => "kill the process",
            Fault::Eio => "fail with EIO",
            Fault::Enospc => "fail with ENOSPC",
            Fault::ShortWrite => "cut a write short",
        };
        write!(out, "after {} I/O operations, {fault}", self.after)
    }
}

impl Display for Place {
    fn fmt(&self, out: &mut Formatter<'_>) -> fmt::Result {
        write!(out, "{} in {}", quoted(&self.key), self.keyspace)
    }
}

impl Display for Write {
    fn fmt(&self, out: &mut Formatter<'_>) -> fmt::Result {
        match &self.edit {
            Edit::Put(key, value) => write!(out, "put {} = {} bytes", quoted(key), value.len),
            Edit::PutWithTtl(key, value, ttl) => {
                write!(out, "put {} = {} bytes for {ttl:?}", quoted(key), value.len)
            }
            Edit::Delete(key) => write!(out, "delete {}", quoted(key)),
            Edit::DeleteRange(range) => write!(out, "delete {}", bounds(range)),
            Edit::DeletePrefix(prefix) => write!(out, "delete the prefix {}", quoted(prefix)),
        }?;
        if self.keyspace == DEFAULT { Ok(()) } else { write!(out, " in {}", self.keyspace) }
    }
}

pub(crate) fn quoted(key: &[u8]) -> String {
    format!("\"{}\"", key.escape_ascii())
}

fn list(writes: &[Write]) -> String {
    writes.iter().map(Write::to_string).collect::<Vec<_>>().join("; ")
}

/// Formats a range as an interval.
pub(crate) fn bounds((start, end): &Range) -> String {
    let start = match start {
        Bound::Included(key) => format!("[{}", quoted(key)),
        Bound::Excluded(key) => format!("({}", quoted(key)),
        Bound::Unbounded => "[start".into(),
    };
    match end {
        Bound::Included(key) => format!("{start}, {}]", quoted(key)),
        Bound::Excluded(key) => format!("{start}, {})", quoted(key)),
        Bound::Unbounded => format!("{start}, end]"),
    }
}
