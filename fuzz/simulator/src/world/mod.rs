//! The parts that all simulations share: virtual time, the network, the choice of faults, and the
//! violations and statistics of a run.

pub mod network;
pub mod profiles;
pub mod stats;
pub mod swarm;
pub mod time;
pub mod violation;
