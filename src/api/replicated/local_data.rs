//! Converts the directory of a local store, in place, into that of a *founder*: one of the nodes
//! that create a cluster together.
//!
//! Nothing is changed until the cluster is founded, so if the node never finds its peers, the
//! directory remains a local store. After a crash at any step of the conversion, the next start
//! repeats or completes it.
//!
//! `Node::open` calls `bring_local_store`, which only passes `convert` to the node as a callback.

use std::path::Path;

use strandline_disk::{RealDisk, SyncMethod};
use strandline_engine::{self as engine, EngineOptions};
use strandline_node as node;
use strandline_node::backup::{Layout, prepare_founder, replaying};

use crate::commit::INTERNAL_KEYSPACE;
use crate::roles::replica::format::INTERNAL;
use crate::roles::replica::handler::RequestHandler;
use crate::state::directory::is_of_node;
use crate::{Db, Error, Result};

/// Adds the local store in `dir` to a node's options, if there is one with data.
pub(super) fn bring_local_store(
    options: node::NodeOptions,
    dir: &Path,
) -> Result<node::NodeOptions> {
    if !engine::state_dir(dir).exists()
        || is_of_node(&RealDisk::open(dir, Some(SyncMethod::PortableFsync))?, dir)?
    {
        return Ok(options);
    }

    // A restored backup and an interrupted conversion are both marked, and known to have data.
    if Layout::of_restored(dir)?.is_none() && !has_data(dir)? {
        return Ok(options);
    }
    let local_data = node::LocalData::new(|dir| {
        convert(dir).map_err(|error| node::Error::InvalidInput(error.to_string()))
    });
    Ok(node::NodeOptions { local_data: Some(local_data), ..options })
}

/// Opens the store, which refuses the directory of another program and recovers unsynced writes.
fn has_data(dir: &Path) -> Result<bool> {
    let db = Db::open(dir)?;
    let engine = db.store().engine()?;
    let has_data = engine.applied().0 > 0;

    // A replicated store needs this keyspace ID for its own rows. Local stores now reserve it.
    let first_named = engine.keyspace_name(INTERNAL);
    db.close()?;

    match first_named.filter(|name| name != INTERNAL_KEYSPACE) {
        Some(name) => Err(Error::InvalidArgument(format!(
            "this store cannot be replicated in place, because an earlier version gave its keyspace \
             {name} a reserved id; copy its data into a new store"
        ))),
        None => Ok(has_data),
    }
}

fn convert(dir: &Path) -> Result<()> {
    let open = || {
        engine::Engine::open(dir, EngineOptions { background: false, ..EngineOptions::default() })
    };

    // Saving the state machine's state is the last step of the conversion, so a store that has one
    // is already converted.
    let engine = open()?;
    let is_converted = !engine.machine_state().is_empty();
    engine.close()?;
    if is_converted {
        return Ok(());
    }

    // The store may have been used locally since an earlier attempt. Opening it as a `Db` moves any
    // writes from its journal of unsynced writes, which the engine does not read, into the WAL.
    let db = Db::open(dir)?;
    let epochs = engine::Epochs::of_copy(db.store().applied(), db.position().0);
    db.close()?;
    let engine = open()?;
    prepare_founder(&engine, dir)?;
    let handler = RequestHandler::new().with_epochs(epochs);
    Ok(engine.close_with_machine_state(replaying(Box::new(handler)).state())?)
}
