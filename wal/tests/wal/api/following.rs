//! Iterating, following the tail, and waiting from async tasks.
//!
//! `fail_writes_from(0, n)` fails the next `n` durable writes or syncs.

use std::pin::pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, Wake, Waker};

use futures_lite::future::block_on;

use crate::common::*;

const DATA: Series = Series(|lsn| numbered(lsn, 3000));

#[derive(Default)]
struct Woken(AtomicBool);

impl Wake for Woken {
    fn wake(self: Arc<Self>) {
        self.0.store(true, Ordering::SeqCst);
    }
}

/// Checks that `future` is pending until `event` wakes it, and returns its output.
fn woken_by<T>(future: impl Future<Output = T>, event: impl FnOnce()) -> T {
    let woken = Arc::new(Woken::default());
    let waker = Waker::from(woken.clone());
    let mut future = pin!(future);
    // The latest waker counts.
    for waker in [Waker::noop(), &waker] {
        assert!(future.as_mut().poll(&mut Context::from_waker(waker)).is_pending());
    }

    event();
    assert!(woken.0.load(Ordering::SeqCst), "the task was not woken");
    match future.poll(&mut Context::from_waker(&waker)) {
        Poll::Ready(output) => output,
        Poll::Pending => panic!("the task was woken for nothing"),
    }
}

#[test]
fn an_iterator_yields_the_durable_records_and_ends_after_an_error() {
    let (_, wal) = create(1, small());
    wal.wait(DATA.append(&wal, 50).unwrap()).unwrap();
    wal.append(b"not durable").unwrap();
    let expected = (2..=50).map(|lsn| (Lsn(lsn), DATA.payload(lsn)));
    assert!(wal.iter(Lsn(2)).map(Result::unwrap).eq(expected));

    wal.trim(Lsn(50));
    let found: Vec<_> = wal.tail(Lsn(1)).take(2).collect();
    assert!(matches!(found[..], [Err(Error::OutOfRange { .. })]));
}

#[test]
fn a_tail_gets_all_that_async_writers_commit_and_ends_with_the_log() {
    within(TIMEOUT, || {
        let dir = tempfile::tempdir().unwrap();
        let (wal, _) = Wal::open_dir(&dir, Options::default()).unwrap();
        let tail = wal.tail(Lsn(1));
        let reader = std::thread::spawn(|| tail.map(|record| record.unwrap().0.0).eq(1..=40));

        in_threads(4, |_| {
            for _ in 0..5 {
                let last = wal.append_all(&[b"one", b"two"]).unwrap();
                block_on(wal.wait_async(last)).unwrap();
                assert!(wal.durable() >= last);
            }
        });
        drop(wal);
        assert!(reader.join().unwrap());
    });
}

#[test]
fn a_waiting_tail_is_woken_by_all_that_concerns_it() {
    // Waits for the third record of a log that has two, and returns what `event` makes of that
    // wait.
    let next_after = |event: fn(&SimulatedDisk, &Wal)| {
        let (disk, wal) = create(1, small());
        DATA.write(&wal, 2);
        woken_by(wal.tail(Lsn(3)).next_async(), || event(&disk, &wal))
    };

    assert!(matches!(next_after(|_, wal| DATA.write(wal, 1)), Some(Ok((Lsn(3), _)))));
    assert!(next_after(|_, wal| wal.close().unwrap()).is_none());

    let truncated = next_after(|_, wal| wal.truncate(Lsn(1)).unwrap());
    assert!(matches!(truncated, Some(Err(Error::Truncated))));
    let reset = next_after(|_, wal| wal.reset(Lsn(1)).unwrap());
    assert!(matches!(reset, Some(Err(Error::Truncated))));

    let poisoned = next_after(|disk, wal| {
        disk.fail_writes_from(0, 100);
        DATA.commit(wal).unwrap_err();
    });
    assert!(matches!(poisoned, Some(Err(Error::Poisoned { .. }))));

    let closed_after_failure = next_after(|disk, wal| {
        disk.fail_writes_from(0, 100);
        DATA.commit(wal).unwrap_err();
        wal.close().unwrap_err();
    });
    assert!(matches!(closed_after_failure, Some(Err(Error::Poisoned { .. }))));

    let kept = next_after(|_, wal| {
        wal.truncate(wal.last()).unwrap();
        DATA.write(wal, 1);
    });
    assert!(matches!(kept, Some(Ok((Lsn(3), _)))));
}

#[test]
fn an_iterator_never_mixes_batches_from_before_and_after_a_truncation() {
    let (_, wal) = create(1, small());
    wal.wait(wal.append_all(&[b"old", b"old"]).unwrap()).unwrap();
    let mut iter = wal.iter(Lsn(1));
    iter.next().unwrap().unwrap();

    wal.truncate(Lsn(0)).unwrap();
    wal.wait(wal.append_all(&[b"new", b"new", b"new"]).unwrap()).unwrap();
    // The iterator has already buffered the old batch.
    assert_eq!(iter.next().unwrap().unwrap().1, b"old");
    assert!(matches!(iter.next(), Some(Err(Error::Truncated))));
}

#[test]
fn a_cancelled_wait_leaves_no_waker_and_loses_no_record() {
    let (_, wal) = create(1, small());
    let mut tail = wal.tail(Lsn(1));
    let woken = Arc::new(Woken::default());
    let poll = pin!(tail.next_async()).poll(&mut Context::from_waker(&woken.clone().into()));
    assert!(poll.is_pending());

    // The future has been dropped, so the log must no longer hold its waker.
    assert_eq!(Arc::strong_count(&woken), 1);

    DATA.write(&wal, 1);
    assert_eq!(tail.next().unwrap().unwrap().0, Lsn(1));
}

#[test]
fn an_async_wait_fails_for_a_record_that_cannot_become_durable() {
    let (disk, wal) = create(1, small());
    assert!(matches!(block_on(wal.wait_async(Lsn(1))), Err(Error::OutOfRange { .. })));

    disk.fail_writes_from(0, 100);
    let wait = wal.wait_async(wal.append(b"lost").unwrap());
    assert!(matches!(within(TIMEOUT, || block_on(wait)), Err(Error::Poisoned { .. })));
}
