//! `REPLICAOF host port`, `REPLICAOF NO ONE` and `FAILOVER`, typed on a running node.
//!
//! The primary is asked first: what it answers decides whether this node would have to discard, and a
//! wish that cannot be granted changes nothing. A primary that cannot be reached is followed all the
//! same, as soon as it can be, like in Redis; if it turns out then that this node would have to discard,
//! it stays as it is and says so.

use std::net::ToSocketAddrs;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use strandline_engine::Index;
use tokio::sync::oneshot;

use super::follower::{self, FollowError};
use super::link_state::LinkState;
use super::replicas::ReplicaInfo;
use super::state::admission_flags;
use super::state_file::Target;
use super::timeline::Relation;
use super::upstream::{Error, Hello, Upstream};
use crate::runtime::server::Server;

/// What is typed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum RoleChange {
    /// Follow this node.
    Follow {
        /// Which.
        target: Target,
        /// Whether what it has not may be discarded.
        may_discard: bool,
    },
    /// Follow nobody.
    Lead,
    /// Have a backup take the lead, and follow it.
    TransferLeadership {
        /// Which; none: the one that lacks least.
        to: Option<Target>,
        /// How long it may take to catch up.
        timeout: Duration,
    },
}

/// How often to look whether a backup has caught up.
const POLL_INTERVAL: Duration = Duration::from_millis(2);
/// Why the lead was not handed over.
const ABORTED: &str = "FAILOVER ABORT was typed";
/// The longest password that is kept beside the log.
const PASSWORD_LEN_MAX: usize = 4096;

/// Takes the answer to who typed an order, and knows whether he still waits.
type Requester = oneshot::Sender<Result<String, String>>;

/// Does what is wished, and returns what to answer.
///
/// # Errors
///
/// The answer if it is not done: then nothing has changed.
pub async fn change_role(server: &Arc<Server>, change: RoleChange) -> Result<String, String> {
    let (requester, answer) = oneshot::channel();
    let server = server.clone();
    // In a task of its own: `CLIENT KILL` ends the session that waits at any point, and half an order would leave
    // the gate shut.
    tokio::task::spawn_local(async move {
        let _one = server.store.replication().role_changes.lock().await;
        if requester.is_closed() {
            return;
        }
        let done = match change {
            RoleChange::Lead => lead(&server).await,
            RoleChange::TransferLeadership { to, timeout } => {
                transfer_leadership(&server, to, timeout, &requester).await
            }
            RoleChange::Follow { target, may_discard } => {
                follow(&server, target, may_discard).await
            }
        };
        // Nobody may wait any more.
        let _ = requester.send(done);
    });
    answer.await.unwrap_or_else(|_| Err(FAILED.to_owned()))
}

async fn lead(server: &Arc<Server>) -> Result<String, String> {
    let replication = server.store.replication();
    if replication.follows().is_none() {
        // It is shut still if the lead was handed over and this node could not follow.
        replication.set(admission_flags::READ_ONLY, false);
        server.refresh_admission();
        return Ok("OK".into());
    }
    let on = server.clone();
    let led = blocking(move || {
        let store = &on.store;
        store.replication().lead(|| {
            let last = Index(store.db().log().last().0);
            store.group().wait_durable(last)?;
            Ok(last)
        })
    });
    led.await?.map_err(|error| format!("ERR {error}: this node stays a replica"))?;
    server.refresh_admission();
    tracing::info!("this node is a primary now");
    Ok("OK".into())
}

async fn follow(server: &Arc<Server>, target: Target, may_discard: bool) -> Result<String, String> {
    let replication = server.store.replication();
    let follows = replication.follows();
    let is_down = matches!(replication.link(), LinkState::Down { .. });
    if follows.as_ref() == Some(&target) && !(may_discard && is_down) {
        // If not, it is tried now: the next try may be minutes away.
        replication.go();
        return Ok("OK Already connected to specified master".into());
    }
    let typed = server.config().get("masterauth").to_owned();
    if typed.len() > PASSWORD_LEN_MAX {
        return Err(format!("ERR masterauth has more than {PASSWORD_LEN_MAX} bytes"));
    }
    // What was given for an earlier primary may be good for the next one too.
    let password = if typed.is_empty() { replication.password() } else { typed };
    let (on, asked, given) = (server.clone(), target.clone(), password.clone());
    let hello = blocking(move || {
        Upstream::connect(&asked, &given).and_then(|mut upstream| upstream.hello(&on.run_id))
    });
    let (hello, trouble) = match hello.await? {
        Ok(hello) => (Some(hello), None),
        Err(error @ (Error::Foreign(_) | Error::Refused(_))) => return Err(format!("ERR {error}")),
        // Without a password, say, it cannot be asked; but who follows this node is known here, too.
        Err(_) if replica_at(server, target.clone()).await?.is_some() => {
            return Err(format!("ERR {}", follower::follows_here(&target)));
        }
        Err(error) => (None, Some(error.to_string())),
    };
    let was_shut = replication.admission_flags() & admission_flags::READ_ONLY != 0;
    let kept =
        block_writes_and_follow(server, &target, hello.as_ref(), may_discard, &password).await;
    if kept.is_err() {
        replication.set(admission_flags::READ_ONLY, was_shut);
    }
    server.refresh_admission();
    kept?;
    tracing::info!(primary = %target, "this node is a replica now");
    Ok(match trouble {
        None => "OK".into(),
        Some(trouble) => {
            let void =
                if may_discard { "; DISCARD does not count: type it again then" } else { "" };
            format!("OK This node follows as soon as it can{void}. Now: {trouble}")
        }
    })
}

/// Refuses writes, waits for those under way, and then decides by a log that is at rest.
async fn block_writes_and_follow(
    server: &Arc<Server>,
    target: &Target,
    hello: Option<&Hello>,
    may_discard: bool,
    password: &str,
) -> Result<(), String> {
    block_writes(server).await?;
    let on = server.clone();
    let (target, hello, password) = (target.clone(), hello.cloned(), password.to_owned());
    blocking(move || {
        let timeline = |hello: &Hello| hello.history.at(hello.last).or(hello.history.newest());
        let discard_for =
            hello.as_ref().and_then(timeline).filter(|_| may_discard).map(|one| one.id);
        if let Some(hello) = hello {
            let plan = follower::plan(&on, &target, &hello, discard_for.is_some());
            plan.map_err(|refusal| match refusal {
                FollowError::Circle(text) => format!("ERR {text}"),
                FollowError::Diverged(text) => format!("DIVERGED {text}"),
            })?;
        }
        let kept = on.store.replication().follow(target, &password, discard_for);
        kept.map_err(|error| format!("ERR {error}: nothing has changed"))
    })
    .await?
}

/// Shuts the gate and waits until no write is on its way, of a client or of the server itself.
async fn block_writes(server: &Arc<Server>) -> Result<(), String> {
    let replication = server.store.replication();
    if replication.admission_flags() & admission_flags::READ_ONLY != 0 {
        return Ok(());
    }
    replication.set(admission_flags::READ_ONLY, true);
    let all = u32::try_from(server.permits()).unwrap_or(u32::MAX);
    let quiet = server.in_flight.acquire_many(all);
    let quiet = tokio::time::timeout(server.write_timeout(), quiet).await;
    // Given back at once: who gets them now finds the gate shut.
    drop(quiet.map_err(|_| {
        "ERR writes are under way and the disk does not take them: nothing has changed; try again"
    })?);
    // Who keeps house has appended, or finds the gate shut.
    let on = server.clone();
    blocking(move || drop(on.store.replication().appending())).await
}

/// A planned change of sides: writes are refused until the backup has everything, it is told to lead, and
/// this node follows it. Other backups go on following this one.
async fn transfer_leadership(
    server: &Arc<Server>,
    to: Option<Target>,
    timeout: Duration,
    requester: &Requester,
) -> Result<String, String> {
    let replication = server.store.replication();
    if replication.follows().is_some() {
        return Err("ERR FAILOVER is not valid when server is a replica.".into());
    }
    let (node, target) = choose(server, to).await?;
    let (on, password) = (server.clone(), handing_password(server));
    let next = target.clone();
    replication.catching_up.store(true, Ordering::Release);
    let caught_up = catch_up(server, node, &target, timeout, requester).await;
    // From now on `FAILOVER ABORT` comes too late.
    let is_wanted = replication.catching_up.swap(false, Ordering::AcqRel);
    let kept = match caught_up {
        Ok(()) if !is_wanted => Err(ABORTED.to_owned()),
        // First of all it is written down here: whatever fails then, or ends this node, two never lead.
        Ok(()) => {
            let kept = blocking(move || on.store.replication().keep(next, &password, None)).await?;
            kept.map_err(|error| error.to_string())
        }
        Err(text) => Err(text),
    };
    if let Err(text) = kept {
        replication.set(admission_flags::READ_ONLY, false);
        server.refresh_admission();
        return Err(format!("ERR {text}: nothing has changed, this node leads"));
    }
    if let Err(text) = promote(server, target.clone()).await {
        let on = server.clone();
        let stayed = blocking(move || on.store.replication().stay()).await?;
        server.refresh_admission();
        return Err(match stayed {
            Ok(()) => format!("ERR {text}: nothing has changed, this node leads"),
            Err(error) => {
                format!(
                    "ERR {text}, and {error}: nobody leads until REPLICAOF NO ONE is typed here"
                )
            }
        });
    }
    replication.go();
    server.refresh_admission();
    tracing::info!(primary = %target, "the lead was handed over");
    Ok("OK".into())
}

/// What a backup takes for a password: as a rule all nodes have the same.
fn handing_password(server: &Server) -> String {
    let config = server.config();
    let given = [config.get("masterauth"), config.get("requirepass")];
    given.into_iter().find(|password| !password.is_empty()).unwrap_or("").to_owned()
}

/// The backup that is meant, and where its clients reach it.
async fn choose(server: &Arc<Server>, to: Option<Target>) -> Result<(u128, Target), String> {
    let target = |replica: &ReplicaInfo| Target { host: replica.host.clone(), port: replica.port };
    let Some(to) = to else {
        let nearest = server.store.replicas().nearest();
        return nearest
            .map(|replica| (replica.node, target(&replica)))
            .ok_or_else(|| "ERR FAILOVER requires connected replicas.".to_owned());
    };
    replica_at(server, to)
        .await?
        .map(|replica| (replica.node, target(&replica)))
        .ok_or_else(|| "ERR FAILOVER target HOST and PORT is not a replica.".to_owned())
}

/// The connected backup whose clients reach it there.
async fn replica_at(server: &Arc<Server>, target: Target) -> Result<Option<ReplicaInfo>, String> {
    let mut replicas = server.store.replicas().all();
    replicas.retain(ReplicaInfo::is_online);
    blocking(move || {
        let named = (target.host.as_str(), target.port).to_socket_addrs();
        let named: Vec<String> =
            named.into_iter().flatten().map(|at| at.ip().to_canonical().to_string()).collect();
        replicas
            .into_iter()
            .find(|replica| replica.port == target.port && named.contains(&replica.host))
    })
    .await
}

/// Refuses writes, and waits until the backup has everything on its disk.
async fn catch_up(
    server: &Arc<Server>,
    node: u128,
    target: &Target,
    timeout: Duration,
    requester: &Requester,
) -> Result<(), String> {
    let began = Instant::now();
    block_writes(server).await.map_err(|text| text.trim_start_matches("ERR ").to_owned())?;
    let store = &server.store;
    store.group().drive();
    loop {
        let last = Index(store.db().log().last().0);
        let replicas = store.replicas().all();
        let replica = replicas.iter().find(|replica| replica.node == node && replica.is_online());
        let replica = replica.ok_or_else(|| format!("the replica at {target} has gone"))?;
        if replica.durable >= last {
            return Ok(());
        }
        if requester.is_closed() {
            return Err("who asked for it has gone".into());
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

/// Tells a backup to lead. An error says that it does not.
async fn promote(server: &Arc<Server>, target: Target) -> Result<(), String> {
    let (server, password) = (server.clone(), handing_password(server));
    blocking(move || {
        let mut replica =
            Upstream::connect(&target, &password).map_err(|error| error.to_string())?;
        // Another node than the one that was waited for may be reached there.
        let found = replica.hello(&server.run_id).map_err(|error| error.to_string())?;
        let last = Index(server.store.db().log().last().0);
        let history = server.store.replication().history();
        let follows = found.path.get(1) == Some(&server.run_id);
        if !follows || history.relation(last, &found.history, found.last) != Relation::Prefix {
            return Err(format!(
                "the node at {target} does not follow this one, or lacks what it has"
            ));
        }
        match replica.ask(&["REPLICAOF", "NO", "ONE"]) {
            Err(Error::Refused(text)) => Err(format!("the replica at {target} refuses: {text}")),
            // It leads, or nobody knows: then it must be taken for one that does.
            Ok(_) | Err(_) => Ok(()),
        }
    })
    .await?
}

/// The answer to an order whose thread or task has panicked.
const FAILED: &str = "ERR it failed: see the log";

/// Runs what waits for the disk or the network elsewhere than on a thread of sessions.
async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> T + Send + 'static,
) -> Result<T, String> {
    tokio::task::spawn_blocking(work).await.map_err(|_| FAILED.to_owned())
}
