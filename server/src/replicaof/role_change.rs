//! Executes `REPLICAOF host port`, `REPLICAOF NO ONE` and `FAILOVER` on a standalone server.
//!
//! `REPLICAOF` contacts the primary first, and changes nothing if following it would discard data.
//! As in Redis, an unreachable primary is accepted and followed once it is up. If the logs then
//! turn out to have diverged, the node keeps its data and reports the problem.

use std::net::ToSocketAddrs;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use strandline_engine::Index;
use strandline_node::platform::clock::Instant;
use strandline_node::platform::{task, thread};
use tokio::sync::oneshot;

use super::follower::{self, FollowError};
use super::frame;
use super::upstream::{Error, Hello, Upstream};
use crate::config::{Config, Target};
use crate::core::Core;
use crate::core::stores::admission_flags;
use crate::replicaof::store::StandaloneStore;
use crate::replicaof::store::link_state::LinkState;
use crate::replicaof::store::replicas::ReplicaInfo;

/// A requested change of role.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum RoleChange {
    /// Become a replica.
    Follow {
        /// The primary.
        target: Target,
        /// Whether entries that the primary lacks may be discarded.
        may_discard: bool,
    },
    /// Become a primary.
    Lead,
    /// Promote a replica and follow it.
    TransferLeadership {
        /// The replica, or `None` for the one with the least lag.
        to: Option<Target>,
        /// How long the replica may take to catch up.
        timeout: Duration,
    },
}

/// How often a failover checks whether the replica has caught up.
const POLL_INTERVAL: Duration = Duration::from_millis(2);
/// The reason given for an aborted failover.
const ABORTED: &str = "cancelled by FAILOVER ABORT";
/// The longest password that the state file can hold.
const PASSWORD_LEN_MAX: usize = 4096;

/// Receives the reply, and reveals whether the client is still waiting.
type Requester = oneshot::Sender<Result<String, String>>;

/// Changes the role and returns the status reply.
///
/// # Errors
///
/// The error reply. The role is then unchanged, unless the reply says otherwise.
pub(crate) async fn change_role(
    core: &Arc<Core>,
    store: Arc<StandaloneStore>,
    change: RoleChange,
) -> Result<String, String> {
    let (requester, answer) = oneshot::channel();
    let core = core.clone();
    // `CLIENT KILL` can cancel the connection's task at any await point, and half a role change
    // would leave writes blocked. So the change runs in its own task.
    tokio::task::spawn_local(async move {
        let _one = store.replication().role_changes.lock().await;
        if requester.is_closed() {
            return;
        }
        let before = store.replication().follows();
        let password = store.replication().password();
        let done = match change {
            RoleChange::Lead => lead(&core, &store).await,
            RoleChange::TransferLeadership { to, timeout } => {
                transfer_leadership(&core, &store, to, timeout, &requester).await
            }
            RoleChange::Follow { target, may_discard } => {
                follow(&core, &store, target, may_discard).await
            }
        };
        if let Some(old) = before.filter(|old| store.replication().follows().as_ref() != Some(old))
        {
            leave(core.config().clone(), old, password, store.replication().node());
        }

        // The client may have disconnected.
        let _ = requester.send(done);
    });
    answer.await.unwrap_or_else(|_| Err(FAILED.to_owned()))
}

/// Tells a former primary not to report this node as dead. That primary has often failed, so
/// nothing waits for it.
fn leave(config: Config, primary: Target, password: String, node: u128) {
    let tell = move || {
        let request = ["FOLLOW", "LEAVE", &frame::VERSION.to_string(), &format!("{node:032x}")];
        let connected = Upstream::connect(&config, &primary, &password);
        if let Err(error) = connected.and_then(|mut upstream| upstream.ask(&request)) {
            tracing::debug!(%error, "cannot tell the former primary that this node has left");
        }
    };
    let _ = thread::spawn("leave", tell);
}

async fn lead(core: &Core, store: &Arc<StandaloneStore>) -> Result<String, String> {
    let replication = store.replication();
    if replication.follows().is_none() {
        // Writes are still blocked if a failover was interrupted.
        replication.set(admission_flags::READ_ONLY, false);
        store.refresh_admission(core);
        return Ok("OK".into());
    }

    let led = blocking_on(store, |on| {
        on.replication().lead(|| {
            let last = Index(on.engine().log().last().0);
            on.group().wait_durable(last)?;
            on.redis().drop_waiting_broadcasts();
            on.end_subscriptions();
            Ok(last)
        })
    });
    led.await?.map_err(|error| format!("ERR {error}: this node stays a replica"))?;
    store.refresh_admission(core);
    tracing::info!("this node is a primary now");
    Ok("OK".into())
}

async fn follow(
    core: &Core,
    store: &Arc<StandaloneStore>,
    target: Target,
    may_discard: bool,
) -> Result<String, String> {
    let replication = store.replication();
    let follows = replication.follows();
    let is_down = matches!(replication.link(), LinkState::Down { .. });
    if follows.as_ref() == Some(&target) && !(may_discard && is_down) {
        // If the connection is down, retry now. The next scheduled attempt may be minutes away.
        replication.go();
        return Ok("OK Already connected to specified master".into());
    }

    let typed = core.config().masterauth.clone();
    if typed.len() > PASSWORD_LEN_MAX {
        return Err(format!("ERR masterauth has more than {PASSWORD_LEN_MAX} bytes"));
    }
    // The password of an earlier primary may also work for the new one.
    let password = if typed.is_empty() { replication.password() } else { typed };

    let config = core.config().clone();
    let run_id = core.run_id.clone();
    let asked = target.clone();
    let given = password.clone();
    let hello = blocking(move || Upstream::connect(&config, &asked, &given)?.hello(&run_id));
    let (hello, trouble) = match hello.await? {
        Ok(hello) => (Some(hello), None),
        Err(error @ (Error::Foreign(_) | Error::Refused(_))) => return Err(format!("ERR {error}")),
        // The target cannot be asked, perhaps for lack of a password, but it is a known replica of
        // this node.
        Err(_) if replica_at(store, target.clone()).await?.is_some() => {
            return Err(format!("ERR {}", follower::follows_here(&target)));
        }
        Err(error) => (None, Some(error.to_string())),
    };

    let was_blocked = replication.admission_flags() & admission_flags::READ_ONLY != 0;
    let kept =
        block_writes_and_follow(core, store, &target, hello.as_ref(), may_discard, &password).await;
    if kept.is_err() {
        replication.set(admission_flags::READ_ONLY, was_blocked);
    }
    store.refresh_admission(core);
    kept?;

    tracing::info!(primary = %target, "this node is a replica now");
    Ok(match trouble {
        None => "OK".into(),
        Some(trouble) => {
            let void = if may_discard {
                "; DISCARD does not apply until then, so repeat the command"
            } else {
                ""
            };
            format!("OK This node follows as soon as it can{void}. Now: {trouble}")
        }
    })
}

/// Blocks writes, compares the logs once they are stable, and records the new primary.
async fn block_writes_and_follow(
    core: &Core,
    store: &Arc<StandaloneStore>,
    target: &Target,
    hello: Option<&Hello>,
    may_discard: bool,
    password: &str,
) -> Result<(), String> {
    block_writes(core, store).await?;

    let run_id = core.run_id.clone();
    let target = target.clone();
    let hello = hello.cloned();
    let password = password.to_owned();

    blocking_on(store, move |on| {
        let timeline = |hello: &Hello| hello.history.at(hello.last).or(hello.history.newest());
        let discard_for =
            hello.as_ref().and_then(timeline).filter(|_| may_discard).map(|one| one.id);
        if let Some(hello) = hello {
            let plan = follower::plan(on, &run_id, &target, &hello, discard_for.is_some());
            plan.map_err(|refusal| match refusal {
                FollowError::Circle(text) => format!("ERR {text}"),
                FollowError::Diverged(text) => format!("DIVERGED {text}"),
            })?;
        }
        let kept = on.replication().follow(target, &password, discard_for);
        kept.map_err(|error| format!("ERR {error}: nothing has changed"))
    })
    .await?
}

/// Refuses new writes, and waits until no client or housekeeping write is in flight.
async fn block_writes(core: &Core, store: &Arc<StandaloneStore>) -> Result<(), String> {
    let replication = store.replication();
    if replication.admission_flags() & admission_flags::READ_ONLY != 0 {
        return Ok(());
    }
    replication.set(admission_flags::READ_ONLY, true);
    let quiet = core.in_flight.acquire_many(core.permits);
    let quiet = tokio::time::timeout(core.write_timeout(), quiet).await;
    // The permits are released at once. A write that gets them next sees the flag.
    drop(quiet.map_err(
        |_| "ERR writes are still waiting for the disk: nothing has changed; try again",
    )?);
    // Taking the append lock waits for a running housekeeping append. Later ones see the flag.
    blocking_on(store, |on| drop(on.replication().appending())).await
}

/// Performs a planned failover. Writes are refused until the replica has caught up. The replica is
/// then promoted, and this node follows it. Other replicas keep following this node.
async fn transfer_leadership(
    core: &Core,
    store: &Arc<StandaloneStore>,
    to: Option<Target>,
    timeout: Duration,
    requester: &Requester,
) -> Result<String, String> {
    let replication = store.replication();
    if replication.follows().is_some() {
        return Err("ERR FAILOVER is not valid when server is a replica.".into());
    }
    let (node, target) = choose(store, to).await?;

    let password = replica_password(&core.config());
    let next = target.clone();
    replication.catching_up.store(true, Ordering::Release);
    let caught_up = catch_up(core, store, node, &target, timeout, requester).await;
    // From here on, `FAILOVER ABORT` is too late.
    let is_wanted = replication.catching_up.swap(false, Ordering::AcqRel);
    let kept = match caught_up {
        Ok(()) if !is_wanted => Err(ABORTED.to_owned()),
        // This node records its demotion first, so that no failure or crash can leave two
        // primaries. If the promotion is interrupted, the follower thread completes it.
        Ok(()) => {
            let kept = blocking_on(store, move |on| on.replication().hand_over(next, &password));
            kept.await?.map_err(|error| error.to_string())
        }
        Err(text) => Err(text),
    };

    let unchanged =
        |text| format!("ERR {text}: nothing has changed, and this node is still the primary");
    if let Err(text) = kept {
        replication.set(admission_flags::READ_ONLY, false);
        store.refresh_admission(core);
        return Err(unchanged(text));
    }

    if let Err(text) = promote(core, store, target.clone()).await {
        let stayed = blocking_on(store, |on| on.replication().stay()).await?;
        store.refresh_admission(core);
        return Err(match stayed {
            Ok(()) => unchanged(text),
            Err(error) => format!(
                "ERR {text}, and {error}: there is no primary until you run REPLICAOF NO ONE here"
            ),
        });
    }

    replication.go();
    store.refresh_admission(core);
    tracing::info!(primary = %target, "the failover is complete");
    Ok("OK".into())
}

/// The password to present to a replica. All nodes normally share one.
fn replica_password(config: &Config) -> String {
    let given = Some(&config.masterauth).filter(|password| !password.is_empty());
    given.or(config.requirepass.as_ref()).cloned().unwrap_or_default()
}

/// Returns the node id and client address of the replica to promote.
async fn choose(store: &StandaloneStore, to: Option<Target>) -> Result<(u128, Target), String> {
    let replica = match to {
        None => store.replicas().nearest().ok_or("ERR FAILOVER requires connected replicas.")?,
        Some(to) => {
            let found = replica_at(store, to).await?;
            found.ok_or("ERR FAILOVER target HOST and PORT is not a replica.")?
        }
    };
    Ok((replica.node, replica.address()))
}

/// Finds the connected replica whose client address is `target`.
async fn replica_at(
    store: &StandaloneStore,
    target: Target,
) -> Result<Option<ReplicaInfo>, String> {
    let replicas = store.replicas().online();
    blocking(move || {
        let named = (target.host.as_str(), target.port).to_socket_addrs();
        let mut named: Vec<String> =
            named.into_iter().flatten().map(|at| at.ip().to_canonical().to_string()).collect();
        named.push(target.host.clone());
        replicas
            .into_iter()
            .find(|replica| replica.port == target.port && named.contains(&replica.host))
    })
    .await
}

/// Blocks writes, and waits until the replica has the whole log on disk.
async fn catch_up(
    core: &Core,
    store: &Arc<StandaloneStore>,
    node: u128,
    target: &Target,
    timeout: Duration,
    requester: &Requester,
) -> Result<(), String> {
    let began = Instant::now();
    block_writes(core, store).await.map_err(|text| text.trim_start_matches("ERR ").to_owned())?;
    store.group().drive();

    loop {
        let last = Index(store.engine().log().last().0);
        let replica = store.replicas().online().into_iter().find(|replica| replica.node == node);
        let replica = replica.ok_or_else(|| format!("the replica at {target} has disconnected"))?;
        if replica.durable >= last {
            return Ok(());
        }

        if requester.is_closed() {
            return Err("the client has disconnected".into());
        }
        if !store.replication().catching_up.load(Ordering::Acquire) {
            return Err(ABORTED.into());
        }
        if began.elapsed() >= timeout {
            return Err(format!("the replica at {target} lacks entries after {}", replica.durable));
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Promotes a replica. An error means that it has certainly not been promoted.
async fn promote(core: &Core, store: &Arc<StandaloneStore>, target: Target) -> Result<(), String> {
    let config = core.config().clone();
    let run_id = core.run_id.clone();
    let password = replica_password(&config);
    blocking_on(store, move |store| {
        let mut replica =
            Upstream::connect(&config, &target, &password).map_err(|error| error.to_string())?;
        // The address may lead to a different node than the one that caught up.
        let found = replica.hello(&run_id).map_err(|error| error.to_string())?;
        if !follower::can_take_over(store, &run_id, &found) {
            return Err(format!(
                "the node at {target} does not follow this one, or lacks some of its entries"
            ));
        }
        match replica.ask(&["REPLICAOF", "NO", "ONE"]) {
            Err(Error::Refused(text)) => Err(format!("the replica at {target} refuses: {text}")),
            // If the reply was lost, the replica must be assumed to be the primary now.
            Ok(_) | Err(_) => Ok(()),
        }
    })
    .await?
}

/// Like [`blocking`], for work that needs the store.
async fn blocking_on<T: Send + 'static>(
    store: &Arc<StandaloneStore>,
    work: impl FnOnce(&StandaloneStore) -> T + Send + 'static,
) -> Result<T, String> {
    let store = store.clone();
    blocking(move || work(&store)).await
}

/// The reply when a role change has panicked.
const FAILED: &str = "ERR the role change failed; see the server's log";

/// Runs blocking disk or network work off the event loop.
async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> T + Send + 'static,
) -> Result<T, String> {
    task::spawn_blocking(work).await.map_err(|_| FAILED.to_owned())
}
