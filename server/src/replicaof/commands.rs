//! The replication commands of a standalone server. See [`crate::replicaof`].

use std::fmt::Write;
use std::sync::atomic::Ordering;
use std::time::Duration;

use strandline_engine::Index;
use strandline_redis::error::CommandError;
use strandline_redis::resp::{Args, Reply};

use super::Replicaof;
use crate::clients::{Context, Next, Result, error};
use crate::config::{Config, Target, is_in_host};
use crate::replicaof::frame;
use crate::replicaof::role_change::RoleChange;
use crate::replicaof::store::StandaloneStore;
use crate::replicaof::store::link_state::LinkState;
use crate::replicaof::store::replicas::{Lag, LogEnd, ReplicaInfo};
use crate::replicaof::stream::{ReplicaStream, Request};

fn text(args: Args<'_>, at: usize) -> String {
    String::from_utf8_lossy(args.get(at).unwrap_or_default()).into_owned()
}

/// Parses the host at `at` and the port after it.
fn target(args: Args<'_>, at: usize) -> Result<Target> {
    let words = format!("{} {}", text(args, at), text(args, at + 1));
    Target::parse(&words).ok_or_else(|| error("Invalid master port"))
}

/// Parses `REPLICAOF NO ONE` or `REPLICAOF host port [DISCARD]`.
pub(crate) fn parse_role_change(args: Args<'_>) -> Result<RoleChange> {
    if args.is(1, "no") && args.is(2, "one") && args.len() == 3 {
        return Ok(RoleChange::Lead);
    }
    if args.len() > 4 || args.len() == 4 && !args.is(3, "discard") {
        return Err(CommandError::Syntax.into());
    }
    Ok(RoleChange::Follow { target: target(args, 1)?, may_discard: args.len() == 4 })
}

/// `FOLLOW HELLO | FROM | COPY | LEAVE`, which a replica sends to its primary. See
/// `docs/format/replication-stream.md`.
pub(crate) fn follow(
    feature: &Replicaof,
    context: &mut Context<'_>,
    args: Args<'_>,
    reply: &mut Reply<'_>,
) -> Result {
    let core = context.core;
    let Some(store) = feature.store() else {
        return Err(error(
            "a cluster node cannot have REPLICAOF replicas; add a node to the cluster \
             instead",
        ));
    };
    let version = text(args, 2);
    if version != frame::VERSION.to_string() {
        let known = frame::VERSION;
        return Err(error(format!(
            "version {version} of FOLLOW is not supported; this server uses {known}"
        )));
    }

    if args.is(1, "hello") && args.len() == 4 {
        let db = store.db();
        let path = store.replication().path(&core.run_id);
        let first = db.log().first();
        let last = db.durable();
        // Include the timeline of a primary that has written nothing yet, because `DISCARD` refers
        // to it.
        let known = last.max(Index(1));
        let history = store.replication().history().until(known).to_text();
        reply.bulk(
            format!("path:{path}\r\nfirst:{first}\r\nlast:{last}\r\nhistory:{history}\r\n")
                .as_bytes(),
        );
        return Ok(Next::Continue);
    }

    let stream = |request| Next::Stream(Box::new(ReplicaStream { store: store.clone(), request }));
    let node = u128::from_str_radix(&text(args, 3), 16).ok();
    if args.is(1, "from") && matches!(args.len(), 7 | 8) {
        // The host becomes part of INFO, so it must not contain separators.
        let host = (args.len() == 8).then(|| text(args, 7));
        let host = host.filter(|host| host.len() <= 253 && host.chars().all(is_in_host));
        let port = text(args, 4).parse().ok();
        let from = text(args, 5).parse().ok().map(Index);
        let timeline = u128::from_str_radix(&text(args, 6), 16).ok();
        if let (Some(node), Some(port), Some(from), Some(timeline)) = (node, port, from, timeline) {
            return Ok(stream(Request::Entries { node, host, port, from, timeline }));
        }
    }

    if args.is(1, "copy")
        && args.len() == 4
        && let Some(node) = node
    {
        return Ok(stream(Request::FullSync { node }));
    }

    if args.is(1, "leave")
        && args.len() == 4
        && let Some(node) = node
    {
        store.replicas().leave(node);
        reply.ok();
        return Ok(Next::Continue);
    }

    Err(error("FOLLOW is an internal command; run REPLICAOF host port on the replica"))
}

/// The default timeout of `FAILOVER`.
const CATCH_UP_MAX: Duration = Duration::from_secs(10);

/// Parses `FAILOVER [TO host port] [TIMEOUT ms]`.
pub(crate) fn failover(args: Args<'_>) -> Result<(Option<Target>, Duration)> {
    let mut to = None;
    let mut timeout = CATCH_UP_MAX;
    let mut at = 1;

    while at < args.len() {
        match args.len() - at {
            3.. if args.is(at, "to") => {
                to = Some(target(args, at + 1)?);
                at += 3;
            }
            2.. if args.is(at, "timeout") => {
                let ms = text(args, at + 1).parse().ok().filter(|ms| *ms > 0);
                let ms = ms.ok_or_else(|| error("FAILOVER timeout must be greater than 0"))?;
                timeout = Duration::from_millis(ms);
                at += 2;
            }
            _ if args.is(at, "force") => {
                return Err(error(
                    "FAILOVER FORCE is not supported, because it could lose acknowledged writes. \
                     On the replica, run REPLICAOF NO ONE",
                ));
            }
            _ => return Err(CommandError::Syntax.into()),
        }
    }

    Ok((to, timeout))
}

/// `ROLE`
pub(crate) fn role(store: &StandaloneStore, reply: &mut Reply<'_>) -> Result {
    let replication = store.replication();
    let applied = integer(store.db().applied().0);
    let Some(target) = replication.follows() else {
        let replicas = online(store);
        reply.array(3);
        reply.bulk(b"master");
        reply.integer(applied);
        reply.array(replicas.len());
        for replica in replicas {
            reply.array(3);
            reply.bulk(replica.host.as_bytes());
            reply.bulk(replica.port.to_string().as_bytes());
            reply.bulk(replica.durable.to_string().as_bytes());
        }
        return Ok(Next::Continue);
    };
    reply.array(5);
    reply.bulk(b"slave");
    reply.bulk(target.host.as_bytes());
    reply.integer(i64::from(target.port));
    reply.bulk(match replication.link() {
        LinkState::Down { .. } => b"connect",
        LinkState::Syncing(..) => b"sync",
        LinkState::Up { .. } => b"connected",
    });
    reply.integer(applied);
    Ok(Next::Continue)
}

fn online(store: &StandaloneStore) -> Vec<ReplicaInfo> {
    let mut replicas = store.replicas().all();
    replicas.retain(ReplicaInfo::is_online);
    replicas
}

fn integer(number: u64) -> i64 {
    i64::try_from(number).unwrap_or(i64::MAX)
}

fn seconds(time: Duration) -> u64 {
    time.as_secs()
}

/// Writes the `replication` section of `INFO`.
pub(crate) fn info(store: &StandaloneStore, config: &Config, out: &mut String) -> std::fmt::Result {
    let replication = store.replication();
    let applied = store.db().applied();
    let last = store.db().log().last();
    match replication.follows() {
        None => write!(out, "role:master\r\n")?,
        Some(target) => {
            write!(out, "role:slave\r\n")?;
            write!(out, "master_host:{}\r\nmaster_port:{}\r\n", target.host, target.port)?;
            write!(out, "upstream:{target}\r\n")?;
            write_link(&replication.link(), applied, out)?;
            write!(out, "slave_read_repl_offset:{applied}\r\nslave_repl_offset:{applied}\r\n")?;
            write!(out, "slave_priority:100\r\nslave_read_only:1\r\nreplica_announced:1\r\n")?;
        }
    }

    let replicas = online(store);
    write!(out, "connected_slaves:{}\r\n", replicas.len())?;
    if config.min_replicas_to_write > 0 {
        let responsive =
            store.replicas().responsive(Duration::from_secs(config.min_replicas_max_lag));
        write!(out, "min_slaves_good_slaves:{responsive}\r\n")?;
    }
    let addresses: Vec<String> =
        replicas.iter().map(|replica| format!("{}:{}", replica.host, replica.port)).collect();
    write!(out, "downstream:{}\r\n", addresses.join(","))?;

    let end = LogEnd::of(store.db());
    for (number, replica) in replicas.iter().enumerate() {
        let host = &replica.host;
        let port = replica.port;
        let durable = replica.durable;
        let lag = seconds(replica.heard.elapsed());
        let Lag { entries, bytes, time } = store.replicas().lag(durable, end);
        write!(out, "slave{number}:ip={host},port={port},state=online,offset={durable},")?;
        write!(out, "lag={lag},lag_entries={entries},lag_bytes={bytes},")?;
        write!(out, "lag_ms={}\r\n", time.as_millis())?;
    }

    let state = if replication.catching_up.load(Ordering::Relaxed) {
        "waiting-for-sync"
    } else {
        "no-failover"
    };
    write!(out, "master_failover_state:{state}\r\n")?;

    let history = replication.history();
    let mut newest = history.list().iter().rev();
    let own = newest.next();
    let before = newest.next();
    let id = |id: Option<u128>| format!("{:040x}", id.unwrap_or(0));
    write!(out, "master_replid:{}\r\n", id(own.map(|own| own.id)))?;
    write!(out, "master_replid2:{}\r\n", id(before.map(|before| before.id)))?;
    write!(out, "master_repl_offset:{applied}\r\n")?;
    match before.and(own) {
        Some(own) => write!(out, "second_repl_offset:{}\r\n", own.first)?,
        None => write!(out, "second_repl_offset:-1\r\n")?,
    }

    write!(out, "repl_backlog_active:1\r\nrepl_backlog_size:{}\r\n", config.retention_bytes_max)?;
    write!(out, "repl_backlog_first_byte_offset:{}\r\n", store.db().log().first())?;
    write!(
        out,
        "repl_backlog_histlen:{}\r\n",
        (last.0 + 1).saturating_sub(store.db().log().first().0)
    )?;

    write!(out, "node:{:032x}\r\n", replication.node())?;
    write!(out, "durable:{}\r\nlast:{last}\r\n", store.db().durable())
}

fn write_link(link: &LinkState, applied: Index, out: &mut String) -> std::fmt::Result {
    match link {
        LinkState::Up { heard, durable } => {
            write!(out, "master_link_status:up\r\n")?;
            write!(out, "master_last_io_seconds_ago:{}\r\n", seconds(heard.elapsed()))?;
            write!(out, "master_sync_in_progress:0\r\n")?;
            write!(out, "lag_entries:{}\r\n", durable.0.saturating_sub(applied.0))
        }
        LinkState::Syncing(received, len) => {
            write!(out, "master_link_status:down\r\nmaster_last_io_seconds_ago:0\r\n")?;
            write!(out, "master_sync_in_progress:1\r\nmaster_sync_total_bytes:{len}\r\n")?;
            write!(out, "master_sync_read_bytes:{received}\r\n")?;
            write!(out, "master_sync_left_bytes:{}\r\n", len.saturating_sub(*received))
        }
        LinkState::Down { since, reason, is_refused } => {
            write!(out, "master_link_status:down\r\nmaster_last_io_seconds_ago:-1\r\n")?;
            write!(out, "master_sync_in_progress:0\r\n")?;
            write!(out, "master_link_down_since_seconds:{}\r\n", seconds(since.elapsed()))?;
            write!(out, "master_link_refused:{}\r\n", u8::from(*is_refused))?;
            write!(out, "master_link_error:{}\r\n", reason.replace(['\r', '\n'], " "))
        }
    }
}
