//! A profile biases the random choice of faults.
//!
//! By default, the seed decides which classes of faults a run has. A profile forces some of them on
//! or off, and adjusts the cluster's parameters, to concentrate on one kind of failure.

use crate::world::swarm::{FaultClass, Shape};

/// How a profile treats a class of faults.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Bias {
    /// The seed decides whether the class is enabled.
    Free,
    /// The class is disabled.
    Off,
    /// The class is enabled with any strength.
    On,
    /// The class is enabled with a strength of at least 700 out of 1000.
    Strong,
}

/// A named bias on the faults and the cluster shape.
#[derive(Debug)]
pub struct Profile {
    /// The name used on the command line.
    pub name: &'static str,
    /// A one-line description.
    pub about: &'static str,
    /// The bias of the classes that are not listed in `biases`.
    pub others: Bias,
    /// The classes that have another bias.
    pub biases: &'static [(Bias, &'static [FaultClass])],
    /// Adjusts the randomly generated cluster and client parameters.
    pub shape: fn(&mut Shape),
}

impl Profile {
    /// Returns the bias for a class.
    pub fn bias(&self, class: FaultClass) -> Bias {
        let found = self.biases.iter().find(|(_, classes)| classes.contains(&class));
        found.map_or(self.others, |(bias, _)| *bias)
    }
}

/// Adjusts `shape` for a run of a few seconds on `hosts` hosts, with quick elections and restarts.
/// The times are in microseconds.
pub fn short_run(shape: &mut Shape, hosts: u64) {
    shape.replicas = hosts;
    shape.tick = 20_000;
    shape.election_ticks = 6;
    shape.heartbeat_ticks = 2;
    shape.downtime_min = 0;
    shape.downtime = 300_000;
    shape.outage = 300_000;
    shape.write_latency = (50, 1050);
    shape.refusals_max = 0;
    shape.memtable_size = 128 << 10;
}
