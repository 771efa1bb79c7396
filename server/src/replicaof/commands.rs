//! The replication commands of a standalone server. See [`crate::replicaof`].

use std::fmt::Write;
use std::sync::atomic::Ordering;
use std::time::Duration;

use strandline_disk::text::escaped;
use strandline_engine::Index;
use strandline_redis::error::CommandError;
use strandline_redis::resp::{Args, Reply};

use super::Replicaof;
use crate::clients::{Context, Next, Result, error};
use crate::config::{Config, Target, is_in_host};
use crate::replicaof::frame;
use crate::replicaof::role_change::RoleChange;
use crate::replicaof::store::StandaloneStore;
use crate::replicaof::store::link_state::{Cause, LinkState};
use crate::replicaof::store::replicas::{Lag, LogEnd, ReplicaInfo};
use crate::replicaof::stream::{ReplicaStream, Request, Subscription};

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
/// `replicaof/frame.rs`.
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
        let db = store.engine();
        let path = store.replication().path(&core.run_id);
        let first = db.log().first();
        let last = db.durable();
        // Include the timeline of a primary that has written nothing yet, because `DISCARD` refers
        // to it.
        let known = last.max(Index(1));
        let history = store.replication().history().until(known).to_text();
        let text = format!("path:{path}\r\nfirst:{first}\r\nlast:{last}\r\nhistory:{history}\r\n");
        reply.bulk(text.as_bytes());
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
            return Ok(stream(Request::Entries(Subscription { node, host, port, from, timeline })));
        }
    }

    match node.filter(|_| args.len() == 4) {
        Some(node) if args.is(1, "copy") => Ok(stream(Request::FullSync(node))),
        Some(node) if args.is(1, "leave") => {
            store.replicas().leave(node);
            reply.ok();
            Ok(Next::Continue)
        }
        _ => Err(error("FOLLOW is an internal command; run REPLICAOF host port on the replica")),
    }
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

/// The reply to `ROLE`.
pub(crate) enum RoleReply {
    /// The server's offset, and the address and the offset of each replica.
    Master(Index, Vec<(Target, Index)>),
    /// The address of the master, the state of the link, and the server's offset.
    Replica(Target, &'static str, Index),
}

impl RoleReply {
    /// Describes a standalone server.
    pub(crate) fn of(store: &StandaloneStore) -> Self {
        let applied = store.engine().applied();
        let Some(primary) = store.replication().follows() else {
            let replicas =
                store.replicas().online().into_iter().map(|one| (one.address(), one.durable));
            return Self::Master(applied, replicas.collect());
        };

        let link = match store.replication().link() {
            LinkState::Down { .. } => "connect",
            LinkState::Syncing(..) => "sync",
            LinkState::Up { .. } => "connected",
        };
        Self::Replica(primary, link, applied)
    }

    pub(crate) fn write(&self, reply: &mut Reply<'_>) {
        match self {
            Self::Master(offset, replicas) => {
                reply.array(3);
                reply.bulk(b"master");
                reply.unsigned(offset.0);
                reply.array(replicas.len());
                for (Target { host, port }, offset) in replicas {
                    reply.array(3);
                    reply.bulk(host.as_bytes());
                    reply.bulk(port.to_string().as_bytes());
                    reply.bulk(offset.to_string().as_bytes());
                }
            }
            Self::Replica(Target { host, port }, link, offset) => {
                reply.array(5);
                reply.bulk(b"slave");
                reply.bulk(host.as_bytes());
                reply.count((*port).into());
                reply.bulk(link.as_bytes());
                reply.unsigned(offset.0);
            }
        }
    }
}

/// Writes the fields of `INFO` that every replica has.
pub(crate) fn write_replica_fields(applied: Index, out: &mut String) -> std::fmt::Result {
    write!(out, "slave_read_repl_offset:{applied}\r\nslave_repl_offset:{applied}\r\n")?;
    write!(out, "slave_priority:100\r\nslave_read_only:1\r\nreplica_announced:1\r\n")
}

/// Writes whether a full sync or a snapshot is being received, with its bytes so far and its size.
pub(crate) fn write_sync_fields(
    progress: Option<(u64, u64)>,
    out: &mut String,
) -> std::fmt::Result {
    write!(out, "master_sync_in_progress:{}\r\n", u8::from(progress.is_some()))?;
    let Some((received, len)) = progress else { return Ok(()) };
    write!(out, "master_sync_total_bytes:{len}\r\nmaster_sync_read_bytes:{received}\r\n")?;
    write!(out, "master_sync_left_bytes:{}\r\n", len.saturating_sub(received))
}

/// Writes the `replication` section of `INFO`.
pub(crate) fn info(store: &StandaloneStore, config: &Config, out: &mut String) -> std::fmt::Result {
    let replication = store.replication();
    let applied = store.engine().applied();
    let last = store.engine().log().last();
    match replication.follows() {
        None => write!(out, "role:master\r\n")?,
        Some(target) => {
            write!(out, "role:slave\r\n")?;
            write!(out, "master_host:{}\r\nmaster_port:{}\r\n", target.host, target.port)?;
            write!(out, "upstream:{target}\r\n")?;
            write_link(&replication.link(), applied, out)?;
            write_replica_fields(applied, out)?;
        }
    }

    let replicas = store.replicas().online();
    write!(out, "connected_slaves:{}\r\n", replicas.len())?;
    if config.min_replicas_to_write > 0 {
        let responsive =
            store.replicas().responsive(Duration::from_secs(config.min_replicas_max_lag));
        write!(out, "min_slaves_good_slaves:{responsive}\r\n")?;
    }
    let addresses: Vec<String> =
        replicas.iter().map(|replica| format!("{}:{}", replica.host, replica.port)).collect();
    write!(out, "downstream:{}\r\n", addresses.join(","))?;

    let end = LogEnd::of(store.engine());
    for (number, replica) in replicas.iter().enumerate() {
        let ReplicaInfo { host, port, durable, heard, .. } = replica;
        let lag = heard.elapsed().as_secs();
        let Lag { entries, bytes, time } = store.replicas().lag(*durable, end);
        write!(out, "slave{number}:ip={host},port={port},state=online,offset={durable},")?;
        write!(out, "lag={lag},lag_entries={entries},lag_bytes={bytes},")?;
        write!(out, "lag_ms={}\r\n", time.as_millis())?;
    }

    let is_waiting = replication.catching_up.load(Ordering::Relaxed);
    let state = if is_waiting { "waiting-for-sync" } else { "no-failover" };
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
    let first = store.engine().log().first();
    write!(out, "repl_backlog_first_byte_offset:{first}\r\n")?;
    write!(out, "repl_backlog_histlen:{}\r\n", (last.0 + 1).saturating_sub(first.0))?;

    write!(out, "node:{:032x}\r\n", replication.node())?;
    write!(out, "durable:{}\r\nlast:{last}\r\n", store.engine().durable())
}

fn write_link(link: &LinkState, applied: Index, out: &mut String) -> std::fmt::Result {
    match link {
        LinkState::Up { heard, durable } => {
            write!(out, "master_link_status:up\r\n")?;
            write!(out, "master_last_io_seconds_ago:{}\r\n", heard.elapsed().as_secs())?;
            write_sync_fields(None, out)?;
            write!(out, "lag_entries:{}\r\n", durable.0.saturating_sub(applied.0))
        }
        LinkState::Syncing(received, len) => {
            write!(out, "master_link_status:down\r\nmaster_last_io_seconds_ago:0\r\n")?;
            write_sync_fields(Some((*received, *len)), out)
        }
        LinkState::Down { since, reason, cause } => {
            let is_refused = matches!(cause, Cause::Diverged | Cause::Cycle);
            write!(out, "master_link_status:down\r\nmaster_last_io_seconds_ago:-1\r\n")?;
            write_sync_fields(None, out)?;
            write!(out, "master_link_down_since_seconds:{}\r\n", since.elapsed().as_secs())?;
            write!(out, "master_link_refused:{}\r\n", u8::from(is_refused))?;
            write!(out, "master_link_error:{}\r\n", escaped(reason))
        }
    }
}
