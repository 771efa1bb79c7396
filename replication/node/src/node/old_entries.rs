//! Fetches committed log entries from the other replicas of a group.
//!
//! A replica that was filled from a snapshot lacks the log before it, which a change feed may still
//! need. Committed entries are the same on all replicas, so any that has kept them can supply them.
//!
//! The service `OLD_ENTRIES` uses postcard. A request is `(group, after, last)`. The response lists
//! the first of the entries `after + 1 ..= last`, and is empty if the replica lacks them.

use std::sync::Weak;

use strandline_engine::Index;
use strandline_replication::cluster::Health;
use strandline_replication::group::Refusal;

use super::{Inner, Node};
use crate::group::network::services::{RequestError, service};
use crate::platform::task;
use crate::{GroupId, Result};

/// A response ends with the entry that brings it to this many bytes.
const RESPONSE_LEN: usize = 1 << 20;

type Request = (u64, u64, u64);
type Entries = Vec<Vec<u8>>;

/// Answers a request to [`service::OLD_ENTRIES`].
pub(super) async fn serve(
    node: Weak<Inner>,
    body: Vec<u8>,
) -> std::result::Result<Vec<u8>, String> {
    let request = postcard::from_bytes::<Request>(&body).map_err(|error| error.to_string());
    let (id, after, last) = request?;
    let group = Node::upgrade(&node).and_then(|node| node.hosted(GroupId(id)));
    // The log of a removed replica may be of a history that a recovery has replaced.
    let group = group.filter(|group| !group.is_removed());
    let group = group.ok_or_else(|| Refusal::Closed.to_string())?;

    let last = Index(last).min(group.committed_in_log());
    let engine = group.engine().clone();
    let read = move || {
        // Another replica may have the entries that are trimmed or corrupt here.
        let entries = engine.read_log(Index(after).min(last), last, RESPONSE_LEN);
        postcard::to_vec(&entries.unwrap_or_default()).map_err(|error| error.to_string())
    };
    task::spawn_blocking(read).await.map_err(|error| error.to_string())?
}

impl Node {
    /// Asks the other replicas of `group` for the committed entries after `after`, up to `last` and
    /// to about 1 MiB. Returns none if those that answer lack the first.
    ///
    /// # Errors
    ///
    /// [`Refusal::NotReady`] if there are other replicas, and none of them answers.
    pub async fn fetch_old_entries(
        &self,
        group: GroupId,
        after: Index,
        last: Index,
    ) -> Result<Vec<Vec<u8>>> {
        let map = self.current_map()?;
        let replicas = map.groups.get(&group).into_iter().flat_map(|plan| &plan.replicas);
        let mut peers = Vec::from_iter(replicas.map(|replica| replica.node()));
        peers.retain(|peer| *peer != self.id());

        let request: Request = (group.0, after.0, last.0);
        let body = postcard::to_vec(&request).expect("numbers can be encoded");
        let mut has_answer = peers.is_empty();
        for peer in peers.into_iter().filter(|peer| self.liveness().health(*peer) != Health::Down) {
            match self.request(peer, service::OLD_ENTRIES, body.clone()).await {
                Ok(response) => match postcard::from_bytes::<Entries>(&response) {
                    Ok(entries) if !entries.is_empty() => return Ok(entries),
                    decoded => has_answer |= decoded.is_ok(),
                },
                Err(error) => has_answer |= matches!(error, RequestError::NoService(_)),
            }
        }

        let reason = "only the other nodes can have these commits, and none of them answers";
        if has_answer { Ok(Vec::new()) } else { Err(Refusal::NotReady(reason.into()).into()) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_messages_have_a_fixed_encoding() {
        let request: Request = (1, 2, 300);
        assert_eq!(postcard::to_vec(&request).unwrap(), [1, 2, 0xac, 2]);
        let entries: Entries = vec![vec![7, 8], vec![9]];
        assert_eq!(postcard::to_vec(&entries).unwrap(), [2, 2, 7, 8, 1, 9]);
    }
}
