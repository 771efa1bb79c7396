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
use strandline_redis::slots::{Answer, SlotChange};
use tokio::time::{sleep, timeout};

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
            Ok(offer(&node, &home, groups).await.len() == count)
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
        let store = home.clone();
        if let Ok(Ok(version)) = spawn_blocking(move || functions::version(&store.view())).await {
            let state = (version, recovered_ms);
            groups.retain(|group| confirmed.get(group) != Some(&state));

            for (group, answer) in offer(&node, &home, groups).await {
                if answer == Answer::Done {
                    confirmed.insert(group, state);
                    continue;
                }

                // After a restore or a recovery, the group can have a change that the home has lost.
                let raise = SlotChange::Libraries.encode(home.now_ms());
                let _ = node.propose_to(home.id(), &raise, false).await;
            }
        }
        sleep(CHECK_INTERVAL).await;
    }
}

/// Offers the libraries of `home` to `groups`, and returns the answers of those that now have them
/// or newer ones.
async fn offer(
    node: &Node,
    home: &Arc<Store>,
    groups: BTreeSet<GroupId>,
) -> Vec<(GroupId, Answer)> {
    if groups.is_empty() {
        return Vec::new();
    }
    let store = home.clone();
    let read = spawn_blocking(move || functions::offer(&store.view(), store.now_ms()));
    let Ok(Ok(entry)) = read.await else { return Vec::new() };
    let entry = &entry;

    let offers = groups.into_iter().map(|group| async move {
        let retry = Retry::within(OFFER_TIME_MAX);
        let attempts = async {
            loop {
                let reply = node.propose_to(group, entry, false).await;
                if let Some(answer) = reply.ok().as_deref().and_then(Answer::decode) {
                    return (group, answer);
                }
                retry.pause().await;
            }
        };
        timeout(OFFER_TIME_MAX, attempts).await.ok()
    });
    join_all(offers).await.into_iter().flatten().collect()
}
