//! Prepares the other replicas for an ingestion, before its entry is proposed.
//!
//! The data has already reached them through the log, as batches in a temporary *staging* keyspace.
//! Each replica must turn those into tables, and cannot refuse once the entry is committed.
//! `Ingestion::commit` therefore calls `prepare`, and each node's `PreparationService` answers.
//!
//! The ingesting node makes two kinds of request to each replica that holds data:
//!
//! 1. It reserves the [disk space](crate::commit::ingestion_space) for the tables. If a
//!    replica lacks that, the ingestion fails.
//! 2. It asks the replica to write the tables, and polls until that is done. Applying the entry
//!    then delays no other write.
//!
//! A replica that does not answer is skipped, because a minority must not hold up writes.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, Weak};
use std::time::Duration;

use strandline_disk::runtime::{self, Runtime, block_on};
use strandline_engine as engine;
use strandline_engine::{Index, KeyspaceId};
use strandline_node::{GroupId, MemberRole, Node, NodeId, service};

use super::format::Input;
use super::host::RealHost;
use crate::commit::ingestion_space::{IngestionSpace, Offer, Staged};
use crate::commit::lock;
use crate::{Error, Result, StorageError};

/// The interval at which the replicas are asked whether they have their tables.
const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// The other replicas get `SLOWEST_FACTOR * own time + GRACE` to write their tables. If this
/// replica has needed 10 s, it stops waiting for them after 31 s.
const SLOWEST_FACTOR: u32 = 3;
const GRACE: Duration = Duration::from_secs(1);

/// The answer of a replica that is still writing its tables: `false` as one byte.
const NOT_DONE: [u8; 1] = [0];

/// The most ingestions whose tables a node writes at a time. Each sorts in up to 32 MiB.
const PREPARATIONS_MAX: usize = 4;

#[derive(Debug, thiserror::Error)]
#[error(
    "node {node} lacks {len} bytes of disk space for this ingestion; free some and start again"
)]
struct Shortage {
    node: NodeId,
    len: u64,
}

/// Answers the requests for space for all stores of a node.
#[derive(Default)]
pub(crate) struct PreparationService {
    spaces: Mutex<BTreeMap<GroupId, Weak<IngestionSpace>>>,
    /// The threads that write tables, until their end has been reported.
    preparing: Mutex<BTreeMap<(GroupId, KeyspaceId), Weak<()>>>,
}

impl PreparationService {
    pub(crate) fn add(self: &Arc<Self>, node: &Node, group: GroupId, space: &Arc<IngestionSpace>) {
        lock(&self.spaces).insert(group, Arc::downgrade(space));
        let own = Arc::clone(self);
        node.serve(service::INGESTION, move |_, request| {
            std::future::ready(own.answer(&request).map_err(|error| error.to_string()))
        });

        let own = Arc::clone(self);
        node.serve(service::PREPARATION, move |_, request| {
            let is_done = own.poll_preparation(&request).map_err(|error| error.to_string());
            std::future::ready(is_done.map(|is_done| vec![is_done.into()]))
        });
    }

    fn space(&self, group: GroupId) -> Result<Arc<IngestionSpace>> {
        lock(&self.spaces).get(&group).and_then(Weak::upgrade).ok_or(Error::Closed)
    }

    /// Starts to write the tables of an ingestion if it can, and returns whether that has ended.
    fn poll_preparation(&self, request: &[u8]) -> Result<bool> {
        let (group, staging, last) = decode_reservation(request)?;
        let space = self.space(group)?;

        let mut threads = lock(&self.preparing);
        if let Some(thread) = threads.get(&(group, staging)) {
            return Ok(thread.strong_count() == 0 && threads.remove(&(group, staging)).is_some());
        }

        // A finished thread stays listed until its node polls again, but that node may have died.
        // If it is alive, its next request starts another thread, which finds the tables already
        // written.
        if threads.len() >= PREPARATIONS_MAX {
            threads.retain(|_, thread| thread.strong_count() > 0);
        }
        if threads.len() < PREPARATIONS_MAX && space.has_applied(Index(last)) {
            // An error can be ignored here. Applying the ingestion's entry writes the tables again,
            // and reports it.
            let running = Arc::new(());
            let thread = Arc::downgrade(&running);
            let prepare = move || drop((space.prepare(staging, Index(last)), space, running));
            if Runtime::current().spawn("ingestion", prepare).is_err() {
                // Without a thread, report the end so that nobody waits. Applying the entry writes
                // the tables.
                return Ok(true);
            }
            threads.insert((group, staging), thread);
        }
        Ok(false)
    }

    fn answer(&self, request: &[u8]) -> Result<Vec<u8>> {
        let (group, staging, len) = decode_reservation(request)?;
        Ok(encode_offer(self.space(group)?.reserve(staging, len)))
    }
}

/// Waits until the replicas that keep up have written the tables of an ingestion. Fails with
/// [`Error::DiskFull`] if another one has no space for them.
pub(crate) fn prepare(host: &RealHost, staging: KeyspaceId, staged: &Staged) -> Result<()> {
    let mut pending = require(host, staging, staged)?;
    let own = host.node().id();

    // This replica can write its tables only once it has applied all staged batches.
    host.group().catch_up(Duration::ZERO)?;
    pending.push(own);

    let request = encode_reservation(host.group().id(), staging, staged.last().0);
    let is_pending = |node: &NodeId| {
        let response = host.node().request(*node, service::PREPARATION, request.clone());
        matches!(block_on(Duration::MAX, response), Some(Ok(bytes)) if bytes == NOT_DONE)
    };

    let began = runtime::now();
    let mut own_time = Duration::ZERO;
    loop {
        pending.retain(is_pending);
        if pending.contains(&own) {
            own_time = runtime::since(began);
        } else if pending.is_empty() || runtime::since(began) > own_time * SLOWEST_FACTOR + GRACE {
            return Ok(());
        }
        runtime::sleep(POLL_INTERVAL);
    }
}

/// Reserves the space on the other replicas, and returns those that have answered.
fn require(host: &RealHost, staging: KeyspaceId, staged: &Staged) -> Result<Vec<NodeId>> {
    let mut answered = Vec::new();
    let request = encode_reservation(host.group().id(), staging, staged.tables_len());
    let status = host.group().status().cluster.expect("the group is replicated").replica;
    for member in status.membership.members.iter() {
        let node = NodeId::hosting(member.id);
        if node == host.node().id() || member.role == MemberRole::Witness {
            continue;
        }

        // The request has its own timeout.
        let response = host.node().request(node, service::INGESTION, request.clone());
        let Some(Ok(response)) = block_on(Duration::MAX, response) else { continue };
        let len = staged.shortage(decode_offer(&response)?);
        if len > 0 {
            return Err(Error::DiskFull(StorageError::new(Shortage { node, len })));
        }
        answered.push(node);
    }
    Ok(answered)
}

/// A request for a preparation has the same layout, with the last staged index in place of `len`.
fn encode_reservation(group: GroupId, staging: KeyspaceId, len: u64) -> Vec<u8> {
    [&group.0.to_le_bytes()[..], &staging.0.to_le_bytes(), &len.to_le_bytes()].concat()
}

fn decode_reservation(bytes: &[u8]) -> engine::Result<(GroupId, KeyspaceId, u64)> {
    let mut input = Input(bytes);
    Ok((GroupId(input.u64()?), KeyspaceId(input.u32()?), input.u64()?))
}

fn encode_offer(offer: Offer) -> Vec<u8> {
    [offer.available, offer.applied.0].map(u64::to_le_bytes).concat()
}

fn decode_offer(bytes: &[u8]) -> engine::Result<Offer> {
    let mut input = Input(bytes);
    Ok(Offer { available: input.u64()?, applied: Index(input.u64()?) })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reservations_and_offers_have_a_fixed_encoding() {
        let bytes = b"\x01\0\0\0\0\0\0\0\x02\0\0\0\x03\0\0\0\0\0\0\0";
        assert_eq!(encode_reservation(GroupId(1), KeyspaceId(2), 3), bytes);
        assert_eq!(decode_reservation(bytes).unwrap(), (GroupId(1), KeyspaceId(2), 3));

        let bytes = b"\x04\0\0\0\0\0\0\0\x05\0\0\0\0\0\0\0";
        let offer = Offer { available: 4, applied: Index(5) };
        assert_eq!(encode_offer(offer), bytes);
        assert_eq!(decode_offer(bytes).unwrap(), offer);
    }
}
