//! Sends requests to the nodes of a server or cluster, and executes each of them once.
//!
//! A request that is refused or redirected is sent again. After a broken connection or the error
//! `UNKNOWN`, with which Strandline reports an unknown outcome, the request may have been executed.
//! Its [`Repeat`] says what happens then. A write such as `INCR` is in a transaction that also sets
//! a *receipt* key, which tells whether the transaction has run.
//!
//! This assumes that the first attempt cannot take effect after a later request, such as the read
//! of its receipt. One node keeps the order of its writes even after `UNKNOWN`, but two nodes do
//! not. A request therefore goes to another node only if the first has redirected it or accepts no
//! connections. If a node merely stops answering, the import fails, because that node could still
//! execute the request at any time.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::io::{self, ErrorKind};
use std::time::{Duration, Instant};

use strandline_cli_common::error::{Error, Result};
use strandline_client::{Cause, Connection, Failure, IMPORT_LIBRARY, Reply};

use super::destination::{Command, broken, successful, text_of};
use super::refused;
use super::source::Endpoint;

/// How long a request may keep failing, for example during an election.
const RETRY_TIMEOUT: Duration = Duration::from_secs(60);
const RETRY_PAUSE: Duration = Duration::from_millis(50);
/// In this time, the writes that a node has forwarded just before its end reach the leader.
const RECONNECT_PAUSE: Duration = Duration::from_secs(1);

/// Commands that succeed or are refused together.
pub(super) struct Request {
    pub(super) to: Route,
    pub(super) commands: Vec<Command>,
    pub(super) repeat: Repeat,
}

pub(super) enum Route {
    /// The node that has this slot. Without shards, all requests use slot 0.
    Slot(u16),
    /// The node with this address.
    Node(String),
}

/// Whether a request is sent again if its outcome is unknown.
pub(super) enum Repeat {
    /// Executing it twice has the same effect as executing it once.
    Always,
    /// Its last command sets `key` to `number`, so it has run if the key has that value.
    WithoutReceipt { key: Vec<u8>, number: i64 },
    /// It fails with [`Error::Resync`] instead.
    Never,
}

impl Request {
    /// Returns a request for one command that can be repeated.
    pub(super) fn single(to: Route, command: Command) -> Request {
        Request { to, commands: vec![command], repeat: Repeat::Always }
    }
}

/// A request that has not ended.
#[derive(Clone, Copy)]
struct Pending {
    at: usize,
    /// Whether its receipt must be read before it is sent again.
    needs_receipt: bool,
}

/// The facts that are needed to replace a broken connection.
struct Failover {
    /// The other nodes of the cluster.
    spares: VecDeque<String>,
    cluster_id: Option<String>,
    /// The `run_id` of each address, or `None` if a server may restart.
    run_ids: Option<BTreeMap<String, String>>,
}

pub(super) struct Router {
    seed: Endpoint,
    /// The address for each slot, as far as it is known. Other slots go to the seed.
    routes: BTreeMap<u16, String>,
    /// The connection to each address, and the database that it has selected.
    connections: BTreeMap<String, (Connection, u64)>,
    /// Without this, a broken connection is an error.
    failover: Option<Failover>,
}

impl Router {
    pub(super) fn new(seed: &Endpoint) -> Router {
        let seed = seed.clone();
        Router { seed, routes: BTreeMap::new(), connections: BTreeMap::new(), failover: None }
    }

    pub(super) fn seed(&self) -> &Endpoint {
        &self.seed
    }

    pub(super) fn routes(&self) -> &BTreeMap<u16, String> {
        &self.routes
    }

    pub(super) fn set_route(&mut self, slot: u16, address: String) {
        self.routes.insert(slot, address);
    }

    /// Replaces broken connections from now on. `info` is the seed's reply to `INFO`.
    pub(super) fn enable_failover(&mut self, info: &str, members: BTreeSet<String>) {
        let run_id = field_of(info, "run_id").unwrap_or_default().to_owned();
        let cluster_id = field_of(info, "cluster_id").map(str::to_owned);
        let run_ids = cluster_id.is_none().then(|| [(self.seed.to_string(), run_id)].into());
        self.failover =
            Some(Failover { spares: members.into_iter().collect(), cluster_id, run_ids });

        // The connections that write must have introduced themselves.
        self.connections.clear();
    }

    /// Accepts a server that has restarted. The caller must notice if that has lost its keys.
    pub(super) fn allow_restarts(&mut self) {
        if let Some(failover) = &mut self.failover {
            failover.run_ids = None;
        }
    }

    /// Closes the connections. The next request makes a new one.
    pub(super) fn close_connections(&mut self) {
        self.connections.clear();
    }

    /// Executes independent requests, and returns one reply for each of their commands. A request
    /// that is refused as a whole has only the reason, and one that its receipt confirms has none.
    pub(super) fn execute(
        &mut self,
        database: u64,
        requests: &[Request],
    ) -> Result<Vec<Vec<Reply>>> {
        let mut replies = vec![Vec::new(); requests.len()];
        let mut waiting: Vec<_> =
            (0..requests.len()).map(|at| Pending { at, needs_receipt: false }).collect();
        let started = Instant::now();

        while !waiting.is_empty() {
            let is_last = started.elapsed() > RETRY_TIMEOUT;
            let round = self.exchange(database, requests, &waiting, &mut replies, is_last);
            // Other connections can have unread replies.
            waiting = round.inspect_err(|_| self.connections.clear())?;
        }
        Ok(replies)
    }

    /// Sends each waiting request once. Returns those that have not ended, after a pause.
    fn exchange(
        &mut self,
        database: u64,
        requests: &[Request],
        waiting: &[Pending],
        replies: &mut [Vec<Reply>],
        is_last: bool,
    ) -> Result<Vec<Pending>> {
        let mut by_address: BTreeMap<String, Vec<Pending>> = BTreeMap::new();
        for pending in waiting {
            by_address.entry(self.address_of(&requests[pending.at].to)).or_default().push(*pending);
        }

        let may_reconnect = self.failover.is_some() && !is_last;
        let mut left = Vec::new();
        let mut sent = Vec::new();
        let mut pause = RETRY_PAUSE;
        for (address, all) in by_address {
            match self.connection(&address, database) {
                Ok(connection) => {
                    for routed in &all {
                        queue(connection, &requests[routed.at], routed.needs_receipt);
                    }
                    sent.push((connection.send(), address, all));
                }
                Err(Error::Connection { .. }) if may_reconnect => {
                    self.avoid(&address);
                    pause = RECONNECT_PAUSE;
                    left.extend(all);
                }
                Err(error) => return Err(error),
            }
        }

        for (result, address, all) in sent {
            let (connection, _) = self.connections.get_mut(&address).expect("it has been used");
            let mut answers = Vec::new();
            let result = result.and_then(|()| {
                for routed in &all {
                    let count =
                        if routed.needs_receipt { 1 } else { requests[routed.at].commands.len() };
                    answers.push(receive(connection, count)?);
                }
                Ok(())
            });
            if let Err(error) = result {
                self.disconnect(&address, error, is_last)?;
                pause = RECONNECT_PAUSE;
            }

            let mut answers = answers.into_iter();
            for one in all {
                let request = &requests[one.at];
                left.extend(match answers.next() {
                    Some(answer) => {
                        self.judge(request, one, answer, is_last, &mut replies[one.at])?
                    }
                    None => Some(after_unknown(request, one)?),
                });
            }
        }

        if !left.is_empty() {
            std::thread::sleep(pause);
        }
        Ok(left)
    }

    /// Returns the next step of a request that has got `answer`, or else stores its `replies`.
    fn judge(
        &mut self,
        request: &Request,
        pending: Pending,
        answer: Vec<Reply>,
        is_last: bool,
        replies: &mut Vec<Reply>,
    ) -> Result<Option<Pending>> {
        // Only a request that has failed as a whole has one reply.
        if !is_last && let [Reply::Error(text)] = &answer[..] {
            match (Failure::of(text), &request.to) {
                (Failure::NotExecuted(Cause::Moved(address)), Route::Slot(slot)) => {
                    self.set_route(*slot, address.to_owned());
                    return Ok(Some(pending));
                }
                (Failure::NotExecuted(_), _) => return Ok(Some(pending)),
                (Failure::Unknown, _) => return after_unknown(request, pending).map(Some),
                (Failure::Final, _) => {}
            }
        }

        match (&request.repeat, &answer[..]) {
            (Repeat::WithoutReceipt { number, .. }, [Reply::Integer(found)])
                if pending.needs_receipt =>
            {
                Ok((found != number).then_some(Pending { needs_receipt: false, ..pending }))
            }
            _ if pending.needs_receipt => Err(refused(format!(
                "{} cannot tell whether a write has taken effect, and replies {answer:?}",
                self.seed
            ))),
            _ => {
                *replies = answer;
                Ok(None)
            }
        }
    }

    /// Drops a connection that has failed. Returns an error unless it may be replaced.
    fn disconnect(&mut self, address: &str, error: io::Error, is_last: bool) -> Result<()> {
        self.connections.remove(address);

        match error.kind() {
            _ if self.failover.is_none() => Err(broken(address)(error)),
            ErrorKind::TimedOut => Err(refused(format!(
                "{address} does not answer in time, and can still execute the writes that it has \
                 received; before you start again, stop it or wait until it answers"
            ))),
            ErrorKind::InvalidData | ErrorKind::Other => Err(broken(address)(error)),
            _ if is_last => Err(broken(address)(error)),
            _ => Ok(()),
        }
    }

    /// Sends the requests for a node that cannot be reached to another, which redirects them.
    fn avoid(&mut self, address: &str) {
        self.connections.remove(address);
        // The replica that replaces a primary of a Redis Cluster can lack acknowledged writes.
        let Some(Failover { spares, cluster_id: Some(_), .. }) = &mut self.failover else { return };

        if self.seed.to_string() == address {
            spares.retain(|spare| spare != address);
            spares.push_back(address.to_owned());
            self.seed = self.seed.at(&spares[0]);
        }
        for route in self.routes.values_mut().filter(|route| *route == address) {
            *route = self.seed.to_string();
        }
    }

    pub(super) fn address_of(&self, route: &Route) -> String {
        match route {
            Route::Slot(slot) => {
                self.routes.get(slot).cloned().unwrap_or_else(|| self.seed.to_string())
            }
            Route::Node(address) => address.clone(),
        }
    }

    /// Runs `exchange` once on the connection to `address`.
    pub(super) fn with_connection<T>(
        &mut self,
        address: &str,
        database: u64,
        exchange: impl FnOnce(&mut Connection) -> io::Result<T>,
    ) -> Result<T> {
        let connection = self.connection(address, database);
        let result =
            connection.and_then(|connection| exchange(connection).map_err(broken(address)));
        result.inspect_err(|_| drop(self.connections.remove(address)))
    }

    fn connection(&mut self, address: &str, database: u64) -> Result<&mut Connection> {
        if !self.connections.contains_key(address) {
            let mut connection = self.seed.at(address).connect()?;
            if let Some(failover) = &mut self.failover {
                failover.check_identity(address, &mut connection)?;

                // This is only a hint, so a refusal does not matter.
                let words = [&b"CLIENT"[..], b"SETINFO", b"LIB-NAME", IMPORT_LIBRARY.as_bytes()];
                connection.ask(&words).map_err(broken(address))?;
            }
            self.connections.insert(address.to_owned(), (connection, 0));
        }

        let (connection, selected) = self.connections.get_mut(address).expect("it was inserted");
        if std::mem::replace(selected, database) != database {
            let select = connection.ask(&[b"SELECT", database.to_string().as_bytes()]);
            successful("SELECT", select.map_err(broken(address))?)?;
        }
        Ok(connection)
    }
}

impl Failover {
    /// Checks that a new connection leads to the server or cluster that has the earlier writes.
    fn check_identity(&mut self, address: &str, connection: &mut Connection) -> Result<()> {
        let info = text_of(&connection.ask(&[b"INFO"]).map_err(broken(address))?);
        if field_of(&info, "cluster_id") != self.cluster_id.as_deref() {
            return Err(broken(address)(io::Error::other("it is not a member of the cluster")));
        }

        let run_id = field_of(&info, "run_id").unwrap_or_default();
        if let Some(known) = &mut self.run_ids
            && known.entry(address.to_owned()).or_insert_with(|| run_id.to_owned()) != run_id
        {
            return Err(refused(format!("{address} has restarted, and may have lost copied keys")));
        }
        Ok(())
    }
}

/// Returns the next step of a request that may have been executed.
fn after_unknown(request: &Request, pending: Pending) -> Result<Pending> {
    match request.repeat {
        Repeat::Always => Ok(pending),
        Repeat::WithoutReceipt { .. } => Ok(Pending { needs_receipt: true, ..pending }),
        Repeat::Never => Err(Error::Resync {
            reason: "the outcome of a command that affects all keys or functions is unknown".into(),
        }),
    }
}

/// Returns a field of the text of `INFO`.
pub(super) fn field_of<'a>(info: &'a str, name: &str) -> Option<&'a str> {
    info.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(':'))
}

fn queue(connection: &mut Connection, request: &Request, needs_receipt: bool) {
    if needs_receipt && let Repeat::WithoutReceipt { key, .. } = &request.repeat {
        // Unlike a read, a write cannot overtake the first attempt.
        return connection.queue(&[b"INCRBY", key, b"0"]);
    }

    let commands = &request.commands;
    if commands.len() > 1 {
        connection.queue(&[b"MULTI"]);
    }
    for command in commands {
        connection.queue(&command.iter().map(Vec::as_slice).collect::<Vec<_>>());
    }
    if commands.len() > 1 {
        connection.queue(&[b"EXEC"]);
    }
}

/// Reads the replies to a request of `count` commands. If it is refused as a whole, the result is
/// only the reason.
fn receive(connection: &mut Connection, count: usize) -> io::Result<Vec<Reply>> {
    if count == 1 {
        return Ok(vec![connection.reply()?]);
    }
    if !connection.reply()?.is_ok() {
        return Err(io::Error::other("it refused MULTI"));
    }
    let mut refusal = None;
    for _ in 0..count {
        refusal =
            refusal.or(Some(connection.reply()?).filter(|reply| matches!(reply, Reply::Error(_))));
    }
    match (refusal, connection.reply()?) {
        (None, Reply::Array(replies)) if replies.len() == count => Ok(replies),
        (Some(reason), _) | (None, reason @ Reply::Error(_)) => Ok(vec![reason]),
        (None, _) => Err(io::Error::other("it did not execute a transaction")),
    }
}
