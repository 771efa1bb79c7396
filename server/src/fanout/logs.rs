//! Merges what the nodes have recorded for `SLOWLOG`, `LATENCY` and `ACL LOG`.

use std::cmp::Reverse;
use std::collections::VecDeque;
use std::sync::Arc;

use serde::{Deserialize, Serialize};
use strandline_node::Node;

use super::{change_all, read_all};
use crate::clients::Result;
use crate::core::Core;
use crate::core::auth::Denial;
use crate::core::stats::SlowCommand;
use crate::core::stats::latency::Latencies;
use crate::peers::{requests, serve};

/// Something that each node records.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum Log {
    SlowCommands,
    /// The history of these latency events.
    Spikes(Vec<String>),
    /// The ACL log.
    Denials,
    /// The counters of `INFO`.
    Statistics,
}

requests! {
    struct GetSlowLog {} -> Vec<SlowCommand>;
    struct GetLatencies {} -> Latencies;
    struct GetDenials {} -> Vec<Denial>;
    struct Reset { log: Log } -> ();
}

pub(super) fn attach(core: &Arc<Core>, node: &Node) {
    serve(node, core, |core, _, GetSlowLog {}| core.stats.slow().entries.clone().into());
    serve(node, core, |core, _, GetLatencies {}| core.stats.latencies());
    serve(node, core, |core, _, GetDenials {}| core.users.log().clone().into());
    serve(node, core, |core, _, Reset { log }| match log {
        Log::SlowCommands => core.stats.slow().entries.clear(),
        Log::Spikes(events) => core.stats.spikes().retain(|event, _| !events.contains(event)),
        Log::Denials => core.users.log().clear(),
        Log::Statistics => core.stats.reset(),
    });
}

/// Resets a log on all other nodes.
pub(crate) async fn reset_others(core: &Core, log: Log) -> Result<()> {
    change_all(core, &Reset { log }).await.map(drop)
}

/// Returns the slow commands of all nodes, newest first.
pub(crate) async fn slow_commands(core: &Core) -> VecDeque<SlowCommand> {
    let mut all = read_all(core, &GetSlowLog {}).await.concat();
    all.extend(core.stats.slow().entries.iter().cloned());

    // Each node counts from 0, but tools tell the new entries by their greater ids.
    for command in &mut all {
        command.id = command.time_us;
    }
    all.sort_by_key(|command| Reverse(command.id));
    all.truncate(core.config().slowlog_max_len);
    all.into()
}

/// Returns the latencies of all nodes.
pub(crate) async fn latencies(core: &Core) -> Latencies {
    let others = read_all(core, &GetLatencies {}).await;
    let mut all = core.stats.latencies();
    for other in others {
        all.add(other);
    }
    all
}

/// Returns the denials of all nodes, newest first. Repeated ones share an entry, as on one node.
pub(crate) async fn denials(core: &Core) -> VecDeque<Denial> {
    let mut all = read_all(core, &GetDenials {}).await.concat();
    all.extend(core.users.log().iter().cloned());

    all.sort_by(|one, other| (one.subject(), other.time_ms).cmp(&(other.subject(), one.time_ms)));
    all.dedup_by(|older, newest| {
        let is_repeated = older.subject() == newest.subject();
        newest.count += if is_repeated { older.count } else { 0 };
        is_repeated
    });

    all.sort_by_key(|denial| Reverse(denial.time_ms));
    all.truncate(core.config().acllog_max_len);
    all.into()
}
