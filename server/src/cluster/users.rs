//! The ACL users and the cluster-wide settings, which are stored in the cluster map.
//!
//! A cluster that was founded with a standalone store, or written by an earlier version, has them
//! in its first group instead. That group's leader imports them into the map once, and no node
//! serves clients until then.
//!
//! A node's own configuration files can override what the map says. Before a change, the node that
//! received it therefore asks all others whether their files would keep it from taking effect, and
//! refuses it if so. See `docs/format/peer-protocol.md` for the message.

use std::sync::{Arc, Weak};
use std::time::Duration;

use serde::{Deserialize, Serialize};
use strandline_node::Node;
use strandline_node::platform::clock;
use strandline_redis::acl::{self, DEFAULT_USER, REQUIREPASS, UserTable};
use strandline_redis::clients::OwnedArgs;
use strandline_redis::resp::{Protocol, Reply};
use strandline_replication::cluster::{
    ChangeError, ClusterMap, DEFAULT_DATABASE, MapChange, USERS_HEADER,
};
use tokio::time::sleep;

use crate::config::protection::{Protection, Protections};
use crate::core::routing::peers::running_peers;
use crate::core::{Core, WOULD_BE_OPEN};
use crate::peers::{Answers, call_within, requests, serve};

/// The longest wait for an answer. A node that hangs must not keep an operator from taking a
/// permission away.
const ANSWER_MAX: Duration = Duration::from_secs(1);

/// The interval at which a node checks whether it can import the users.
const IMPORT_INTERVAL: Duration = Duration::from_millis(20);

/// How often a node tries at once to record its protection while other nodes change the users.
const RECORD_ATTEMPTS_MAX: usize = 16;

/// The reply to a change before the users are in the map.
pub(super) const NOT_IMPORTED: &str =
    "CLUSTERDOWN the first group has had no leader yet; the command was not executed";

/// A request that changes the table of users and settings.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Change {
    pub(crate) opcode: u16,
    pub(crate) arguments: Vec<String>,
}

requests! {
    /// Asks for the reason why the node's own settings would defeat a change.
    struct CheckUsers { change: Change } -> Option<String>;
}

/// The encoded reply to a [`Change`], or the text of an error.
pub(crate) type Outcome = Result<Vec<u8>, String>;

impl Change {
    /// Edits a table. An error leaves it as it is.
    pub(super) fn apply(&self, core: &Core, table: &mut UserTable) -> Outcome {
        let arguments = self.arguments.iter().map(String::as_bytes);
        let args = OwnedArgs::new([&b""[..]].into_iter().chain(arguments));
        let mut bytes = Vec::new();
        let mut reply = Reply::new(&mut bytes, Protocol::Resp2);

        // Unlike the version of the map, the time does not start again after a restore.
        let edited = table.edit(clock::now_us(), self.opcode, args.args(), &mut reply);
        edited.map_err(|failure| core.error_of(failure).to_string())?;
        Ok(bytes)
    }

    /// Returns whether it comes from `CONFIG`, and not from `ACL`.
    pub(crate) fn is_of_settings(&self) -> bool {
        matches!(self.opcode, acl::OPCODE_SET_SETTINGS | acl::OPCODE_UNSET_SETTINGS)
    }

    /// Returns whether it is `CONFIG SET requirepass ""`.
    pub(crate) fn removes_password(&self) -> bool {
        self.opcode == acl::OPCODE_SET_SETTINGS
            && self.arguments.chunks(2).any(|pair| pair == [REQUIREPASS, ""])
    }
}

/// Returns the encoded table in `map`, unless it has yet to be imported.
pub(super) fn table_in(map: &ClusterMap) -> Option<&[u8]> {
    // A sharded cluster has never had its users elsewhere.
    let is_sharded = map.databases.get(DEFAULT_DATABASE).is_some_and(|entry| entry.is_sharded);
    map.users.strip_prefix(USERS_HEADER).or(is_sharded.then_some(&map.users))
}

/// Passes the users in `map` to the server. Returns false if clients must not be served by them.
pub(crate) fn take(core: &Core, map: &ClusterMap) -> bool {
    // Before the import, the map may have an old copy, which at least keeps strangers out.
    let table = table_in(map);
    let taken = core.users.follow_map(map.version, table.unwrap_or(&map.users));
    if let Err(error) = &taken {
        tracing::error!(%error, "cannot read the users in the cluster map");
    }
    taken.is_ok() && table.is_some()
}

/// Starts to answer the other nodes, and to import the users if that is necessary.
pub(crate) fn attach(core: &Arc<Core>, node: &Node) {
    node.spawn(import(Arc::downgrade(core), node.clone()));
    serve(node, core, |core, _, CheckUsers { change }| objection(core, &change));
}

/// Runs until the map has the users.
async fn import(core: Weak<Core>, node: Node) {
    while let Some(map) = node.map().filter(|map| table_in(map).is_none()) {
        let Some(store) = core.upgrade().map(|core| core.main_store()) else { return };

        // A new leader may not have applied the last changes yet, and a deposed one never will.
        if let Some(store) = store.filter(|store| store.is_leader() && store.has_data())
            && store.catch_up(ANSWER_MAX).await
        {
            let mut after = USERS_HEADER.to_vec();
            store.redis().users.table().encode(&mut after);
            drop(store);

            let change = MapChange::SetUsers { before: map.users.clone(), after };
            if let Err(error) = node.change_map(change).await {
                tracing::debug!(%error, "cannot move the users to the cluster map yet");
            }
        }
        sleep(IMPORT_INTERVAL).await;
    }
}

/// Returns the change with which a node must record its [protection](crate::config::protection) in
/// `table`, which is that of `map`.
pub(crate) fn protection_change(
    core: &Core,
    node: &Node,
    map: &ClusterMap,
    table: &UserTable,
) -> Option<Change> {
    let password = core.config().own_password_rule();
    let own = match password {
        Some(rule) => Protection::Password(rule),
        None if core.users.is_open_without_requirepass() => Protection::Open,
        None => Protection::Users,
    };

    let is_member = |id: u64| map.nodes.keys().any(|member| member.0 == id);
    let arguments = Protections::of(table).update(node.id().0, &own, is_member)?;
    is_member(node.id().0).then_some(Change { opcode: acl::OPCODE_SET_SETTINGS, arguments })
}

/// Tries to store the [`protection_change`]. The caller repeats that while there is one.
pub(crate) async fn record_protection(core: &Weak<Core>, node: &Node) -> Option<()> {
    for _ in 0..RECORD_ATTEMPTS_MAX {
        let core = core.upgrade()?;
        let map = node.map()?;
        let (mut table, _) = core.users.table().decode_similar(table_in(&map)?).ok()?;
        let change = protection_change(&core, node, &map, &table)?;
        change.apply(&core, &mut table).ok()?;
        drop(core);

        let mut after = USERS_HEADER.to_vec();
        table.encode(&mut after);
        match node.change_map(MapChange::SetUsers { before: map.users.clone(), after }).await {
            // Another node came first.
            Err(strandline_node::Error::Map(ChangeError::Refused(_))) => {}
            Ok(_) if change.arguments.iter().any(|word| word == REQUIREPASS) => {
                tracing::warn!("this node's new requirepass has replaced that of the cluster");
                return Some(());
            }
            changed => return changed.ok().map(drop),
        }
    }
    None
}

/// Returns why this node's own settings would defeat a change.
fn objection(core: &Core, change: &Change) -> Option<String> {
    let (names, rules) = match change.opcode {
        acl::OPCODE_SET_USER => change.arguments.split_at_checked(1)?,
        acl::OPCODE_DELETE_USERS => (&change.arguments[..], &[][..]),
        _ => {
            let would_open =
                change.removes_password() && core.depends_on_requirepass(&core.config());
            return would_open.then(|| WOULD_BE_OPEN.to_owned());
        }
    };

    if let Some(name) = names.iter().find(|name| core.users.is_from_file(name)) {
        return Some(format!("user '{name}' is defined in aclfile or the settings: edit it there"));
    }
    let keeps_password = names == [DEFAULT_USER]
        && rules.iter().any(|rule| rule.eq_ignore_ascii_case("nopass"))
        && core.users.requirepass_rule().is_some();
    keeps_password.then(|| "requirepass would still apply: clear that setting first".to_owned())
}

/// Fails with the error for the client if a running node would not follow a change.
pub(crate) async fn check(core: &Core, change: &Change) -> Result<(), String> {
    let Some(node) = core.node() else { return Ok(()) };
    let request = &CheckUsers { change: change.clone() };
    let ask = |peer| async move { call_within(node, peer, request, ANSWER_MAX).await? };

    let own = objection(core, change).map(|reason| (node.id(), reason));
    let others = Answers::gather(running_peers(core), ask).await.received;
    let first = own.or_else(|| others.into_iter().next());
    first.map_or(Ok(()), |(id, reason)| Err(format!("ERR on node {id}, {reason}")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_change_has_a_fixed_encoding() {
        let change = Change { opcode: 7, arguments: vec!["a".into()] };
        assert_eq!(postcard::to_vec(&change).unwrap(), b"\x07\x01\x01a");
    }
}
