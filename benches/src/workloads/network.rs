//! Closed-loop writes to a server over many connections.
//!
//! One thread drives all connections, because on a small machine a thread per connection would use
//! more CPU time than the servers. Each connection has one write in flight.

use std::net::SocketAddr;
use std::time::{Duration, Instant};

use hdrhistogram::Histogram;
use tokio::net::TcpStream;
use tokio::task::{JoinSet, LocalSet};

use super::writes::{Load, Shape, WARM_UP_DIVISOR, record};
use crate::measure::tally::{Tally, histogram};
use crate::{Result, StoreError};

/// The time by which a run may exceed its duration before it is considered stuck.
const OVERRUN_MAX: Duration = Duration::from_secs(20);

/// A connection that speaks one server's protocol.
pub(crate) trait Client: Sized + 'static {
    /// Performs the protocol's handshake, if it has one.
    async fn new(stream: TcpStream) -> Result<Self, StoreError>;

    /// Returns true if the server is the leader and accepts writes.
    async fn check_leader(self) -> Result<bool, StoreError>;

    /// Writes a pair and waits for the acknowledgement.
    async fn put(&mut self, key: &[u8], value: &[u8]) -> Result<(), StoreError>;
}

/// Connects a client to `address`.
pub(crate) async fn connect<C: Client>(address: SocketAddr) -> Result<C, StoreError> {
    let stream = TcpStream::connect(address).await?;
    stream.set_nodelay(true)?;
    C::new(stream).await
}

/// Runs a future on the calling thread, for at most `limit`.
pub(crate) fn block_on<T>(
    limit: Duration,
    future: impl Future<Output = Result<T, StoreError>>,
) -> Result<T, StoreError> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    LocalSet::new().block_on(&runtime, async { tokio::time::timeout(limit, future).await? })
}

/// Warms up and then measures `shape.threads` connections. `seed` selects the keys and values.
pub(crate) fn run<C: Client>(
    address: SocketAddr,
    shape: Shape,
    seed: u64,
) -> Result<Tally, StoreError> {
    let warm_up = shape.duration / WARM_UP_DIVISOR;
    block_on(warm_up + shape.duration + OVERRUN_MAX, async {
        let mut clients = Vec::new();
        for number in (0..).take(shape.threads) {
            let load = Load::new((seed << 32) + number, shape.value_len);
            clients.push((connect::<C>(address).await?, load));
        }
        let start = Instant::now() + warm_up;
        let mut tasks = JoinSet::new();
        for (client, load) in clients {
            tasks.spawn_local(write_until(client, load, start, start + shape.duration));
        }
        let mut latencies = histogram();
        while let Some(result) = tasks.join_next().await {
            latencies.add(result??)?;
        }
        Ok(Tally { latencies, elapsed: start.elapsed(), device: None, syncs: None })
    })
}

/// Writes until `end` and returns the latencies of the writes that completed after `start`.
async fn write_until(
    mut client: impl Client,
    mut load: Load,
    start: Instant,
    end: Instant,
) -> Result<Histogram<u64>, StoreError> {
    let mut latencies = histogram();
    let mut previous = Instant::now();
    while previous < end {
        let (key, value) = load.next_pair();
        client.put(&key, value).await?;
        let now = Instant::now();
        if now >= start {
            record(&mut latencies, now - previous);
        }
        previous = now;
    }
    Ok(latencies)
}
