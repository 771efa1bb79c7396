//! A client of the whole cluster, which behaves like an ordinary client library.
//!
//! It follows `MOVED`, and tries another node if it cannot connect. It also does so if a node that
//! is stopped or removed as planned closes the connection, because that node promises to answer
//! every request that it executes. It never repeats a request after any other failure. A write that
//! takes effect twice, or a job that is popped for a closed connection, is the server's fault.
//!
//! A client of the load balancer has one connection, and gets each new one from the balancer.

use std::collections::HashMap;
use std::io::ErrorKind;
use std::net::SocketAddr;
use std::time::Duration;

use super::{Servers, Wire};
use strandline_client::{Cause, Failure, Reply};
use strandline_disk::simulated::Random;
use strandline_node::platform::clock::Instant;
use strandline_node::platform::thread;

use crate::history::{History, Outcome};
use crate::nodes::Balancer;

/// The pause between attempts, after as many as there can be nodes.
const RETRY_PAUSE: Duration = Duration::from_millis(20);
const ATTEMPTS_WITHOUT_PAUSE: usize = 5;
/// Errors beyond those of [`Failure`] that mean that these requests had no effect.
const REFUSALS: [&str; 4] = ["EXECABORT", "READONLY", "UNBLOCKED", "BUSY"];

/// The result of a request, or the reason why there is none.
pub(super) type Answer<T> = Result<T, Outcome>;

pub(super) struct Client<'a> {
    servers: &'a dyn Servers,
    balancer: Option<&'a Balancer<'a>>,
    history: &'a History,
    timeout: Duration,
    random: Random,
    /// The node that gets the requests for each hash tag.
    routes: HashMap<u32, SocketAddr>,
    connections: HashMap<SocketAddr, Box<dyn Wire>>,
}

impl<'a> Client<'a> {
    pub(super) fn new(
        servers: &'a dyn Servers,
        balancer: Option<&'a Balancer<'a>>,
        history: &'a History,
        timeout: Duration,
        random: Random,
    ) -> Self {
        Client {
            servers,
            balancer,
            history,
            timeout,
            random,
            routes: HashMap::new(),
            connections: HashMap::new(),
        }
    }

    /// Sends the next request for each hash tag to a random node, or to the balancer's next one.
    pub(super) fn forget_routes(&mut self) {
        self.routes.clear();
        if self.balancer.is_some() {
            self.connections.clear();
        }
    }

    /// Sends the next request for one hash tag to a random node.
    pub(super) fn forget_route(&mut self, tag: u32) {
        self.routes.remove(&tag);
    }

    /// Runs `request` on the node that serves a hash tag. Returns that node's id and the outcome.
    pub(super) fn call(
        &mut self,
        tag: u32,
        mut request: impl FnMut(&mut dyn Wire) -> Answer<()>,
    ) -> (u64, Outcome) {
        let began = Instant::now();
        let mut attempts = 0;
        loop {
            let Some(address) = self.route(tag) else {
                if began.elapsed() > self.timeout {
                    return (0, Outcome::Refused("cannot connect: no node is ready".into()));
                }
                thread::sleep(RETRY_PAUSE);
                continue;
            };

            let (outcome, is_redirected) = match self.take_connection(address) {
                Ok(mut connection) => {
                    let outcome = request(&mut *connection).err().unwrap_or(Outcome::Done);
                    let moved_to = moved_to(&outcome);
                    // After an error, it may have outstanding replies or watched keys.
                    if outcome.error().is_none() {
                        self.connections.insert(address, connection);
                    }
                    let is_closed = matches!(outcome, Outcome::Disconnected(_));
                    if !is_closed {
                        self.routes.insert(tag, moved_to.unwrap_or(address));
                    }

                    let is_leaving = self.history.is_leaving(self.servers.id_of(address));
                    (outcome, moved_to.is_some() || is_closed && is_leaving)
                }
                Err(reason) => (Outcome::Refused(format!("cannot connect: {reason}")), true),
            };

            if !is_redirected || began.elapsed() > self.timeout {
                return (self.servers.id_of(address), outcome);
            }
            attempts += 1;
            if attempts >= ATTEMPTS_WITHOUT_PAUSE {
                thread::sleep(RETRY_PAUSE);
            }
        }
    }

    /// Returns where to send a request, unless the balancer has no ready node.
    fn route(&mut self, tag: u32) -> Option<SocketAddr> {
        let route = self.routes.remove(&tag);
        let Some(balancer) = self.balancer else {
            return Some(route.unwrap_or_else(|| self.servers.pick(&mut self.random)));
        };

        self.connections.retain(|_, connection| connection.is_open());
        self.connections.keys().next().copied().or_else(|| balancer.pick())
    }

    fn take_connection(&mut self, address: SocketAddr) -> std::io::Result<Box<dyn Wire>> {
        match self.connections.remove(&address).filter(|connection| connection.is_open()) {
            Some(connection) => Ok(connection),
            None => self.servers.connect(address, self.timeout),
        }
    }
}

fn moved_to(outcome: &Outcome) -> Option<SocketAddr> {
    let Outcome::Refused(text) = outcome else { return None };
    let Failure::NotExecuted(Cause::Moved(address)) = Failure::of(text) else { return None };
    address.parse().ok()
}

/// Sends a command whose words are separated by spaces.
pub(super) fn ask(connection: &mut dyn Wire, command: &str) -> Answer<Reply> {
    queue(connection, command);
    successful(exchange(connection, 1)?.remove(0))
}

/// Sends a command whose words may contain any bytes.
pub(super) fn ask_words(connection: &mut dyn Wire, words: &[&[u8]]) -> Answer<Reply> {
    connection.queue(words);
    successful(exchange(connection, 1)?.remove(0))
}

/// Runs a script. The scripts return no errors of their own, so errors mean what they usually do.
pub(super) fn eval(
    connection: &mut dyn Wire,
    script: &str,
    keys: &[String],
    arguments: &[String],
) -> Answer<Reply> {
    let start = ["EVAL".to_owned(), script.to_owned(), keys.len().to_string()];
    let words = start.iter().chain(keys).chain(arguments);
    ask_words(connection, &words.map(|word| word.as_bytes()).collect::<Vec<_>>())
}

/// Sends commands between `MULTI` and `EXEC`, and returns their results.
pub(super) fn transact(connection: &mut dyn Wire, commands: &[String]) -> Answer<Vec<Reply>> {
    queue(connection, "MULTI");
    for command in commands {
        queue(connection, command);
    }
    queue(connection, "EXEC");
    let mut replies = exchange(connection, commands.len() + 2)?;

    // The commands have run one by one if `MULTI` itself was refused.
    if !replies[0].is_ok() {
        return Err(unexpected(&replies[0]));
    }
    match successful(replies.remove(commands.len() + 1)) {
        Ok(Reply::Array(results)) if results.len() == commands.len() => Ok(results),
        Ok(Reply::Null) => Err(Outcome::Declined),
        Ok(other) => Err(unexpected(&other)),
        // The first error, such as `MOVED`, is the cause of an `EXECABORT`.
        Err(refusal @ Outcome::Refused(_)) => {
            Err(replies.into_iter().find_map(|reply| successful(reply).err()).unwrap_or(refusal))
        }
        Err(outcome) => Err(outcome),
    }
}

pub(super) fn unexpected(reply: &Reply) -> Outcome {
    Outcome::Unexpected(format!("{reply:?}"))
}

fn queue(connection: &mut dyn Wire, command: &str) {
    connection.queue(&command.split(' ').map(str::as_bytes).collect::<Vec<_>>());
}

fn exchange(connection: &mut dyn Wire, count: usize) -> Answer<Vec<Reply>> {
    let replies = connection.send().and_then(|()| (0..count).map(|_| connection.reply()).collect());
    replies.map_err(|error| match error.kind() {
        ErrorKind::InvalidData => Outcome::Unexpected(error.to_string()),
        _ => Outcome::Disconnected(error.to_string()),
    })
}

fn successful(reply: Reply) -> Answer<Reply> {
    let Reply::Error(text) = reply else { return Ok(reply) };
    Err(match Failure::of(&text) {
        Failure::NotExecuted(_) => Outcome::Refused(text),
        Failure::Unknown => Outcome::Unknown(text),
        Failure::Final if REFUSALS.iter().any(|prefix| text.starts_with(prefix)) => {
            Outcome::Refused(text)
        }
        Failure::Final => Outcome::Unexpected(text),
    })
}
