//! Durable writes through the blocking write queues.

use std::sync::Mutex;

use strandline_disk::{WriteQueue, write_all, write_now};

use super::*;

/// Submits writes, and records the IDs of those that have ended. None may fail.
struct Tracker {
    queue: Box<dyn WriteQueue>,
    ended: Mutex<Vec<u64>>,
}

impl Tracker {
    fn new(disk: &RealDisk) -> Tracker {
        Tracker { queue: disk.write_queue().unwrap(), ended: Mutex::default() }
    }

    fn submit(&self, write: DurableWrite) {
        let id = write.id;
        if let Submitted::Done(result) = self.queue.submit(write) {
            result.unwrap();
            self.ended.lock().unwrap().push(id);
        }
    }

    /// Waits for completions, and returns whether there were any.
    fn complete(&self) -> bool {
        let completions = self.queue.complete().into_iter();
        let ids: Vec<_> = completions.map(|one| one.result.map(|()| one.id).unwrap()).collect();
        self.ended.lock().unwrap().extend(&ids);
        !ids.is_empty()
    }

    /// Waits for the remaining writes. Each ID below `count` must have ended exactly once.
    fn finish(self, count: u64) {
        while self.complete() {}
        let mut ended = self.ended.into_inner().unwrap();
        ended.sort_unstable();
        assert_eq!(ended, Vec::from_iter(0..count));
    }
}

#[test]
fn durable_writes_are_read_back_and_overwritten() {
    on_every_sync_method(|disk, dir| {
        let queue = disk.write_queue().unwrap();
        let file = log_file(disk, dir);
        let first = DurableWrite { offset: 4096, ..piece(&file, 7, 3 * 4096) };
        write_now(&*queue, first.clone()).unwrap();
        assert_eq!(read(&*file, 4096, 3 * 4096), first.bytes[..]);

        let second = DurableWrite { offset: 8192, ..piece(&file, 8, 4096) };
        write_now(&*queue, second.clone()).unwrap();
        assert_eq!(file.len().unwrap(), 16384);
        let expected =
            [&[0; 4096], &first.bytes[..4096], &second.bytes, &first.bytes[8192..]].concat();

        for mode in [OpenMode::Read, OpenMode::Write, OpenMode::Log] {
            let file = disk.open(&dir.join("log"), mode).unwrap();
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
    on_every_sync_method(|disk, dir| {
        let file = log_file(disk, dir);
        file.allocate(320 * 4096).unwrap();
        let tracker = Tracker::new(disk);
        in_threads(8, |thread| {
            for round in 0..40 {
                tracker.submit(piece(&file, round * 8 + thread as u64, 4096));
                if round % 3 == 2 {
                    tracker.complete();
                }
            }
        });

        tracker.finish(320);
        assert_pieces(&*file, 320, 4096);
    });
}

/// The waiting thread can only finish if it does not block the submitting thread.
#[test]
fn a_waiting_thread_does_not_block_submission() {
    on_every_sync_method(|disk, dir| {
        let file = log_file(disk, dir);
        let tracker = Tracker::new(disk);
        std::thread::scope(|scope| {
            scope.spawn(|| {
                while tracker.ended.lock().unwrap().len() < 200 {
                    tracker.complete();
                    std::thread::yield_now();
                }
            });
            for id in 0..200 {
                tracker.submit(DurableWrite { id, ..piece(&file, id % 4, 4096) });
            }
        });
        tracker.finish(200);
    });
}

/// The queue keeps the buffer and file of each write alive, and finishes all writes when it is
/// dropped. The blocks are reserved first, because a dropped queue cannot report a full disk.
#[test]
fn dropping_a_queue_waits_for_writes_in_flight() {
    on_every_sync_method(|disk, dir| {
        for _ in 0..extent(2, 10) {
            let tracker = Tracker::new(disk);
            let file = log_file(disk, dir);
            file.allocate(16 * 65536).unwrap();
            for id in 0..16 {
                tracker.submit(piece(&file, id, 65536));
            }
            drop((file, tracker));

            assert_pieces(&*disk.open(&dir.join("log"), OpenMode::Log).unwrap(), 16, 65536);
            disk.remove(&dir.join("log")).unwrap();
        }
    });
}

/// The kernel cancels the io_uring requests of a thread that exits, so they must be resubmitted.
#[test]
fn a_write_outlives_the_thread_that_submitted_it() {
    on_every_sync_method(|disk, dir| {
        let tracker = Tracker::new(disk);
        let file = log_file(disk, dir);
        for id in 0..12 {
            // Writes to unallocated blocks go to a kernel worker that belongs to the submitting
            // thread.
            in_threads(1, |_| tracker.submit(piece(&file, id, 32768)));
        }
        tracker.finish(12);
        assert_pieces(&*file, 12, 32768);
    });
}

#[test]
fn unaligned_writes_are_rejected() {
    use SyncMethod::{BufferedFdatasync, PortableFsync};
    on_every_sync_method(|disk, dir| {
        let file = log_file(disk, dir);
        let queue = disk.write_queue().unwrap();
        let assert_rejected = |result: Result<()>| {
            let Err(Error::Io { path, source, .. }) = result else { panic!("{result:?}") };
            assert_eq!((path, source.kind()), (dir.join("log"), std::io::ErrorKind::InvalidInput));
        };
        for (offset, len) in [(1, 4096), (0, 100), (4095, 4097)] {
            assert_rejected(write_now(&*queue, DurableWrite { offset, ..piece(&file, 1, len) }));
            if !matches!(disk.profile().sync_method, BufferedFdatasync | PortableFsync) {
                assert_rejected(file.write_at(&pattern(1, len), offset));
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
        let refused = write_now(&*disk.write_queue().unwrap(), piece(&file, 0, 4096));
        assert!(matches!(refused, Err(Error::InvalidOption { .. })));
    });
}

#[test]
fn a_write_error_names_the_operation_path_and_offset() {
    on_every_sync_method(|disk, dir| {
        // The offset is aligned, but larger than any file can be.
        let write =
            DurableWrite { offset: u64::MAX - 8191, ..piece(&log_file(disk, dir), 1, 4096) };
        let error = write_now(&*disk.write_queue().unwrap(), write).unwrap_err();
        let Error::Io { operation: "write", path, offset, .. } = error else { panic!("{error}") };
        assert_eq!((path, offset), (dir.join("log"), u64::MAX - 8191));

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
            let write = |(id, file)| DurableWrite { offset: 0, ..piece(file, id, 4096) };
            let writes: Vec<_> = (100 * round..).zip(&files).map(write).collect();
            write_all(&*queue, writes.clone(), 1).unwrap();
            for write in writes {
                assert_eq!(read(&*write.file, 0, 4096), write.bytes[..], "write {}", write.id);
            }
        }
    });
}
