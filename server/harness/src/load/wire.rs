//! How the clients reach the servers, which are real processes or simulated ones.

use std::io;
use std::net::SocketAddr;
use std::time::Duration;

use strandline_client::{Connection, Options, Reply};
use strandline_disk::simulated::Random;

use crate::nodes::Endpoints;

/// The nodes of a cluster.
pub trait Servers: Sync {
    /// Returns the address for clients of a random node.
    fn pick(&self, random: &mut Random) -> SocketAddr;
    /// Returns the id of the node with this address.
    fn id_of(&self, address: SocketAddr) -> u64;
    /// Opens a connection on which every wait fails after `timeout`.
    fn connect(&self, address: SocketAddr, timeout: Duration) -> io::Result<Box<dyn Wire>>;
}

/// A connection to a node. Its methods behave like those of [`Connection`].
pub trait Wire {
    /// Queues a command.
    fn queue(&mut self, words: &[&[u8]]);
    /// Sends everything that is queued.
    fn send(&mut self) -> io::Result<()>;
    /// Waits for the next reply.
    fn reply(&mut self) -> io::Result<Reply>;
    /// Whether an idle connection is still open. It is readable only if the server has closed it.
    fn is_open(&self) -> bool;
}

impl Servers for Endpoints {
    fn pick(&self, random: &mut Random) -> SocketAddr {
        Endpoints::pick(self, random)
    }

    fn id_of(&self, address: SocketAddr) -> u64 {
        Endpoints::id_of(self, address)
    }

    fn connect(&self, address: SocketAddr, timeout: Duration) -> io::Result<Box<dyn Wire>> {
        let options = Options { connect_timeout: timeout, timeout, ..Options::default() };
        let connection = Connection::connect(&address.to_string(), &options);
        Ok(Box::new(connection.map_err(io::Error::other)?))
    }
}

impl Wire for Connection {
    fn queue(&mut self, words: &[&[u8]]) {
        Connection::queue(self, words);
    }

    fn send(&mut self) -> io::Result<()> {
        Connection::send(self)
    }

    fn reply(&mut self) -> io::Result<Reply> {
        Connection::reply(self)
    }

    fn is_open(&self) -> bool {
        let mut ready = Vec::new();
        let polled = strandline_client::wait([self].into_iter(), Duration::ZERO, &mut ready);
        polled.is_ok() && ready == [false]
    }
}
