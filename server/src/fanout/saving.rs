//! `SAVE`, and the state of a backup that another node has started.

use std::sync::Arc;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use strandline_node::platform::clock::Instant;
use strandline_redis::resp::{Args, parse_unsigned};

use super::{Answer, change_all, encode, read_all};
use crate::backup::job;
use crate::backup::state::Backups;
use crate::clients::{Result, coded_error};
use crate::core::{Core, Store};

#[derive(Debug, Serialize, Deserialize)]
pub(super) enum Request {
    /// Asks for the result of [`save_own`].
    Save,
    /// Asks for the reply to `BACKUP STATUS`, if the node knows this job.
    Job(u64),
}

pub(super) async fn answer(backups: &Arc<Backups>, request: Request) -> Answer {
    Ok(match request {
        Request::Save => encode(&save_own(&backups.core).await),
        Request::Job(id) => {
            encode(&job::state(backups, id).map(|state| serde_json::json!(state).to_string()))
        }
    })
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
    let wanted = store.db().applied();
    let deadline = Instant::now() + timeout;
    store.group().drive();
    while store.db().durable() < wanted {
        if let Some(reason) = store.group().failure() {
            return Err(reason.to_string());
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
    let others = change_all::<Result<(), String>>(core, &super::Request::Saving(Request::Save));
    others.await?.into_iter().collect::<Result<(), String>>().map_err(coded_error)
}

/// Returns the reply to a `BACKUP STATUS` if another node has started that backup.
pub(crate) async fn job_elsewhere(backups: &Backups, args: Args<'_>) -> Option<String> {
    let id = parse_unsigned(args.get(2)?).filter(|id| job::state(backups, *id).is_none())?;
    let request = super::Request::Saving(Request::Job(id));
    read_all::<Option<String>>(&backups.core, &request).await.into_iter().flatten().next()
}
