//! The demos' workload: writes keys, records which writes were acknowledged, and reads them back.
//!
//! Each key and value is derived from the numbers of its client and its write. A client sends
//! batches and repeats the writes that were not acknowledged, so it only has to count its batches.
//! It never repeats an acknowledged write, because that would hide the loss of the first one.

use std::net::SocketAddr;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::time::{Duration, Instant};

use indicatif::ProgressBar;
use strandline_cli_common::error::{Error, Result};
use strandline_cli_common::interrupt;
use strandline_client::{Failure, Reply};
use strandline_disk::simulated::Random;

use super::{Router, redirection};
use crate::report::demo::{Check, milliseconds, per_second};

/// Requests in flight per client. This is enough to fill the log's commit groups.
const BATCH_LEN: u64 = 16;
const VALUE_LEN: usize = 104;
/// How often to update the progress bar and check for an interrupt.
pub(crate) const TICK: Duration = Duration::from_millis(50);
/// Reads that find no leader are repeated for this long.
const LEADERLESS_MAX: Duration = Duration::from_secs(60);

/// The state that the clients share with the main thread.
#[derive(Debug, Default)]
pub(crate) struct Load {
    /// How long each client rests between two batches.
    pause: Duration,
    is_stopped: AtomicBool,
    killed: OnceLock<Instant>,
    pub(crate) acknowledged: AtomicU64,
    /// Writes that got an error reply other than a redirection.
    pub(crate) refused: AtomicU64,
    /// The first of those replies.
    pub(crate) refusal: OnceLock<String>,
    /// The times that a connection has broken or could not be opened.
    pub(crate) disconnected: AtomicU64,
    /// When a write that was sent after the kill was first acknowledged.
    pub(crate) resumed: OnceLock<Instant>,
    /// The longest time that a batch has taken.
    pub(crate) longest_ms: AtomicU64,
}

impl Load {
    pub(crate) fn with_pause(pause: Duration) -> Load {
        Load { pause, ..Load::default() }
    }

    /// Lets `clients` write while `scenario` runs, and then waits for their last replies.
    pub(crate) fn during<T>(&self, clients: &mut [Client], scenario: impl FnOnce() -> T) -> T {
        std::thread::scope(|scope| {
            for client in clients {
                scope.spawn(|| client.write(self));
            }
            let result = scenario();
            self.is_stopped.store(true, Relaxed);
            result
        })
    }

    /// Waits while the clients write, and returns the acknowledged writes per second.
    pub(crate) fn watch(&self, seconds: u64, bar: &ProgressBar) -> Result<u64> {
        let started = Instant::now();
        let before = self.acknowledged.load(Relaxed);
        bar.set_length(1000 * seconds);
        while started.elapsed().as_secs() < seconds {
            interrupt::check()?;
            std::thread::sleep(TICK);
            bar.set_message(format!("{} writes acknowledged", self.acknowledged.load(Relaxed)));
            bar.set_position(milliseconds(started.elapsed()));
        }
        Ok(per_second(self.acknowledged.load(Relaxed) - before, started.elapsed()))
    }

    /// Records the time of the kill.
    pub(crate) fn kill(&self) -> Instant {
        *self.killed.get_or_init(Instant::now)
    }

    fn is_stopped(&self) -> bool {
        self.is_stopped.load(Relaxed) || interrupt::check().is_err()
    }
}

/// A client, and the record of its writes.
#[derive(Debug, Default)]
pub(crate) struct Client {
    id: u64,
    /// The number of hash tags. The keys of a batch share one.
    tags: u64,
    router: Router,
    /// The number of batches that it has begun.
    batches: u64,
    /// The writes of the last batch that are not acknowledged, and may or may not be applied.
    open: Vec<u64>,
}

impl Client {
    /// Creates `count` clients, which are spread over the nodes.
    pub(crate) fn many(count: u64, tags: u64, addresses: &[SocketAddr]) -> Vec<Client> {
        let mut clients: Vec<_> =
            (0..count).map(|id| Client { id, tags, ..<_>::default() }).collect();
        Client::spread(&mut clients, addresses);
        clients
    }

    fn spread(clients: &mut [Client], addresses: &[SocketAddr]) {
        for (position, client) in clients.iter_mut().enumerate() {
            client.router = Router::new(addresses, position);
        }
    }

    /// Writes until the load is stopped.
    fn write(&mut self, load: &Load) {
        let mut began = Instant::now();
        while !load.is_stopped() {
            if self.open.is_empty() {
                std::thread::sleep(load.pause);
                self.open = numbers(self.batches).collect();
                self.batches += 1;
                began = Instant::now();
            }

            // A reply that has arrived before a crash is still an acknowledgement.
            let is_after_kill = load.killed.get().is_some();
            let sent = self.open.clone();
            let mut replies = Vec::new();
            if self.exchange(&sent, true, &mut replies).is_err() {
                load.disconnected.fetch_add(1, Relaxed);
            }

            for (number, reply) in sent.into_iter().zip(replies) {
                if reply.is_ok() {
                    self.open.retain(|open| *open != number);
                    load.acknowledged.fetch_add(1, Relaxed);
                    if is_after_kill {
                        load.resumed.get_or_init(Instant::now);
                    }
                } else if redirection(&reply).is_none() {
                    load.refused.fetch_add(1, Relaxed);
                    load.refusal.get_or_init(|| format!("{reply:?}"));
                }
            }
            load.longest_ms.fetch_max(milliseconds(began.elapsed()), Relaxed);
        }
    }

    /// Reads and compares its acknowledged writes.
    fn read(&mut self, bar: &ProgressBar) -> Result<Check> {
        let mut check = Check::default();
        for batch in 0..self.batches {
            let began = Instant::now();
            let mut left: Vec<_> = numbers(batch).filter(|one| !self.open.contains(one)).collect();
            bar.inc(left.len() as u64);

            while !left.is_empty() {
                interrupt::check()?;
                let mut replies = Vec::new();
                self.exchange(&left, false, &mut replies)?;
                for (number, reply) in std::mem::take(&mut left).into_iter().zip(replies) {
                    match reply {
                        Reply::Bulk(found) if found == value(self.id, number) => check.right += 1,
                        Reply::Bulk(_) => check.wrong += 1,
                        Reply::Null => check.lost += 1,
                        Reply::Error(text)
                            if matches!(Failure::of(&text), Failure::NotExecuted(_))
                                && began.elapsed() < LEADERLESS_MAX =>
                        {
                            left.push(number);
                        }
                        reply => {
                            let reply = format!("{reply:?}");
                            return Err(Error::UnexpectedReply { command: "GET", reply });
                        }
                    }
                }
            }
        }
        Ok(check)
    }

    /// Sends requests of one batch to the node that serves it, and collects the replies.
    fn exchange(
        &mut self,
        numbers: &[u64],
        is_write: bool,
        replies: &mut Vec<Reply>,
    ) -> Result<()> {
        // The clients begin far apart among the tags.
        let tag = (self.id * 127 + numbers[0] / BATCH_LEN) % self.tags;
        self.router.exchange(tag, replies, |connection| {
            for number in numbers {
                let key = format!("demo:{{{tag}}}:{}:{number}", self.id);
                if is_write {
                    connection.queue(&[b"SET", key.as_bytes(), &value(self.id, *number)]);
                } else {
                    connection.queue(&[b"GET", key.as_bytes()]);
                }
            }
            numbers.len()
        })
    }
}

/// Reads back every acknowledged write, with the clients spread over the nodes at `addresses`.
///
/// # Errors
///
/// Fails if a connection breaks or a server sends an unexpected reply.
pub(crate) fn read_back(
    clients: &mut [Client],
    addresses: &[SocketAddr],
    bar: &ProgressBar,
) -> Result<Check> {
    bar.set_message("reading back every acknowledged write");
    bar.set_length(clients.iter().map(|client| client.batches * BATCH_LEN).sum());
    bar.set_position(0);
    Client::spread(clients, addresses);

    let check = std::thread::scope(|scope| {
        let readers: Vec<_> = clients.iter_mut().map(|one| scope.spawn(|| one.read(bar))).collect();
        let mut checks = readers.into_iter().map(|one| one.join().expect("readers do not panic"));
        checks.try_fold(Check::default(), |sum, check| Ok(sum.plus(check?)))
    });
    bar.finish_and_clear();
    check
}

fn numbers(batch: u64) -> std::ops::Range<u64> {
    batch * BATCH_LEN..(batch + 1) * BATCH_LEN
}

/// Returns the value of a write: pseudo-random bytes that are unique to it.
fn value(client: u64, number: u64) -> [u8; VALUE_LEN] {
    let mut value = [0; VALUE_LEN];
    Random::new((client << 48) ^ number).fill(&mut value);
    value
}

#[cfg(test)]
mod tests {
    use std::io::{self, Write};
    use std::net::{Shutdown, TcpListener};

    use super::*;

    #[test]
    fn only_the_writes_without_an_acknowledgement_stay_open() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let mut clients = Client::many(1, 1, &[listener.local_addr().unwrap()]);
        let load = Load::default();
        load.during(&mut clients, || {
            let (mut socket, _) = listener.accept().unwrap();
            drop(listener);
            socket.write_all(b"+OK\r\n+OK\r\n-ERR no\r\n+OK\r\n").unwrap();
            socket.shutdown(Shutdown::Write).unwrap();
            io::copy(&mut socket, &mut io::sink()).unwrap();
        });

        assert_eq!(clients[0].open, [2].into_iter().chain(4..BATCH_LEN).collect::<Vec<_>>());
        assert_eq!((load.acknowledged.into_inner(), load.refused.into_inner()), (3, 1));
    }

    #[test]
    fn every_write_has_a_unique_value() {
        let values = (0..64).flat_map(|client| (0..100).map(move |number| value(client, number)));
        assert_eq!(values.collect::<std::collections::HashSet<_>>().len(), 6400);
    }
}
