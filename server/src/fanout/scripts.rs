//! Makes the caches of scripts on all nodes act as one.
//!
//! A node sends each script that is new to it to the others, and copies their caches when it
//! starts. A script therefore outlives any node. Those messages can be lost and caches evict, so a
//! node also asks the others before it reports that a script is missing.
//!
//! Each script carries the time at which it was added, and `SCRIPT FLUSH` gets a later time. A node
//! refuses all scripts from before the last flush that it knows, so it cannot get one back from a
//! node that has yet to hear of that flush. As with a hybrid logical clock, a node never assigns a
//! time before one that it has seen. Clock skew therefore matters only for a node that has missed
//! messages.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Weak};
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use serde::{Deserialize, Serialize};
use strandline_node::platform::clock::Instant;
use strandline_node::platform::task;
use strandline_node::{Node, NodeId};
use strandline_redis::commands::{Command, Trait};
use strandline_redis::resp::{Args, Protocol, Reply};
use strandline_redis::state::kill_switch::Cause;
use strandline_replication::cluster::Health;

use super::{all_peers, change_all, read_all};
use crate::clients::{Context, Result, coded_error};
use crate::core::Core;
use crate::core::routing::peers::{ask, ask_all, running_peers};
use crate::core::scripts::CacheChange;
use crate::core::stores::Sighting;
use crate::peers::{ANSWER_MAX, notify, requests, serve, serve_async};

/// The interval at which a node looks for others whose cache it has not copied yet, or that have
/// not confirmed the last flush.
const PERIOD: Duration = Duration::from_millis(100);
/// The most digests in one request.
const PAGE_DIGESTS_MAX: usize = 1024;
/// An answer ends with the script that takes it beyond this many bytes.
const PAGE_LEN_MAX: usize = 1 << 20;
/// The length of a SHA-1 digest in hexadecimal digits.
const DIGEST_LEN: usize = 40;

requests! {
    /// Adds a script to the cache. A loaded one is not evicted.
    struct KeepScript { time_us: u64, source: Vec<u8>, is_loaded: bool } -> ();
    /// Removes a script that does not compile.
    struct DiscardScript { sha: Vec<u8> } -> ();
    /// Asks for the time of the last flush, and for each digest and whether it is loaded.
    struct ListScripts {} -> (u64, Vec<(Vec<u8>, bool)>);
    /// Asks for the fields of [`KeepScript`]. The answer may cover only the first scripts.
    struct FetchScripts { digests: Vec<Vec<u8>> } -> Vec<Option<(u64, Vec<u8>, bool)>>;
    /// Removes the scripts that were added up to this time.
    struct FlushScripts { time_us: u64 } -> ();
    /// Stops the running scripts, and asks whether there were any.
    struct KillScripts {} -> bool;
    /// Asks for the node's reply to `FUNCTION STATS`.
    struct FunctionStats { database: String, is_resp3: bool } -> Report;
}

/// One node's reply to `FUNCTION STATS`. The greatest one is the cluster's.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
struct Report {
    is_running: bool,
    /// Whether it comes from a leader, whose libraries are current.
    is_from_leader: bool,
    has_libraries: bool,
    reply: Vec<u8>,
}

/// Starts to share this node's scripts with the other nodes.
pub(super) fn attach(core: &Arc<Core>, node: &Node) {
    serve(node, core, |core, _, KeepScript { time_us, source, is_loaded }| {
        core.scripts.adopt(&source, time_us, is_loaded);
    });
    serve(node, core, |core, _, DiscardScript { sha }| core.scripts.discard(&sha));
    serve(node, core, |core, _, ListScripts {}| {
        (core.scripts.flushed_us(), core.scripts.digests())
    });
    serve(node, core, |core, _, FetchScripts { digests }| page_of(core, &digests));
    serve(node, core, |core, _, FlushScripts { time_us }| core.scripts.flush_until(time_us));
    serve(node, core, |core, _, KillScripts {}| stop_running(core));
    serve_async(node, core, |core, _, FunctionStats { database, is_resp3 }| async move {
        report(&core, database, is_resp3).await
    });

    let weak = Arc::downgrade(core);
    core.scripts.on_change(move |change| {
        let Some(core) = weak.upgrade() else { return };
        let Some(node) = core.node() else { return };
        for peer in all_peers(&core) {
            match change {
                CacheChange::Added { time_us, source, is_loaded } => {
                    notify(node, peer, &KeepScript { time_us, source: source.to_vec(), is_loaded })
                }
                CacheChange::Invalid { sha } => {
                    notify(node, peer, &DiscardScript { sha: sha.into() })
                }
            };
        }
    });
    node.spawn(synchronize(Arc::downgrade(core)));
}

/// Copies the cache of each other node once, and tells each of the last flush until it confirms.
async fn synchronize(weak: Weak<Core>) {
    let mut copied = BTreeSet::new();
    let mut confirmed_us = BTreeMap::<NodeId, u64>::new();

    while let Some(core) = weak.upgrade() {
        let peers = running_peers(&core);
        // A node that was out of reach may have got scripts meanwhile.
        copied.retain(|peer| peers.contains(peer));
        for peer in peers {
            if !copied.contains(&peer) && copy_cache(&core, peer).await.is_some() {
                copied.insert(peer);
            }

            let flushed_us = core.scripts.flushed_us();
            if confirmed_us.get(&peer).copied().unwrap_or(0) < flushed_us
                && ask(&core, peer, &FlushScripts { time_us: flushed_us }).await.is_some()
            {
                confirmed_us.insert(peer, flushed_us);
            }
        }

        drop(core);
        tokio::time::sleep(PERIOD).await;
    }
}

async fn copy_cache(core: &Core, peer: NodeId) -> Option<()> {
    let (flushed_us, mut digests) = ask(core, peer, &ListScripts {}).await?;

    core.scripts.flush_until(flushed_us);
    digests.retain(|(sha, is_loaded)| !core.scripts.has(sha, *is_loaded));
    let digests: Vec<_> = digests.into_iter().map(|(sha, _)| sha).collect();
    fetch_from(core, peer, &digests).await
}

/// Adds those of these scripts that `peer` has to the cache. Returns `None` if it does not answer.
async fn fetch_from(core: &Core, peer: NodeId, mut digests: &[Vec<u8>]) -> Option<()> {
    while !digests.is_empty() {
        let asked = &digests[..digests.len().min(PAGE_DIGESTS_MAX)];
        let page = ask(core, peer, &FetchScripts { digests: asked.to_vec() }).await?;

        digests = digests.get(page.len().max(1)..)?;
        for (time_us, source, is_loaded) in page.into_iter().flatten() {
            core.scripts.adopt(&source, time_us, is_loaded);
        }
    }
    Some(())
}

fn page_of(core: &Core, digests: &[Vec<u8>]) -> Vec<Option<(u64, Vec<u8>, bool)>> {
    let mut page = Vec::new();
    let mut len = 0;
    for sha in digests {
        let found = core.scripts.dated_source(sha);
        len += found.as_ref().map_or(0, |(_, source, _)| source.len());
        page.push(found);
        if len > PAGE_LEN_MAX {
            break;
        }
    }
    page
}

/// Returns the digests of the scripts that a command needs and this node lacks.
pub(crate) fn missing(core: &Core, command: &Command, args: Args<'_>) -> Vec<Vec<u8>> {
    let positions = if command.names_script() {
        1..2
    } else if command.has(Trait::ManagesScripts) && args.is(1, "exists") {
        2..args.len()
    } else {
        return Vec::new();
    };

    let digests = positions.map(|at| args.at(at));
    digests.filter(|sha| !core.scripts.contains(sha)).map(<[u8]>::to_vec).collect()
}

/// Brings these scripts from the other nodes into the cache. Returns false if one that is still
/// missing may be on a node that has not answered.
pub(crate) async fn fetch(core: &Core, mut digests: Vec<Vec<u8>>) -> bool {
    digests.retain(|sha| sha.len() == DIGEST_LEN);
    digests.sort_unstable();
    digests.dedup();

    // A node that has just started may not be connected to any other yet.
    let deadline = Instant::now() + ANSWER_MAX;
    loop {
        let peers = all_peers(core);
        let Some(answered) = search(core, &peers, &digests).await else { return true };
        if answered > 0 || peers.is_empty() || Instant::now() >= deadline {
            return answered == peers.len();
        }
        tokio::time::sleep(PERIOD).await;
    }
}

/// Asks those of `peers` that are not down. Returns how many have answered, or `None` as soon as
/// the cache has all of the scripts.
async fn search(core: &Core, peers: &[NodeId], digests: &[Vec<u8>]) -> Option<usize> {
    let routing = core.routing();
    let alive = peers.iter().filter(|peer| routing.liveness().health(**peer) != Health::Down);
    let mut fetches: FuturesUnordered<_> =
        alive.map(|peer| fetch_from(core, *peer, digests)).collect();

    let mut answered = 0;
    while !digests.iter().all(|sha| core.scripts.contains(sha)) {
        let Some(fetched) = fetches.next().await else { return Some(answered) };
        answered += usize::from(fetched.is_some());
    }
    None
}

/// Waits until one other node has the scripts that this node has sent so far, so that they survive
/// the loss of this one. The others can fetch them from there.
pub(crate) async fn await_copy(core: &Core) {
    // A node handles messages in order, so the answer to any later request will do.
    let request = FetchScripts { digests: Vec::new() };
    let peers = running_peers(core).into_iter();
    let mut answers: FuturesUnordered<_> = peers.map(|peer| ask(core, peer, &request)).collect();
    while answers.next().await.is_some_and(|answer| answer.is_none()) {}
}

/// Passes this node's `SCRIPT FLUSH` on. If `needs_all`, it fails unless every node confirms it.
/// A node that does not will learn of the flush when it is back.
pub(crate) async fn complete_flush(core: &Core, needs_all: bool) -> Result<()> {
    let request = FlushScripts { time_us: core.scripts.flushed_us() };
    if needs_all {
        return change_all(core, &request).await.map(drop);
    }

    ask_all(core, &request).await;
    Ok(())
}

/// Stops this node's scripts and any other request that stalls an executor. Returns whether there
/// were any.
fn stop_running(core: &Core) -> bool {
    let has_stalled = core.stores.stop_requests(Cause::Killed, Sighting::is_stalled);
    core.scripts.kill().is_ok() || has_stalled
}

/// `SCRIPT KILL` and `FUNCTION KILL` on all nodes.
pub(crate) async fn kill(core: &Core) -> Result<()> {
    let has_stopped = stop_running(core);
    let others = change_all(core, &KillScripts {}).await?;

    if has_stopped || others.contains(&true) {
        return Ok(());
    }
    Err(coded_error("NOTBUSY No scripts in execution right now."))
}

async fn report(core: &Arc<Core>, database: String, is_resp3: bool) -> Result<Report, String> {
    let mut stores = core.serving(&database);
    stores.retain(|store| store.has_data());
    let store = stores.into_iter().next();
    let core = core.clone();

    // The libraries may have to be read from the disk.
    let report = task::spawn_blocking(move || {
        let is_running = core.scripts.is_running_function();
        let view = store.as_ref().map(|store| store.view());
        let rows = view.as_ref().map(|view| view as &dyn strandline_engine::Read);

        let mut reply = Vec::new();
        let protocol = if is_resp3 { Protocol::Resp3 } else { Protocol::Resp2 };
        let written = core.scripts.write_stats(rows, &mut Reply::new(&mut reply, protocol));
        written.map_err(|failure| core.error_of(failure).to_string())?;

        let is_from_leader = store.as_ref().is_some_and(|store| store.is_leader());
        Ok(Report { is_running, is_from_leader, has_libraries: store.is_some(), reply })
    });
    report.await.map_err(|error| format!("ERR {error}"))?
}

/// `FUNCTION STATS`, from a node that runs a function if there is one.
pub(crate) async fn function_stats(context: &Context<'_>, reply: &mut Reply<'_>) -> Result<()> {
    let database = context.state.route.database().to_owned();
    let is_resp3 = reply.protocol() == Protocol::Resp3;
    let own = report(context.core, database.clone(), is_resp3).await.map_err(coded_error)?;

    let request = FunctionStats { database, is_resp3 };
    let others = read_all(context.core, &request).await;
    reply.raw(&others.into_iter().fold(own, Report::max).reply);
    Ok(())
}
