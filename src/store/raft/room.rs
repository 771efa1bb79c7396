//! Claims the [room](crate::store::write::room) for an ingestion on the other replicas.
//!
//! A replica that does not answer is passed over, because a minority must not hold up writes.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, Weak};
use std::time::Duration;

use strandline_engine as engine;
use strandline_engine::{Index, KeyspaceId};
use strandline_node::{GroupId, MemberRole, Node, NodeId, service};

use super::format::Input;
use super::host::RealHost;
use crate::store::write::lock;
use crate::store::write::room::{Offer, Room, Staged};
use crate::store::write::waiting::block_on;
use crate::{Error, Result, StorageError};

#[derive(Debug, thiserror::Error)]
#[error(
    "node {node} lacks {len} bytes of disk space for this ingestion; free some and start again"
)]
struct Shortage {
    node: NodeId,
    len: u64,
}

/// Answers the claims for all stores of a node.
#[derive(Default)]
pub(crate) struct RoomService(Mutex<BTreeMap<GroupId, Weak<Room>>>);

impl RoomService {
    pub(crate) fn add(self: &Arc<Self>, node: &Node, group: GroupId, room: &Arc<Room>) {
        lock(&self.0).insert(group, Arc::downgrade(room));
        let own = Arc::clone(self);
        node.serve(service::INGESTION, move |_, request| {
            std::future::ready(own.answer(&request).map_err(|error| error.to_string()))
        });
    }

    fn answer(&self, request: &[u8]) -> Result<Vec<u8>> {
        let (group, staging, len) = decode_claim(request)?;
        let room = lock(&self.0).get(&group).and_then(Weak::upgrade).ok_or(Error::Closed)?;
        Ok(encode_offer(room.claim(staging, len)))
    }
}

/// Fails with [`Error::DiskFull`] if another replica has no room for the ingestion.
pub(crate) fn require(host: &RealHost, staging: KeyspaceId, staged: &Staged) -> Result<()> {
    let request = encode_claim(host.group().id(), staging, staged.tables_len());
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
    }
    Ok(())
}

fn encode_claim(group: GroupId, staging: KeyspaceId, len: u64) -> Vec<u8> {
    [&group.0.to_le_bytes()[..], &staging.0.to_le_bytes(), &len.to_le_bytes()].concat()
}

fn decode_claim(bytes: &[u8]) -> engine::Result<(GroupId, KeyspaceId, u64)> {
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
    fn claims_and_offers_have_a_fixed_encoding() {
        let bytes = b"\x01\0\0\0\0\0\0\0\x02\0\0\0\x03\0\0\0\0\0\0\0";
        assert_eq!(encode_claim(GroupId(1), KeyspaceId(2), 3), bytes);
        assert_eq!(decode_claim(bytes).unwrap(), (GroupId(1), KeyspaceId(2), 3));

        let bytes = b"\x04\0\0\0\0\0\0\0\x05\0\0\0\0\0\0\0";
        let offer = Offer { available: 4, applied: Index(5) };
        assert_eq!(encode_offer(offer), bytes);
        assert_eq!(decode_offer(bytes).unwrap(), offer);
    }
}
