//! Waits other than for writes: read confirmation, replicas, the disk and cluster commands.

use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use tokio::time::timeout;

use super::Connection;
use super::parts::LastWrites;
use super::proposal::{ELECTION_PAUSE, refusal_text};
use crate::commands::admin::{Next, Wait, recover};
use crate::commands::sentinel;
use crate::monitor::status::Snapshot;
use crate::replicaof::role_change;
use crate::state::routing::{NO_REPLICA, Need, peers};
use crate::state::{Server, Store};
use strandline_node::cluster::{ChangeError, MapChange};
use strandline_node::{AdminCommand, Copies, Group, Refusal};
use strandline_redis::resp::Reply;

/// The reply to a read that no majority confirmed in time.
pub(super) const UNCONFIRMED: &str =
    "CLUSTERDOWN no majority of the nodes answers in time, so the read was not executed; try again";

/// The reply to a proxy that sends a command for all groups without `INSLOT`.
pub(super) const ONLY_ONE_SHARD: &str =
    "ERR the proxy did not know yet that the database is sharded; repeat the command";

/// The reply to `WAIT` when the leader is unknown or does not respond.
const NO_LEADER: &str = "CLUSTERDOWN the leader cannot be reached to count replicas: try again";

/// The reply to `CLIENT PAUSE` or `CLIENT UNPAUSE` if it may not be in effect everywhere.
const PAUSE_INCOMPLETE: &str =
    "UNKNOWN a node or a leader has not confirmed the change of the pause; repeat the command";

/// The timeout of a cluster command. A hung disk can block the Raft thread.
const COMMAND_MAX: Duration = Duration::from_secs(30);

/// The reply after that timeout.
const COMMAND_TIMED_OUT: &str =
    "UNKNOWN no result after 30 s: see 'strandline cluster status' and check this node's disk";

/// How long a leadership transfer may take, and how often it is requested again. Raft abandons a
/// transfer after an election timeout, for example if the target is still recovering. Writes pause
/// during each attempt.
const TRANSFER_MAX: Duration = Duration::from_secs(3);
const TRANSFER_RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// The reply when a transfer has not finished in that time.
const NOT_TRANSFERRED: &str = "TRYAGAIN leadership has not been transferred within 3 s; the target \
     may be down, lagging or recovering: see 'strandline cluster status'";

/// The interval between checks of a leadership transfer.
const POLL_INTERVAL: Duration = Duration::from_millis(2);

impl Connection {
    /// Performs the action that a command asked for. Returns false if the connection must close.
    pub(super) async fn perform(&mut self, next: Next) -> bool {
        match next {
            Next::Continue | Next::Refresh => {}
            Next::Exec => return self.execute_transaction().await,
            Next::Close => return false,
            Next::StartTracking => self.start_tracking().await,
            Next::Sleep(ms) => {
                tokio::time::sleep(Duration::from_millis(ms)).await;
                self.reads.set_clock(self.state.route.now_ms());
            }
            Next::Pause(timeout_ms) => {
                let is_complete = self.complete_pause(timeout_ms).await;
                self.answer_ok(is_complete.then_some(()).ok_or_else(|| PAUSE_INCOMPLETE.into()));
            }
            Next::Sync => {
                let synced = wait_for_disk(&self.server).await;
                self.answer_ok(
                    synced.map_err(|why| format!("ERR not everything is on disk: {why}")),
                );
            }
            Next::Replicas(wait) => {
                let counted = match self.state.is_proxied {
                    true => self.count_copies_for_proxy(wait).await,
                    false => self.count_copies(wait, &self.last_writes).await,
                };
                self.answer(counted, |reply, bytes| reply.raw(&bytes));
            }
            Next::Command(command) => {
                self.answer_ok(run_admin_command(self.state.route.store().group(), command).await);
            }
            Next::Recover(lost) => {
                let plan = recover::run(self.server.node(), lost).await;
                self.answer(plan, |reply, json| reply.bulk(json.as_bytes()));
            }
            Next::ChangeMap(change) => self.answer_ok(change_map(&self.server, change).await),
            Next::HandOver { group, leader } => {
                self.answer_ok(sentinel::fail_over(&self.server, group, leader).await);
            }
            Next::Follow(change) => {
                let changed = role_change::change_role(&self.server, change).await;
                self.answer(changed, |reply, text| reply.simple(&text));
            }
            Next::Stream(request) => {
                let slot = self.slot.clone();
                tokio::select! {
                    () = Box::pin(self.stream_to_replica(request)) => {}
                    () = slot.dismissed() => {}
                }
                return false;
            }
            Next::Propose { opcode, arguments } => self.change_users(opcode, &arguments).await,
            Next::Cluster(args) => self.manage_cluster(args.args()).await,
            Next::Everywhere(args) => self.execute_everywhere(args.args()).await,
            Next::Progress(node) => {
                let left = crate::cluster::planner::progress(&self.server, node).await;
                Reply::new(&mut self.output, self.state.protocol).bulk(left.as_bytes());
            }
            Next::Status => {
                let mut status = Snapshot::gather(&self.server).await;
                for node in &mut status.nodes {
                    let id = strandline_node::NodeId(node.id);
                    node.address = self.state.route.address(&self.server, id, &node.address);
                }
                Reply::new(&mut self.output, self.state.protocol).bulk(status.json().as_bytes());
            }
            Next::Shutdown => {
                let server = self.server.clone();
                let _ = tokio::task::spawn_blocking(move || server.stop()).await;
                return false;
            }
        }
        true
    }

    /// Passes this node's pause on, and waits for the writes in progress. Returns whether that has
    /// succeeded. As in Redis Cluster, the client port of a sharded database pauses only its node.
    async fn complete_pause(&self, timeout_ms: u64) -> bool {
        let route = &self.state.route;
        let is_alone = route.is_sharded() && self.state.proxy.is_none();
        if is_alone || self.server.node().is_none() {
            return timeout_ms == 0 || peers::finish_writes(&self.server).await.is_some();
        }

        // A follower's replication offset stands still only when it has applied those writes.
        let must_catch_up = timeout_ms > 0 && route.is_direct() && route.store().has_data();
        peers::pause_others(&self.server, timeout_ms).await
            && (!must_catch_up || self.confirm_read().await.is_ok())
    }

    /// Waits for copies of `writes`, and returns the encoded reply to `WAIT` or `WAITAOF`.
    pub(super) async fn count_copies(
        &self,
        wait: Wait,
        writes: &LastWrites,
    ) -> Result<Vec<u8>, String> {
        let wanted = Copies { replicas: wait.replicas, on_leader: wait.local == Some(true) };
        let store = self.state.route.get();
        let counting = writes.wait(&self.server, store, wanted, wait.timeout_ms, &self.stream);
        let copies = tokio::select! {
            biased;
            copies = counting => copies,
            () = self.count_while_blocked() => {
                self.evict_blocked().await;
                None
            }
        };

        // A shutdown ends the wait early, but a proxy can continue it on the next leader.
        let copies = copies.filter(|_| !(self.state.is_proxied && self.server.shutdown.is_asked()));
        Ok(self.encode_copies(wait, copies.ok_or(NO_LEADER)?))
    }

    pub(super) fn encode_copies(&self, wait: Wait, copies: Copies) -> Vec<u8> {
        self.encode_reply(|reply| {
            if wait.local.is_some() {
                reply.array(2);
                reply.integer(i64::from(copies.on_leader));
            }
            reply.count(copies.replicas);
        })
    }

    /// The client of a proxy may have written through a connection that is gone, so the positions
    /// of its writes are not known. All that the group has acknowledged is counted instead.
    async fn count_copies_for_proxy(&mut self, wait: Wait) -> Result<Vec<u8>, String> {
        if self.state.route.is_sharded() {
            return Err(ONLY_ONE_SHARD.into());
        }

        let store = self.state.route.find(&self.server, 0, Need::Replica).map_err(|it| it.text)?;
        self.enter(store, None);
        self.confirm_read().await?;
        self.count_copies(wait, &LastWrites::default()).await
    }

    /// Replies with the value in `result`, or with its error.
    fn answer<T>(&mut self, result: Result<T, String>, write: impl FnOnce(&mut Reply<'_>, T)) {
        match result {
            Ok(value) => write(&mut Reply::new(&mut self.output, self.state.protocol), value),
            Err(text) => self.answer_error(&text),
        }
    }

    fn answer_ok(&mut self, result: Result<(), String>) {
        self.answer(result, |reply, ()| reply.ok());
    }

    /// Waits until this node's state is recent enough for all reads received so far.
    pub(super) async fn confirm_read(&self) -> Result<(), String> {
        let store = self.state.route.get().ok_or(NO_REPLICA)?;
        let (group, mut error) = (store.group(), None);
        let confirmed = async {
            loop {
                match group.confirm_read().await {
                    // A stopping node has no time to wait for an election.
                    result if self.server.shutdown.is_asked() => return result,
                    Err(refusal) if refusal.is_due_to_election() => error = Some(refusal),
                    result => return result,
                }
                tokio::time::sleep(ELECTION_PAUSE).await;
            }
        };
        let result = match timeout(self.server.write_timeout(), confirmed).await {
            Ok(result) => result.map_err(|refusal| refusal_text(&refusal)),
            Err(_) => Err(error.map_or(UNCONFIRMED.into(), |refusal| refusal_text(&refusal))),
        };

        // The next command must see the replica's own users, and not the copy in the map.
        if result.is_ok() && self.state.login.is_early() {
            self.server.users.note_confirmed(store.redis());
        }
        result
    }

    /// Whether a read needs no confirmation. After `READONLY`, a state of bounded age is enough.
    pub(super) fn is_readable(&self) -> bool {
        // A value that is older than a watch would defeat it.
        let max_age_us = match self.state.reads_stale && !self.state.session.is_watching() {
            true => self.server.live.stale_read_max_us.load(Ordering::Relaxed),
            false => 0,
        };
        let max_age = Duration::from_micros(max_age_us);
        self.state.route.get().is_some_and(|store| store.group().is_readable(max_age))
    }
}

/// Waits, up to the write timeout, until everything applied so far is on disk.
async fn wait_for_disk(server: &Server) -> Result<(), String> {
    for store in server.stores() {
        wait_for_store(&store, server.write_timeout()).await?;
    }
    Ok(())
}

async fn wait_for_store(store: &Store, timeout: Duration) -> Result<(), String> {
    let wanted = store.db().applied();
    let deadline = Instant::now() + timeout;
    store.group().drive();
    while store.db().durable() < wanted {
        if let Some(reason) = store.group().failure() {
            return Err(reason.to_string());
        }
        if Instant::now() >= deadline {
            return Err("it takes longer than write-timeout-ms; try again".into());
        }
        tokio::time::sleep(Duration::from_millis(1)).await;
    }
    Ok(())
}

async fn change_map(server: &Server, change: MapChange) -> Result<(), String> {
    let node = server.node().ok_or("ERR this node is not part of a cluster")?;
    node.change_map(change).await.map(drop).map_err(|error| match error {
        strandline_node::Error::Map(ChangeError::NoQuorum) => format!("CLUSTERDOWN {error}"),
        strandline_node::Error::Map(ChangeError::Overloaded) => format!("TRYAGAIN {error}"),
        strandline_node::Error::Map(ChangeError::Unknown) => format!("UNKNOWN {error}"),
        error => format!("ERR {error}"),
    })
}

/// Runs a cluster command. A leadership transfer succeeds only once the new leader is known.
async fn run_admin_command(group: &Group, command: AdminCommand) -> Result<(), String> {
    start_admin_command(group, command.clone()).await?;
    let target = match command {
        AdminCommand::Transfer(target) => Some(target),
        AdminCommand::StepDown => None,
    };
    let started = Instant::now();
    let mut requested = started;
    loop {
        let status = group.status();
        if status.leader.is_some_and(|id| target.map_or(!status.is_leader, |to| to == id)) {
            return Ok(());
        }
        if started.elapsed() >= TRANSFER_MAX {
            return Err(NOT_TRANSFERRED.into());
        }
        if status.is_leader && requested.elapsed() >= TRANSFER_RETRY_INTERVAL {
            requested = Instant::now();
            // The request is refused if the earlier one has just succeeded.
            let _ = start_admin_command(group, command.clone()).await;
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

async fn start_admin_command(group: &Group, command: AdminCommand) -> Result<(), String> {
    let result = timeout(COMMAND_MAX, group.admin(command)).await.map_err(|_| COMMAND_TIMED_OUT)?;
    result.map_err(|refusal| match (&refusal, group.status().cluster) {
        (Refusal::NotLeader(id), Some(cluster)) => match cluster.nodes.get(*id) {
            Some(node) => format!("READONLY node {id} leads: ask {}", node.address),
            None => refusal_text(&refusal),
        },
        _ => refusal_text(&refusal),
    })
}
