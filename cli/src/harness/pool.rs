//! A pool of pipelined connections driven by one thread.
//!
//! Each connection has a window of requests in flight. The thread polls all connections, consumes
//! their replies and refills every window that has drained, so no connection waits for another. A
//! [`Task`] supplies the requests and handles the replies.

use std::io;
use std::time::Duration;

use strandline_client::{self as client, Connection, Options, Reply};

use super::access::connect;
use crate::error::Result;

/// The workload that a pool runs.
pub(crate) trait Task {
    /// Queues the next requests for `connection`, whose window is empty, and returns their number.
    /// Returning 0 leaves the connection idle for this round.
    fn ask(&mut self, connection: usize, out: &mut Connection) -> usize;
    /// Handles the next reply on `connection`. Replies arrive in request order.
    fn take(&mut self, connection: usize, reply: Reply);
}

/// The connections of one thread.
#[derive(Debug)]
pub(crate) struct Pool {
    connections: Vec<Connection>,
    /// The number of outstanding replies on each connection.
    pending: Vec<usize>,
    /// The result of the last poll, kept to reuse its allocation.
    ready: Vec<bool>,
}

impl Pool {
    /// Opens `count` connections to `address`.
    pub(crate) fn open(address: &str, options: &Options, count: usize) -> Result<Pool> {
        let connections =
            (0..count).map(|_| connect(address, options)).collect::<Result<Vec<_>>>()?;
        Ok(Pool { pending: vec![0; connections.len()], ready: Vec::new(), connections })
    }

    /// Refills every empty window, waits up to `timeout` for replies and handles them. Returns the
    /// number of outstanding requests.
    ///
    /// # Errors
    ///
    /// Fails if a connection breaks. Replies received before that have been handled.
    pub(crate) fn round(&mut self, task: &mut dyn Task, timeout: Duration) -> io::Result<usize> {
        for (index, connection) in self.connections.iter_mut().enumerate() {
            if self.pending[index] == 0 {
                self.pending[index] = task.ask(index, connection);
                if self.pending[index] > 0 {
                    connection.send()?;
                }
            }
        }
        self.collect(task, timeout)
    }

    /// Like [`round`](Pool::round), but sends no new requests.
    pub(crate) fn collect(&mut self, task: &mut dyn Task, timeout: Duration) -> io::Result<usize> {
        if self.pending.iter().all(|&pending| pending == 0) {
            return Ok(0);
        }
        client::wait(self.connections.iter(), timeout, &mut self.ready)?;
        for index in 0..self.connections.len() {
            if self.ready[index] {
                self.connections[index].fill()?;
                self.take_all(index, task)?;
            }
        }
        Ok(self.pending.iter().sum())
    }

    fn take_all(&mut self, index: usize, task: &mut dyn Task) -> io::Result<()> {
        while self.pending[index] > 0 {
            let Some(reply) = self.connections[index].take()? else { break };
            self.pending[index] -= 1;
            task.take(index, reply);
        }
        Ok(())
    }
}
