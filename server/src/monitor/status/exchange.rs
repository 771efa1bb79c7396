//! The requests by which nodes share their reports, histories, events and settings.
//!
//! The documents are JSON, so a node ignores the fields that a newer version has added.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use serde_json::Value;
use strandline_node::{Node, NodeId};

use super::view::View;
use super::{NodeReport, sample};
use crate::core::events::Record;
use crate::monitor::history::Sample;
use crate::monitor::state::{Fingerprints, Monitor};
use crate::peers::{self, Answers, Json, Request, call_within, notify, requests, serve_async};

/// How long to wait for the other nodes. A frozen node must not freeze the dashboard.
const ANSWER_MAX: Duration = Duration::from_millis(750);

requests! {
    struct GetReport {} -> Json<NodeReport>;
    /// Asks for the samples from this Unix time on.
    struct GetHistory { from_s: u64 } -> Json<Vec<Sample>>;
    /// Asks for records. Each is decoded by itself, because a newer release has more kinds.
    struct GetEvents {} -> Json<Vec<Value>>;
    struct AnnounceEvent { record: Json<Record> } -> ();
    /// Gives the sender's settings in exchange for those of the recipient.
    struct SwapSettings { settings: Json<Fingerprints> } -> Json<Fingerprints>;
}

/// Answers the requests of other nodes from now on.
pub(in crate::monitor) fn serve(monitor: &Arc<Monitor>, node: &Node) {
    serve_async(node, monitor, |monitor, _, GetReport {}| async move {
        sample::refresh(&monitor).await;
        Ok(Json(NodeReport::of(&monitor)))
    });
    peers::serve(node, monitor, |monitor, _, GetHistory { from_s }| {
        Json(monitor.observed().history.since(from_s))
    });
    peers::serve(node, monitor, |monitor, _, GetEvents {}| {
        Json(monitor.core.events.known().iter().map(|record| serde_json::json!(record)).collect())
    });
    peers::serve(node, monitor, |monitor, _, AnnounceEvent { record }| {
        monitor.core.events.merge([record.0]);
    });

    let own = node.id().0;
    peers::serve(node, monitor, move |monitor, from, SwapSettings { settings }| {
        note_settings(monitor, from.0, settings.0);
        Json(monitor.observed().settings.get(&own).cloned().unwrap_or_default())
    });
}

/// Returns the reports of the other nodes.
pub(super) async fn reports(monitor: &Monitor) -> BTreeMap<u64, NodeReport> {
    ask_all(monitor, &GetReport {}).await
}

/// Returns the samples of each node from a Unix time on.
pub(in crate::monitor) async fn histories(monitor: &Monitor, from_s: u64) -> Vec<Vec<Sample>> {
    let others = ask_all(monitor, &GetHistory { from_s }).await.into_values();
    others.chain([monitor.observed().history.since(from_s)]).collect()
}

/// Merges the events that the other nodes know.
pub(in crate::monitor) async fn fetch_events(monitor: &Monitor) {
    let known = ask_all(monitor, &GetEvents {}).await;
    let records = known.into_values().flatten().map(serde_json::from_value::<Record>);
    monitor.core.events.merge(records.filter_map(Result::ok));
}

/// Sends the settings of this node, which has the id `own`, to the others, and notes theirs.
pub(in crate::monitor) async fn swap_settings(monitor: &Monitor, own: u64) {
    let settings = Json(monitor.observed().settings.get(&own).cloned().unwrap_or_default());
    for (peer, settings) in ask_all(monitor, &SwapSettings { settings }).await {
        note_settings(monitor, peer, settings);
    }
}

/// A node that has just started has no settings to give, and sends them when it has.
fn note_settings(monitor: &Monitor, peer: u64, mut settings: Fingerprints) {
    settings.retain(|name, _| crate::config::is_setting(name));
    if !settings.is_empty() {
        monitor.observed().settings.insert(peer, settings);
    }
}

/// Tells the other nodes about an event. One that misses it fetches it before it reports anything.
pub(in crate::monitor) fn announce(monitor: &Monitor, record: Record) {
    let Some(node) = monitor.core.node() else { return };
    let request = AnnounceEvent { record: Json(record) };
    for peer in peers(node) {
        notify(node, peer, &request);
    }
}

/// Sends a request to every other node that is up, and returns the replies that arrive in time.
async fn ask_all<T>(
    monitor: &Monitor,
    request: &impl Request<Response = Json<T>>,
) -> BTreeMap<u64, T> {
    let Some(node) = monitor.core.node() else { return BTreeMap::new() };
    let answers = Answers::gather(peers(node), |peer| call_within(node, peer, request, ANSWER_MAX));
    answers.await.received.into_iter().map(|(peer, Json(document))| (peer.0, document)).collect()
}

/// Returns the other nodes that are up.
pub(in crate::monitor) fn peers(node: &Node) -> Vec<NodeId> {
    let Some(view) = View::of(node) else { return Vec::new() };
    view.map.nodes.keys().copied().filter(|id| *id != node.id() && view.is_up(*id)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fixture::assert_json;

    #[test]
    fn the_golden_messages_are_read_and_written() {
        let golden = include_str!("../../../testdata/format/v18/status-service.txt");
        assert_json::<NodeReport>(golden, "report-reply");
        assert_json::<Vec<Sample>>(golden, "history-reply");
        assert_json::<Vec<Record>>(golden, "events-reply");
        assert_json::<Fingerprints>(golden, "settings");
    }
}
