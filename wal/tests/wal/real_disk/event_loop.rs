//! Event queues, and logs driven by an event loop, on every sync method.
//!
//! An *event queue* performs durable writes in the background, and makes a descriptor readable when
//! one completes. The loop then calls `Wal::pump`, which collects the completions and submits the
//! pending records. A missed wake-up shows as a timeout in `run_loop_until`.

use std::sync::atomic::{AtomicU64, Ordering};

use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::fd::BorrowedFd;

use super::*;

/// Returns whether the descriptor is readable now or, without `at_once`, within 30 seconds.
fn is_readable(descriptor: BorrowedFd<'_>, at_once: bool) -> bool {
    let time = Timespec { tv_sec: if at_once { 0 } else { 30 }, tv_nsec: 0 };
    loop {
        let mut watched = [PollFd::new(&descriptor, PollFlags::IN)];
        match poll(&mut watched, Some(&time)) {
            Ok(count) => return count > 0,
            Err(rustix::io::Errno::INTR) => {}
            Err(error) => panic!("{error}"),
        }
    }
}

fn open_with_events(disk: &RealDisk, dir: &Path) -> Wal {
    let options = Options { segment_size: 256 << 10, events: true, ..Options::default() };
    Wal::open(Arc::new(disk.clone()), dir, options).unwrap().0
}

/// Sleeps on the descriptor and pumps the log, until `is_done` holds.
fn run_loop_until(wal: &Wal, mut is_done: impl FnMut() -> bool) {
    while !is_done() {
        assert!(is_readable(wal.completion_fd().unwrap(), false), "the loop was not woken");
        wal.pump().unwrap();
    }
}

#[test]
fn completions_make_the_descriptor_readable() {
    on_every_sync_method(|disk, dir| {
        let queue = disk.event_queue().unwrap();
        let descriptor = queue.completion_fd().expect("an event queue has a descriptor");
        descriptor.try_clone_to_owned().expect("the descriptor is open");
        let file = log_file(disk, dir);
        file.allocate(1 << 21).unwrap();
        let depth = disk.profile().depth_max as u64;

        // Small and large writes take different paths. New buffers reuse the addresses of old ones.
        for len in [4096, 4096, 64 << 10, 68 << 10].repeat(5) {
            assert!(queue.poll().is_empty());
            assert!(!is_readable(descriptor, true), "not readable while nothing is in flight");
            for submitted in queue.submit_all((0..depth).map(|id| piece(&file, id, len)).collect())
            {
                assert!(matches!(submitted, Submitted::Queued), "{submitted:?}");
            }

            let mut ended = Vec::new();
            while (ended.len() as u64) < depth {
                assert!(is_readable(descriptor, false), "the descriptor was not signalled");
                ended.extend(
                    queue.poll().into_iter().map(|one| one.result.map(|()| one.id).unwrap()),
                );
            }
            ended.sort_unstable();
            assert_eq!(ended, Vec::from_iter(0..depth));
            assert_pieces(&*file, depth, len);
        }
    });
}

/// An invalid write fails without affecting the others in its batch.
#[test]
fn an_invalid_write_does_not_affect_its_batch() {
    on_every_sync_method(|disk, dir| {
        let queue = disk.event_queue().unwrap();
        let file = log_file(disk, dir);
        let mut writes: Vec<_> = (0..3).map(|id| piece(&file, id, 4096)).collect();

        // This offset is not aligned.
        writes[1].offset = 77;

        let mut results = std::collections::BTreeMap::new();
        for (id, submitted) in (0..).zip(queue.submit_all(writes)) {
            if let Submitted::Done(result) = submitted {
                results.insert(id, result);
            }
        }
        while results.len() < 3 {
            results.extend(queue.complete().into_iter().map(|one| (one.id, one.result)));
        }
        assert!(results.values().map(Result::is_ok).eq([true, false, true]), "{results:?}");
    });
}

/// One thread appends, pumps and watches the durability hook while other threads block in `wait`.
#[test]
fn an_event_loop_and_waiting_threads_share_a_log() {
    on_every_sync_method(|disk, dir| {
        let wal = open_with_events(disk, dir);
        let durable = Arc::new(AtomicU64::new(0));
        let seen = durable.clone();
        wal.set_hook(Box::new(move |lsn| _ = seen.fetch_max(lsn.0, Ordering::AcqRel)));

        std::thread::scope(|scope| {
            for _ in 0..3 {
                scope.spawn(|| {
                    for round in 0..50_u64 {
                        let lsn = write(&wal, &round.to_le_bytes());
                        assert!(durable.load(Ordering::Acquire) >= lsn.0);
                    }
                });
            }

            let descriptor = wal.completion_fd().expect("it was opened for events");
            for round in 0..300_u64 {
                let Some(lsn) = wal.try_append_all(&[&[7; 900], &round.to_le_bytes()]).unwrap()
                else {
                    std::thread::yield_now();
                    continue;
                };
                wal.pump().unwrap();
                while round % 4 == 0 && durable.load(Ordering::Acquire) < lsn.0 {
                    // Completions that a waiting thread fetched do not signal the descriptor.
                    let time = Timespec { tv_sec: 0, tv_nsec: 1_000_000 };
                    let _ = poll(&mut [PollFd::new(&descriptor, PollFlags::IN)], Some(&time));
                    wal.pump().unwrap();
                }
            }
        });

        wal.close().unwrap();
        let (reopened, _) = Wal::open_dir(dir, Options::default()).unwrap();
        assert_eq!((reopened.first(), reopened.last()), (Lsn(1), wal.last()));
    });
}

/// Regression test: if the event loop polled while a waiting thread was reaping completions, the
/// thread left without waking the loop. Records appended in between were not written.
#[test]
fn a_departing_waiter_wakes_the_event_loop() {
    on_every_sync_method(|disk, dir| {
        let wal = open_with_events(disk, dir);
        for _ in 0..extent(50, 200) {
            let first = wal.append(b"first").unwrap();
            wal.pump().unwrap();
            std::thread::scope(|scope| {
                scope.spawn(|| wal.wait(first).unwrap());
                wal.append(b"next").unwrap();
                wal.pump().unwrap();
            });
            run_loop_until(&wal, || wal.durable() == wal.last());
        }
    });
}

/// The loop must be woken even if no write is in flight, which happens when segments fill faster
/// than they are preallocated.
#[test]
fn the_event_loop_is_woken_when_a_segment_is_ready() {
    on_every_sync_method(|disk, dir| {
        let wal = open_with_events(disk, dir);
        for _ in 0..extent(50, 200) {
            run_loop_until(&wal, || wal.try_append_all(&[&[7; 100 << 10]]).unwrap().is_some());
            wal.pump().unwrap();
        }
    });
}

#[test]
fn the_event_loop_is_woken_when_larger_segments_are_ready() {
    let dir = tempfile::tempdir().unwrap();
    let (wal, _) =
        Wal::open_dir(dir.path(), Options { events: true, ..Options::default() }).unwrap();
    run_loop_until(&wal, || wal.try_append_all(&[&vec![7; 500 << 10]]).unwrap().is_some());
    wal.close().unwrap();
}
