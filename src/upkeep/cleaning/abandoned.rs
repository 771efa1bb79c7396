//! Drops the [temporary](crate::api::bulk::temporary) keyspaces whose owners are gone.
//!
//! Such a keyspace holds the data of an unfinished ingestion or copy, and a crash leaves it behind.
//! The store's background job calls `discard`. So does each large ingestion or copy before it
//! starts, because it may need the space.
//!
//! The name of such a keyspace contains the id of the node that created it. A node drops those that
//! have its own id and that it is not using. The leader also drops those of nodes that have left
//! the store. This adds no data, so it works on a full disk.
//!
//! A drop is unconditional, and so must not race with the entry that gives a finished copy its
//! final name. That entry may still be in flight although its sender has crashed. A keyspace is
//! therefore dropped in two steps:
//!
//! 1. It is *marked*, by a renaming that appends `~`. A renaming takes effect only if the keyspace
//!    still has the expected name, so either the mark or the final name succeeds, but never both.
//! 2. A keyspace that is seen to be marked is dropped.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use strandline_engine::{KeyspaceId, Rename, Renaming, View};

use crate::commit::{Action, Write, is_internal};
use crate::keys::layout::Layout;
use crate::keys::temporary::PREFIX;
use crate::writer::Writer;
use crate::{Error, Result};

/// Ends the name of a marked keyspace.
const MARK: char = '~';

/// Returns the name that a keyspace has once it is marked, and the write that marks it.
pub(crate) fn mark(keyspace: KeyspaceId, name: &str) -> Result<(String, Write)> {
    assert!(name.starts_with(PREFIX), "only a temporary keyspace is marked for dropping");
    let marked = format!("{name}{MARK}");
    let renaming = Renaming { first: Rename { keyspace, from: name, to: &marked }, second: None };
    let write = Write::durable(Action::Entry(renaming.encode()?));
    Ok((marked, write))
}

/// Lists the temporary keyspaces, with their names and their owners.
pub(crate) fn list(view: &View) -> Vec<(KeyspaceId, String, u64)> {
    let parse = |(id, stored): (KeyspaceId, String)| {
        let owner = stored.strip_prefix(PREFIX)?.split('.').next()?.parse().ok()?;
        Some((id, Layout::decode(&stored).name().to_owned(), owner))
    };
    view.keyspaces().into_iter().filter_map(parse).collect()
}

/// Drops the abandoned keyspaces. This never waits for other nodes, so a replicated store needs one
/// call to mark them and a later one to drop them.
pub(crate) fn discard(writer: &Writer) -> Result<()> {
    #[cfg(feature = "replicated")]
    if let Some(replica) = writer.role().replica() {
        // Until its earlier writes are visible, the job would find the same keyspaces and propose
        // the same writes again. Without a leader they would only wait for their timeout.
        let proposed = &writer.temporaries().proposed;
        let is_settled = replica.proposer().settled() >= proposed.load(Ordering::Relaxed);
        if is_settled && replica.host().leadership().is_ok_and(|now| now.leader.is_some()) {
            for write in next_writes(writer)? {
                replica.propose(write, |sequence| proposed.store(sequence, Ordering::Relaxed))?;
            }
        }
        return Ok(());
    }

    for _mark_then_drop in 0..2 {
        for write in next_writes(writer)? {
            match writer.append(write).and_then(|appended| writer.finish(appended)) {
                Ok(_)
                | Err(
                    Error::Conflict
                    | Error::KeyspaceDropped { .. }
                    | Error::KeyspaceReplaced { .. },
                ) => {}
                Err(error) => return Err(error),
            }
        }
    }
    Ok(())
}

/// Returns the write that marks or drops each abandoned keyspace.
fn next_writes(writer: &Writer) -> Result<Vec<Arc<Write>>> {
    let none_at = &writer.temporaries().none_at;
    let view = writer.engine().view();
    if none_at.load(Ordering::Relaxed) == view.index().0 {
        return Ok(Vec::new());
    }
    let found = list(&view);
    if found.is_empty() {
        none_at.store(view.index().0, Ordering::Relaxed);
    }

    let mut writes = Vec::new();
    for (id, name, owner) in found {
        let is_abandoned = if owner == writer.role().node_id() {
            !writer.temporaries().is_held(name.trim_end_matches(MARK))
        } else {
            writer.role().has_left(owner)
        };
        if is_abandoned && name.ends_with(MARK) {
            assert!(is_internal(&name), "the job never drops a keyspace of the program");
            writes.push(Arc::new(Write::durable(Action::DropKeyspace(id))));
        } else if is_abandoned {
            writes.push(Arc::new(mark(id, &name)?.1));
        }
    }
    Ok(writes)
}
