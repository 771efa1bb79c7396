//! Connects the proxy to the nodes, and keeps it from trying a failing one for every request.

use std::collections::BTreeMap;
use std::io;
use std::sync::Mutex;
use std::time::Duration;

use strandline_node::breaker::CircuitBreaker;
use strandline_node::clock;

use crate::core::Core;
use crate::net::socket::Stream;
use crate::sync::lock;

/// The time between two attempts to connect to a node that keeps failing.
const BREAKER_COOLDOWN: Duration = Duration::from_millis(100);

/// The breakers of the nodes whose last connection has failed, by address and by whether it used
/// TLS. Those are different ports, so one can fail while the other works.
type Failing = BTreeMap<(String, bool), CircuitBreaker>;

/// The circuit breakers for connecting to nodes. All clients share them.
#[derive(Debug, Default)]
pub struct Breakers(Mutex<Failing>);

impl Breakers {
    pub(crate) fn allows(&self, address: &str, is_tls: bool) -> bool {
        let mut failing = lock(&self.0);
        let breaker = failing.get_mut(&(address.to_owned(), is_tls));
        breaker.is_none_or(|breaker| breaker.check(clock::steady_us()).is_ok())
    }

    /// Returns whether the last attempt to connect has failed.
    pub(crate) fn has_failed(&self, address: &str, is_tls: bool) -> bool {
        lock(&self.0).contains_key(&(address.to_owned(), is_tls))
    }

    pub(crate) fn record(&self, address: &str, is_tls: bool, has_succeeded: bool) {
        let mut failing = lock(&self.0);
        let port = (address.to_owned(), is_tls);
        if has_succeeded {
            failing.remove(&port);
        } else {
            let breaker = failing.entry(port);
            let breaker = breaker.or_insert_with(|| CircuitBreaker::new(BREAKER_COOLDOWN));
            breaker.record(false, clock::steady_us());
        }
    }
}

/// Connects to the client port, with or without TLS, of the node that announces `address`.
pub(crate) async fn dial(core: &Core, address: &str, is_tls: bool) -> io::Result<Stream> {
    let tls = is_tls.then(|| core.config().outgoing_tls());
    let tls = tls.transpose().map_err(io::Error::other)?;

    let node = core.routing().map().and_then(|map| core.peers.node_at(map, address));
    let fitting = node.map(|id| core.peers.address(id, address, is_tls));
    Stream::connect(fitting.as_deref().unwrap_or(address), tls).await
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_plain_port_and_the_tls_port_of_a_node_fail_separately() {
        let breakers = Breakers::default();
        (0..10).for_each(|_| breakers.record("node:6379", true, false));
        assert!(breakers.allows("node:6379", false) && !breakers.has_failed("node:6379", false));

        breakers.record("node:6379", false, true);
        assert!(breakers.has_failed("node:6379", true));
    }
}
