//! The demo's workload: writes keys, records which writes were acknowledged, and reads them back.
//!
//! Each key and value is derived from the connection number and the write's sequence number. A
//! connection's [`Ledger`] therefore only stores ranges of acknowledged sequence numbers, which
//! take almost no memory.
//!
//! A write that got no reply is in no range, because it may or may not have been applied.

use std::net::SocketAddr;
use std::ops::Range;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Mutex, OnceLock, PoisonError};
use std::time::{Duration, Instant};

use strandline_client::{Connection, Failure, Options, Reply};

use crate::error::{Error, Result};
use crate::harness::interrupt;
use crate::harness::pool::{Pool, Task};

/// Writes in flight per connection. This is enough to fill the log's commit groups.
const PIPELINE: u64 = 16;
/// Reads in flight per connection.
const READ_PIPELINE: u64 = 64;
/// The length of a value in bytes, a multiple of 8.
const VALUE_LEN: usize = 104;
/// The delay before reconnecting to a server that is down.
const RECONNECT: Duration = Duration::from_millis(2);
/// How long to wait for replies before checking whether to stop.
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// How long to wait for outstanding replies after the writers stop.
const LAST_REPLIES: Duration = Duration::from_secs(30);

/// Returns the key of a write.
fn key(connection: usize, number: u64) -> Vec<u8> {
    format!("demo:{connection}:{number}").into_bytes()
}

/// Returns the value of a write: pseudo-random bytes that are unique to it.
pub(super) fn value(connection: usize, number: u64) -> [u8; VALUE_LEN] {
    let connection = u64::try_from(connection).expect("there are few connections");
    let mut state = (connection << 48) ^ number;
    let mut value = [0; VALUE_LEN];
    for word in value.chunks_exact_mut(8) {
        // The SplitMix64 mixing function.
        state = state.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut mixed = state;
        mixed = (mixed ^ (mixed >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        word.copy_from_slice(&(mixed ^ (mixed >> 31)).to_le_bytes());
    }
    value
}

/// State shared by the threads of a demo.
#[derive(Debug)]
pub(crate) struct Progress {
    /// The nodes' addresses. A writer moves to the next one when a connection breaks.
    addresses: Vec<SocketAddr>,
    acknowledged: AtomicU64,
    stopped: AtomicBool,
    killed: OnceLock<Instant>,
    /// When the first write after the kill was acknowledged.
    resumed: OnceLock<Instant>,
    /// The first error reply from the server.
    refusal: Mutex<Option<String>>,
}

impl Progress {
    /// Creates the state for the nodes at `addresses`, which must not be empty.
    pub(crate) fn new(addresses: Vec<SocketAddr>) -> Progress {
        Progress {
            addresses,
            acknowledged: AtomicU64::new(0),
            stopped: AtomicBool::new(false),
            killed: OnceLock::new(),
            resumed: OnceLock::new(),
            refusal: Mutex::new(None),
        }
    }

    /// Returns the number of acknowledged writes.
    pub(crate) fn acknowledged(&self) -> u64 {
        self.acknowledged.load(Ordering::Relaxed)
    }

    /// Records the time of the kill.
    pub(crate) fn kill(&self) -> Instant {
        *self.killed.get_or_init(Instant::now)
    }

    /// Returns when writes resumed after the kill, if they have.
    pub(crate) fn resumed(&self) -> Option<Instant> {
        self.resumed.get().copied()
    }

    /// Makes the writers stop.
    pub(crate) fn stop(&self) {
        self.stopped.store(true, Ordering::Relaxed);
    }

    /// Returns the first error reply from the server, if any.
    pub(crate) fn refusal(&self) -> Option<String> {
        self.refusal.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    fn is_stopped(&self) -> bool {
        self.stopped.load(Ordering::Relaxed) || interrupt::check().is_err()
    }
}

/// The record of one connection's writes.
#[derive(Clone, Debug)]
pub(crate) struct Ledger {
    connection: usize,
    /// The sequence number of the next write.
    next: u64,
    /// The sequence number to which the next reply belongs.
    replied: u64,
    /// The acknowledged sequence numbers, in order.
    acknowledged: Vec<Range<u64>>,
    /// The first sequence number sent after the kill.
    after_kill: Option<u64>,
    /// The number of writes that got an error reply.
    refused: u64,
}

impl Ledger {
    /// Creates an empty ledger.
    pub(crate) fn new(connection: usize) -> Ledger {
        Ledger {
            connection,
            next: 0,
            replied: 0,
            acknowledged: Vec::new(),
            after_kill: None,
            refused: 0,
        }
    }

    /// Returns the number of acknowledged writes.
    pub(crate) fn acknowledged(&self) -> u64 {
        self.acknowledged.iter().map(|range| range.end - range.start).sum()
    }

    /// Returns the number of writes that got an error reply.
    pub(crate) fn refused(&self) -> u64 {
        self.refused
    }

    /// Records the next reply. Returns true if it acknowledges a write sent after the kill.
    fn take(&mut self, is_ok: bool) -> bool {
        let number = self.replied;
        assert!(number < self.next, "a reply belongs to a write");
        self.replied += 1;
        if !is_ok {
            self.refused += 1;
            return false;
        }
        match self.acknowledged.last_mut() {
            Some(range) if range.end == number => range.end += 1,
            _ => self.acknowledged.push(number..number + 1),
        }
        self.after_kill.is_some_and(|first| number >= first)
    }

    /// Skips the writes that will never get a reply because their connection broke.
    fn give_up(&mut self) {
        self.replied = self.next;
    }
}

/// The workload of one writer thread.
struct Writer<'a> {
    progress: &'a Progress,
    ledgers: Vec<Ledger>,
}

impl Task for Writer<'_> {
    fn ask(&mut self, connection: usize, out: &mut Connection) -> usize {
        if self.progress.is_stopped() {
            return 0;
        }
        let ledger = &mut self.ledgers[connection];
        if ledger.after_kill.is_none() && self.progress.killed.get().is_some() {
            ledger.after_kill = Some(ledger.next);
        }
        for number in ledger.next..ledger.next + PIPELINE {
            out.queue(&[
                b"SET",
                &key(ledger.connection, number),
                &value(ledger.connection, number),
            ]);
        }
        ledger.next += PIPELINE;
        usize::try_from(PIPELINE).expect("a window is small")
    }

    fn take(&mut self, connection: usize, reply: Reply) {
        let is_after_kill = self.ledgers[connection].take(reply.is_ok());
        if reply.is_ok() {
            self.progress.acknowledged.fetch_add(1, Ordering::Relaxed);
            if is_after_kill {
                self.progress.resumed.get_or_init(Instant::now);
            }
        } else {
            let mut refusal = self.progress.refusal.lock().unwrap_or_else(PoisonError::into_inner);
            refusal.get_or_insert_with(|| format!("{reply:?}"));
        }
    }
}

/// Writes until the demo stops, reconnecting as needed, and returns the updated ledgers.
pub(crate) fn write(progress: &Progress, ledgers: Vec<Ledger>) -> Vec<Ledger> {
    let first = ledgers.first().map_or(0, |ledger| ledger.connection / ledgers.len());
    let mut writer = Writer { progress, ledgers };

    for attempt in first.. {
        if progress.is_stopped() {
            break;
        }
        let address = progress.addresses[attempt % progress.addresses.len()];
        let Ok(mut pool) =
            Pool::open(&address.to_string(), &Options::default(), writer.ledgers.len())
        else {
            std::thread::sleep(RECONNECT);
            continue;
        };

        let mut stopped_at = None;
        loop {
            match pool.round(&mut writer, POLL_INTERVAL) {
                Ok(0) if progress.is_stopped() => break,
                Ok(_) if !progress.is_stopped() => {}
                // Wait a limited time for the outstanding replies.
                Ok(_) if stopped_at.get_or_insert_with(Instant::now).elapsed() < LAST_REPLIES => {}
                Ok(_) => break,
                Err(_) => {
                    pool.drain(&mut writer);
                    break;
                }
            }
        }
        writer.ledgers.iter_mut().for_each(Ledger::give_up);
    }
    writer.ledgers
}

/// The result of reading back.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Check {
    /// Acknowledged writes that have the expected value.
    pub(crate) right: u64,
    /// Acknowledged writes that are missing.
    pub(crate) lost: u64,
    /// Acknowledged writes that have a different value.
    pub(crate) wrong: u64,
}

/// Reads that find no leader are repeated for this long.
const LEADERLESS_MAX: Duration = Duration::from_secs(30);

/// The workload of one reader thread.
struct Reader<'a> {
    ledgers: &'a [Ledger],
    /// For each ledger, the sequence numbers still to be read.
    open: Vec<std::iter::Flatten<std::vec::IntoIter<Range<u64>>>>,
    /// For each ledger, the sequence numbers of the outstanding reads.
    asked: Vec<std::collections::VecDeque<u64>>,
    /// For each ledger, the sequence numbers to read again, because there was no leader.
    refused: Vec<Vec<u64>>,
    /// When a read last succeeded.
    answered_at: Instant,
    check: Check,
    /// A reply that was neither a value nor null.
    unexpected: Option<Reply>,
}

impl Task for Reader<'_> {
    fn ask(&mut self, connection: usize, out: &mut Connection) -> usize {
        let window = usize::try_from(READ_PIPELINE).expect("a window is small");
        let repeated = std::mem::take(&mut self.refused[connection]);
        let new = self.open[connection].by_ref().take(window - repeated.len());
        for number in repeated.into_iter().chain(new) {
            out.queue(&[b"GET", &key(self.ledgers[connection].connection, number)]);
            self.asked[connection].push_back(number);
        }
        self.asked[connection].len()
    }

    fn take(&mut self, connection: usize, reply: Reply) {
        let number = self.asked[connection].pop_front().expect("a reply belongs to a request");
        if let Reply::Error(text) = &reply
            && matches!(Failure::of(text), Failure::NotExecuted(_))
            && self.answered_at.elapsed() < LEADERLESS_MAX
        {
            return self.refused[connection].push(number);
        }
        self.answered_at = Instant::now();
        match reply {
            Reply::Bulk(found) if found == value(self.ledgers[connection].connection, number) => {
                self.check.right += 1;
            }
            Reply::Bulk(_) => self.check.wrong += 1,
            Reply::Null => self.check.lost += 1,
            unexpected => self.unexpected = Some(unexpected),
        }
    }
}

/// Reads and compares every acknowledged write in `ledgers`. Calls `progress` with the number of
/// newly checked writes.
///
/// # Errors
///
/// Fails if a connection breaks or the server sends an unexpected reply.
pub(crate) fn read_back(
    address: SocketAddr,
    ledgers: &[Ledger],
    progress: &dyn Fn(u64),
) -> Result<Check> {
    let broken = |source| Error::Connection { address: address.to_string(), source };
    let mut pool = Pool::open(&address.to_string(), &Options::default(), ledgers.len())?;

    let mut reader = Reader {
        ledgers,
        open: ledgers
            .iter()
            .map(|ledger| ledger.acknowledged.clone().into_iter().flatten())
            .collect(),
        asked: vec![std::collections::VecDeque::new(); ledgers.len()],
        refused: vec![Vec::new(); ledgers.len()],
        answered_at: Instant::now(),
        check: Check::default(),
        unexpected: None,
    };

    let mut reported = 0;
    let total: u64 = ledgers.iter().map(Ledger::acknowledged).sum();
    loop {
        pool.round(&mut reader, POLL_INTERVAL).map_err(broken)?;
        interrupt::check()?;
        if let Some(unexpected) = reader.unexpected {
            return Err(Error::UnexpectedReply {
                command: "GET",
                reply: format!("{unexpected:?}"),
            });
        }

        let done = reader.check.right + reader.check.lost + reader.check.wrong;
        progress(done - reported);
        reported = done;
        if done == total {
            return Ok(reader.check);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_ledger_records_exactly_the_acknowledged_writes() {
        let mut ledger = Ledger::new(3);
        ledger.next = 10;
        for is_ok in [true, true, false, true] {
            ledger.take(is_ok);
        }
        assert_eq!(ledger.acknowledged, vec![0..2, 3..4]);
        ledger.give_up();
        ledger.next += 1;
        ledger.take(true);
        assert_eq!(ledger.acknowledged, vec![0..2, 3..4, 10..11], "4 to 9 stay unknown");
        assert_eq!((ledger.acknowledged(), ledger.refused()), (4, 1));
    }

    #[test]
    fn every_write_has_a_unique_value() {
        let mut seen = std::collections::HashSet::new();
        for connection in 0..64 {
            for number in 0..100 {
                assert!(seen.insert(value(connection, number)), "{connection} {number}");
            }
        }
        assert_eq!(value(1, 2), value(1, 2));
    }
}
