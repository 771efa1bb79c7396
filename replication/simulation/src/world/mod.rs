//! The parts that all simulations share: virtual time, the network, the choice of faults, and the
//! violations and statistics of a run.

pub mod network;
pub mod profile;
pub mod stats;
pub mod swarm;
pub mod time;
pub mod violation;

use stats::Stats;
use violation::Violation;

/// The result of one run.
#[derive(Clone, Debug)]
pub struct RunResult {
    /// The violation that ended the run, if any.
    pub violation: Option<Violation>,
    /// The run's counters.
    pub stats: Stats,
    /// A hash of all events, used to check determinism.
    pub hash: u64,
}
