//! Event queues, and logs driven by an event loop, on every sync method.

use std::os::fd::{AsRawFd, BorrowedFd};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use rustix::event::{PollFd, PollFlags, Timespec, poll};
use strandline_disk::{Buffer, Disk, DurableWrite, OpenMode, RealDisk, Submitted};
use strandline_wal::{Lsn, Options, Wal};

use super::on_every_sync_method;

use crate::common::sweep::extent;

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

#[test]
fn completions_make_the_descriptor_readable() {
    on_every_sync_method(|disk, dir| {
        let queue = disk.event_queue().unwrap();
        let descriptor = queue.completion_fd().expect("an event queue has a descriptor");
        assert!(descriptor.as_raw_fd() >= 0);
        let file = disk.open(&dir.join("log"), OpenMode::CreateLog).unwrap();
        file.allocate(64 * 4096).unwrap();
        let depth = u64::try_from(disk.profile().depth_max).unwrap();
        for round in 0..20 {
            assert!(queue.poll().is_empty());
            assert!(!is_readable(descriptor, true), "not readable while nothing is in flight");
            let write = |id| {
                let mut bytes = Buffer::with_capacity(4096);
                bytes.extend(&[u8::try_from(round + 1).unwrap(); 4096]);
                DurableWrite { id, file: file.clone(), offset: id * 4096, bytes: bytes.into() }
            };
            for submitted in queue.submit_all((0..depth).map(write).collect()) {
                assert!(matches!(submitted, Submitted::Queued), "{submitted:?}");
            }
            let mut ended = Vec::new();
            while u64::try_from(ended.len()).unwrap() < depth {
                assert!(is_readable(descriptor, false), "the descriptor was not signalled");
                for one in queue.poll() {
                    one.result.unwrap();
                    ended.push(one.id);
                }
            }
            ended.sort_unstable();
            assert_eq!(ended, (0..depth).collect::<Vec<_>>());
        }
    });
}

/// An invalid write fails without affecting the others in its batch.
#[test]
fn an_invalid_write_does_not_affect_its_batch() {
    on_every_sync_method(|disk, dir| {
        let queue = disk.event_queue().unwrap();
        let file = disk.open(&dir.join("log"), OpenMode::CreateLog).unwrap();
        let write = |id, offset| {
            let mut bytes = Buffer::with_capacity(4096);
            bytes.resize(4096);
            DurableWrite { id, file: file.clone(), offset, bytes: bytes.into() }
        };
        let writes = vec![write(0, 0), write(1, 77), write(2, 4096)];
        let mut results = std::collections::BTreeMap::new();
        for (id, submitted) in (0..).zip(queue.submit_all(writes)) {
            if let Submitted::Done(result) = submitted {
                results.insert(id, result);
            }
        }
        while results.len() < 3 {
            results.extend(queue.complete().into_iter().map(|one| (one.id, one.result)));
        }
        assert!(results[&0].is_ok() && results[&2].is_ok(), "{results:?}");
        assert!(results[&1].is_err(), "{results:?}");
    });
}

/// One thread appends, pumps and watches the durability hook while other threads block in `wait`.
#[test]
fn an_event_loop_and_waiting_threads_share_a_log() {
    on_every_sync_method(|disk, dir| {
        let options = Options { segment_size: 256 << 10, events: true, ..Options::default() };
        let (wal, _) = Wal::open(Arc::new(disk.clone()), &dir.join("log"), options).unwrap();
        let durable = Arc::new(AtomicU64::new(0));
        let seen = durable.clone();
        wal.set_hook(Box::new(move |lsn| {
            seen.fetch_max(lsn.0, Ordering::AcqRel);
        }));
        std::thread::scope(|scope| {
            for _ in 0..3 {
                scope.spawn(|| {
                    for round in 0..50_u64 {
                        let lsn = wal.append(&round.to_le_bytes()).unwrap();
                        wal.wait(lsn).unwrap();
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
        let last = wal.last();
        wal.close().unwrap();
        let disk = RealDisk::open(dir, None).unwrap();
        let (wal, _) = Wal::open(Arc::new(disk), &dir.join("log"), Options::default()).unwrap();
        assert_eq!(wal.last(), last);
        assert_eq!(wal.first(), Lsn(1));
    });
}

/// Each new buffer here is likely to get the address of the previous one. A second buffer is
/// reused and grows.
#[test]
fn a_new_buffer_at_a_reused_address_is_written_correctly() {
    on_every_sync_method(|disk, dir| {
        let queue = disk.event_queue().unwrap();
        let file = disk.open(&dir.join("log"), OpenMode::CreateLog).unwrap();
        file.allocate(1 << 20).unwrap();
        let mut reused = Arc::new(Buffer::with_capacity(1 << 20));
        for round in 0..60_u8 {
            let len = (64 << 10) + usize::from(round / 10) * 4096;
            let mut fresh = Buffer::with_capacity(len);
            fresh.extend(&vec![round; len]);
            let again = Arc::get_mut(&mut reused).expect("nothing is in flight");
            again.clear();
            again.extend(&vec![round ^ 0xFF; len]);
            let bytes = [Arc::new(fresh), reused.clone()];
            let writes = bytes.into_iter().zip([0, 512 << 10]);
            let writes = writes.map(|(bytes, offset)| DurableWrite {
                id: offset,
                file: file.clone(),
                offset,
                bytes,
            });
            queue.submit_all(writes.collect());
            let mut ended = 0;
            while ended < 2 {
                for one in queue.complete() {
                    one.result.unwrap();
                    ended += 1;
                }
            }
            let mut found = vec![0; len];
            for (offset, byte) in [(0, round), (512 << 10, round ^ 0xFF)] {
                file.read_at(&mut found, offset).unwrap();
                assert!(found.iter().all(|one| *one == byte), "round {round} at {offset}");
            }
        }
    });
}

/// Regression test: if the event loop polled while a waiting thread was reaping completions, the
/// thread left without waking the loop. Records appended in between were not written.
#[test]
fn a_departing_waiter_wakes_the_event_loop() {
    on_every_sync_method(|disk, dir| {
        let options = Options { segment_size: 256 << 10, events: true, ..Options::default() };
        let (wal, _) = Wal::open(Arc::new(disk.clone()), &dir.join("log"), options).unwrap();
        let descriptor = wal.completion_fd().unwrap();
        for _ in 0..extent(50, 200) {
            let first = wal.append(b"first").unwrap();
            wal.pump().unwrap();
            let next = std::thread::scope(|scope| {
                let waits = scope.spawn(|| wal.wait(first).unwrap());
                let next = wal.append(b"next").unwrap();
                wal.pump().unwrap();
                waits.join().unwrap();
                next
            });
            while wal.durable() < next {
                assert!(is_readable(descriptor, false), "the descriptor was not signalled");
                wal.pump().unwrap();
            }
        }
    });
}

/// The loop must be woken even if no write is in flight, which happens when segments fill faster
/// than they are preallocated.
#[test]
fn the_event_loop_is_woken_when_a_segment_is_ready() {
    on_every_sync_method(|disk, dir| {
        let options = Options { segment_size: 256 << 10, events: true, ..Options::default() };
        let (wal, _) = Wal::open(Arc::new(disk.clone()), &dir.join("log"), options).unwrap();
        let descriptor = wal.completion_fd().unwrap();
        for _ in 0..extent(50, 200) {
            while wal.try_append_all(&[&[7; 100 << 10]]).unwrap().is_none() {
                assert!(is_readable(descriptor, false), "the descriptor was not signalled");
                wal.pump().unwrap();
            }
            wal.pump().unwrap();
        }
    });
}
