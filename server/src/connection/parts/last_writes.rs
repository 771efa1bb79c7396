//! The positions of a client's writes, for which `WAIT` and `WAITAOF` count the copies.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use strandline_node::platform::clock::Instant;
use strandline_node::{Copies, GroupId, LogId};
use tokio::time::timeout_at;

use crate::core::{Core, Store};
use crate::net::socket::Stream;

/// The interval between checks of the replicas' progress.
const POLL_INTERVAL: Duration = Duration::from_millis(2);

/// The log position of the last acknowledged write in each group.
#[derive(Default)]
pub(crate) struct LastWrites(BTreeMap<GroupId, LogId>);

impl LastWrites {
    pub(crate) fn note(&mut self, group: GroupId, position: LogId) {
        if position != LogId::default() {
            let last = self.0.entry(group).or_default();
            *last = last.max(position);
        }
    }

    /// Waits until there are `wanted` copies of the writes and of everything applied so far. A
    /// client without writes waits for its `current` store. `must_stop` ends the wait early.
    /// Returns `None` if no leader could be asked.
    pub(crate) async fn wait(
        &self,
        core: &Core,
        current: Option<&Arc<Store>>,
        wanted: Copies,
        timeout: Option<Duration>,
        stream: &Stream,
        must_stop: impl Fn() -> bool,
    ) -> Option<Copies> {
        let written = self.0.iter();
        let mut writes: Vec<_> =
            written.filter_map(|(id, write)| Some((core.store(*id)?, *write))).collect();
        if writes.is_empty() {
            writes.push((current?.clone(), LogId::default()));
        }
        for (store, write) in &mut writes {
            // Replicas are sent only durable entries.
            store.group().drive();
            *write = write.max(LogId { index: store.engine().applied(), term: 0 });
        }
        let mut deadline = timeout.and_then(|timeout| Instant::now().checked_add(timeout));
        let mut known = None;
        let mut is_first = true;
        loop {
            // A replica that has left this node learns nothing more about the others.
            if writes.iter().any(|(store, _)| store.group().is_removed()) {
                return None;
            }

            // The first answer is awaited even if the timeout is shorter than a round trip.
            let answer = match deadline.filter(|_| !std::mem::take(&mut is_first)) {
                Some(deadline) => timeout_at(deadline, copies(&writes)).await.ok().flatten(),
                None => copies(&writes).await,
            };
            known = answer.or(known);

            let has_come = |copies: Copies| {
                copies.replicas >= wanted.replicas && (copies.on_leader || !wanted.on_leader)
            };
            let is_late = deadline.is_some_and(|deadline| Instant::now() >= deadline);
            if known.is_some_and(has_come) || is_late || must_stop() {
                return known;
            }
            tokio::time::sleep(POLL_INTERVAL).await;
            // A client that has closed its end may still read the reply, so wait a little longer.
            let last = Instant::now() + core.write_timeout();
            if deadline.is_none_or(|deadline| deadline > last) && stream.has_closed().await {
                deadline = Some(last);
            }
        }
    }
}

/// Counts the copies of the least replicated of `writes`. Returns `None` if that is not known
/// now.
async fn copies(writes: &[(Arc<Store>, LogId)]) -> Option<Copies> {
    let answers = join_all(writes.iter().map(|(store, write)| store.group().copies(*write))).await;

    let mut fewest = Copies { on_leader: true, replicas: usize::MAX };
    for ((store, write), copies) in writes.iter().zip(answers) {
        let copies = copies?;
        let replicas = copies.replicas + store.role().copies_of(write.index);
        fewest.on_leader &= copies.on_leader;
        fewest.replicas = fewest.replicas.min(replicas);
    }
    Some(fewest)
}
