//! The subcommands of `CLIENT` that reach the clients of other nodes.
//!
//! An id does not say which node its client is connected to, so these ask all nodes. Ids are unique
//! in the cluster, and a command for one id is complete as soon as a node has found it.

use std::future::poll_fn;
use std::sync::{Arc, Weak};
use std::time::Duration;

use strandline_node::{Node, NodeId};
use strandline_redis::clients::{Inbox, Invalidation, OwnedArgs};
use strandline_redis::resp::{Args, Reply, parse_unsigned};

use super::{all_peers, change_all, complete, run_on};
use crate::clients::commands::client;
use crate::clients::state::Task;
use crate::clients::state::tracking::{self, RemoteTarget};
use crate::clients::{Context, Result, coded_error};
use crate::core::Core;
use crate::core::routing::peers::{ask, running_peers};
use crate::peers::{requests, serve, serve_async};

/// The pause before invalidations that were not confirmed are sent again.
const RETRY_PAUSE: Duration = Duration::from_millis(100);

/// The keys of one invalidation, or `None` for all keys.
type Keys = Option<Vec<Vec<u8>>>;

requests! {
    /// Executes this `CLIENT KILL` of the client `caller`, and asks for the number of clients.
    struct KillClients { words: Vec<Vec<u8>>, caller: u64 } -> usize;
    /// Executes this `CLIENT UNBLOCK`, and asks whether it has ended a wait if the node has the
    /// client.
    struct Unblock { words: Vec<Vec<u8>> } -> Option<bool>;
    /// Replaces the pause.
    struct Pause { timeout_ms: u64, includes_reads: bool } -> ();
    /// Passes invalidations to a client. Asks whether it has this user and is open, if the node has
    /// it.
    struct Invalidate { id: u64, user: String, messages: Vec<Keys> } -> Option<bool>;
}

fn words_of(args: Args<'_>) -> Vec<Vec<u8>> {
    args.from(0).map(<[u8]>::to_vec).collect()
}

fn command_of(words: &[Vec<u8>]) -> Result<OwnedArgs, &'static str> {
    let args = (words.len() >= 3).then(|| OwnedArgs::new(words.iter().map(Vec::as_slice)));
    args.ok_or("the command is too short")
}

pub(super) fn attach(core: &Arc<Core>, node: &Node) {
    serve_async(node, core, |core, _, KillClients { words, caller }| async move {
        let killed = client::kill_others(&core, caller, command_of(&words)?.args());
        Ok(killed.map_err(|failure| failure.to_string())?.count)
    });
    serve_async(node, core, |core, _, Unblock { words }| async move {
        let unblocking = client::unblock(&core, command_of(&words)?.args());
        let Some(unblocking) = unblocking.map_err(|failure| failure.to_string())? else {
            return Ok(None);
        };
        unblocking.await.map(Some)
    });
    serve(node, core, |core, _, Pause { timeout_ms, includes_reads }| {
        core.pause.set(timeout_ms, includes_reads);
    });
    serve(node, core, |core, _, Invalidate { id, user, messages }| {
        invalidate(core, id, &user, messages)
    });
}

/// `CLIENT KILL` on all nodes.
pub(crate) async fn kill(context: &Context<'_>, args: Args<'_>, reply: &mut Reply<'_>) -> Result {
    let core = context.core;
    let caller = context.client.id;
    client::check_user(core, args)?;
    let mut killed = client::kill_others(core, caller, args)?;

    let names_id = (2..args.len()).step_by(2).any(|at| args.is(at, "id"));
    if !names_id || killed.count == 0 {
        let request = KillClients { words: words_of(args), caller };
        let answers = run_on(core, all_peers(core), &request).await;
        killed.count += answers.received.iter().map(|(_, count)| count).sum::<usize>();
        if !names_id || killed.count == 0 {
            complete(answers)?;
        }
    }

    killed.write(args, reply)
}

/// `CLIENT UNBLOCK` on the node of the client. Returns whether it has ended a wait.
pub(crate) async fn unblock(core: &Core, args: Args<'_>) -> Result<bool> {
    if let Some(unblocking) = client::unblock(core, args)? {
        return unblocking.await.map_err(coded_error);
    }

    let request = Unblock { words: words_of(args) };
    let answers = run_on(core, all_peers(core), &request).await;
    match answers.received.iter().find_map(|(_, found)| *found) {
        Some(is_ended) => Ok(is_ended),
        None => complete(answers).map(|_| false),
    }
}

/// Replaces the pause of all other nodes.
pub(crate) async fn pause(core: &Core, timeout_ms: u64, includes_reads: bool) -> Result<()> {
    change_all(core, &Pause { timeout_ms, includes_reads }).await.map(drop)
}

/// Looks for the client of `REDIRECT` in a `CLIENT TRACKING` on the other nodes, unless it is here.
pub(crate) async fn find_target(
    context: &Context<'_>,
    args: Args<'_>,
) -> Result<Option<RemoteTarget>> {
    let core = context.core;
    let id = tracking::redirect_argument(args).and_then(parse_unsigned);
    let Some(id) = id.filter(|id| core.clients.get(*id).is_none()) else { return Ok(None) };

    let user = context.client.identity().user_name().to_owned();
    let request = Invalidate { id, user: user.clone(), messages: Vec::new() };
    let answers = run_on(core, running_peers(core), &request).await;
    let found = answers.received.iter().find_map(|(peer, found)| Some((*peer, (*found)?)));

    match found {
        None => Ok(None),
        Some((_, false)) => Err(tracking::other_user()),
        Some((peer, true)) => {
            let inbox = Arc::<Inbox>::default();
            let target = Target { peer, id, user: user.clone() };
            let task = Task::spawn(relay(Arc::downgrade(core), inbox.clone(), target));
            Ok(Some(RemoteTarget { id, user, inbox, _task: task }))
        }
    }
}

/// The client of `REDIRECT`.
struct Target {
    peer: NodeId,
    id: u64,
    user: String,
}

/// Sends the invalidations in `inbox` to a client of another node, and closes it if that is gone.
async fn relay(weak: Weak<Core>, inbox: Arc<Inbox>, Target { peer, id, user }: Target) {
    loop {
        poll_fn(|context| inbox.poll_ready(context)).await;
        let Some(core) = weak.upgrade() else { return };

        let messages = inbox.take_redirected().into_iter().map(|message| match message {
            Invalidation::Keys(keys) => Some(keys.iter().map(|key| key.to_vec()).collect()),
            Invalidation::All => None,
        });
        let request = Invalidate { id, user: user.clone(), messages: messages.collect() };
        match ask(&core, peer, &request).await {
            Some(Some(true)) => continue,
            Some(_) => inbox.close(),
            // The client may be alive and have missed them, so it must empty its cache.
            None => {
                if !running_peers(&core).contains(&peer) {
                    inbox.close();
                }
                inbox.take_redirected();
                inbox.redirect(vec![Invalidation::All]);
            }
        }

        drop(core);
        tokio::time::sleep(RETRY_PAUSE).await;
    }
}

fn invalidate(core: &Core, id: u64, user: &str, messages: Vec<Keys>) -> Option<bool> {
    let target = core.clients.get(id)?;
    let has_user = target.identity().user.as_ref().is_some_and(|own| own.name() == user);

    let messages = messages.into_iter().map(|keys| match keys {
        Some(keys) => Invalidation::Keys(keys.into_iter().map(Arc::from).collect()),
        None => Invalidation::All,
    });
    Some(has_user && target.inbox.redirect(messages.collect()))
}
