//! Gives the groups of spread keys the function libraries of their home.
//!
//! Clients change only the libraries of the home, whose log orders concurrent changes and gives each
//! a higher version. The home's leader offers all its libraries to the other groups, and a group
//! ignores an offer that is older than what it has. Offers can therefore be repeated or arrive late.
//!
//! The proxy asks for the offers before it confirms a change. The leader also makes them by itself,
//! which completes a change that a failure has interrupted.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Weak};
use std::time::Duration;

use futures_util::future::join_all;
use strandline_node::platform::task::spawn_blocking;
use strandline_node::{GroupId, Node};
use strandline_redis::commands::functions;
use strandline_redis::slots::Answer;
use tokio::time::{sleep, timeout_at};

use crate::core::{Core, Store};
use crate::peers::{Retry, serve_async};
use crate::proxy::ShareLibraries;

/// The interval at which the leader of a home looks for groups that may lack its libraries.
const CHECK_INTERVAL: Duration = Duration::from_millis(500);
/// How long an offer is repeated. It is within the time limit of a request between nodes.
const OFFER_TIME_MAX: Duration = Duration::from_secs(5);

/// Starts to answer the proxies.
pub(super) fn serve(core: &Arc<Core>, node: &Node) {
    serve_async(node, core, |core, _, ShareLibraries { home }| {
        let found = core.node().cloned().zip(core.store(GroupId(home)));
        async move {
            let (node, home) = found.ok_or("this node has no replica of the home")?;
            home.group().confirm_read().await.map_err(|refusal| refusal.to_string())?;

            let groups = spread_groups(&node, &home);
            let count = groups.len();
            Ok(share(&node, &home, groups).await.len() == count)
        }
    });
}

/// Returns the other groups of a home's database that have slots, or are receiving some.
pub(super) fn spread_groups(node: &Node, home: &Store) -> BTreeSet<GroupId> {
    let map = node.map();
    let database = map.as_ref().and_then(|map| map.databases.get(home.database()));
    let Some(database) = database.filter(|database| database.home() == Some(home.id())) else {
        return BTreeSet::new();
    };

    let targets = database.moves.iter().map(|one| one.to);
    database.slots.groups().into_iter().chain(targets).filter(|one| *one != home.id()).collect()
}

/// Keeps the other groups up to date for as long as this node leads their `home`.
pub(super) async fn keep_shared(core: Weak<Core>, home: Arc<Store>) {
    let Some(node) = core.upgrade().and_then(|core| core.node().cloned()) else { return };
    let mut confirmed = BTreeMap::new();

    while home.is_leader() && !home.group().is_closed() {
        let mut groups = spread_groups(&node, &home);
        if groups.is_empty() {
            return;
        }

        // A recovery can take a group back to older libraries.
        let recovered_ms = node.map().and_then(|map| map.recoveries_ms.last().copied());
        if let Some(version) = version_of(&home).await {
            let state = (version, recovered_ms);
            groups.retain(|group| confirmed.get(group) != Some(&state));

            for group in share(&node, &home, groups).await {
                confirmed.insert(group, state);
            }
        }
        sleep(CHECK_INTERVAL).await;
    }
}

/// Returns the version of the libraries of `home`, unless it cannot be read.
async fn version_of(home: &Arc<Store>) -> Option<u64> {
    let store = home.clone();
    spawn_blocking(move || functions::version(&store.view())).await.ok()?.ok()
}

/// Gives the libraries of `home` to `groups`. Returns those that now have them, or a later change.
async fn share(node: &Node, home: &Arc<Store>, groups: BTreeSet<GroupId>) -> Vec<GroupId> {
    let retry = Retry::within(OFFER_TIME_MAX);
    let mut confirmed = Vec::new();
    let mut refusing = BTreeSet::new();
    let mut newest = 0;
    for (group, answer) in offer(node, home, groups, retry).await {
        if let Answer::NewerLibraries(version) = answer {
            refusing.insert(group);
            newest = newest.max(version);
        } else {
            confirmed.push(group);
        }
    }
    if refusing.is_empty() {
        return confirmed;
    }

    // A newer version is usually that of a concurrent change. But the home may also have lost it in
    // a restore or a recovery, and then its own libraries must win.
    if version_of(home).await < Some(newest) {
        let _ = node.propose_to(home.id(), &functions::raise(newest, home.now_ms()), false).await;
    }

    // Only a second offer tells the two apart, because another task may have raised the version. A
    // version that has risen since the first offer must be one of this home.
    for (group, answer) in offer(node, home, refusing, retry).await {
        if !matches!(answer, Answer::NewerLibraries(version) if version <= newest) {
            confirmed.push(group);
        }
    }
    confirmed
}

/// Offers the libraries of `home` to `groups`, and returns the answers that arrive before `retry` is
/// over.
async fn offer(
    node: &Node,
    home: &Arc<Store>,
    groups: BTreeSet<GroupId>,
    retry: Retry,
) -> Vec<(GroupId, Answer)> {
    if groups.is_empty() {
        return Vec::new();
    }
    let store = home.clone();
    let read = spawn_blocking(move || functions::offer(&store.view(), store.now_ms()));
    let Ok(Ok(entry)) = read.await else { return Vec::new() };
    let entry = &entry;

    let offers = groups.into_iter().map(|group| async move {
        let attempts = async {
            loop {
                let reply = node.propose_to(group, entry, false).await;
                if let Some(answer) = reply.ok().as_deref().and_then(Answer::decode) {
                    return (group, answer);
                }
                retry.pause().await;
            }
        };
        timeout_at(retry.deadline(), attempts).await.ok()
    });
    join_all(offers).await.into_iter().flatten().collect()
}
