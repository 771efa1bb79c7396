//! The loads that saturate the nodes, for the demos and the soak test.
//!
//! Their clients send pipelines through a [`Router`], and keep no history.

pub(crate) mod steady_state;
pub(crate) mod unique_keys;

use std::collections::HashMap;
use std::io;
use std::net::SocketAddr;
use std::time::Duration;

use strandline_cli_common::error::{Error, Result};
use strandline_client::{Cause, Connection, Failure, Reply};

const CONNECT_MAX: Duration = Duration::from_secs(2);
/// The delay before a client tries the next node.
const RETRY_PAUSE: Duration = Duration::from_millis(5);

/// The connections of one client. It follows `MOVED`, and tries the next node after other errors.
#[derive(Debug, Default)]
struct Router {
    /// The nodes, beginning with the one to try next.
    addresses: Vec<SocketAddr>,
    connections: HashMap<SocketAddr, Connection>,
    /// The node that serves each hash tag.
    owners: HashMap<u64, SocketAddr>,
}

impl Router {
    /// Clients with consecutive numbers begin at different nodes.
    fn new(addresses: &[SocketAddr], client: usize) -> Router {
        let mut router = Router { addresses: addresses.to_vec(), ..Router::default() };
        router.addresses.rotate_left(client % addresses.len());
        router
    }

    /// Sends a pipeline to the node that serves `tag`. `queue` adds the commands and returns their
    /// number. If the connection breaks, `replies` has those that arrived before.
    fn exchange(
        &mut self,
        tag: u64,
        replies: &mut Vec<Reply>,
        queue: impl FnOnce(&mut Connection) -> usize,
    ) -> Result<()> {
        let address = *self.owners.entry(tag).or_insert(self.addresses[0]);
        let send = || -> io::Result<()> {
            let known = self.connections.remove(&address);
            let mut connection =
                known.map_or_else(|| Connection::open(address, CONNECT_MAX), Ok)?;
            let count = queue(&mut connection);

            connection.send()?;
            for _ in 0..count {
                replies.push(connection.reply()?);
            }
            self.connections.insert(address, connection);
            Ok(())
        };
        let sent = send();

        if let Some(owner) = replies.iter().find_map(redirection) {
            self.owners.insert(tag, owner);
        } else if sent.is_err() || has_error(replies) {
            std::thread::sleep(RETRY_PAUSE);
            self.addresses.rotate_left(1);
            self.owners.remove(&tag);
        }
        sent.map_err(|source| Error::Connection { address: address.to_string(), source })
    }
}

fn has_error(replies: &[Reply]) -> bool {
    replies.iter().any(|reply| matches!(reply, Reply::Error(_)))
}

/// Returns the address in a `MOVED` reply.
fn redirection(reply: &Reply) -> Option<SocketAddr> {
    let Reply::Error(text) = reply else { return None };
    let Failure::NotExecuted(Cause::Moved(address)) = Failure::of(text) else { return None };
    address.parse().ok()
}
