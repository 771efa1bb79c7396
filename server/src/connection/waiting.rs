//! What a session waits for beside its own writes: that the state may be read, that replicas have
//! caught up, that the disk has everything, that the cluster has done something.

use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use tokio::io::Interest;
use tokio::time::timeout;

use super::Connection;
use super::proposal::refusal_text;
use crate::admin::Next;
use crate::replicaof::role_change;
use strandline_node::{AdminCommand, Copies, LogId, Refusal};
use strandline_redis::resp::Reply;

/// The answer to a read that no majority has confirmed in time.
const UNCONFIRMED: &str =
    "CLUSTERDOWN no majority of the nodes answers in time: not read; try again";

/// The answer to how many have a write, where who leads is not known or does not answer.
const NO_LEADER: &str =
    "CLUSTERDOWN no node that leads can be asked how many others have it: try again";

/// How long an operator's command to the cluster may take: a disk that hangs may hold up the replica's thread.
const COMMAND_MAX: Duration = Duration::from_secs(30);

/// The answer if it takes longer.
const COMMAND_TIMED_OUT: &str = "UNKNOWN this node's replica has not said in 30 s what became of that: see 'strandline cluster status', and look at this node's disk";

/// How often to look whether replicas have caught up.
const POLL_INTERVAL: Duration = Duration::from_millis(2);

impl Connection {
    /// What a session command asked for beyond its reply.
    pub(super) async fn perform(&mut self, next: Next) -> bool {
        match next {
            Next::Continue => true,
            Next::Close => false,
            Next::Sleep(ms) => {
                tokio::time::sleep(Duration::from_millis(ms)).await;
                self.now_ms = self.server.store.now_ms();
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
            Next::Shutdown => {
                self.server.shutdown.ask();
                false
            }
        }
    }

    /// Waits until all that is applied now is on disk, whatever others write meanwhile, as long as for a write.
    async fn wait_for_disk(&self) -> std::result::Result<(), String> {
        let store = &self.server.store;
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

    /// Whether reads that arrived by now may be answered from this node's state: once for a batch.
    pub(super) async fn confirm_read(&self) -> std::result::Result<(), String> {
        let confirmed = self.server.store.group().confirm_read();
        match timeout(self.server.write_timeout(), confirmed).await {
            Ok(result) => result.map_err(|refusal| refusal_text(&refusal)),
            Err(_) => Err(UNCONFIRMED.into()),
        }
    }

    /// Whether a read needs no confirmation. After `READONLY`, a state of bounded age is enough.
    pub(super) fn is_readable(&self) -> bool {
        let max_age_us = match self.state.reads_stale {
            true => self.server.live.stale_read_max_us.load(Ordering::Relaxed),
            false => 0,
        };
        self.server.store.group().is_readable(Duration::from_micros(max_age_us))
    }

    async fn run_admin_command(&self, command: AdminCommand) -> std::result::Result<(), String> {
        let group = self.server.store.group();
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

    /// Waits until so many replicas, and the leader if `on_leader`, have what is applied now and what
    /// this client has written, no longer than `timeout_ms` unless that is 0, and not for long if the client
    /// has gone; returns who has. None if nobody who leads could be asked.
    async fn wait_for_replicas(
        &self,
        wanted: usize,
        on_leader: bool,
        timeout_ms: u64,
    ) -> Option<Copies> {
        let store = &self.server.store;
        // Backups are sent what is on disk.
        store.group().drive();
        let last_write = self.last_write.max(LogId { index: store.db().applied(), term: 0 });
        let mut deadline =
            (timeout_ms > 0).then(|| Instant::now() + Duration::from_millis(timeout_ms));
        let mut known = None;
        loop {
            known = self.copies(last_write).await.or(known);
            let has_come =
                |copies: Copies| copies.replicas >= wanted && (copies.on_leader || !on_leader);
            let is_late = deadline.is_some_and(|deadline| Instant::now() >= deadline);
            if known.is_some_and(has_come) || is_late || self.server.shutdown.is_asked() {
                return known;
            }
            tokio::time::sleep(POLL_INTERVAL).await;
            // Who has closed his end is gone, or has nothing more to ask and takes this answer yet.
            let last = Instant::now() + self.server.write_timeout();
            if deadline.is_none_or(|deadline| deadline > last) && self.has_closed().await {
                deadline = Some(last);
            }
        }
    }

    /// Whether the client has closed its end, be it behind requests that were not read yet.
    pub(super) async fn has_closed(&self) -> bool {
        tokio::select! {
            biased;
            ready = self.stream.ready(Interest::READABLE) => {
                ready.is_ok_and(|ready| ready.is_read_closed())
            }
            () = std::future::ready(()) => false,
        }
    }

    /// Who has everything up to `mark`; none if nobody can tell now.
    async fn copies(&self, last_write: LogId) -> Option<Copies> {
        let store = &self.server.store;
        let mut copies = store.group().copies(last_write).await?;
        copies.replicas += store.replicas().having(last_write.index);
        Some(copies)
    }
}
