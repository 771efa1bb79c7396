//! Sends commands to a node, and reads its [`Snapshot`] of the cluster.

use strandline_cli_common::error::{Error, Result};
use strandline_client::{Failure, Reply};
use strandline_replication::cluster::{DEFAULT_DATABASE, SlotSet};
use strandline_server::monitor::status::{GroupStatus, Snapshot};

use super::Target;

impl Target {
    /// Returns the same target with another node.
    pub(super) fn through(&self, node: &str) -> Target {
        Target { node: node.to_owned(), ..self.clone() }
    }

    /// Sends one command on a new connection.
    pub(super) fn ask(&self, words: &[&str]) -> Result<Reply> {
        let words: Vec<&[u8]> = words.iter().map(|word| word.as_bytes()).collect();
        match self.access.connect(&self.node)?.ask(&words) {
            Ok(Reply::Error(text)) => Ok(Reply::Error(self.complete_commands(&text))),
            Ok(reply) => Ok(reply),
            Err(source) => Err(Error::Connection { address: self.node.clone(), source }),
        }
    }

    /// Sends a command that must reply `OK`.
    pub(super) fn order(&self, command: &'static str, arguments: &[&str]) -> Result<()> {
        let words: Vec<&str> = command.split(' ').chain(arguments.iter().copied()).collect();
        let reply = self.ask(&words)?;
        if reply.is_ok() { Ok(()) } else { Err(unexpected(command, reply)) }
    }

    /// Like [`order`](Self::order), for a command without arguments. Only the state of the cluster
    /// can be the reason for a refusal, so that is no usage error.
    pub(super) fn order_plain(&self, command: &'static str) -> Result<()> {
        self.order(command, &[]).map_err(|error| match error {
            Error::Usage { reason } => Error::Refused { reason },
            error => error,
        })
    }

    pub(super) fn snapshot(&self) -> Result<Snapshot> {
        let mut snapshot = decode_snapshot(&self.ask(&["STATUS"])?)?;
        snapshot.summary = self.complete_commands(&snapshot.summary);
        Ok(snapshot)
    }

    /// Like [`snapshot`](Self::snapshot), for a command that cannot work on a standalone server.
    pub(super) fn cluster_snapshot(&self) -> Result<Snapshot> {
        let snapshot = self.snapshot()?;

        // A node that waits to form a cluster has none either, but it also has no groups.
        if snapshot.cluster_id.is_none() && !snapshot.groups.is_empty() {
            let reason = format!(
                "{} is a standalone server; restart it with --join to make it a node of a cluster",
                self.node
            );
            return Err(Error::Usage { reason });
        }
        Ok(snapshot)
    }

    /// Like [`snapshot`](Self::snapshot), for a command that needs a node with a cluster map.
    pub(super) fn member_snapshot(&self) -> Result<Snapshot> {
        let snapshot = self.cluster_snapshot()?;
        if snapshot.map_version.is_none() {
            let node = &self.node;
            let summary = &snapshot.summary;
            let reason = format!("{node} is not a working member of a cluster. {summary}");
            return Err(Error::Refused { reason });
        }
        Ok(snapshot)
    }
}

/// Whether an error can mean that the node is still starting.
pub(super) fn is_transient(error: &Error) -> bool {
    match error {
        Error::Connection { .. } => true,
        Error::UnexpectedReply { reply, .. } => Failure::of(reply) != Failure::Final,
        _ => false,
    }
}

/// Decodes the reply to `STATUS`.
pub(super) fn decode_snapshot(reply: &Reply) -> Result<Snapshot> {
    let unexpected = |reply| Error::UnexpectedReply { command: "STATUS", reply };
    let json = match reply {
        Reply::Bulk(json) => json,
        Reply::Error(text) => return Err(unexpected(text.clone())),
        other => return Err(unexpected(format!("{other:?}"))),
    };
    serde_json::from_slice(json).map_err(|error| unexpected(format!("invalid JSON: {error}")))
}

/// Returns the group of a cluster's default database, unless that is sharded. Every node that is
/// not a proxy has a replica of it.
fn unsharded_group(snapshot: &Snapshot) -> Option<&GroupStatus> {
    snapshot.cluster_id?;
    snapshot.groups.iter().find(|group| group.database == DEFAULT_DATABASE && group.slots.is_none())
}

/// Whether the cluster has shards or named databases, whose replicas the planner places.
pub(super) fn has_planned_groups(snapshot: &Snapshot) -> bool {
    let is_sharded = snapshot.map_version.is_some() && unsharded_group(snapshot).is_none();
    is_sharded || snapshot.groups.len() > 1
}

/// Converts the first and last slots of ranges, as a snapshot lists them.
pub(super) fn slot_set(ranges: &[[u16; 2]]) -> SlotSet {
    SlotSet::from_ranges(ranges.iter().map(|[first, last]| *first..=*last))
}

/// Returns the slots of a group, which are none if its database is not sharded.
pub(super) fn slots_of(group: &GroupStatus) -> SlotSet {
    slot_set(group.slots.as_deref().unwrap_or_default())
}

/// Returns the text of an error reply to `MEMBER` that justifies a retry, and fails for any other
/// reply. Repeating that command is harmless, so an unknown outcome is retried too.
pub(super) fn refusal(reply: Reply) -> Result<String> {
    match reply {
        Reply::Error(text) if Failure::of(&text) != Failure::Final => Ok(text),
        other => Err(unexpected("MEMBER", other)),
    }
}

/// Converts a reply that `command` should not have got. `ERR` means that the request is invalid.
pub(super) fn unexpected(command: &'static str, reply: Reply) -> Error {
    match reply {
        Reply::Error(text) => match text.strip_prefix("ERR ") {
            Some(reason) => Error::Usage { reason: reason.to_owned() },
            None => Error::UnexpectedReply { command, reply: text },
        },
        other => Error::UnexpectedReply { command, reply: format!("{other:?}") },
    }
}
