//! Helpers that perform durable writes and wait for them. A *durable write* is a write and its sync
//! in one operation.
//!
//! Several concurrent writes take hardly longer than one, because the device flushes its cache once
//! for all of them. A queue that works in the background receives all writes at once. With a queue
//! that blocks, a few threads submit them.
//!
//! Every write has finished when a call returns, even if one failed, so none can reach the disk
//! later. After an error, the caller must not assume that any of them is durable. Writes in one
//! call are not ordered.
//!
//! The caller must be the only user of the queue, as it is while a log is being opened, because
//! every completion is assumed to belong to it.

use super::parallel_map;
use super::{Completion, DurableWrite, Submitted, WriteQueue};
use crate::Result;

/// Performs one durable write and returns its result.
pub fn write_now(queue: &dyn WriteQueue, write: DurableWrite) -> Result<()> {
    match queue.submit(write) {
        Submitted::Done(result) => result,
        Submitted::Queued => loop {
            if let Some(completion) = queue.complete().into_iter().next() {
                return completion.result;
            }
        },
    }
}

/// Performs all writes, about `depth` at a time, and waits for them. Their IDs are overwritten.
///
/// # Errors
///
/// Returns the error of the first failed write, in the order of `writes`.
pub fn write_all(
    queue: &dyn WriteQueue,
    mut writes: Vec<DurableWrite>,
    depth: usize,
) -> Result<()> {
    for (id, write) in (0..).zip(&mut writes) {
        write.id = id;
    }
    let count = writes.len();
    let submitted = match queue.concurrency() {
        None => parallel_map(&writes, depth, |write| queue.submit(write.clone())),
        Some(_) => queue.submit_all(writes),
    };

    let mut ended = Vec::new();
    for (id, submitted) in (0..).zip(submitted) {
        if let Submitted::Done(result) = submitted {
            ended.push(Completion { id, result });
        }
    }
    // Wait for every write before reporting an error, so that none is in flight after the return.
    while ended.len() < count {
        ended.extend(queue.complete());
    }

    ended.sort_unstable_by_key(|completion| completion.id);
    for completion in ended {
        completion.result?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::path::Path;
    use std::sync::{Arc, Barrier};

    use super::*;
    use crate::simulated::{Fault, SimulatedDisk, Survival};
    use crate::{ALIGNMENT_MAX, Buffer, Disk, OpenMode};

    const BLOCK: u64 = 4096;

    fn filled(byte: u8) -> Arc<Buffer> {
        Arc::new(Buffer::from(&[byte; ALIGNMENT_MAX][..]))
    }

    /// Creates a file of `count` blocks on a disk that loses all unsynced data, and one write for
    /// each block.
    fn case(count: u64, seed: u64) -> (Arc<SimulatedDisk>, Vec<DurableWrite>) {
        let disk = SimulatedDisk::new(seed);
        let file = disk.open(Path::new("/file"), OpenMode::CreateLog).unwrap();
        file.allocate(count * BLOCK).unwrap();
        file.sync().unwrap();
        disk.sync_dir(Path::new("/")).unwrap();
        disk.set_survival(Survival::NOTHING);
        let write = |at| {
            let bytes = filled(u8::try_from(at + 1).unwrap());
            DurableWrite { id: 7, file: file.clone(), offset: at * BLOCK, bytes }
        };
        (disk, (0..count).map(write).collect())
    }

    fn is_written(disk: &SimulatedDisk, at: u64) -> bool {
        let content = disk.durable_content(Path::new("/file")).unwrap();
        let from = usize::try_from(at * BLOCK).unwrap();
        content[from..from + ALIGNMENT_MAX] == **filled(u8::try_from(at + 1).unwrap())
    }

    #[test]
    fn all_writes_are_durable_in_any_completion_order() {
        for seed in 0..20 {
            for stepped in [false, true] {
                let (disk, writes) = case(40, seed);
                disk.set_stepped(stepped);
                let queue = disk.write_queue().unwrap();
                write_all(&*queue, writes, 8).unwrap();
                assert!((0..40).all(|at| is_written(&disk, at)), "seed {seed}");
                assert!(queue.poll().is_empty() && disk.in_flight().is_empty());
                write_all(&*queue, Vec::new(), 8).unwrap();
            }
        }
    }

    /// A caller that continues after an error must not have earlier writes complete behind its
    /// back.
    #[test]
    fn the_first_error_is_returned_and_nothing_is_left_in_flight() {
        for stepped in [false, true] {
            for failing in 1..=12 {
                let (disk, writes) = case(12, failing);
                disk.set_stepped(stepped);
                let before = disk.operations();

                // The last write always fails too, but the error must be that of the earlier one.
                disk.fail_at(before + failing, Fault::Eio);
                disk.fail_at(before + 12, Fault::Eio);
                let queue = disk.write_queue().unwrap();
                let error = write_all(&*queue, writes, 8).unwrap_err();
                let crate::Error::Io { offset, .. } = error else { panic!("{error}") };
                assert_eq!(offset, (failing - 1) * BLOCK);
                assert!(disk.in_flight().is_empty() && queue.poll().is_empty());
                let succeeded = (0..12).filter(|at| *at != failing - 1 && *at != 11);
                assert!(succeeded.into_iter().all(|at| is_written(&disk, at)), "{failing}");
            }
        }
    }

    #[test]
    fn a_crash_while_writes_are_in_flight_is_an_error() {
        for stepped in [false, true] {
            for fault in [Fault::PowerCut, Fault::Kill] {
                for at in 1..=12 {
                    let (disk, writes) = case(12, at);
                    disk.set_stepped(stepped);
                    disk.fail_at(disk.operations() + at, fault);
                    let queue = disk.write_queue().unwrap();
                    assert!(write_all(&*queue, writes, 8).is_err());
                    assert!(disk.is_down());
                }
            }
        }
    }

    /// A blocking queue that only makes progress when several threads submit concurrently.
    #[derive(Debug)]
    struct BarrierQueue {
        inner: Box<dyn WriteQueue>,
        barrier: Barrier,
    }

    impl WriteQueue for BarrierQueue {
        fn submit(&self, write: DurableWrite) -> Submitted {
            self.barrier.wait();
            self.inner.submit(write)
        }

        fn complete(&self) -> Vec<Completion> {
            self.inner.complete()
        }
    }

    #[test]
    fn a_blocking_queue_is_driven_by_several_threads() {
        for stepped in [false, true] {
            let (disk, writes) = case(12, 1);
            disk.set_stepped(stepped);
            let queue =
                BarrierQueue { inner: disk.write_queue().unwrap(), barrier: Barrier::new(4) };
            write_all(&queue, writes, 4).unwrap();
            assert!((0..12).all(|at| is_written(&disk, at)));
            assert!(disk.in_flight().is_empty());
        }
    }
}
