//! Token buckets that limit the commands and bytes per second of a user or a database.
//!
//! A bucket is stored as the time at which it will have earned back what was spent, as in the
//! generic cell rate algorithm. It may go into debt, so a value that is larger than the burst is
//! still served, and a reply can be charged after its size is known.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};

use crate::config::Rates;
use crate::sync::lock;

/// An idle client may send this much of its rate at once.
const BURST_US: u64 = 100_000;

#[derive(Clone, Copy, Debug, Default)]
struct Bucket {
    /// The rate, or 0 for no limit.
    per_second: u64,
    /// When the bucket is full again, in nanoseconds.
    full_at_ns: u64,
}

impl Bucket {
    fn wait_us(&self, now_us: u64) -> u64 {
        (self.full_at_ns / 1000).saturating_sub(now_us + BURST_US)
    }

    fn spend(&mut self, amount: u64, now_us: u64) {
        if let Some(cost_ns) = amount.saturating_mul(1_000_000_000).checked_div(self.per_second) {
            self.full_at_ns = self.full_at_ns.max(now_us * 1000).saturating_add(cost_ns);
        }
    }
}

/// The limit of one user or database, shared by its connections.
#[derive(Debug)]
pub(super) struct Limit(Mutex<[Bucket; 2]>);

impl Limit {
    fn new(rates: [u64; 2]) -> Self {
        Self(Mutex::new(rates.map(|per_second| Bucket { per_second, full_at_ns: 0 })))
    }

    /// Returns how long the next command has to wait, in microseconds.
    pub(super) fn wait_us(&self, now_us: u64) -> u64 {
        let [commands, bytes] = *lock(&self.0);
        commands.wait_us(now_us).max(bytes.wait_us(now_us))
    }

    pub(super) fn spend(&self, commands: u64, bytes: usize, now_us: u64) {
        let mut buckets = lock(&self.0);
        buckets[0].spend(commands, now_us);
        buckets[1].spend(u64::try_from(bytes).unwrap_or(u64::MAX), now_us);
    }
}

/// The limits in `user-rate-limits` and `database-rate-limits`, by name.
#[derive(Debug, Default)]
pub struct RateLimits {
    users: BTreeMap<String, Arc<Limit>>,
    databases: BTreeMap<String, Arc<Limit>>,
}

impl RateLimits {
    /// Creates the limits with full buckets.
    pub fn new(users: &Rates, databases: &Rates) -> Self {
        let limits = |rates: &Rates| {
            rates.iter().map(|(name, rates)| (name.clone(), Arc::new(Limit::new(*rates)))).collect()
        };
        Self { users: limits(users), databases: limits(databases) }
    }

    /// Returns the limits that apply to a command of `user` in `database`.
    pub(super) fn find(&self, user: &str, database: &str) -> Vec<Arc<Limit>> {
        self.users.get(user).into_iter().chain(self.databases.get(database)).cloned().collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const START_US: u64 = 5_000_000;

    #[test]
    fn a_client_that_waits_as_told_gets_its_rate_and_one_burst() {
        let limit = Limit::new([1000, 0]);
        let (mut now_us, mut served) = (START_US, 0);
        while now_us < START_US + 10_000_000 {
            now_us += limit.wait_us(now_us);
            limit.spend(1, 1 << 20, now_us);
            served += 1;
        }
        assert_eq!(served, 10_000 + 100 + 1);
    }

    #[test]
    fn a_value_larger_than_the_burst_is_served_and_delays_the_next_command() {
        let limit = Limit::new([0, 1000]);
        assert_eq!(limit.wait_us(START_US), 0);
        limit.spend(1, 3000, START_US);
        assert_eq!(limit.wait_us(START_US), 3_000_000 - BURST_US);
    }
}
