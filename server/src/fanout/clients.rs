//! The subcommands of `CLIENT` that reach the clients of other nodes.
//!
//! An id does not say which node its client is connected to, so these ask all nodes. Ids are unique
//! in the cluster, and a command for one id is complete as soon as a node has found it.

use std::future::poll_fn;
use std::sync::{Arc, Weak};
use std::time::Duration;

use serde::{Deserialize, Serialize};
use strandline_node::NodeId;
use strandline_redis::clients::{Inbox, Invalidation, OwnedArgs};
use strandline_redis::resp::{Args, Reply, parse_unsigned};

use super::{Answer, Answers, all_peers, ask, change_all, encode};
use crate::clients::commands::client;
use crate::clients::state::Task;
use crate::clients::state::tracking::{self, RemoteTarget};
use crate::clients::{Context, Result};
use crate::core::Core;
use crate::core::routing::peers::{ANSWER_MAX, running_peers};

/// The pause before invalidations that were not confirmed are sent again.
const RETRY_PAUSE: Duration = Duration::from_millis(100);

/// The keys of one invalidation, or `None` for all keys.
type Keys = Option<Vec<Vec<u8>>>;

#[derive(Debug, Serialize, Deserialize)]
pub(super) enum Request {
    /// Executes this `CLIENT KILL` of the client `caller`, and asks for the number of clients.
    Kill { words: Vec<Vec<u8>>, caller: u64 },
    /// Executes this `CLIENT UNBLOCK`, and asks whether the client was blocked if the node has it.
    Unblock(Vec<Vec<u8>>),
    /// Replaces the pause.
    Pause { timeout_ms: u64, includes_reads: bool },
    /// Passes invalidations to a client. Asks whether it has this user and is open, if the node has
    /// it.
    Invalidate { id: u64, user: String, messages: Vec<Keys> },
}

impl Request {
    fn wrap(self) -> super::Request {
        super::Request::Clients(self)
    }
}

fn words_of(args: Args<'_>) -> Vec<Vec<u8>> {
    args.from(0).map(<[u8]>::to_vec).collect()
}

pub(super) fn answer(core: &Core, request: Request) -> Answer {
    let command = |words: &[Vec<u8>]| {
        let has_arguments = words.len() >= 3;
        let args = has_arguments.then(|| OwnedArgs::new(words.iter().map(Vec::as_slice)));
        args.ok_or("the command is too short")
    };

    Ok(match request {
        Request::Kill { words, caller } => {
            let killed = client::kill_others(core, caller, command(&words)?.args());
            encode(&killed.map_err(|failure| failure.to_string())?.count)
        }
        Request::Unblock(words) => {
            let unblocked = client::unblock(core, command(&words)?.args());
            encode(&unblocked.map_err(|failure| failure.to_string())?)
        }
        Request::Pause { timeout_ms, includes_reads } => {
            core.pause.set(timeout_ms, includes_reads);
            Vec::new()
        }
        Request::Invalidate { id, user, messages } => {
            encode(&invalidate(core, id, &user, messages))
        }
    })
}

/// `CLIENT KILL` on all nodes.
pub(crate) async fn kill(context: &Context<'_>, args: Args<'_>, reply: &mut Reply<'_>) -> Result {
    let core = context.core;
    let caller = context.client.id;
    client::check_user(core, args)?;
    let mut killed = client::kill_others(core, caller, args)?;

    let names_id = (2..args.len()).step_by(2).any(|at| args.is(at, "id"));
    if !names_id || killed.count == 0 {
        let request = Request::Kill { words: words_of(args), caller }.wrap();
        let answers = Answers::<usize>::of(core, all_peers(core), &request).await;
        killed.count += answers.received.iter().map(|(_, count)| count).sum::<usize>();
        if !names_id || killed.count == 0 {
            answers.complete()?;
        }
    }

    killed.write(args, reply)
}

/// `CLIENT UNBLOCK` on the node of the client. Returns whether that was blocked.
pub(crate) async fn unblock(core: &Core, args: Args<'_>) -> Result<bool> {
    if let Some(was_blocked) = client::unblock(core, args)? {
        return Ok(was_blocked);
    }

    let request = Request::Unblock(words_of(args)).wrap();
    let answers = Answers::<Option<bool>>::of(core, all_peers(core), &request).await;
    match answers.received.iter().find_map(|(_, found)| *found) {
        Some(was_blocked) => Ok(was_blocked),
        None => answers.complete().map(|_| false),
    }
}

/// Replaces the pause of all other nodes.
pub(crate) async fn pause(core: &Core, timeout_ms: u64, includes_reads: bool) -> Result<()> {
    change_all::<()>(core, &Request::Pause { timeout_ms, includes_reads }.wrap()).await.map(drop)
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
    let request = Request::Invalidate { id, user: user.clone(), messages: Vec::new() }.wrap();
    let answers = Answers::<Option<bool>>::of(core, running_peers(core), &request).await;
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
        let request = Request::Invalidate { id, user: user.clone(), messages: messages.collect() };
        match ask::<Option<bool>>(&core, peer, &request.wrap(), ANSWER_MAX).await {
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
