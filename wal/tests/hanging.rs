//! A write that hangs while threads wait, on a real file system: the log goes on in its spare directory, and
//! everybody is told. And a repair that hangs: what must not pass it waits.
#![allow(clippy::unwrap_used)]

use std::os::unix::fs::FileExt;
use std::path::Path;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Condvar, Mutex};
use std::time::{Duration, Instant};

use strandline_wal::disk::{
    Completion, Disk, DurableWrite, File, Lock, Map, OpenMode, Profile, RealDisk, Submitted,
    SyncMethod, WriteQueue, WriterThreads,
};
use strandline_wal::record::{Kind, Record};
use strandline_wal::{Lsn, Moved, Options, Result, SpareDirectory, Wal};

const PATIENCE: Duration = Duration::from_secs(120);

/// Lets writes pass up to a number, and the others when it is opened.
#[derive(Debug, Default)]
struct Gate {
    passed: AtomicUsize,
    closes_at: AtomicUsize,
    is_open: Mutex<bool>,
    opened: Condvar,
}

impl Gate {
    fn pass(&self) {
        if self.passed.fetch_add(1, Ordering::Relaxed) < self.closes_at.load(Ordering::Relaxed) {
            return;
        }
        let open = self.is_open.lock().unwrap();
        drop(self.opened.wait_while(open, |is_open| !*is_open).unwrap());
    }

    fn open(&self) {
        *self.is_open.lock().unwrap() = true;
        self.opened.notify_all();
    }
}

/// A disk whose durable writes pass a gate, or the making of its segments does.
#[derive(Debug)]
struct GatedDisk {
    disk: RealDisk,
    gate: Arc<Gate>,
    is_before_files: bool,
}

#[derive(Debug)]
struct GatedQueue(Box<dyn WriteQueue>, Arc<Gate>);

impl WriteQueue for GatedQueue {
    fn submit(&self, write: DurableWrite) -> Submitted {
        self.1.pass();
        self.0.submit(write)
    }

    fn complete(&self) -> Vec<Completion> {
        self.0.complete()
    }
}

impl Disk for GatedDisk {
    fn create_dir_all(&self, dir: &Path) -> Result<()> {
        self.disk.create_dir_all(dir)
    }
    fn list(&self, dir: &Path) -> Result<Vec<String>> {
        self.disk.list(dir)
    }
    fn open(&self, path: &Path, mode: OpenMode) -> Result<Arc<dyn File>> {
        let is_segment = mode == OpenMode::CreateLog || path.to_string_lossy().contains("segment");
        if self.is_before_files && is_segment {
            self.gate.pass();
        }
        self.disk.open(path, mode)
    }
    fn exists(&self, path: &Path) -> Result<bool> {
        self.disk.exists(path)
    }
    fn rename(&self, from: &Path, to: &Path) -> Result<()> {
        self.disk.rename(from, to)
    }
    fn remove(&self, path: &Path) -> Result<()> {
        self.disk.remove(path)
    }
    fn link(&self, from: &Path, to: &Path) -> Result<()> {
        self.disk.link(from, to)
    }
    fn sync_dir(&self, dir: &Path) -> Result<()> {
        self.disk.sync_dir(dir)
    }
    fn map_front(&self, path: &Path, len: u64) -> Result<Map> {
        self.disk.map_front(path, len)
    }
    fn lock(&self, path: &Path) -> Result<Box<dyn Lock>> {
        self.disk.lock(path)
    }
    fn write_queue(&self) -> Result<Box<dyn WriteQueue>> {
        Ok(Box::new(GatedQueue(self.disk.write_queue()?, self.gate.clone())))
    }
    fn event_queue(&self) -> Result<Box<dyn WriteQueue>> {
        Ok(Box::new(WriterThreads::new(self.write_queue()?, 4, Path::new("gated"))?))
    }
    fn profile(&self) -> Profile {
        self.disk.profile()
    }
}

/// Many append and wait while write number `k` hangs; all are told that all is durable. Returns whether it did hang: a
/// real disk may be so slow that the log has moved before.
fn hang(k: usize) -> bool {
    let (own, spare) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
    let sync_method = Some(SyncMethod::BufferedFdatasync);
    let gate = Arc::new(Gate::default());
    gate.closes_at.store(usize::MAX, Ordering::Relaxed);
    let disk = RealDisk::open(own.path(), sync_method).unwrap();
    let disk: Arc<dyn Disk> =
        Arc::new(GatedDisk { disk, gate: gate.clone(), is_before_files: false });
    let spare_disk = Arc::new(RealDisk::open(spare.path(), sync_method).unwrap());
    let directory = SpareDirectory { disk: spare_disk, dir: spare.path().join("log") };
    let dir = own.path().join("log");
    let options = Options {
        segment_size: 256 << 10,
        spares: 1,
        spare: Some(directory),
        stall_millis: 50,
        ..Options::default()
    };
    let (wal, _) = Wal::open(disk.clone(), &dir, options.clone()).unwrap();
    // What is prepared there is prepared in the background.
    let began = Instant::now();
    while wal.stats().spares_elsewhere < 2 {
        assert!(began.elapsed() < PATIENCE, "nothing is prepared");
        std::thread::sleep(Duration::from_millis(5));
    }
    gate.closes_at.store(gate.passed.load(Ordering::Relaxed) + k, Ordering::Relaxed);
    let (sender, receiver) = std::sync::mpsc::channel();
    for thread in 0..4_u8 {
        let (wal, sender) = (wal.clone(), sender.clone());
        std::thread::spawn(move || {
            let mut last = Lsn(0);
            for number in 0..40_u8 {
                last = wal.append(&vec![thread * 40 + number; 3000]).unwrap();
                wal.wait(last).unwrap();
            }
            sender.send(last).unwrap();
        });
    }
    for _ in 0..4 {
        receiver.recv_timeout(PATIENCE).unwrap_or_else(|_| panic!("{k}: somebody waits for ever"));
    }
    let stats = wal.stats();
    assert_eq!((wal.durable(), stats.moved), (Lsn(160), Some(Moved::Stalled)), "{k}");
    if stats.writes_given_up == 0 {
        return false;
    }
    // Closing does not wait for it either; the directory stays locked by this process.
    wal.close().unwrap();
    assert!(matches!(
        Wal::open(disk.clone(), &dir, options.clone()),
        Err(strandline_wal::Error::Locked { .. })
    ));
    // Nor does the last handle. Then it lands.
    drop(wal);
    gate.open();
    std::thread::sleep(Duration::from_millis(20));
    let again = own.path().join("again");
    std::fs::rename(&dir, &again).unwrap();
    std::fs::remove_file(again.join("LOCK")).unwrap();
    let (wal, recovery) = Wal::open(disk, &again, options).unwrap();
    assert_eq!((recovery.last, recovery.closed), (Lsn(160), true), "{k}");
    let mut reader = wal.reader(Lsn(1));
    let mut seen = std::collections::BTreeSet::new();
    while let Some(records) = reader.next_records().unwrap() {
        for record in records.iter() {
            let (lsn, record) = record.unwrap();
            assert!(record.payload.iter().all(|byte| *byte == record.payload[0]), "{lsn}");
            seen.insert(record.payload[0]);
        }
    }
    assert_eq!(seen.len(), 160, "{k}: each once");
    wal.close().unwrap();
    true
}

#[test]
fn a_write_that_hangs_holds_up_nobody() {
    for k in [0, 1, 7, 30] {
        assert!((0..20).any(|_| hang(k)), "{k}: nothing ever hung");
    }
}

/// The spare disk hangs while a segment is made there. Whoever needed one in the log's own directory made one there, too, and
/// waited for ever; so did closing. Found by reading.
#[test]
fn a_spare_disk_that_hangs_holds_up_nobody() {
    let (own, spare) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
    let sync_method = Some(SyncMethod::BufferedFdatasync);
    let gate = Arc::new(Gate::default());
    let disk = RealDisk::open(spare.path(), sync_method).unwrap();
    let spare_disk = Arc::new(GatedDisk { disk, gate: gate.clone(), is_before_files: true });
    let options = Options {
        segment_size: 64 << 10,
        spares: 1,
        spare: Some(SpareDirectory { disk: spare_disk, dir: spare.path().join("log") }),
        stall_millis: 100,
        ..Options::default()
    };
    let disk = Arc::new(RealDisk::open(own.path(), sync_method).unwrap());
    let (wal, _) = Wal::open(disk, &own.path().join("log"), options).unwrap();
    let (sender, receiver) = std::sync::mpsc::channel();
    let writer = wal.clone();
    std::thread::spawn(move || {
        for number in 0..200_u8 {
            let lsn = writer.append(&[number; 3000]).unwrap();
            writer.wait(lsn).unwrap();
        }
        sender.send(writer.close()).unwrap();
    });
    receiver.recv_timeout(PATIENCE).expect("it waits for ever").unwrap();
    assert!(gate.passed.load(Ordering::Relaxed) > 0, "nothing was made there");
    gate.open();
}

/// The log's own disk hangs while a segment is made there: nothing was in flight that could be seen to hang, so the log never went on in
/// the spare directory, and whoever needed the segment waited for ever; so did closing. Found by reading.
#[test]
fn a_segment_that_is_never_made_holds_up_nobody() {
    let (own, spare) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
    let sync_method = Some(SyncMethod::BufferedFdatasync);
    for after in [0, 2, 5] {
        let gate = Arc::new(Gate::default());
        gate.closes_at.store(usize::MAX, Ordering::Relaxed);
        let disk = RealDisk::open(own.path(), sync_method).unwrap();
        let disk = Arc::new(GatedDisk { disk, gate: gate.clone(), is_before_files: true });
        let spare_disk = Arc::new(RealDisk::open(spare.path(), sync_method).unwrap());
        let options = Options {
            segment_size: 64 << 10,
            spares: 1,
            spare: Some(SpareDirectory {
                disk: spare_disk,
                dir: spare.path().join(after.to_string()),
            }),
            stall_millis: 50,
            ..Options::default()
        };
        let (wal, _) = Wal::open(disk, &own.path().join(after.to_string()), options).unwrap();
        gate.closes_at.store(gate.passed.load(Ordering::Relaxed) + after, Ordering::Relaxed);
        let (sender, receiver) = std::sync::mpsc::channel();
        for _ in 0..2 {
            let (wal, sender) = (wal.clone(), sender.clone());
            std::thread::spawn(move || {
                for number in 0..200_u8 {
                    let lsn = wal.append(&[number; 3000]).unwrap();
                    wal.wait(lsn).unwrap();
                }
                sender.send(()).unwrap();
            });
        }
        for _ in 0..2 {
            receiver.recv_timeout(PATIENCE).expect("it waits for ever");
        }
        assert_eq!(wal.stats().moved, Some(Moved::Stalled), "{after}");
        let closing = wal.clone();
        std::thread::spawn(move || closing.close().map(|()| sender.send(()).unwrap()));
        receiver.recv_timeout(PATIENCE).expect("closing waits for ever");
        gate.open();
    }
}

/// Nobody waits for the marker of an idle tail, nor for a recovery point. Beside a spare directory all writes are announced,
/// which was taken for an event loop that looks: the log left a sound disk, and futures were never told.
#[test]
fn a_log_at_rest_stays_on_its_own_disk() {
    let (own, spare) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
    let disk = Arc::new(RealDisk::open(own.path(), None).unwrap());
    let spare_disk = Arc::new(RealDisk::open(spare.path(), None).unwrap());
    let options = Options {
        segment_size: 4 << 20,
        spare: Some(SpareDirectory { disk: spare_disk, dir: spare.path().join("log") }),
        stall_millis: 1000,
        ..Options::default()
    };
    let (wal, _) = Wal::open(disk, &own.path().join("log"), options).unwrap();
    assert!(wal.completion_fd().is_none(), "no event loop drives it");
    let (sender, receiver) = std::sync::mpsc::channel();
    let ticket = wal.submit(&[b"the last for a while"]).unwrap();
    ticket.then(move |outcome| sender.send(outcome.is_ok()).unwrap()).unwrap();
    assert!(receiver.recv_timeout(PATIENCE).unwrap());
    std::thread::sleep(Duration::from_millis(1500));
    assert_eq!(wal.stats().moved, None);
    wal.close().unwrap();
}

/// A repair writes its segment anew with the records that it had when it began: none may be dropped meanwhile.
#[test]
fn a_truncation_waits_for_a_repair() {
    let dir = tempfile::tempdir().unwrap();
    let gate = Arc::new(Gate { closes_at: usize::MAX.into(), ..Gate::default() });
    let disk = RealDisk::open(dir.path(), Some(SyncMethod::BufferedFdatasync)).unwrap();
    let disk = Arc::new(GatedDisk { disk, gate: gate.clone(), is_before_files: true });
    let options = Options { segment_size: 64 << 10, background: false, ..Options::default() };
    let open = || Wal::open(disk.clone(), dir.path(), options.clone()).unwrap().0;
    let wal = open();
    for number in 1..=20 {
        wal.wait(wal.append(&[number; 3000]).unwrap()).unwrap();
    }
    // In the first record, behind the block of the segment's header.
    let first = dir.path().join("0000000000000001.segment");
    std::fs::File::options().write(true).open(first).unwrap().write_all_at(&[0], 5000).unwrap();

    let passed = gate.passed.load(Ordering::Relaxed);
    gate.closes_at.store(passed, Ordering::Relaxed);
    let repaired = [Record { kind: Kind::ENTRY, payload: &[1; 3000] }];
    let last_meanwhile = std::thread::scope(|scope| {
        let repair = scope.spawn(|| wal.repair(Lsn(1), &repaired));
        while gate.passed.load(Ordering::Relaxed) == passed && !repair.is_finished() {
            std::thread::sleep(Duration::from_millis(1));
        }
        scope.spawn(|| wal.truncate(Lsn(3)).unwrap());
        // Time to go wrong in; on a slow machine the test shows less, and passes all the same.
        std::thread::sleep(Duration::from_millis(100));
        let last = wal.last();
        gate.open();
        assert_eq!(repair.join().unwrap().unwrap().places, 1);
        last
    });
    assert_eq!(last_meanwhile, Lsn(20));
    wal.wait(wal.append(&[99; 3000]).unwrap()).unwrap();
    wal.close().unwrap();

    let wal = open();
    let (mut reader, mut found) = (wal.reader(Lsn(1)), Vec::new());
    while let Some(records) = reader.next_records().unwrap() {
        found.extend(records.iter().map(|record| record.unwrap().1.payload.to_vec()));
    }
    assert_eq!(found, [1, 2, 3, 99].map(|number| vec![number; 3000]));
}
