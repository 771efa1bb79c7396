//! `SAVE`, and the state of a backup that another node has started.

use std::sync::Arc;
use std::time::Duration;

use strandline_node::Node;
use strandline_node::platform::clock::Instant;
use strandline_redis::resp::{Args, parse_unsigned};

use super::{change_all, read_all};
use crate::backup::job;
use crate::backup::state::Backups;
use crate::clients::{Result, coded_error};
use crate::core::{Core, Store};
use crate::peers::{requests, serve, serve_async};

requests! {
    /// Asks for the result of [`save_own`].
    struct Save {} -> Result<(), String>;
    /// Asks for the reply to `BACKUP STATUS`, if the node knows this job.
    struct BackupJob { id: u64 } -> Option<String>;
}

pub(super) fn attach(backups: &Arc<Backups>, node: &Node) {
    serve_async(node, &backups.core, |core, _, Save {}| async move { Ok(save_own(&core).await) });
    serve(node, backups, |backups, _, BackupJob { id }| {
        job::state(backups, id).map(|state| serde_json::json!(state).to_string())
    });
}

/// Waits until every write that this node has applied is on its disk. An error is the reply.
pub(crate) async fn save_own(core: &Core) -> Result<(), String> {
    for store in core.stores() {
        let synced = wait_for_disk(&store, core.write_timeout()).await;
        synced.map_err(|why| format!("ERR not everything is on disk: {why}"))?;
    }
    Ok(())
}

/// Waits until everything that has been applied so far is on disk.
async fn wait_for_disk(store: &Store, timeout: Duration) -> Result<(), String> {
    let wanted = store.engine().applied();
    let deadline = Instant::now() + timeout;
    store.group().drive();
    while store.engine().durable() < wanted {
        if let Some(reason) = store.group().failure() {
            return Err(reason);
        }
        if Instant::now() >= deadline {
            return Err("it takes longer than write-timeout-ms; try again".into());
        }
        tokio::time::sleep(Duration::from_millis(1)).await;
    }
    Ok(())
}

/// `SAVE` on all nodes.
pub(crate) async fn save(core: &Core) -> Result<()> {
    save_own(core).await.map_err(coded_error)?;
    let others = change_all(core, &Save {}).await?;
    others.into_iter().collect::<Result<(), String>>().map_err(coded_error)
}

/// Returns the reply to a `BACKUP STATUS` if another node has started that backup.
pub(crate) async fn job_elsewhere(backups: &Backups, args: Args<'_>) -> Option<String> {
    let id = parse_unsigned(args.get(2)?).filter(|id| job::state(backups, *id).is_none())?;
    read_all(&backups.core, &BackupJob { id }).await.into_iter().flatten().next()
}
