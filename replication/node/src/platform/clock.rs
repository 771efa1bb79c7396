//! The clocks and the source of randomness.
//!
//! Only the node and the server use these. The replica and the state machine get the time and their
//! randomness from their inputs, which keeps them deterministic.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use strandline_disk::random::Random;
pub use tokio::time::Instant;

use super::simulation::installed;

/// Milliseconds since the Unix epoch, or 0 if the clock is before it.
pub fn now_ms() -> u64 {
    now_us() / 1000
}

/// Microseconds since the Unix epoch, or 0 if the clock is before it.
pub fn now_us() -> u64 {
    if let Some(simulation) = installed() {
        return simulation.now_us();
    }

    let since = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    u64::try_from(since.as_micros()).unwrap_or(u64::MAX)
}

/// Microseconds on a monotonic clock. On Linux it keeps running while the system sleeps, but not
/// while a virtual machine is suspended.
pub fn steady_us() -> u64 {
    if let Some(simulation) = installed() {
        return simulation.steady_us();
    }

    system_steady_us()
}

#[cfg(windows)]
fn system_steady_us() -> u64 {
    /// Like the time since the boot on Unix, the result is never near 0, which can mean "never".
    const FIRST: Duration = Duration::from_secs(24 * 3600);
    static START: std::sync::OnceLock<std::time::Instant> = std::sync::OnceLock::new();

    let time = FIRST + START.get_or_init(std::time::Instant::now).elapsed();
    u64::try_from(time.as_micros()).unwrap_or(u64::MAX)
}

#[cfg(unix)]
#[inline]
fn system_steady_us() -> u64 {
    #[cfg(any(target_os = "linux", target_os = "android"))]
    let clock = rustix::time::ClockId::Boottime;
    #[cfg(not(any(target_os = "linux", target_os = "android")))]
    let clock = rustix::time::ClockId::Monotonic;
    let time = rustix::time::clock_gettime(clock);
    let seconds = u64::try_from(time.tv_sec).unwrap_or(0);
    seconds * 1_000_000 + u64::try_from(time.tv_nsec).unwrap_or(0) / 1000
}

/// A timer that works on any executor.
#[derive(Debug)]
pub(crate) enum Delay {
    Real(futures_timer::Delay),
    Simulated(Pin<Box<tokio::time::Sleep>>),
}

impl Delay {
    pub(crate) fn new(time: Duration) -> Self {
        match installed() {
            None => Self::Real(futures_timer::Delay::new(time)),
            Some(_) => Self::Simulated(Box::pin(tokio::time::sleep(time))),
        }
    }
}

impl Future for Delay {
    type Output = ();

    fn poll(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<()> {
        match self.get_mut() {
            Self::Real(delay) => Pin::new(delay).poll(context),
            Self::Simulated(sleep) => sleep.as_mut().poll(context),
        }
    }
}

/// Fills `bytes` with randomness that is suitable for secrets, or fails if the system has none.
pub fn fill_randomly(bytes: &mut [u8]) -> io::Result<()> {
    if let Some(simulation) = installed() {
        bytes.fill_with(|| simulation.draw().to_le_bytes()[0]);
        return Ok(());
    }

    getrandom::fill(bytes).map_err(|error| io::Error::other(error.to_string()))
}

/// A fast generator for entry seeds, jitter and sampling. It is not suitable for secrets.
#[derive(Debug)]
pub struct Randomness(Random);

impl Randomness {
    /// Creates a generator with a seed that derives from the operating system's randomness.
    pub fn new() -> Self {
        use std::hash::{BuildHasher, Hasher};
        let seed = match installed() {
            None => std::hash::RandomState::new().build_hasher().finish(),
            Some(simulation) => simulation.draw(),
        };
        Self(Random::new(seed))
    }

    /// Returns the next random number.
    pub fn draw(&mut self) -> u64 {
        self.0.next_u64()
    }
}

impl Default for Randomness {
    fn default() -> Self {
        Self::new()
    }
}
