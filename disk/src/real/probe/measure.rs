//! Tests whether a sync method works in a directory, and measures its speed. The parent module asks
//! for one write per method when a disk is opened, and for a full measurement for
//! `store-admin doctor`.
//!
//! All measurements use one small file, which is unlinked first so that a crash leaves nothing
//! behind. Its blocks are written and synced beforehand. The first write to a block also updates
//! metadata, and the log avoids that cost by preallocating its segments.

use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, Barrier};
use std::time::{Duration, Instant};

use crate::platform::{DirectAlignment, when_released};
use crate::real::file::{Access, RealFile};
use crate::real::sync_method::write_queue;
use crate::{
    ALIGNMENT_MAX, Buffer, DurableWrite, Error, File, OpenMode, Result, Submitted, SyncMethod,
    WriteQueue, io_error, write_now,
};

/// The most blocks in the file, enough that concurrent writes never share one.
const BLOCKS: usize = 16;

/// The size of a sector, which is the smallest alignment that a disk uses.
pub(crate) const SECTOR: usize = 512;

/// The start of the name that the file has until it is unlinked.
pub(crate) const SCRATCH_PREFIX: &str = ".strandline-probe-";

/// The number of file names to try before giving up.
const NAMES_MAX: u64 = 1000;

/// How much to measure.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Effort {
    /// The number of sequential durable writes.
    pub(crate) sequential: usize,
    /// The number of concurrent durable writes in each round.
    pub(crate) concurrent: usize,
    /// The number of rounds of concurrent writes. The best round is reported.
    pub(crate) rounds: usize,
    /// The time limit for each measurement. At least one write is always made.
    pub(crate) time_max: Duration,
}

/// The measured speed of 4 KiB durable writes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Timing {
    /// The number of sequential writes that were timed.
    pub writes: usize,
    /// Their median latency in microseconds.
    pub median_micros: u64,
    /// Their 99th percentile latency in microseconds, or the maximum of fewer than 100 writes.
    pub p99_micros: u64,
    /// Writes per second with [`TOGETHER`] in flight, for methods that allow concurrent writes.
    pub per_second: Option<u64>,
}

/// The number of writes in flight while throughput is measured.
pub const TOGETHER: usize = 4;

/// A result whose error explains why a sync method does not work.
type Tried<T> = std::result::Result<T, String>;

/// The file, opened with `O_DIRECT` for this alignment.
type DirectFile = (Arc<dyn File>, usize);

/// The unlinked scratch file, opened both buffered and direct.
pub(crate) struct ScratchFile {
    buffered: Arc<dyn File>,
    direct: Tried<DirectFile>,
}

impl ScratchFile {
    /// Creates the file in `dir`, large enough for `effort`. Use [`Error::is_full`] to recognize a
    /// full disk.
    pub(crate) fn create(dir: &Path, effort: Effort) -> Result<Self> {
        let (path, file) = create_unused(dir)?;
        let opened = open_direct(&path, &file);
        when_released(|| std::fs::remove_file(&path))
            .map_err(|error| io_error("remove", &path, 0, error))?;
        // The test of the alignment writes to the second block.
        let size = effort.sequential.max(effort.concurrent).clamp(2, BLOCKS) * ALIGNMENT_MAX;
        file.allocate(u64::try_from(size).expect("a small size"))?;
        file.write_at(&vec![0; size], 0)?;
        file.sync()?;
        let direct = opened.and_then(first_that_writes);
        Ok(Self { buffered: Arc::new(file), direct })
    }

    /// Returns the alignment of direct I/O, if that works.
    pub(crate) fn direct_alignment(&self) -> Option<usize> {
        self.direct.as_ref().ok().map(|(_, alignment)| *alignment)
    }

    /// Measures a sync method through its queue. `dir` is used in error messages.
    pub(crate) fn measure(&self, dir: &Path, method: SyncMethod, effort: Effort) -> Tried<Timing> {
        let queue = &*write_queue(method, dir).map_err(|error| error.to_string())?;
        let file = if method.is_direct() { &self.direct.as_ref()?.0 } else { &self.buffered };
        let mut micros =
            sequential_latencies(file, queue, effort).map_err(|error| error.to_string())?;
        micros.sort_unstable();
        let at = |share: usize| micros[(micros.len() * share / 100).min(micros.len() - 1)];

        let mut per_second = None;
        for _ in 0..effort.rounds {
            let measured = match method {
                SyncMethod::IoUring => ring_throughput(file, queue, effort),
                SyncMethod::Pwritev2 => thread_throughput(file, queue, effort),
                _ => break,
            };
            per_second = per_second.max(Some(measured.map_err(|error| error.to_string())?));
        }
        let writes = micros.len();
        Ok(Timing { writes, median_micros: at(50), p99_micros: at(99), per_second })
    }
}

/// Creates a file with an unused name.
fn create_unused(dir: &Path) -> Result<(PathBuf, RealFile)> {
    static NEXT: AtomicU64 = AtomicU64::new(0);
    let access = Access::of(SyncMethod::BufferedFdatasync, SECTOR);
    let process = std::process::id();
    let mut attempts = 0;
    loop {
        let number = NEXT.fetch_add(1, Ordering::Relaxed);
        let path = dir.join(format!("{SCRATCH_PREFIX}{process}-{number}"));
        match RealFile::open(&path, OpenMode::CreateLog, access) {
            Ok(file) => return Ok((path, file)),
            Err(Error::Io { source, .. })
                if source.kind() == std::io::ErrorKind::AlreadyExists && attempts < NAMES_MAX =>
            {
                attempts += 1;
            }
            Err(error) => return Err(error),
        }
    }
}

/// Opens the file with `O_DIRECT`, once for each candidate alignment.
fn open_direct(path: &Path, file: &RealFile) -> Tried<Vec<DirectFile>> {
    let alignments = match file.direct_alignment() {
        DirectAlignment::Bytes(bytes) => vec![bytes.max(SECTOR)],
        DirectAlignment::Unknown => vec![SECTOR, ALIGNMENT_MAX],
        DirectAlignment::Impossible => {
            return Err("the file system does not support direct I/O".into());
        }
    };
    let open = |alignment: usize| {
        if !alignment.is_power_of_two() || alignment > ALIGNMENT_MAX {
            return Err(format!("direct I/O here needs an alignment of {alignment} bytes"));
        }
        let access = Access::of(SyncMethod::DirectFdatasync, alignment);
        let file =
            RealFile::open(path, OpenMode::Log, access).map_err(|error| error.to_string())?;
        Ok((Arc::new(file.without_path_check()) as Arc<dyn File>, alignment))
    };
    alignments.into_iter().map(open).collect()
}

/// Returns the first candidate with which both a write and a read succeed.
fn first_that_writes(candidates: Vec<DirectFile>) -> Tried<DirectFile> {
    let mut reason = String::new();
    for (file, alignment) in candidates {
        // Use an address and an offset that have exactly this alignment and no more.
        let mut memory = Buffer::zeroed(2 * alignment);
        let offset = u64::try_from(alignment).expect("an alignment fits a u64");
        let tried = file
            .write_at(&memory[alignment..], offset)
            .and_then(|()| file.read_at(&mut memory.as_mut_slice()[alignment..], offset));
        match tried {
            Ok(_) => return Ok((file, alignment)),
            Err(error) => reason = error.to_string(),
        }
    }
    Err(reason)
}

/// Builds the one-block write with this ID.
fn block(file: &Arc<dyn File>, id: usize, bytes: &Arc<Buffer>) -> DurableWrite {
    let number = |count: usize| u64::try_from(count).expect("a small count");
    let offset = number(id % BLOCKS * ALIGNMENT_MAX);
    DurableWrite { id: number(id), file: file.clone(), offset, bytes: bytes.clone() }
}

/// Returns the latencies of one or more sequential writes, in microseconds.
fn sequential_latencies(
    file: &Arc<dyn File>,
    queue: &dyn WriteQueue,
    effort: Effort,
) -> Result<Vec<u64>> {
    let bytes = Arc::new(Buffer::zeroed(ALIGNMENT_MAX));
    let begun = Instant::now();
    let mut micros = Vec::new();
    for id in 0..effort.sequential.max(1) {
        let start = Instant::now();
        write_now(queue, block(file, id, &bytes))?;
        micros.push(u64::try_from(start.elapsed().as_micros()).unwrap_or(u64::MAX));
        if begun.elapsed() >= effort.time_max {
            break;
        }
    }
    Ok(micros)
}

/// Measures writes per second with several in flight in an io_uring.
fn ring_throughput(file: &Arc<dyn File>, queue: &dyn WriteQueue, effort: Effort) -> Result<u64> {
    let bytes = Arc::new(Buffer::zeroed(ALIGNMENT_MAX));
    let start = Instant::now();
    let mut submitted = 0;
    let mut ended = 0;
    loop {
        let stop = submitted >= effort.concurrent || start.elapsed() >= effort.time_max;
        if submitted - ended < TOGETHER && (!stop || submitted == 0) {
            if let Submitted::Done(result) = queue.submit(block(file, submitted, &bytes)) {
                result?;
                ended += 1;
            }
            submitted += 1;
            continue;
        }
        if ended == submitted {
            return Ok(per_second(ended, start.elapsed()));
        }
        for completion in queue.complete() {
            completion.result?;
            ended += 1;
        }
    }
}

/// Measures writes per second from several threads. The workers read the clock themselves, because
/// the calling thread may be scheduled late.
fn thread_throughput(file: &Arc<dyn File>, queue: &dyn WriteQueue, effort: Effort) -> Result<u64> {
    let bytes = Arc::new(Buffer::zeroed(ALIGNMENT_MAX));
    let next = AtomicUsize::new(0);
    let ready = Barrier::new(TOGETHER);
    let work = || -> Result<(Instant, Instant, usize)> {
        ready.wait();
        let start = Instant::now();
        let mut ended = 0;
        loop {
            let id = next.fetch_add(1, Ordering::Relaxed);
            if id >= effort.concurrent.max(1) || start.elapsed() >= effort.time_max {
                return Ok((start, Instant::now(), ended));
            }
            write_now(queue, block(file, id, &bytes))?;
            ended += 1;
        }
    };
    let shares = std::thread::scope(|scope| -> Result<Vec<_>> {
        let threads: Vec<_> = (0..TOGETHER).map(|_| scope.spawn(work)).collect();
        threads
            .into_iter()
            .map(|thread| thread.join().expect("a measurement does not panic"))
            .collect()
    })?;
    let begun = shares.iter().map(|share| share.0).min().expect("there are several threads");
    let ended = shares.iter().map(|share| share.1).max().expect("there are several threads");
    Ok(per_second(shares.iter().map(|share| share.2).sum(), ended - begun))
}

fn per_second(count: usize, elapsed: Duration) -> u64 {
    let micros = elapsed.as_micros().max(1);
    let count = u128::try_from(count).unwrap_or(u128::MAX);
    u64::try_from(count.saturating_mul(1_000_000) / micros).unwrap_or(u64::MAX)
}
