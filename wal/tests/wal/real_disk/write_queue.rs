//! Durable writes through the blocking write queues.

use std::collections::{BTreeSet, HashMap};
use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, Ordering};

use strandline_disk::{
    ALIGNMENT_MAX, Disk, DurableWrite, OpenMode, RealDisk, Submitted, SyncMethod, WriteQueue,
};
use strandline_wal::Error;

use super::{on_every_sync_method, pattern, read};

use crate::common::sweep::extent;

fn is_direct(disk: &RealDisk) -> bool {
    matches!(
        disk.profile().sync_method,
        SyncMethod::IoUring | SyncMethod::Pwritev2 | SyncMethod::DirectFdatasync
    )
}

fn durably(queue: &dyn WriteQueue, write: DurableWrite) -> Result<(), Error> {
    let id = write.id;
    match queue.submit(write) {
        Submitted::Done(result) => result,
        Submitted::Queued => {
            let mut ended = queue.complete();
            assert_eq!(ended.len(), 1);
            let ended = ended.pop().unwrap();
            assert_eq!(ended.id, id);
            ended.result
        }
    }
}

#[test]
fn durable_writes_are_read_back_and_overwritten() {
    on_every_sync_method(|disk, dir| {
        let path = dir.join("log");
        let queue = disk.write_queue().unwrap();
        let file = disk.open(&path, OpenMode::CreateLog).unwrap();
        let first = pattern(1, 3 * ALIGNMENT_MAX);
        let (bytes, offset) = (first.clone(), 4096);
        durably(&*queue, DurableWrite { id: 7, file: file.clone(), offset, bytes }).unwrap();
        assert_eq!(read(&*file, 4096, first.len()), first[..]);
        let second = pattern(2, ALIGNMENT_MAX);
        let (bytes, offset) = (second.clone(), 8192);
        durably(&*queue, DurableWrite { id: 7, file: file.clone(), offset, bytes }).unwrap();
        let expected = [&[0; 4096], &first[..4096], &second, &first[8192..]].concat();
        assert_eq!(file.len().unwrap(), 16384);
        drop(file);
        for mode in [OpenMode::Read, OpenMode::Write, OpenMode::Log] {
            let file = disk.open(&path, mode).unwrap();
            assert_eq!(read(&*file, 0, 20000), expected, "{mode:?}");
            // Unaligned reads that cross block boundaries.
            assert_eq!(read(&*file, 4001, 5003), expected[4001..9004], "{mode:?}");
            assert_eq!(read(&*file, 16383, 10), expected[16383..], "{mode:?}");
            assert_eq!(read(&*file, 16384, 10), [], "{mode:?}");
            assert_eq!(read(&*file, 1 << 40, 10), [], "{mode:?}");
            assert_eq!(read(&*file, 5, 0), [], "{mode:?}");
        }
        assert!(queue.complete().is_empty());
    });
}

/// Eight threads submit 40 writes each to separate offsets, and fetch each other's completions.
#[test]
fn many_writes_in_flight_from_many_threads() {
    const THREADS: u64 = 8;
    const WRITES: u64 = 40;
    on_every_sync_method(|disk, dir| {
        let file = disk.open(&dir.join("log"), OpenMode::CreateLog).unwrap();
        file.allocate(THREADS * WRITES * 4096).unwrap();
        let queue = disk.write_queue().unwrap();
        let ended = Mutex::new(BTreeSet::new());
        let note = |id, result: Result<(), Error>| {
            result.unwrap();
            assert!(ended.lock().unwrap().insert(id), "write {id} ended twice");
        };
        std::thread::scope(|scope| {
            for thread in 0..THREADS {
                let (queue, file, note) = (&queue, &file, &note);
                scope.spawn(move || {
                    for round in 0..WRITES {
                        let id = round * THREADS + thread;
                        let bytes = pattern(id, 4096);
                        let file = file.clone();
                        match queue.submit(DurableWrite { id, file, offset: id * 4096, bytes }) {
                            Submitted::Done(result) => note(id, result),
                            Submitted::Queued => {}
                        }
                        if round % 3 == 2 {
                            queue.complete().into_iter().for_each(|one| note(one.id, one.result));
                        }
                    }
                });
            }
        });
        loop {
            let rest = queue.complete();
            if rest.is_empty() {
                break;
            }
            rest.into_iter().for_each(|one| note(one.id, one.result));
        }
        assert_eq!(ended.into_inner().unwrap(), (0..THREADS * WRITES).collect());
        for id in 0..THREADS * WRITES {
            assert_eq!(read(&*file, id * 4096, 4096), pattern(id, 4096)[..], "{id}");
        }
    });
}

/// The waiting thread can only finish if it does not block the submitting thread.
#[test]
fn a_waiting_thread_does_not_block_submission() {
    on_every_sync_method(|disk, dir| {
        let file = disk.open(&dir.join("log"), OpenMode::CreateLog).unwrap();
        let queue = disk.write_queue().unwrap();
        let outstanding = AtomicU64::new(200);
        std::thread::scope(|scope| {
            scope.spawn(|| {
                while outstanding.load(Ordering::Acquire) > 0 {
                    for one in queue.complete() {
                        one.result.unwrap();
                        outstanding.fetch_sub(1, Ordering::Release);
                    }
                    std::thread::yield_now();
                }
            });
            for id in 0..200 {
                let (file, offset) = (file.clone(), id % 4 * 4096);
                let write = DurableWrite { id, file, offset, bytes: pattern(id, 4096) };
                if let Submitted::Done(result) = queue.submit(write) {
                    result.unwrap();
                    outstanding.fetch_sub(1, Ordering::Release);
                }
            }
        });
    });
}

/// The queue keeps the buffer and file of each write alive, and finishes all writes when it is
/// dropped. The blocks are reserved first, because a dropped queue cannot report a full disk.
#[test]
fn dropping_a_queue_waits_for_writes_in_flight() {
    on_every_sync_method(|disk, dir| {
        let path = dir.join("log");
        for round in 0..extent(2, 10) {
            let queue = disk.write_queue().unwrap();
            let file = disk.open(&path, OpenMode::CreateLog).unwrap();
            file.allocate(16 * 65536).unwrap();
            for id in 0..16 {
                let bytes = pattern(round * 16 + id, 65536);
                let write = DurableWrite { id, file: file.clone(), offset: id * 65536, bytes };
                if let Submitted::Done(result) = queue.submit(write) {
                    result.unwrap();
                }
            }
            drop(file);
            drop(queue);
            let file = disk.open(&path, OpenMode::Log).unwrap();
            for id in 0..16 {
                let expected = pattern(round * 16 + id, 65536);
                let found = read(&*file, id * 65536, 65536);
                let differs = found.iter().zip(&expected[..]).position(|(one, two)| one != two);
                let sync_method = disk.profile().sync_method;
                let place =
                    format!("{sync_method} in {}, round {round}, write {id}", dir.display());
                let zeros = found.iter().filter(|byte| **byte == 0).count();
                assert_eq!((found.len(), differs), (65536, None), "{place}, {zeros} zeros");
            }
            disk.remove(&path).unwrap();
        }
    });
}

/// The kernel cancels the io_uring requests of a thread that exits, so they must be resubmitted.
#[test]
fn a_write_outlives_the_thread_that_submitted_it() {
    on_every_sync_method(|disk, dir| {
        let queue = disk.write_queue().unwrap();
        let file = disk.open(&dir.join("log"), OpenMode::CreateLog).unwrap();
        let mut queued = HashMap::new();
        for id in 0..12 {
            let bytes = pattern(id, 32768);
            // Writes to unallocated blocks go to a kernel worker that belongs to the submitting
            // thread.
            let write =
                DurableWrite { id, file: file.clone(), offset: id * 32768, bytes: bytes.clone() };
            let submitted =
                std::thread::scope(|scope| scope.spawn(|| queue.submit(write)).join().unwrap());
            match submitted {
                Submitted::Done(result) => result.unwrap(),
                Submitted::Queued => assert!(queued.insert(id, bytes).is_none()),
            }
        }
        while !queued.is_empty() {
            for one in queue.complete() {
                one.result.unwrap();
                let bytes = queued.remove(&one.id).expect("a write that was queued");
                assert_eq!(read(&*file, one.id * 32768, 32768), bytes[..]);
            }
        }
    });
}

#[test]
fn unaligned_writes_are_rejected() {
    on_every_sync_method(|disk, dir| {
        let file = disk.open(&dir.join("log"), OpenMode::CreateLog).unwrap();
        let queue = disk.write_queue().unwrap();
        for (offset, len) in [(1, 4096), (0, 100), (4095, 4097)] {
            let bytes = pattern(1, len);
            let write = DurableWrite { id: 1, file: file.clone(), offset, bytes: bytes.clone() };
            let refused = durably(&*queue, write).unwrap_err();
            let is_ours = |error: &Error| {
                matches!(error, Error::Io { path, source, .. }
                    if *path == dir.join("log")
                        && source.kind() == std::io::ErrorKind::InvalidInput)
            };
            assert!(is_ours(&refused), "{refused}");
            if is_direct(disk) {
                let refused = file.write_at(&bytes, offset).unwrap_err();
                assert!(is_ours(&refused), "{refused}");
            }
        }
        assert!(file.is_empty().unwrap());
        // The disk handles unaligned memory itself.
        let bytes = pattern(1, 8193);
        file.write_at(&bytes[1..], 4096).unwrap();
        file.sync().unwrap();
        assert_eq!(read(&*file, 4096, 9000), bytes[1..]);
    });
}

#[test]
fn a_file_not_opened_for_durable_writes_is_refused() {
    on_every_sync_method(|disk, dir| {
        let file = disk.open(&dir.join("plain"), OpenMode::Create).unwrap();
        let queue = disk.write_queue().unwrap();
        let write = DurableWrite { id: 1, file, offset: 0, bytes: pattern(1, 4096) };
        assert!(matches!(durably(&*queue, write), Err(Error::InvalidOption { .. })));
    });
}

#[test]
fn a_write_error_names_the_operation_path_and_offset() {
    on_every_sync_method(|disk, dir| {
        let path = dir.join("log");
        let file = disk.open(&path, OpenMode::CreateLog).unwrap();
        let queue = disk.write_queue().unwrap();
        // The offset is aligned, but larger than any file can be.
        let offset = u64::MAX - 8191;
        let write = DurableWrite { id: 1, file, offset, bytes: pattern(1, 4096) };
        match durably(&*queue, write).unwrap_err() {
            Error::Io { operation: "write", path: of, offset: at, .. } => {
                assert_eq!((of, at), (path, offset));
            }
            other => panic!("{other}"),
        }
        assert!(disk.open(&dir.join("none"), OpenMode::Log).unwrap_err().is_not_found());
        let twice = disk.open(&dir.join("log"), OpenMode::CreateLog).unwrap_err();
        assert!(twice.to_string().contains("create"), "{twice}");
    });
}

#[test]
fn the_writes_of_a_batch_go_to_their_own_files() {
    on_every_sync_method(|disk, dir| {
        let queue = disk.write_queue().unwrap();
        let open = |id| disk.open(&dir.join(format!("{id}")), OpenMode::CreateLog).unwrap();
        let files: Vec<_> = (0..disk.profile().depth_max).map(open).collect();
        for round in 0..3 {
            let bytes = |id| pattern(100 * round + id, 4096);
            let writes = (0..).zip(files.clone());
            let writes =
                writes.map(|(id, file)| DurableWrite { id, file, offset: 0, bytes: bytes(id) });
            let mut queued = 0;
            for submitted in queue.submit_all(writes.collect()) {
                match submitted {
                    Submitted::Done(result) => result.unwrap(),
                    Submitted::Queued => queued += 1,
                }
            }
            while queued > 0 {
                for completion in queue.complete() {
                    completion.result.unwrap();
                    queued -= 1;
                }
            }
            for (id, file) in (0..).zip(&files) {
                assert_eq!(read(&**file, 0, 4096), bytes(id)[..], "file {id}");
            }
        }
    });
}
