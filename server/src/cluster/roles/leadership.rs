//! Transfers the leadership of a group, for `FAILOVER` and `REPLICAOF` on a cluster node.

use std::time::Duration;

use strandline_node::platform::clock::Instant;
use strandline_node::{AdminCommand, GroupHandle, Refusal};
use tokio::time::timeout;

use crate::clients::{Context, Next};
use crate::core::routing::Miss;

/// The timeout of a cluster command.
const COMMAND_MAX: Duration = Duration::from_secs(30);

/// The reply after that timeout.
const COMMAND_TIMED_OUT: &str =
    "UNKNOWN no result after 30 s: see `strandline cluster status` and check this node's disk";

/// How long a leadership transfer may take, and how often it is requested again. Raft abandons a
/// transfer after an election timeout, for example if the target is still recovering. Writes pause
/// during each attempt.
const TRANSFER_MAX: Duration = Duration::from_secs(3);
const TRANSFER_RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// The reply when a transfer has not finished in that time.
const NOT_TRANSFERRED: &str = "TRYAGAIN leadership has not been transferred within 3 s; the target \
     may be down, lagging or recovering: see `strandline cluster status`";

/// The interval between checks of a leadership transfer.
const POLL_INTERVAL: Duration = Duration::from_millis(2);

/// Runs `command` in the connection's current group, and replies when it has taken effect.
pub(crate) fn transfer(context: &Context<'_>, command: AdminCommand) -> Next {
    let store = context.state.route.store().clone();
    Next::ok_later(async move { run_admin_command(store.group(), command).await })
}

/// Runs a cluster command. A leadership transfer succeeds only once the new leader is known.
async fn run_admin_command(group: &GroupHandle, command: AdminCommand) -> Result<(), String> {
    start_admin_command(group, command.clone()).await?;
    let target = match command {
        AdminCommand::Transfer(target) => Some(target),
        AdminCommand::StepDown => None,
    };
    let started = Instant::now();
    let mut requested = started;
    loop {
        let status = group.status();
        if status.leader.is_some_and(|id| target.map_or(!status.is_leader, |to| to == id)) {
            return Ok(());
        }
        if group.is_overdue(started.elapsed(), TRANSFER_MAX) {
            return Err(NOT_TRANSFERRED.into());
        }
        if status.is_leader && requested.elapsed() >= TRANSFER_RETRY_INTERVAL {
            requested = Instant::now();
            // The request is refused if the earlier one has just succeeded.
            let _ = start_admin_command(group, command.clone()).await;
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

async fn start_admin_command(group: &GroupHandle, command: AdminCommand) -> Result<(), String> {
    let result = timeout(COMMAND_MAX, group.admin(command)).await.map_err(|_| COMMAND_TIMED_OUT)?;
    result.map_err(|refusal| match (&refusal, group.status().cluster) {
        (Refusal::NotLeader(id), Some(cluster)) => match cluster.nodes.get(*id) {
            Some(node) => format!("READONLY node {id} leads: ask {}", node.address),
            None => Miss::from(&refusal).text,
        },
        _ => Miss::from(&refusal).text,
    })
}
