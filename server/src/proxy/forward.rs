//! Sends requests to the leaders of their slots, and repeats those that were not executed.
//!
//! A request is repeated after `MOVED`, `TRYAGAIN`, `CLUSTERDOWN` or a failure to connect. If the
//! connection breaks after it was sent, a read is repeated too, but a write gets `UNKNOWN`. A node
//! that stops or leaves says so before it closes, and its unanswered requests are repeated.

use std::cell::Cell;
use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, ErrorKind};
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use strandline_client::{Cause, Failure, split_replies};
use strandline_node::{NodeId, logins};
use strandline_redis::commands::{Command, Trait};
use strandline_redis::resp::Protocol;
use strandline_replication::cluster::{DEFAULT_DATABASE, Health};
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep, timeout};

use super::resp::{OK, encode_error};
use super::upstream::Upstream;
use crate::core::Core;
use crate::core::routing::{Miss, Routing, UNKNOWN};
use crate::net::socket::Stream;
use crate::proxy::{Breakers, dial};

/// The pause before a request is repeated. The first `MOVED` is followed without one.
const RETRY_PAUSE: Duration = Duration::from_millis(10);

const NO_LEADER: &str = "CLUSTERDOWN the slot has no leader; the command was not executed";
const NO_MEMORY: &str = "OOM the replies of this pipeline do not fit into maxmemory-clients at \
     present; send fewer commands at once";
const REROUTED: &str = "TRYAGAIN the slot's leader has changed; the command was not executed";

/// Opens a connection to the client's own node that needs no socket.
pub type OpenPipe = dyn Fn(&Core) -> io::Result<Stream>;

/// The cluster as one client uses it.
pub struct Cluster<'a> {
    /// The node that the client is connected to.
    pub core: &'a Core,
    /// The nodes that it has failed to reach.
    pub breakers: &'a Breakers,
    /// The way to that node itself.
    pub open_pipe: &'a OpenPipe,
    /// The name of the client's database.
    pub database: &'a str,
    /// The number of its logical database.
    pub number: usize,
    /// Its RESP version.
    pub protocol: Protocol,
    /// Whether it uses TLS.
    pub is_tls: bool,
}

impl Cluster<'_> {
    pub(super) fn routing(&self) -> Arc<Routing> {
        self.core.routing()
    }

    pub(super) fn is_sharded(&self) -> bool {
        self.core.is_sharded(self.database)
    }

    /// Returns the outcome of a request for a slot whose leader is not known.
    fn without_leader(&self, routing: &Routing) -> Outcome {
        if let Some(miss) = Miss::of_excluded_node(self.core) {
            return Outcome::Final(encode_error(&miss.text));
        }

        let name = self.database;
        if name != DEFAULT_DATABASE && routing.database(name).is_none() {
            return Outcome::Final(encode_error(&format!("ERR database {name} has been dropped")));
        }
        Outcome::Refused(encode_error(NO_LEADER))
    }

    fn node_at(&self, address: &str) -> Option<NodeId> {
        self.core.peers.node_at(self.routing().map()?, address)
    }

    fn is_down(&self, address: &str) -> bool {
        let routing = self.routing();
        self.node_at(address).is_none_or(|node| routing.liveness().health(node) == Health::Down)
    }

    /// Returns the address of this node if it has the data of an unsharded database. Its replica
    /// learns the outcome of a write even if the leader fails, which a connection to the leader
    /// would not.
    pub(super) fn own_replica<'r>(&self, routing: &'r Routing) -> Option<&'r str> {
        if routing.is_sharded(self.database) {
            return None;
        }

        let store = self.core.serving(self.database).pop();
        store.filter(|store| store.has_data() && !store.group().is_leaving())?;
        routing.address(self.core.node()?.id())
    }

    /// Returns the arguments of the `SELECT` commands that lead to the client's database after
    /// logging in as `user`. A login of the form `user@database` has already selected a database.
    pub(super) fn selections(&self, user: Option<&str>) -> Vec<String> {
        let selected = user.and_then(|user| self.core.users.split_login(user).1);
        let mut names = Vec::new();
        if self.database != selected.unwrap_or(DEFAULT_DATABASE) {
            names.push(self.database.to_owned());
        }
        if self.number > 0 {
            names.push(self.number.to_string());
        }
        names
    }
}

/// One or more commands that go to the leader of a slot together.
#[derive(Debug, Default)]
pub(super) struct Request {
    pub(super) slot: u16,
    pub(super) bytes: Vec<u8>,
    pub(super) reply_count: usize,
    /// Whether executing it twice is harmless.
    pub(super) is_read: bool,
    pub(super) is_blocking: bool,
    /// Whether it is a script, which can return any error but `MOVED` after it has written.
    pub(super) is_script: bool,
    /// Whether it is `WATCH`, whose failure can make the next transaction of a connection fail.
    pub(super) is_watch: bool,
    /// Whether it reads a stream from `$`. A second attempt would skip the entries in between.
    pub(super) waits_for_new_entries: bool,
}

impl Request {
    pub(super) fn write(slot: u16, bytes: Vec<u8>) -> Self {
        Self { slot, bytes, reply_count: 1, ..Self::default() }
    }

    pub(super) fn of(command: &Command, slot: u16, bytes: Vec<u8>) -> Self {
        let is_script = command.is_scripting();
        let is_read = !command.is_write() && !is_script;
        let is_watch = command.has(Trait::Watches);
        Self { is_read, is_script, is_watch, ..Self::write(slot, bytes) }
    }

    fn judge(&self, replies: Vec<u8>) -> Outcome {
        let parts = match self.reply_count {
            1 if !replies.starts_with(b"-") => return Outcome::Final(replies),
            count => split_replies(&replies, count).unwrap_or_default(),
        };
        let Some(first_error) = parts.iter().find(|part| part.starts_with(b"-")) else {
            return Outcome::Final(replies);
        };
        // The other refusals go to the client, which must slow down or learn that writes fail.
        match Failure::of_encoded(first_error) {
            Some(Failure::NotExecuted(Cause::Moved(to))) => Outcome::Moved(to.to_owned()),
            Some(Failure::NotExecuted(Cause::Unavailable)) if !self.is_script => {
                Outcome::Refused(first_error.to_vec())
            }
            _ => Outcome::Final(replies),
        }
    }
}

/// The result of one attempt at a request.
#[derive(Clone, Debug, PartialEq, Eq)]
enum Outcome {
    /// These are the replies for the client.
    Final(Vec<u8>),
    /// The request belongs to the node with this address.
    Moved(String),
    /// The request had no effect. The client gets this error if the cause does not pass.
    Refused(Vec<u8>),
    /// The request had no effect, because its node is stopping or leaving.
    Dismissed,
}

impl Outcome {
    fn into_reply(self) -> Vec<u8> {
        match self {
            Self::Final(reply) | Self::Refused(reply) => reply,
            Self::Moved(_) | Self::Dismissed => encode_error(REROUTED),
        }
    }
}

/// Returns the positions of the requests to repeat.
///
/// The requests of one slot must take effect in their order. One that a later write has overtaken is
/// therefore not repeated, and the reads that follow a repeated one are repeated with it. In an
/// unsharded database, a request can use keys of any slots, so all count as having the same one.
fn to_repeat(
    requests: &[&Request],
    outcomes: &[Outcome],
    attempted: &[usize],
    is_sharded: bool,
) -> Vec<usize> {
    let slot_at = |at: usize| if is_sharded { requests[at].slot } else { 0 };
    let is_final = |at: usize| matches!(outcomes[at], Outcome::Final(_));
    if attempted.iter().all(|at| is_final(*at)) {
        return Vec::new();
    }
    let writes = attempted.iter().filter(|at| is_final(**at) && !requests[**at].is_read);
    let last_write: BTreeMap<u16, usize> = writes.map(|at| (slot_at(*at), *at)).collect();
    let mut slots = BTreeSet::new();
    let mut repeats = |at: usize| {
        let slot = slot_at(at);
        if !is_final(at) && last_write.get(&slot).is_none_or(|last| *last < at) {
            slots.insert(slot);
        }
        slots.contains(&slot)
    };
    attempted.iter().copied().filter(|at| repeats(*at)).collect()
}

/// The keys that the client watches.
#[derive(Debug)]
enum Watch {
    /// They are watched on the connection to this address.
    At(String),
    /// That connection is gone, so the transaction must fail.
    Lost,
}

/// The connections of one client to the nodes.
#[derive(Debug, Default)]
pub(super) struct Forwarder {
    upstreams: BTreeMap<String, Upstream>,
    /// The commands with which every connection began.
    handshake: Vec<Vec<u8>>,
    watch: Option<Watch>,
    /// Takes the start of a long reply, if the batch is a single read.
    pub(super) relay: Option<mpsc::Sender<Vec<u8>>>,
}

impl Forwarder {
    /// Sets the commands with which connections begin, and closes those that began otherwise.
    pub(super) fn set_handshake(&mut self, handshake: Vec<Vec<u8>>) {
        if self.handshake != handshake {
            self.handshake = handshake;
            self.disconnect();
        }
    }

    pub(super) fn disconnect(&mut self) {
        self.upstreams.clear();
        self.watch = self.watch.take().map(|_| Watch::Lost);
    }

    /// Executes requests, in parallel on different nodes, and returns the replies of each.
    pub(super) async fn execute(
        &mut self,
        cluster: &Cluster<'_>,
        requests: &[&Request],
    ) -> Vec<Vec<u8>> {
        let (outcomes, _) = self.persist(cluster, requests).await;
        outcomes.into_iter().map(Outcome::into_reply).collect()
    }

    /// Executes a request once on each of these nodes.
    pub(super) async fn broadcast(
        &mut self,
        cluster: &Cluster<'_>,
        addresses: &[&str],
        request: &Request,
    ) -> Vec<Vec<u8>> {
        let batches = addresses.iter().map(|address| (*address, vec![request]));
        let outcomes = self.attempt(cluster, batches.collect()).await;
        outcomes.into_iter().flatten().map(Outcome::into_reply).collect()
    }

    /// Executes `WATCH`, and remembers which connection now watches keys.
    pub(super) async fn watch(&mut self, cluster: &Cluster<'_>, request: &Request) -> Vec<u8> {
        let (mut outcomes, address) = self.persist(cluster, &[request]).await;
        let reply = outcomes.remove(0).into_reply();
        match (&self.watch, address.filter(|_| !reply.starts_with(b"-"))) {
            // The client may not look at the reply before it sends `EXEC`.
            (_, None) => {
                self.unwatch();
                self.watch = Some(Watch::Lost);
            }
            (None, Some(address)) => self.watch = Some(Watch::At(address)),
            (Some(Watch::At(earlier)), Some(address)) if *earlier == address => {}
            (Some(_), Some(_)) => self.disconnect(),
        }
        reply
    }

    /// Forgets the watched keys.
    pub(super) fn unwatch(&mut self) {
        if let Some(Watch::At(address)) = self.watch.take() {
            self.upstreams.remove(&address);
        }
    }

    /// Executes a transaction. Returns `None` if it did not run because its watches were lost.
    pub(super) async fn exec(
        &mut self,
        cluster: &Cluster<'_>,
        request: &Request,
    ) -> Option<Vec<u8>> {
        self.close_dead_connections();
        match self.watch.take() {
            None => self.execute(cluster, &[request]).await.pop(),
            Some(Watch::Lost) => None,
            Some(Watch::At(address)) => {
                let upstream = self.upstreams.remove(&address);
                let (upstream, mut outcomes) =
                    self.send(cluster, &address, upstream, &[request]).await;
                self.upstreams.extend(upstream.map(|upstream| (address, upstream)));
                match outcomes.pop()? {
                    Outcome::Final(replies) => Some(replies),
                    Outcome::Moved(_) | Outcome::Refused(_) | Outcome::Dismissed => None,
                }
            }
        }
    }

    /// Repeats requests until they are answered or the time is up. Also returns the last address used.
    async fn persist(
        &mut self,
        cluster: &Cluster<'_>,
        requests: &[&Request],
    ) -> (Vec<Outcome>, Option<String>) {
        let mut outcomes = vec![Outcome::Final(Vec::new()); requests.len()];
        let mut pending: Vec<usize> = (0..requests.len()).collect();
        let mut redirects = BTreeMap::<u16, String>::new();
        let mut deadline = None;
        loop {
            let routing = cluster.routing();
            // A replica that has refused a request may be unable to serve any, so retries skip it.
            let own = cluster.own_replica(&routing).filter(|_| deadline.is_none());
            let mut by_address: BTreeMap<&str, Vec<usize>> = BTreeMap::new();
            for &at in &pending {
                let slot = requests[at].slot;
                let redirect = redirects.get(&slot).map(String::as_str);
                match redirect.or(own).or_else(|| routing.address_of(cluster.database, slot)) {
                    Some(address) => by_address.entry(address).or_default().push(at),
                    None => outcomes[at] = cluster.without_leader(&routing),
                }
            }
            let batches = by_address.iter().map(|(address, positions)| {
                (*address, positions.iter().map(|at| requests[*at]).collect())
            });
            let began = Instant::now();
            let attempted = self.attempt(cluster, batches.collect()).await.into_iter().flatten();
            for (at, outcome) in by_address.values().flatten().zip(attempted) {
                outcomes[*at] = outcome;
            }

            // The time for which a node has kept a command blocked is not time spent on retries.
            let was_evicted = |at: &usize| {
                requests[*at].is_blocking
                    && matches!(outcomes[*at], Outcome::Moved(_) | Outcome::Dismissed)
            };
            if pending.iter().any(was_evicted) && began.elapsed() > cluster.core.write_timeout() {
                deadline = None;
            }

            pending =
                to_repeat(requests, &outcomes, &pending, routing.is_sharded(cluster.database));
            pending.retain(|at| !requests[*at].waits_for_new_entries);
            if cluster.core.shutdown.is_leaving() {
                pending.retain(|at| !requests[*at].is_blocking);
            }

            // A stopping node has no time to wait for an election, but follows one redirection.
            let is_late = |deadline| Instant::now() >= deadline || cluster.core.shutdown.is_asked();
            if pending.is_empty() || deadline.is_some_and(is_late) {
                return (outcomes, by_address.into_keys().next().map(str::to_owned));
            }
            let moved = pending.iter().filter_map(|at| match &outcomes[*at] {
                // The client's password must go only to the addresses in the map.
                Outcome::Moved(to) => {
                    Some((requests[*at].slot, routing.address(cluster.node_at(to)?)?.to_owned()))
                }
                _ => None,
            });
            redirects = moved.collect();
            if deadline.is_some() || redirects.is_empty() {
                sleep(RETRY_PAUSE).await;
            }
            deadline.get_or_insert_with(|| Instant::now() + cluster.core.job_timeout());
        }
    }

    /// Sends each batch to its node, all at the same time.
    async fn attempt(
        &mut self,
        cluster: &Cluster<'_>,
        batches: Vec<(&str, Vec<&Request>)>,
    ) -> Vec<Vec<Outcome>> {
        self.close_dead_connections();
        let taken: Vec<_> =
            batches.iter().map(|(to, _)| self.upstreams.remove_entry(*to)).collect();
        let this = &*self;
        let sends = batches.iter().zip(taken).map(|((address, requests), taken)| async move {
            let (address, upstream) = match taken {
                Some((address, upstream)) => (address, Some(upstream)),
                None => ((*address).to_owned(), None),
            };
            let (upstream, outcomes) = this.send(cluster, &address, upstream, requests).await;
            (upstream.map(|upstream| (address, upstream)), outcomes)
        });
        let (kept, outcomes): (Vec<_>, Vec<_>) = join_all(sends).await.into_iter().unzip();
        self.upstreams.extend(kept.into_iter().flatten());
        self.close_dead_connections();
        outcomes
    }

    fn close_dead_connections(&mut self) {
        self.upstreams.retain(|_, upstream| !upstream.is_closed());
        if matches!(&self.watch, Some(Watch::At(address)) if !self.upstreams.contains_key(address))
        {
            self.watch = Some(Watch::Lost);
        }
    }

    /// Sends requests to one node, and returns the connection if it can be used again.
    async fn send(
        &self,
        cluster: &Cluster<'_>,
        address: &str,
        upstream: Option<Upstream>,
        requests: &[&Request],
    ) -> (Option<Upstream>, Vec<Outcome>) {
        let mut upstream = match upstream {
            Some(upstream) => upstream,
            None => match self.connect(cluster, address).await {
                Ok(upstream) => upstream,
                Err(outcome) => return (None, vec![outcome; requests.len()]),
            },
        };
        let core = cluster.core;
        let is_blocking = requests.iter().any(|request| request.is_blocking);
        // A running node answers within its own timeouts, unless the command blocks.
        let gives_up = |silence| {
            !is_blocking && silence > 2 * core.job_timeout()
                || silence > core.write_timeout() && cluster.is_down(address)
        };
        let bytes = requests.iter().map(|request| &request.bytes[..]).collect::<Vec<_>>().concat();
        let counts = requests.iter().map(|request| request.reply_count);
        let mut replies = Vec::new();
        let recall = async {
            if is_blocking { core.shutdown.leaving().await } else { std::future::pending().await }
        };
        upstream.set_relay(self.relay.clone());
        let result = upstream.exchange(core, &bytes, counts, &mut replies, gives_up, recall).await;

        let mut replies = replies.into_iter();
        let outcome = |request: &&Request| match (replies.next(), &result) {
            // The client has the start of this reply, so the request cannot be repeated.
            (end, _) if upstream.has_relayed() => Outcome::Final(end.unwrap_or_default()),
            (Some(replies), _) => request.judge(replies),
            (None, _) if upstream.is_dismissed() => Outcome::Dismissed,
            (None, Err(cause)) if request.is_read && cause.kind() == ErrorKind::OutOfMemory => {
                Outcome::Final(encode_error(NO_MEMORY))
            }
            (None, Err(cause)) if request.is_read => unreachable_node(address, cause),
            (None, _) => Outcome::Final(encode_error(UNKNOWN)),
        };
        let outcomes: Vec<Outcome> = requests.iter().map(outcome).collect();

        let has_failed_watch = requests.iter().zip(&outcomes).any(|(request, outcome)| {
            request.is_watch && !matches!(outcome, Outcome::Final(reply) if reply == OK)
        });
        let is_recalled = is_blocking && core.shutdown.is_leaving();
        ((result.is_ok() && !has_failed_watch && !is_recalled).then_some(upstream), outcomes)
    }

    /// Opens a connection. Its error is the outcome of the requests that needed it.
    async fn connect(&self, cluster: &Cluster<'_>, address: &str) -> Result<Upstream, Outcome> {
        let core = cluster.core;
        // The password and the data of a client with TLS must not travel on without it.
        let is_tls = cluster.is_tls || core.config().is_tls_only();
        let is_own = core.node().is_some_and(|own| cluster.node_at(address) == Some(own.id()));
        if !is_own && !cluster.breakers.allows(address, is_tls) {
            return Err(unreachable_node(address, &"it has failed repeatedly"));
        }

        let mut replies = Vec::new();
        let has_answered = Cell::new(false);
        let connecting = async {
            let stream =
                if is_own { (cluster.open_pipe)(core) } else { dial(core, address, is_tls).await };
            let mut upstream = Upstream::new(stream?);
            let bytes = self.handshake.concat();
            // The count for a command is taken when those before it have been answered.
            let counts = (0..self.handshake.len()).inspect(|at| has_answered.set(*at > 0));
            let counts = counts.map(|_| 1);
            let recall = std::future::pending();
            upstream.exchange(core, &bytes, counts, &mut replies, |_| false, recall).await?;
            io::Result::Ok(upstream)
        };

        // A node that delays a login is up. Otherwise one client with an old password could open
        // the breaker for all.
        let connected = {
            let mut connecting = std::pin::pin!(connecting);
            match timeout(core.write_timeout(), &mut connecting).await {
                Err(_) if has_answered.get() => timeout(logins::DELAY_MAX, connecting).await,
                connected => connected,
            }
        };
        let connected = connected.unwrap_or_else(|elapsed| Err(elapsed.into()));
        cluster.breakers.record(address, is_tls, is_own || connected.is_ok());
        let upstream = connected.map_err(|cause| unreachable_node(address, &cause))?;

        match replies.into_iter().find(|reply| reply.starts_with(b"-")) {
            Some(refusal) => Err(Outcome::Final(refusal)),
            None => Ok(upstream),
        }
    }
}

fn unreachable_node(address: &str, cause: &dyn std::fmt::Display) -> Outcome {
    let text = format!("CLUSTERDOWN no answer from {address}: {cause}; nothing was written");
    Outcome::Refused(encode_error(&text))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Each word is a request: its slot, `r` for a read or `w` for a write, and `!` if it was moved.
    fn repeated(pipeline: &str, is_sharded: bool) -> Vec<usize> {
        let words: Vec<&str> = pipeline.split(' ').collect();
        let request = |word: &&str| Request {
            is_read: word.contains('r'),
            ..Request::write(word[..1].parse().unwrap(), Vec::new())
        };
        let outcome = |word: &&str| match word.ends_with('!') {
            true => Outcome::Moved(String::new()),
            false => Outcome::Final(Vec::new()),
        };
        let requests: Vec<Request> = words.iter().map(request).collect();
        let outcomes: Vec<Outcome> = words.iter().map(outcome).collect();
        let all: Vec<usize> = (0..words.len()).collect();
        to_repeat(&requests.iter().collect::<Vec<_>>(), &outcomes, &all, is_sharded)
    }

    #[test]
    fn repeating_never_reorders_the_requests_of_a_slot() {
        assert_eq!(repeated("1w 1w! 2w 1w!", true), [1, 3]);
        assert_eq!(repeated("1w! 1r 2r", true), [0, 1], "the read must see the write");
        assert_eq!(repeated("1w! 1r! 1w 1w!", true), [3], "the first two were overtaken");
        assert_eq!(repeated("1w! 2w 1w! 2r", false), [2, 3], "a request can span slots");
    }

    #[test]
    fn only_errors_that_prove_that_nothing_ran_lead_to_a_retry() {
        let (write, refusal) = (Request::write(1, Vec::new()), b"-TRYAGAIN later\r\n".to_vec());
        assert_eq!(write.judge(refusal.clone()), Outcome::Refused(refusal.clone()));
        assert_eq!(write.judge(encode_error(UNKNOWN)), Outcome::Final(encode_error(UNKNOWN)));
        let script = Request { is_script: true, ..Request::write(1, Vec::new()) };
        assert_eq!(script.judge(refusal.clone()), Outcome::Final(refusal));
        let transaction = Request { reply_count: 3, ..write };
        let moved = transaction.judge(b"+OK\r\n-MOVED 1 host:7\r\n-EXECABORT\r\n".to_vec());
        assert_eq!(moved, Outcome::Moved("host:7".into()));
    }
}
