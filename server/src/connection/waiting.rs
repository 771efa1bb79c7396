//! Waits other than for writes: read confirmation, replicas, the disk and cluster commands.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use tokio::io::Interest;
use tokio::time::timeout;

use super::Connection;
use super::proposal::{ELECTION_PAUSE, refusal_text};
use crate::commands::admin::Next;
use crate::monitor::status::Snapshot;
use crate::replicaof::role_change;
use crate::state::Store;
use crate::state::routing::NO_REPLICA;
use strandline_node::cluster::{ChangeError, MapChange};
use strandline_node::{AdminCommand, Copies, LogId, Refusal};
use strandline_redis::resp::Reply;

/// The reply to a read that no majority confirmed in time.
pub(super) const UNCONFIRMED: &str =
    "CLUSTERDOWN no majority of the nodes answers in time, so the read was not executed; try again";

/// The reply to `WAIT` when the leader is unknown or does not respond.
const NO_LEADER: &str = "CLUSTERDOWN the leader cannot be reached to count replicas: try again";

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

/// The interval between checks of the replicas' progress.
const POLL_INTERVAL: Duration = Duration::from_millis(2);

impl Connection {
    /// Performs the action that a command asked for. Returns false if the connection must close.
    pub(super) async fn perform(&mut self, next: Next) -> bool {
        match next {
            Next::Continue | Next::Refresh => true,
            Next::Exec => self.execute_transaction().await,
            Next::Close => false,
            Next::StartTracking => {
                self.start_tracking().await;
                true
            }
            Next::Sleep(ms) => {
                tokio::time::sleep(Duration::from_millis(ms)).await;
                self.now_ms = self.state.route.now_ms();
                true
            }
            Next::Sync => {
                match self.wait_for_disk().await {
                    Ok(()) => Reply::new(&mut self.output, self.state.protocol).ok(),
                    Err(reason) => {
                        self.answer_error(&format!("ERR not everything is on disk: {reason}"));
                    }
                }
                true
            }
            Next::Replicas { wanted, local, timeout_ms } => {
                match self.wait_for_replicas(wanted, local == Some(true), timeout_ms).await {
                    Some(copies) => {
                        let mut reply = Reply::new(&mut self.output, self.state.protocol);
                        if local.is_some() {
                            reply.array(2);
                            reply.integer(i64::from(copies.on_leader));
                        }
                        reply.count(copies.replicas);
                    }
                    None => self.answer_error(NO_LEADER),
                }
                true
            }
            Next::Command(command) => {
                match self.run_admin_command(command).await {
                    Ok(()) => Reply::new(&mut self.output, self.state.protocol).ok(),
                    Err(text) => self.answer_error(&text),
                }
                true
            }
            Next::Recover(lost) => {
                match crate::commands::admin::recover::run(&self.server, lost).await {
                    Ok(json) => {
                        Reply::new(&mut self.output, self.state.protocol).bulk(json.as_bytes())
                    }
                    Err(text) => self.answer_error(&text),
                }
                true
            }
            Next::ChangeMap(change) => {
                match self.change_map(change).await {
                    Ok(()) => Reply::new(&mut self.output, self.state.protocol).ok(),
                    Err(text) => self.answer_error(&text),
                }
                true
            }
            Next::HandOver { group, leader } => {
                match crate::commands::sentinel::fail_over(&self.server, group, leader).await {
                    Ok(()) => Reply::new(&mut self.output, self.state.protocol).ok(),
                    Err(text) => self.answer_error(&text),
                }
                true
            }
            Next::Follow(change) => {
                match role_change::change_role(&self.server, change).await {
                    Ok(text) => {
                        Reply::new(&mut self.output, self.state.protocol).simple(&text);
                    }
                    Err(text) => self.answer_error(&text),
                }
                true
            }
            Next::Stream(request) => {
                self.stream_to_replica(request).await;
                false
            }
            Next::Propose { opcode, arguments } => {
                self.change_users(opcode, &arguments).await;
                true
            }
            Next::Cluster(args) => {
                self.manage_cluster(args.args()).await;
                true
            }
            Next::Everywhere(args) => {
                self.execute_everywhere(args.args()).await;
                true
            }
            Next::Progress(node) => {
                let left = crate::cluster::planner::progress(&self.server, node).await;
                Reply::new(&mut self.output, self.state.protocol).bulk(left.as_bytes());
                true
            }
            Next::Status => {
                let mut status = Snapshot::gather(&self.server).await;
                for node in &mut status.nodes {
                    let id = strandline_node::NodeId(node.id);
                    node.address = self.state.route.address(&self.server, id, &node.address);
                }
                let status = status.json();
                Reply::new(&mut self.output, self.state.protocol).bulk(status.as_bytes());
                true
            }
            Next::Shutdown => {
                let server = self.server.clone();
                let _ = tokio::task::spawn_blocking(move || server.stop()).await;
                false
            }
        }
    }

    /// Waits, up to the write timeout, until everything applied so far is on disk.
    async fn wait_for_disk(&self) -> std::result::Result<(), String> {
        for store in self.server.stores() {
            self.wait_for_store(&store).await?;
        }
        Ok(())
    }

    async fn wait_for_store(&self, store: &Store) -> std::result::Result<(), String> {
        let wanted = store.db().applied();
        let deadline = Instant::now() + self.server.write_timeout();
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

    /// Waits until this node's state is recent enough for all reads received so far.
    pub(super) async fn confirm_read(&self) -> std::result::Result<(), String> {
        let group = self.state.route.get().ok_or(NO_REPLICA)?.group();
        let mut error = None;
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
        match timeout(self.server.write_timeout(), confirmed).await {
            Ok(result) => result.map_err(|refusal| refusal_text(&refusal)),
            Err(_) => Err(error.map_or(UNCONFIRMED.into(), |refusal| refusal_text(&refusal))),
        }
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

    async fn change_map(&self, change: MapChange) -> std::result::Result<(), String> {
        let node = self.server.node().ok_or("ERR this node is not part of a cluster")?;
        node.change_map(change).await.map(drop).map_err(|error| match error {
            strandline_node::Error::Map(ChangeError::NoQuorum) => format!("CLUSTERDOWN {error}"),
            strandline_node::Error::Map(ChangeError::Overloaded) => format!("TRYAGAIN {error}"),
            strandline_node::Error::Map(ChangeError::Unknown) => format!("UNKNOWN {error}"),
            error => format!("ERR {error}"),
        })
    }

    /// Runs a cluster command. A leadership transfer succeeds only once the new leader is known.
    async fn run_admin_command(&self, command: AdminCommand) -> std::result::Result<(), String> {
        self.start_admin_command(command.clone()).await?;
        let target = match command {
            AdminCommand::Transfer(target) => Some(target),
            AdminCommand::StepDown => None,
        };
        let started = Instant::now();
        let mut requested = started;
        loop {
            let status = self.state.route.store().group().status();
            if status.leader.is_some_and(|id| target.map_or(!status.is_leader, |to| to == id)) {
                return Ok(());
            }
            if started.elapsed() >= TRANSFER_MAX {
                return Err(NOT_TRANSFERRED.into());
            }
            if status.is_leader && requested.elapsed() >= TRANSFER_RETRY_INTERVAL {
                requested = Instant::now();
                // The request is refused if the earlier one has just succeeded.
                let _ = self.start_admin_command(command.clone()).await;
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    async fn start_admin_command(&self, command: AdminCommand) -> std::result::Result<(), String> {
        let group = self.state.route.store().group();
        let result =
            timeout(COMMAND_MAX, group.admin(command)).await.map_err(|_| COMMAND_TIMED_OUT)?;
        result.map_err(|refusal| match (&refusal, group.status().cluster) {
            (Refusal::NotLeader(id), Some(cluster)) => match cluster.nodes.get(*id) {
                Some(node) => format!("READONLY node {id} leads: ask {}", node.address),
                None => refusal_text(&refusal),
            },
            _ => refusal_text(&refusal),
        })
    }

    /// Waits until enough replicas, and the leader if `on_leader`, have this client's writes and
    /// everything applied so far. A `timeout_ms` of 0 means no timeout. Returns `None` if no leader
    /// could be asked.
    async fn wait_for_replicas(
        &self,
        wanted: usize,
        on_leader: bool,
        timeout_ms: u64,
    ) -> Option<Copies> {
        let written = self.last_writes.iter();
        let mut writes: Vec<_> =
            written.filter_map(|(id, write)| Some((self.server.store(*id)?, *write))).collect();
        if writes.is_empty() {
            writes.push((self.state.route.get()?.clone(), LogId::default()));
        }
        for (store, write) in &mut writes {
            // Replicas are sent only durable entries.
            store.group().drive();
            *write = write.max(LogId { index: store.db().applied(), term: 0 });
        }
        let mut deadline =
            (timeout_ms > 0).then(|| Instant::now() + Duration::from_millis(timeout_ms));
        let mut known = None;
        loop {
            known = self.copies(&writes).await.or(known);
            let has_come =
                |copies: Copies| copies.replicas >= wanted && (copies.on_leader || !on_leader);
            let is_late = deadline.is_some_and(|deadline| Instant::now() >= deadline);
            if known.is_some_and(has_come) || is_late || self.server.shutdown.is_asked() {
                return known;
            }
            tokio::time::sleep(POLL_INTERVAL).await;
            // A client that has closed its end may still read the reply, so wait a little longer.
            let last = Instant::now() + self.server.write_timeout();
            if deadline.is_none_or(|deadline| deadline > last) && self.has_closed().await {
                deadline = Some(last);
            }
        }
    }

    /// Returns whether the client has closed its end, even if unread requests remain.
    pub(super) async fn has_closed(&self) -> bool {
        tokio::select! {
            biased;
            ready = self.stream.ready(Interest::READABLE) => {
                ready.is_ok_and(|ready| ready.is_read_closed())
            }
            () = std::future::ready(()) => false,
        }
    }

    /// Counts the copies of the least replicated of `writes`. Returns `None` if that is not known
    /// now.
    async fn copies(&self, writes: &[(Arc<Store>, LogId)]) -> Option<Copies> {
        let mut fewest = Copies { on_leader: true, replicas: usize::MAX };
        for (store, write) in writes {
            let copies = store.group().copies(*write).await?;
            let followers =
                self.server.standalone().map(|store| store.replicas().having(write.index));
            let replicas = copies.replicas + followers.unwrap_or(0);
            fewest.on_leader &= copies.on_leader;
            fewest.replicas = fewest.replicas.min(replicas);
        }
        Some(fewest)
    }
}
