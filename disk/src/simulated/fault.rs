//! Injectable faults, the operations that they apply to, and operation counters.
//!
//! The simulated disk numbers its operations, and a test plans a `Fault` for one of those numbers.

use std::io;

use crate::random::{PER_MILLE, Random};

/// A fault that [`fail_at`](super::SimulatedDisk::fail_at) injects into an operation.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Fault {
    /// The power fails after the operation was issued but before it completes. The disk is down
    /// until [`restart`](super::SimulatedDisk::restart) is called.
    PowerCut,
    /// The process is killed during the operation, which takes effect completely, partly or not at
    /// all. The disk is down until [`restart`](super::SimulatedDisk::restart) is called.
    Kill,
    /// The operation fails with `EIO`. For a sync or a durable write, a random subset of the
    /// sectors reaches the disk. The others never do, even if a later sync succeeds.
    Eio,
    /// The operation fails with `ENOSPC`. A write stores a prefix of its bytes. A sync fails as it
    /// can with delayed allocation, and loses sectors like [`Fault::Eio`].
    Enospc,
    /// A write stores a prefix of its bytes and then fails.
    ShortWrite,
}

impl Fault {
    /// Every fault, for tests that inject each of them at every operation.
    pub const ALL: [Fault; 5] =
        [Fault::PowerCut, Fault::Kill, Fault::Eio, Fault::Enospc, Fault::ShortWrite];

    /// Returns whether this fault takes the disk down.
    pub fn is_crash(self) -> bool {
        matches!(self, Fault::PowerCut | Fault::Kill)
    }

    /// Returns the error that the caller sees.
    pub(super) fn error(self) -> io::Error {
        match self {
            Fault::PowerCut | Fault::Kill => down(),
            Fault::Eio => io::Error::from_raw_os_error(EIO),
            Fault::Enospc => no_space(),
            Fault::ShortWrite => io::Error::new(io::ErrorKind::WriteZero, "simulated short write"),
        }
    }
}

/// The error number for an I/O error.
const EIO: i32 = crate::platform::MEDIA_ERROR;
/// The error number for a full disk.
const ENOSPC: i32 = crate::platform::DISK_FULL;

/// The error for an unreadable sector.
pub(super) fn unreadable() -> io::Error {
    io::Error::from_raw_os_error(EIO)
}

/// The error for a full disk.
pub(super) fn no_space() -> io::Error {
    io::Error::from_raw_os_error(ENOSPC)
}

/// The error for an operation on a disk that is down.
pub(super) fn down() -> io::Error {
    io::Error::other("the simulated disk is down")
}

/// The error for a handle that was created before the last crash.
pub(super) fn stale_handle() -> io::Error {
    io::Error::other("this handle belongs to a process that ended in a simulated crash")
}

/// The probability, in thousandths, that an unsynced change survives a power cut. Each change is
/// decided independently.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Survival {
    /// The probability for each 512-byte sector of each unsynced write.
    pub sectors: u32,
    /// The probability for each unsynced change of a file's length.
    pub lengths: u32,
    /// The probability for each unsynced change to a directory.
    pub names: u32,
}

impl Survival {
    /// No unsynced change survives.
    pub const NOTHING: Survival = Survival::of(0);
    /// Every unsynced change survives.
    pub const EVERYTHING: Survival = Survival::of(PER_MILLE);

    /// Uses the same probability for all kinds of change.
    pub const fn of(per_mille: u32) -> Survival {
        Survival { sectors: per_mille, lengths: per_mille, names: per_mille }
    }

    /// Picks one of the probabilities 0, 0.1, 0.5, 0.9 and 1 at random. The extremes are included
    /// because some bugs only appear when all or none of the changes survive.
    pub fn draw(random: &mut Random) -> Survival {
        let chances = [0, 100, 500, 900, PER_MILLE];
        Survival::of(chances[random.index(chances.len())])
    }
}

/// Counts of the operations on a simulated disk since it was created.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Counters {
    /// Operations of all kinds.
    pub operations: u64,
    /// Reads.
    pub reads: u64,
    /// Bytes returned by reads.
    pub bytes_read: u64,
    /// Writes that are not durable by themselves.
    pub writes: u64,
    /// File syncs, including [write-backs](crate::File::write_back).
    pub syncs: u64,
    /// Directory syncs.
    pub directory_syncs: u64,
    /// Durable writes submitted.
    pub durable_writes: u64,
    /// Planned faults that were injected.
    pub faults: u64,
}

/// The kinds of operation that are numbered and can be made to fail.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) enum Operation {
    CreateDirectory,
    List,
    Open,
    Create,
    Exists,
    Rename,
    Remove,
    Link,
    SyncDirectory,
    Lock,
    Read,
    Write,
    Sync,
    Allocate,
    DurableWrite,
}

impl Operation {
    /// Returns the name used in error messages.
    pub(super) fn name(self) -> &'static str {
        match self {
            Operation::CreateDirectory => "create directory",
            Operation::List => "list",
            Operation::Open => "open",
            Operation::Create => "create",
            Operation::Exists => "stat",
            Operation::Rename => "rename",
            Operation::Remove => "remove",
            Operation::Link => "link",
            Operation::SyncDirectory => "sync directory",
            Operation::Lock => "lock",
            Operation::Read => "read",
            Operation::Write => "write",
            Operation::Sync => "sync",
            Operation::Allocate => "allocate",
            Operation::DurableWrite => "durable write",
        }
    }

    /// Returns whether this fault applies to this operation. For example, a read cannot run out of
    /// space.
    pub(super) fn can_fail_with(self, fault: Fault) -> bool {
        match fault {
            Fault::PowerCut | Fault::Kill | Fault::Eio => true,
            Fault::ShortWrite => matches!(self, Operation::Write | Operation::DurableWrite),
            Fault::Enospc => !matches!(
                self,
                Operation::List
                    | Operation::Open
                    | Operation::Exists
                    | Operation::Remove
                    | Operation::Read
            ),
        }
    }

    /// Counts one operation.
    pub(super) fn count(self, counters: &mut Counters) {
        counters.operations += 1;
        counters.reads += u64::from(self == Operation::Read);
        counters.writes += u64::from(self == Operation::Write);
        counters.syncs += u64::from(self == Operation::Sync);
        counters.directory_syncs += u64::from(self == Operation::SyncDirectory);
        counters.durable_writes += u64::from(self == Operation::DurableWrite);
    }
}
