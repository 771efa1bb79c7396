//! The limit of the disk itself: durable overwrites of an existing file, without a store.
//!
//! This is what the WAL does to its preallocated segments, and with the same sync method. The
//! equivalent in fio is `--rw=write --overwrite=1 --direct=1 --sync=dsync`.
//!
//! `strandline bench` reports each load of the store as a share of that limit. The disk gets no
//! more writes at once than the WAL would give it. The comparisons with other stores also measure
//! the raw disk with [`RawFile`].

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Duration;

use serde::{Deserialize, Serialize};
use strandline_cli_common::error::Result;
use strandline_disk::{
    Buffer, Disk, DurableWrite, File, OpenMode, RealDisk, Submitted, SyncMethod, WriteQueue,
};

use crate::measure::{self, Interval, Kind, Plan, Run, Speed};
use crate::noise;
use crate::session::Session;

/// The length of the file, which is that of a full segment.
pub const FILE_LEN: u64 = 64 << 20;
/// The smallest and the largest write of the WAL.
const BLOCK_LEN: u64 = 4 << 10;
const GROUP_LEN: u64 = 1 << 20;
/// Enough large writes in flight to keep a disk busy.
const LARGE_WRITES: usize = 4;

/// Returns the time of one measurement of the hardware, before a load that runs for `load_time`.
pub(crate) fn probe_time(load_time: Duration) -> Duration {
    Duration::from_secs(1).min(load_time / 8)
}

/// Returns the disk space of the files below `dir`, in bytes.
///
/// # Errors
///
/// If a directory cannot be read.
pub fn allocated_bytes(dir: &Path) -> std::io::Result<u64> {
    let mut total = 0;
    for entry in std::fs::read_dir(dir)? {
        let entry = entry?;
        total += match entry.metadata() {
            Ok(metadata) if metadata.is_dir() => allocated_bytes(&entry.path())?,
            // `stat` counts blocks of 512 bytes, whatever the file system's block size.
            #[cfg(unix)]
            Ok(metadata) => std::os::unix::fs::MetadataExt::blocks(&metadata) * 512,
            // A file on Windows has no holes, unless its program asks for them.
            #[cfg(windows)]
            Ok(metadata) => metadata.len(),
            // A compaction can delete a file between the listing and this call.
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => 0,
            Err(error) => return Err(error),
        };
    }
    Ok(total)
}

/// What the disk does without a store. The field names are those of the JSON.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(crate) struct DiskLimit {
    /// Durable writes of 4 KiB, one at a time.
    pub serial: Speed,
    /// The same with `depth` writes in flight, which is the most that the WAL has.
    pub concurrent: Speed,
    pub depth: usize,
    /// Durable writes of 1 MiB, and their bandwidth.
    pub large: Speed,
    pub bytes_per_s: f64,
    /// The latency of `serial` over time.
    pub timeline: Vec<Interval>,
}

impl DiskLimit {
    /// Returns the fraction of the disk's limit that a load uses:
    ///
    /// ```text
    /// min(1, max(syncs_per_s / highest sync rate, bytes_per_s / bandwidth))
    /// ```
    ///
    /// For example, 2,000 of 8,000 syncs/s and 50 of 500 MB/s give max(0.25, 0.1) = 0.25. A load
    /// that `is_serial` has only one sync in flight, so its highest sync rate is that of `serial`.
    ///
    /// The disk was measured at another moment than the load, so a load can seem to exceed it.
    pub(crate) fn share(&self, syncs_per_s: f64, bytes_per_s: f64, is_serial: bool) -> f64 {
        let concurrent = if is_serial { 0.0 } else { self.concurrent.ops_per_s };
        let of_syncs = syncs_per_s / self.serial.ops_per_s.max(concurrent);
        of_syncs.max(bytes_per_s / self.bytes_per_s).min(1.0)
    }
}

/// Measures the [`DiskLimit`] in rounds.
pub(crate) struct DiskTest {
    file: Arc<RawFile>,
    /// The rounds of `serial`, `concurrent` and `large`.
    rounds: [Vec<Run>; DiskTest::MEASUREMENTS],
}

impl DiskTest {
    /// The number of measurements in a round.
    pub(crate) const MEASUREMENTS: usize = 3;

    pub(crate) fn new(dir: &Path, sync_method: SyncMethod) -> Result<DiskTest> {
        let disk = RealDisk::open(dir, Some(sync_method))?;
        let file = RawFile::create_on(disk, &dir.join("blocks"), FILE_LEN)?;
        Ok(DiskTest { file, rounds: Default::default() })
    }

    /// Measures the disk before a load that will run for `load_time`.
    pub(crate) fn before_load(
        &mut self,
        session: &Session,
        load_time: Duration,
        rounds: u32,
    ) -> Result<DiskLimit> {
        for _ in 0..rounds {
            self.run(session, probe_time(load_time) / rounds)?;
        }
        Ok(self.limit())
    }

    fn depth(&self) -> usize {
        self.file.disk.profile().depth_max
    }

    /// Runs each measurement once, for `time`.
    pub(crate) fn run(&mut self, session: &Session, time: Duration) -> Result<()> {
        let depth = self.depth();
        let shapes = [(1, BLOCK_LEN), (depth, BLOCK_LEN), (depth.min(LARGE_WRITES), GROUP_LEN)];
        let plan = Plan::lasting(time);

        for ((threads, len), rounds) in shapes.into_iter().zip(&mut self.rounds) {
            session.announce("the disk alone".into());
            let bytes = buffer(len);

            // Each thread has its own part of the file, so that concurrent writes never overlap.
            let part = FILE_LEN / threads as u64;
            let worker = |thread: u64| {
                let writer = RawWriter { bytes: Arc::clone(&bytes), ..self.file.writer()? };
                let mut written = 0;
                Ok(move || {
                    writer.write_at(thread * part + written % part)?;
                    written += len;
                    Ok(Kind::Write)
                })
            };
            let workers = (0..threads as u64).map(worker).collect::<Result<_>>()?;
            rounds.push(measure::run(&plan, workers, || session.check())?);
        }
        Ok(())
    }

    pub(crate) fn limit(&self) -> DiskLimit {
        let [serial, concurrent, large] = self.rounds.each_ref().map(|all| Speed::of(all, None));
        DiskLimit {
            bytes_per_s: large.ops_per_s * GROUP_LEN as f64,
            serial,
            concurrent,
            depth: self.depth(),
            large,
            timeline: Run::timeline(&self.rounds[0]),
        }
    }
}

/// A file of a fixed length, whose blocks are overwritten in rotation.
///
/// It is filled like a segment of the WAL, because that affects the speed of a virtual
/// disk. On one, a write of 1 MiB took 2.05 ms in a file filled through the page cache, and 2.34 ms
/// in one filled directly. The length matters too: 0.45 ms within 4 MiB, and 0.54 ms within 64 MiB.
#[derive(Debug)]
pub struct RawFile {
    disk: RealDisk,
    file: Arc<dyn File>,
    len: u64,
    /// The offset at which the last append has ended.
    end: AtomicU64,
}

impl RawFile {
    /// Creates the file `name` with `len` bytes in `dir`. Each write to it is one system call with
    /// `O_DIRECT` and `RWF_DSYNC`. A file system without those gets the WAL's sync method.
    ///
    /// # Errors
    ///
    /// If the file exists or cannot be written.
    ///
    /// # Panics
    ///
    /// If `len` is not a multiple of 1 MiB.
    pub fn create(dir: &Path, name: &str, len: u64) -> strandline_disk::Result<Arc<RawFile>> {
        let direct = RealDisk::open(dir, Some(SyncMethod::Pwritev2));
        RawFile::create_on(direct.or_else(|_| RealDisk::open(dir, None))?, &dir.join(name), len)
    }

    fn create_on(disk: RealDisk, path: &Path, len: u64) -> strandline_disk::Result<Arc<RawFile>> {
        assert!(len.is_multiple_of(GROUP_LEN), "the end of the file would not be filled");
        let file = disk.open(path, OpenMode::CreateLog)?;

        // The first write to a block also allocates it, which the WAL never has to wait for.
        file.allocate(len)?;
        let group = buffer(GROUP_LEN);
        for number in 0..len / GROUP_LEN {
            file.write_at(&group, number * GROUP_LEN)?;
        }
        file.sync()?;
        Ok(Arc::new(RawFile { disk, file, len, end: AtomicU64::new(0) }))
    }

    /// Returns the method that makes the writes durable.
    pub fn sync_method(&self) -> SyncMethod {
        self.disk.profile().sync_method
    }

    /// Returns a writer for one thread.
    ///
    /// # Errors
    ///
    /// If the system refuses another queue for writes.
    pub fn writer(self: &Arc<Self>) -> strandline_disk::Result<RawWriter> {
        let queue = self.disk.write_queue()?;
        Ok(RawWriter { target: Arc::clone(self), queue, bytes: buffer(BLOCK_LEN) })
    }
}

/// Makes one durable write at a time to a [`RawFile`].
#[derive(Debug)]
pub struct RawWriter {
    target: Arc<RawFile>,
    queue: Box<dyn WriteQueue>,
    /// The contents of the next write.
    bytes: Arc<Buffer>,
}

impl RawWriter {
    /// Pads `bytes` to blocks of 4 KiB, writes them after the last append of any writer, and waits
    /// until they are durable. If they do not fit there, they go to the start of the file.
    ///
    /// # Errors
    ///
    /// If the disk fails.
    ///
    /// # Panics
    ///
    /// If `bytes` is longer than the file.
    pub fn append(&mut self, bytes: &[u8]) -> strandline_disk::Result<()> {
        let buffer = Arc::get_mut(&mut self.bytes).expect("no write is in flight");
        buffer.clear();
        buffer.extend(bytes);
        buffer.pad_to(BLOCK_LEN as usize);

        // Reserve a range of the file. `try_update` returns the previous end, from which the
        // start of that range follows.
        let len = buffer.len() as u64;
        let start_after = |end: u64| if end + len > self.target.len { 0 } else { end };
        let (Ok(end) | Err(end)) =
            self.target.end.try_update(Relaxed, Relaxed, |end| Some(start_after(end) + len));
        self.write_at(start_after(end))
    }

    fn write_at(&self, offset: u64) -> strandline_disk::Result<()> {
        let RawFile { file, len, .. } = &*self.target;
        assert!(offset + self.bytes.len() as u64 <= *len, "the write would extend the file");

        let write =
            DurableWrite { id: offset, file: file.clone(), offset, bytes: self.bytes.clone() };
        match self.queue.submit(write) {
            Submitted::Done(result) => result,
            Submitted::Queued => self.queue.complete().pop().expect("one write is queued").result,
        }
    }
}

fn buffer(len: u64) -> Arc<Buffer> {
    let bytes = noise(len);
    let mut buffer = Buffer::with_capacity(bytes.len());
    buffer.extend(&bytes);
    Arc::new(buffer)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Regression: the disk got 16 writes at once, so a WAL with 8 always seemed to leave it idle.
    #[test]
    fn the_disk_gets_as_many_writes_at_once_as_the_wal_has() {
        let dir = tempfile::tempdir().unwrap();
        let disk = RealDisk::open(dir.path(), Some(SyncMethod::PortableFsync)).unwrap();
        let file = RawFile::create_on(disk, &dir.path().join("blocks"), GROUP_LEN).unwrap();
        assert_eq!(DiskTest { file, rounds: Default::default() }.depth(), 1);
    }

    /// Regression: a disk that had stalled while it was measured gave a share of 6101%.
    #[test]
    fn no_load_uses_more_than_the_whole_disk() {
        let serial = Speed { ops_per_s: 8000.0, ..Speed::default() };
        let disk = DiskLimit { serial, bytes_per_s: 500e6, ..DiskLimit::default() };
        assert_eq!(disk.share(2000.0, 50e6, false), 0.25);
        assert_eq!(disk.share(2000.0, 30e9, false), 1.0);
    }

    #[test]
    fn appends_take_whole_blocks_and_wrap_around() {
        let dir = tempfile::tempdir().unwrap();
        let probed = RealDisk::open(dir.path(), None).unwrap();
        let files = [
            ("direct", RawFile::create(dir.path(), "direct", GROUP_LEN)),
            ("probed", RawFile::create_on(probed, &dir.path().join("probed"), GROUP_LEN)),
        ];
        for (name, file) in files {
            let mut writer = file.unwrap().writer().unwrap();
            for bytes in [&vec![1; (GROUP_LEN - BLOCK_LEN) as usize][..], b"last", b"first"] {
                writer.append(bytes).unwrap();
            }

            let found = std::fs::read(dir.path().join(name)).unwrap();
            assert_eq!(found.len() as u64, GROUP_LEN);
            assert!(found.starts_with(b"first"));
            assert!(found[(GROUP_LEN - BLOCK_LEN) as usize..].starts_with(b"last"));
        }
    }
}
