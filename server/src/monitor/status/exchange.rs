//! The requests by which nodes share their reports, histories and events.
//!
//! Requests and replies are JSON, so a node ignores the fields that a newer version has added.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use strandline_node::{Node, NodeId, service};
use tokio::time::timeout;

use super::view::View;
use super::{NodeReport, sample};
use crate::core::events::Record;
use crate::monitor::history::Sample;
use crate::monitor::state::Monitor;

/// How long to wait for the other nodes. A frozen node must not freeze the dashboard.
const ANSWER_MAX: Duration = Duration::from_millis(750);

#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
enum Request {
    /// Asks for the [`NodeReport`].
    Report,
    /// Asks for the samples from this Unix time on.
    History(u64),
    /// Asks for the known events.
    Events,
    /// Announces an event. It is sent one way.
    Event(Record),
}

/// Answers the requests of other nodes from now on.
pub(in crate::monitor) fn serve(monitor: &Arc<Monitor>, node: &Node) {
    // The server owns the node, so a strong reference would keep both alive.
    let monitor = Arc::downgrade(monitor);
    node.serve(service::STATUS, move |_, request| {
        let monitor = monitor.upgrade().ok_or("the server has stopped");
        async move {
            let answer = answer(&monitor?, &request).await;
            answer.map_err(|error| format!("invalid status request: {error}"))
        }
    });
}

async fn answer(monitor: &Arc<Monitor>, request: &[u8]) -> serde_json::Result<Vec<u8>> {
    match serde_json::from_slice(request)? {
        Request::Report => {
            sample::refresh(monitor).await;
            serde_json::to_vec(&NodeReport::of(monitor))
        }
        Request::History(from_s) => serde_json::to_vec(&monitor.observed().history.since(from_s)),
        Request::Events => serde_json::to_vec(&monitor.core.events.known()),
        Request::Event(record) => {
            monitor.core.events.merge([record]);
            Ok(Vec::new())
        }
    }
}

/// Returns the reports of the other nodes.
pub(super) async fn reports(monitor: &Monitor) -> BTreeMap<u64, NodeReport> {
    ask_all(monitor, &Request::Report).await
}

/// Returns the samples of each node from a Unix time on.
pub(in crate::monitor) async fn histories(monitor: &Monitor, from_s: u64) -> Vec<Vec<Sample>> {
    let others = ask_all(monitor, &Request::History(from_s)).await.into_values();
    others.chain([monitor.observed().history.since(from_s)]).collect()
}

/// Merges the events that the other nodes know.
pub(in crate::monitor) async fn fetch_events(monitor: &Monitor) {
    let known: BTreeMap<u64, Vec<Record>> = ask_all(monitor, &Request::Events).await;
    monitor.core.events.merge(known.into_values().flatten());
}

/// Tells the other nodes about an event. One that misses it fetches it before it reports anything.
pub(in crate::monitor) fn announce(monitor: &Monitor, record: Record) {
    let Some(node) = monitor.core.node() else { return };
    let request = encode(&Request::Event(record));
    for peer in peers(node) {
        node.notify(peer, service::STATUS, request.clone());
    }
}

/// Sends a request to every other node that is up, and returns the replies that arrive in time.
async fn ask_all<T: DeserializeOwned>(monitor: &Monitor, request: &Request) -> BTreeMap<u64, T> {
    let Some(node) = monitor.core.node() else { return BTreeMap::new() };
    let replies = peers(node).into_iter().map(|peer| async move {
        let reply = timeout(ANSWER_MAX, node.request(peer, service::STATUS, encode(request)));
        Some((peer.0, serde_json::from_slice(&reply.await.ok()?.ok()?).ok()?))
    });
    join_all(replies).await.into_iter().flatten().collect()
}

fn peers(node: &Node) -> Vec<NodeId> {
    let Some(view) = View::of(node) else { return Vec::new() };
    view.map.nodes.keys().copied().filter(|id| *id != node.id() && view.is_up(*id)).collect()
}

fn encode(request: &Request) -> Vec<u8> {
    serde_json::to_vec(request).expect("a request is plain data")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fixture::assert_json;

    #[test]
    fn the_golden_messages_are_read_and_written() {
        let golden = include_str!("../../../testdata/format/v11/status-service.txt");
        assert_json::<Request>(golden, "request");
        assert_json::<NodeReport>(golden, "report-reply");
        assert_json::<Vec<Sample>>(golden, "history-reply");
        assert_json::<Vec<Record>>(golden, "events-reply");
    }
}
