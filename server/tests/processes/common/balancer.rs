//! A round-robin load balancer, as a client experiences it.

use std::cell::Cell;

use super::client::Client;

/// Gives each new connection to the next of some ports.
pub(crate) struct Balancer {
    ports: Vec<u16>,
    connections: Cell<usize>,
}

impl Balancer {
    pub(crate) fn new(ports: &[u16]) -> Self {
        Self { ports: ports.to_vec(), connections: Cell::new(0) }
    }

    /// Returns the port for a new connection.
    pub(crate) fn next_port(&self) -> u16 {
        let count = self.connections.replace(self.connections.get() + 1);
        self.ports[count % self.ports.len()]
    }

    pub(crate) fn client(&self) -> Client {
        Client::connect(self.next_port()).unwrap()
    }

    /// Sends one command on a new connection.
    pub(crate) fn ask(&self, line: &str) -> String {
        self.client().ask(line)
    }

    /// Like [`Client::check`], with a new connection for each command.
    #[track_caller]
    pub(crate) fn check(&self, cases: &[(&str, &str)]) {
        for case in cases {
            self.client().check(&[*case]);
        }
    }
}
