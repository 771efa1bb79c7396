//! A disk that stores no data but checks the log's writes. It panics unless these rules hold:
//!
//! - Only one thread at a time waits for completions.
//! - A segment is activated only when no write is in flight, and receives groups only after its
//!   header is durable.
//! - A footer is written only when no other write is in flight.
//! - No byte of a segment is written twice before the segment is recycled.
//! - Acknowledged records are never invalidated.
//!
//! It tracks the records that recovery would find. A durable segment header invalidates all records
//! from its first LSN onwards.
//!
//! The loom models in `main.rs` run the real log on this disk. They report each acknowledgement
//! through `acknowledged` or `settled`, which panic if the record is not durable yet.

use std::any::Any;
use std::collections::BTreeMap;
use std::io::ErrorKind;
use std::ops::Range;
use std::path::Path;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use strandline_disk::{
    Buffer, Completion, Disk, DurableWrite, File, Lock, OpenMode, Profile, Submitted, SyncMethod,
    WriteQueue,
};
use strandline_wal::frame::{GROUP_HEADER_LEN, GroupHeader};
use strandline_wal::{Error, Lsn, Result, SegmentHeader, record};

/// How writes complete.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Order {
    /// Each write completes in the thread that submits it.
    Caller,
    /// Writes are queued and complete one at a time, oldest first.
    Oldest,
    /// Writes are queued and complete one at a time, newest first.
    Newest,
}

/// A disk and write queue that check the rules above. Clones share their state.
#[derive(Clone, Debug)]
pub struct ModelDisk {
    state: Arc<Mutex<State>>,
    order: Order,
    depth_max: usize,
}

#[derive(Debug, Default)]
struct State {
    /// The current use of each file.
    files: Vec<Use>,
    /// The final names of the files. The log lists them to choose an unused id for its next segment.
    names: Vec<String>,
    in_flight: Vec<DurableWrite>,
    /// The number of writes that have completed.
    writes: usize,
    /// The numbers of the writes that fail.
    fails: Range<usize>,
    /// Whether a thread is waiting for completions.
    is_reaped: bool,
    /// The records that recovery would find, by LSN.
    durable: BTreeMap<u64, Vec<u8>>,
    /// The highest acknowledged LSN.
    acknowledged: u64,
}

/// The last segment header of a file, and the ranges that have been written since.
#[derive(Debug, Default)]
struct Use {
    header: Option<SegmentHeader>,
    /// Whether the header is durable.
    has_begun: bool,
    written: Vec<Range<u64>>,
}

#[derive(Debug)]
struct ModelFile(usize);

#[derive(Debug)]
struct Unlocked;
impl Lock for Unlocked {}

impl ModelDisk {
    pub fn new(order: Order, depth_max: usize) -> Self {
        Self { state: Arc::default(), order, depth_max }
    }

    fn state(&self) -> MutexGuard<'_, State> {
        // This lock is never held across a loom scheduling point. Poisoning is ignored so that only
        // the first panic is reported.
        self.state.lock().unwrap_or_else(std::sync::PoisonError::into_inner)
    }

    /// Makes the writes with these numbers fail. The next write is number 1.
    pub fn fail(&self, fails: Range<usize>) {
        let mut state = self.state();
        state.writes = 0;
        state.fails = fails;
    }

    /// Records that everything up to `lsn` was acknowledged, and checks that `lsn` holds `payload`.
    pub fn acknowledged(&self, lsn: Lsn, payload: &[u8]) {
        self.settled(lsn);
        let state = self.state();
        let found = state.durable.get(&lsn.0).map(Vec::as_slice);
        assert!(found == Some(payload), "LSN {lsn} holds another record");
    }

    /// Records that everything up to `lsn` was acknowledged, and checks that it is durable.
    pub fn settled(&self, lsn: Lsn) {
        let mut state = self.state();
        let missing = (1..=lsn.0).find(|at| !state.durable.contains_key(at));
        assert!(missing.is_none(), "{lsn} was acknowledged and {missing:?} is not durable");
        state.acknowledged = state.acknowledged.max(lsn.0);
    }

    /// Checks a submitted write against the rules, and adds it to those in flight. A write at
    /// offset 0 is a segment header.
    fn start(&self, write: DurableWrite) {
        let mut state = self.state();
        let end = write.offset + u64::try_from(write.bytes.len()).expect("it is in memory");
        let range = write.offset..end;
        let is_alone = state.in_flight.is_empty();
        let file = &mut state.files[number(&write)];
        if is_footer(&write) {
            assert!(is_alone, "a footer is written while other writes are in flight");
        } else if write.offset == 0 {
            let header = SegmentHeader::decode(&write.bytes, Path::new("model"));
            let header = header.expect("the header is valid").expect("it is a header");
            assert!(is_alone, "a segment begins while writes are in flight");
            *file = Use { header: Some(header), has_begun: false, written: vec![range] };
        } else {
            assert!(file.has_begun, "a group is written before its segment header");
            let is_free = file
                .written
                .iter()
                .all(|other| other.end <= range.start || range.end <= other.start);
            assert!(is_free, "{range:?} is written twice");
            file.written.push(range);
        }
        state.in_flight.push(write);
    }

    /// Completes one write.
    fn finish(&self, id: u64) -> Completion {
        let mut state = self.state();
        let at = state.in_flight.iter().position(|write| write.id == id);
        let write = state.in_flight.remove(at.expect("it is in flight"));
        state.writes += 1;
        if state.fails.contains(&state.writes) {
            let source = std::io::Error::other("injected failure");
            let (path, offset) = (Path::new("model").to_path_buf(), write.offset);
            return Completion {
                id,
                result: Err(Error::Io { operation: "write", path, offset, source }),
            };
        }
        let number = number(&write);
        let header = state.files[number].header.expect("the segment was activated");
        if write.offset == 0 {
            state.files[number].has_begun = true;
            assert!(header.first.0 > state.acknowledged, "acknowledged records are invalidated");
            state.durable.retain(|lsn, _| *lsn < header.first.0);
        } else if !is_footer(&write) {
            state.durable.extend(records(&write.bytes, &header, write.offset));
        }
        Completion { id, result: Ok(()) }
    }

    /// Returns the ID of the write that completes next.
    fn next(&self) -> Option<u64> {
        let state = self.state();
        let next = match self.order {
            Order::Newest => state.in_flight.last(),
            _ => state.in_flight.first(),
        };
        next.map(|write| write.id)
    }
}

fn is_footer(write: &DurableWrite) -> bool {
    write.bytes.starts_with(b"SLSF")
}

fn number(write: &DurableWrite) -> usize {
    let file: &dyn Any = &*write.file;
    file.downcast_ref::<ModelFile>().expect("it is a file of this disk").0
}

fn records(bytes: &Buffer, header: &SegmentHeader, offset: u64) -> Vec<(u64, Vec<u8>)> {
    let group = GroupHeader::decode(bytes, header.log_id, header.sequence, offset);
    let group = group.expect("it is a group");
    let body_len = usize::try_from(group.body_len).expect("it is in memory");
    let mut body = &bytes[GROUP_HEADER_LEN..GROUP_HEADER_LEN + body_len];
    group.check_body(body).expect("its checksum is right");
    let mut found = Vec::new();
    for lsn in group.first.0..group.end().0 {
        let (record, taken) = record::decode(body).expect("it is a record");
        found.push((lsn, record.payload.to_vec()));
        body = &body[taken..];
    }
    found
}

impl WriteQueue for ModelDisk {
    fn submit(&self, write: DurableWrite) -> Submitted {
        let id = write.id;
        self.start(write);
        match self.order {
            Order::Caller => {
                loom::thread::yield_now(); // Other threads run while the disk works.
                Submitted::Done(self.finish(id).result)
            }
            _ => Submitted::Queued,
        }
    }

    fn complete(&self) -> Vec<Completion> {
        let is_reaped = std::mem::replace(&mut self.state().is_reaped, true);
        assert!(!is_reaped, "two threads wait for completions");
        loom::thread::yield_now(); // Other threads run while the disk works.
        let ended = self.poll();
        self.state().is_reaped = false;
        ended
    }

    fn poll(&self) -> Vec<Completion> {
        self.next().map(|id| self.finish(id)).into_iter().collect()
    }
}

impl File for ModelFile {
    fn read_at(&self, _: &mut [u8], _: u64) -> Result<usize> {
        Ok(0)
    }

    fn write_at(&self, _: &[u8], _: u64) -> Result<()> {
        Ok(())
    }

    fn sync(&self) -> Result<()> {
        Ok(())
    }

    fn len(&self) -> Result<u64> {
        Ok(0)
    }

    fn allocate(&self, _: u64) -> Result<()> {
        Ok(())
    }
}

impl Disk for ModelDisk {
    fn create_dir_all(&self, _: &Path) -> Result<()> {
        Ok(())
    }

    fn list(&self, _: &Path) -> Result<Vec<String>> {
        Ok(self.state().names.clone())
    }

    /// The disk starts empty, so there is never a file to read.
    fn open(&self, path: &Path, mode: OpenMode) -> Result<Arc<dyn File>> {
        if mode == OpenMode::Read {
            let source = ErrorKind::NotFound.into();
            let path = path.to_path_buf();
            return Err(Error::Io { operation: "open", path, offset: 0, source });
        }
        let mut state = self.state();
        state.files.push(Use::default());
        Ok(Arc::new(ModelFile(state.files.len() - 1)))
    }

    fn exists(&self, _: &Path) -> Result<bool> {
        Ok(false)
    }

    fn rename(&self, _: &Path, to: &Path) -> Result<()> {
        self.state().names.extend(to.file_name().map(|name| name.display().to_string()));
        Ok(())
    }

    fn remove(&self, _: &Path) -> Result<()> {
        Ok(())
    }

    fn link(&self, _: &Path, _: &Path) -> Result<()> {
        Ok(())
    }

    fn sync_dir(&self, _: &Path) -> Result<()> {
        Ok(())
    }

    fn lock(&self, _: &Path) -> Result<Box<dyn Lock>> {
        Ok(Box::new(Unlocked))
    }

    fn write_queue(&self) -> Result<Box<dyn WriteQueue>> {
        Ok(Box::new(self.clone()))
    }

    fn profile(&self) -> Profile {
        Profile { sync_method: SyncMethod::Simulated, alignment: 4096, depth_max: self.depth_max }
    }

    fn now(&self) -> Duration {
        Duration::ZERO
    }
}
