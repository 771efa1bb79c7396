//! Iterators over single records, on top of the [`Reader`] of groups.
//!
//! An iterator takes in one whole group at a time, and ends or fails only between groups. It
//! therefore never stops in the middle of an [atomic batch](crate::Wal::append_all).

use std::pin::pin;
use std::sync::Arc;
use std::task::{Context, Poll, Wake, Waker};

use crate::driver::{Shared, Watch};
use crate::sync::{Thread, current, park};
use crate::{Error, Lsn, Reader, Result};

/// The durable records of a log, each with its LSN. See [`Wal::iter`](crate::Wal::iter).
pub struct Iter {
    shared: Arc<Shared>,
    /// `None` after an error, which ends the iteration.
    reader: Option<Reader>,
    /// The rest of the current group.
    group: std::vec::IntoIter<(Lsn, Vec<u8>)>,
    /// How often the log had been truncated or reset when the iteration began.
    rewinds: u64,
}

impl Iter {
    pub(crate) fn new(shared: Arc<Shared>, from: Lsn) -> Self {
        let rewinds = shared.lock().waiters.rewinds;
        let reader = Some(Reader::new(shared.clone(), from));
        Self { shared, reader, group: Vec::new().into_iter(), rewinds }
    }

    /// Returns the payload of a new iterator's first record, without copying the rest of its group.
    pub(crate) fn first_payload(mut self) -> Result<Option<Vec<u8>>> {
        let mut reader = self.reader.take().expect("a new iterator has a reader");
        Ok(self.read_group(&mut reader, 1)?.pop().map(|(_, payload)| payload))
    }

    /// Returns up to `count_max` records of the next group, or none at the end of the log.
    fn read_group(&self, reader: &mut Reader, count_max: usize) -> Result<Vec<(Lsn, Vec<u8>)>> {
        let records = reader.next_records();
        // The check follows the read, so that it also covers a truncation during the read.
        if self.shared.lock().waiters.rewinds > self.rewinds {
            return Err(Error::Truncated);
        }
        let Some(records) = records? else { return Ok(Vec::new()) };

        let copies = records.iter().take(count_max).map(|record| match record {
            Ok((lsn, record)) => Ok((lsn, record.payload.to_vec())),
            Err(error) => Err(Error::Corruption {
                path: self.shared.dir.clone(),
                offset: 0,
                expected: format!("valid records from position {}", records.first()),
                found: error.to_string(),
            }),
        });
        copies.collect()
    }
}

impl Iterator for Iter {
    type Item = Result<(Lsn, Vec<u8>)>;

    fn next(&mut self) -> Option<Self::Item> {
        if self.group.as_slice().is_empty() {
            let mut reader = self.reader.take()?;
            match self.read_group(&mut reader, usize::MAX) {
                Ok(group) => self.group = group.into_iter(),
                Err(error) => return Some(Err(error)),
            }
            self.reader = Some(reader);
        }
        self.group.next().map(Ok)
    }
}

/// The records of a log as they become durable. See [`Wal::tail`](crate::Wal::tail).
pub struct TailIter(pub(crate) Iter);

impl TailIter {
    /// Like [`next`](Iterator::next), but waits without blocking the thread, on any executor.
    /// Dropping the future loses no record.
    ///
    /// Recent records come from memory. Older ones are read from their files by the polling thread,
    /// so catch up with a long log on a thread that may block.
    pub async fn next_async(&mut self) -> Option<Result<(Lsn, Vec<u8>)>> {
        let iter = &mut self.0;
        loop {
            if let Some(item) = iter.next() {
                return Some(item);
            }

            let next = iter.reader.as_ref()?.next_lsn();
            match Watch::new(iter.shared.clone(), next, iter.rewinds).await {
                Ok(()) => {}
                Err(Error::Closed) => return None,
                Err(error) => {
                    iter.reader = None;
                    return Some(Err(error));
                }
            }
        }
    }
}

impl Iterator for TailIter {
    type Item = Result<(Lsn, Vec<u8>)>;

    fn next(&mut self) -> Option<Self::Item> {
        self.0.next().or_else(|| block_on(self.next_async()))
    }
}

struct Unparker(Thread);

impl Wake for Unparker {
    fn wake(self: Arc<Self>) {
        self.0.unpark();
    }
}

/// Runs a future on this thread, with primitives that the models can replace.
fn block_on<T>(future: impl Future<Output = T>) -> T {
    let waker = Waker::from(Arc::new(Unparker(current())));
    let mut future = pin!(future);
    loop {
        match future.as_mut().poll(&mut Context::from_waker(&waker)) {
            Poll::Ready(output) => return output,
            Poll::Pending => park(),
        }
    }
}
