//! The load generator of `compare cluster`. It writes to a server over many connections, as fast as
//! possible or at a fixed rate.
//!
//! One thread drives all connections, because on a small machine a thread per connection would use
//! more CPU time than the servers. Each connection has one write in flight.
//!
//! At a fixed rate, the connections take turns at even intervals. A latency then counts from the
//! time at which the write was due, so a stall also counts for the writes that had to wait behind it.

use std::net::SocketAddr;
use std::ops::Range;
use std::time::{Duration, Instant};

use anyhow::Result;
use durability_bench::measure::{histogram, record};
use hdrhistogram::Histogram;
use rustix::time::{self, Itimerspec, TimerfdClockId, TimerfdFlags, TimerfdTimerFlags, Timespec};
use tokio::io::AsyncReadExt;
use tokio::net::TcpStream;
use tokio::net::unix::pipe::Receiver;
use tokio::task::{JoinSet, LocalSet};

use super::writes::{Load, Shape, WARM_UP_DIVISOR};
use crate::measure::tally::Tally;

/// The time by which a run may exceed its duration before it is considered stuck.
const OVERRUN_MAX: Duration = Duration::from_secs(20);

/// A connection that speaks one server's protocol.
pub(crate) trait Client: Sized + 'static {
    /// Performs the protocol's handshake, if it has one.
    async fn new(stream: TcpStream) -> Result<Self>;

    /// Returns true if the server is the leader and accepts writes.
    async fn check_leader(self) -> Result<bool>;

    /// Writes a pair and waits for the acknowledgement.
    async fn put(&mut self, key: &[u8], value: &[u8]) -> Result<()>;
}

/// Connects a client to `address`.
pub(crate) async fn connect<C: Client>(address: SocketAddr) -> Result<C> {
    let stream = TcpStream::connect(address).await?;
    stream.set_nodelay(true)?;
    C::new(stream).await
}

/// Runs a future on the calling thread, for at most `limit`.
pub(crate) fn block_on<T>(limit: Duration, future: impl Future<Output = Result<T>>) -> Result<T> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    LocalSet::new().block_on(&runtime, async { tokio::time::timeout(limit, future).await? })
}

/// Warms up and then measures `shape.threads` connections. `seed` selects the keys and values.
pub(crate) fn run<C: Client>(address: SocketAddr, shape: Shape, seed: u64) -> Result<Tally> {
    let warm_up = shape.duration / WARM_UP_DIVISOR;
    block_on(warm_up + shape.duration + OVERRUN_MAX, async {
        let mut clients = Vec::new();
        for number in (0..).take(shape.threads) {
            let load = Load::new((seed << 32) + number, shape.value_len);
            clients.push((connect::<C>(address).await?, load));
        }

        let began = Instant::now();
        let measured = began + warm_up..began + warm_up + shape.duration;
        let count = u32::try_from(shape.threads)?;
        let mut tasks = JoinSet::new();
        for (turn, (client, load)) in (0..).zip(clients) {
            // At 1,000 writes per second on 64 connections, the connections start 1 ms apart, and
            // each writes every 64 ms.
            let gap = shape.rate.map(|rate| Duration::from_secs(1) / rate);
            let pace = gap.map(|gap| Pace::new(began + gap * turn, gap * count)).transpose()?;
            tasks.spawn_local(write_during(client, load, pace, measured.clone()));
        }

        let mut latencies = histogram();
        while let Some(result) = tasks.join_next().await {
            latencies.add(result??)?;
        }
        // The wait for the last replies is left out. Valkey sends those up to a second late.
        Ok(Tally { latencies, elapsed: shape.duration, device: None, syncs: None })
    })
}

/// Writes until `measured` ends, and returns the latencies of the writes that were sent during it.
async fn write_during(
    mut client: impl Client,
    mut load: Load,
    mut pace: Option<Pace>,
    measured: Range<Instant>,
) -> Result<Histogram<u64>> {
    let mut latencies = histogram();
    loop {
        let due = match &mut pace {
            Some(pace) => pace.wait().await?,
            None => Instant::now(),
        };
        let sent = Instant::now();
        if sent >= measured.end {
            return Ok(latencies);
        }

        let (key, value) = load.next_pair();
        client.put(&key, value).await?;
        if sent >= measured.start {
            record(&mut latencies, due.elapsed());
        }
    }
}

/// The times at which the writes of one connection are due.
struct Pace {
    next: Instant,
    interval: Duration,
    /// A `timerfd`, which Tokio reads like a pipe. Tokio's own timers are up to a millisecond late,
    /// which is as long as several syncs.
    timer: Receiver,
}

impl Pace {
    fn new(next: Instant, interval: Duration) -> Result<Self> {
        let flags = TimerfdFlags::NONBLOCK | TimerfdFlags::CLOEXEC;
        let timer = time::timerfd_create(TimerfdClockId::Monotonic, flags)?;
        Ok(Self { next, interval, timer: Receiver::from_owned_fd_unchecked(timer)? })
    }

    /// Waits until the next write is due, and returns that time, which may be long past.
    async fn wait(&mut self) -> Result<Instant> {
        let due = self.next;
        self.next += self.interval;

        let left = due.saturating_duration_since(Instant::now());
        if !left.is_zero() {
            let once = Itimerspec { it_interval: Timespec::default(), it_value: left.try_into()? };
            time::timerfd_settime(&self.timer, TimerfdTimerFlags::empty(), &once)?;
            self.timer.read_u64_le().await?;
        }
        Ok(due)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_late_write_does_not_postpone_the_next() {
        let interval = Duration::from_millis(1);
        let first = Instant::now() + interval;
        let times = block_on(OVERRUN_MAX, async {
            let mut pace = Pace::new(first, interval)?;
            let due = pace.wait().await?;
            assert!(due.elapsed() > Duration::ZERO);

            std::thread::sleep(5 * interval);
            Ok([due, pace.wait().await?])
        });
        assert_eq!(times.unwrap(), [first, first + interval]);
    }
}
