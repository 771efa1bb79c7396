//! Keeps the proxy from connecting to a failing node for every request.

use std::collections::BTreeMap;
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use strandline_node::breaker::CircuitBreaker;
use strandline_node::clock;

/// The time between two attempts to connect to a node that keeps failing.
const BREAKER_COOLDOWN: Duration = Duration::from_millis(100);

/// The circuit breakers for connecting to nodes, by address. All clients share them.
#[derive(Debug, Default)]
pub struct Breakers(Mutex<BTreeMap<String, CircuitBreaker>>);

impl Breakers {
    pub(crate) fn allows(&self, address: &str) -> bool {
        let mut failing = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        failing.get_mut(address).is_none_or(|breaker| breaker.check(clock::steady_us()).is_ok())
    }

    pub(crate) fn record(&self, address: &str, has_succeeded: bool) {
        let mut failing = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        if has_succeeded {
            failing.remove(address);
        } else {
            let breaker = failing.entry(address.to_owned());
            let breaker = breaker.or_insert_with(|| CircuitBreaker::new(BREAKER_COOLDOWN));
            breaker.record(false, clock::steady_us());
        }
    }
}
