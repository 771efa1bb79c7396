//! Merges what the nodes have recorded for `SLOWLOG`, `LATENCY` and `ACL LOG`.

use std::cmp::Reverse;
use std::collections::VecDeque;

use serde::{Deserialize, Serialize};

use super::{change_all, encode, read_all};
use crate::clients::Result;
use crate::core::Core;
use crate::core::auth::Denial;
use crate::core::stats::SlowCommand;
use crate::core::stats::latency::Latencies;

#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum Request {
    /// Asks for the slow log.
    SlowCommands,
    /// Empties the slow log.
    ResetSlowCommands,
    /// Asks for the [`Latencies`].
    Latencies,
    /// Forgets the history of these events.
    ResetSpikes(Vec<String>),
    /// Asks for the ACL log.
    Denials,
    /// Empties the ACL log.
    ResetDenials,
    /// Resets the counters of `INFO`.
    ResetStatistics,
}

pub(super) fn answer(core: &Core, request: Request) -> Vec<u8> {
    match request {
        Request::SlowCommands => return encode(&core.stats.slow().entries),
        Request::Latencies => return encode(&core.stats.latencies()),
        Request::Denials => return encode(&*core.users.log()),
        Request::ResetSlowCommands => core.stats.slow().entries.clear(),
        Request::ResetSpikes(events) => {
            core.stats.spikes().retain(|event, _| !events.contains(event));
        }
        Request::ResetDenials => core.users.log().clear(),
        Request::ResetStatistics => core.stats.reset(),
    }
    Vec::new()
}

/// Executes a request that resets a log on all other nodes.
pub(crate) async fn reset_others(core: &Core, request: Request) -> Result<()> {
    change_all::<()>(core, &super::Request::Logs(request)).await.map(drop)
}

/// Returns the slow commands of all nodes, newest first.
pub(crate) async fn slow_commands(core: &Core) -> VecDeque<SlowCommand> {
    let request = super::Request::Logs(Request::SlowCommands);
    let mut all = read_all::<Vec<SlowCommand>>(core, &request).await.concat();
    all.extend(core.stats.slow().entries.iter().cloned());

    // Each node counts from 0, but tools tell the new entries by their greater ids.
    all.iter_mut().for_each(|command| command.id = command.time_us);
    all.sort_by_key(|command| Reverse(command.id));
    all.truncate(core.config().slowlog_max_len);
    all.into()
}

/// Returns the latencies of all nodes.
pub(crate) async fn latencies(core: &Core) -> Latencies {
    let others = read_all(core, &super::Request::Logs(Request::Latencies)).await;
    let mut all = core.stats.latencies();
    others.into_iter().for_each(|other| all.add(other));
    all
}

/// Returns the denials of all nodes, newest first. Repeated ones share an entry, as on one node.
pub(crate) async fn denials(core: &Core) -> VecDeque<Denial> {
    let request = super::Request::Logs(Request::Denials);
    let mut all = read_all::<Vec<Denial>>(core, &request).await.concat();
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
