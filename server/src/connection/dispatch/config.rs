//! `CONFIG`: reads and changes the current settings.
//!
//! On the forward port, `CONFIG SET` changes the cluster's settings and refuses a node's own. On a
//! client port it changes that node, as the tools for Redis Cluster and Sentinel expect. Only
//! `requirepass` is the cluster's on every port, because one open node would serve all data.
//!
//! A change of a server's own settings is saved in its directory before it is acknowledged. On a
//! standalone server, those are all settings.

use std::collections::HashSet;
use std::sync::Arc;

use strandline_node::platform::task;
use strandline_redis::acl::{self, REQUIREPASS};
use strandline_redis::commands::object::{help, subcommand_arity, unknown_subcommand};
use strandline_redis::error::Failure;
use strandline_redis::resp::{Args, Reply};
use strandline_redis::state::budget::Budget;

use crate::clients::{Context, Next, Result, error};
use crate::config::{self, ConfigError, Deployment, Edit, Effect, Origin, Owner};
use crate::connection::Server;
use crate::core::Absence;

const NODES_OWN: &str = "it is a node's own setting, and the forward port stands for all nodes: \
     set it on the client port or in the file of each node";

/// `CONFIG GET | SET | UNSET | RESETSTAT | REWRITE | HELP`
pub(super) fn config(
    server: &Server,
    context: &mut Context<'_>,
    args: Args<'_>,
    reply: &mut Reply<'_>,
) -> Result {
    let subcommand = args.at(1).to_ascii_lowercase();
    let is_for_all =
        context.state.uses_forward_port() && server.config().deployment() == Deployment::Cluster;

    match (subcommand.as_slice(), args.len()) {
        (b"get", 3..) => get(server, args, reply)?,
        (b"set", 4..) if args.len().is_multiple_of(2) => {
            return set(server, args, is_for_all, reply);
        }
        (b"unset", 3..) => return unset(server, context, args, is_for_all),
        (b"resetstat", 2) => {
            server.stats.reset();
            reply.ok();
        }
        (b"rewrite", 2) if is_for_all => {
            return Err(error(
                "The server does not change its configuration file: CONFIG SET on the forward \
                 port is already durable and replicated",
            ));
        }
        (b"rewrite", 2) if server.config().deployment() == Deployment::Standalone => {
            return Err(error(
                "The server does not change its configuration file: CONFIG SET is already durable",
            ));
        }
        (b"rewrite", 2) => {
            return Err(error(
                "The server does not change its configuration file: edit the file and validate \
                 it with `strandline config check`",
            ));
        }
        (b"help", 2) => help(
            reply,
            &[
                "CONFIG <subcommand> [<arg> [value] [opt] ...]. Subcommands are:",
                "GET <pattern> [<pattern> ...]",
                "    Return parameters matching the glob-like <pattern>s and their values.",
                "SET <directive> <value> [<directive> <value> ...]",
                "    Set the configuration <directive>s to <value>s.",
                "UNSET <directive> [<directive> ...]",
                "    Remove the saved values, so that the configured ones apply again.",
                "RESETSTAT",
                "    Reset statistics reported by the INFO command.",
                "HELP",
                "    Print this help.",
            ],
        ),
        (b"get" | b"set" | b"unset" | b"resetstat" | b"rewrite" | b"help", _) => {
            return Err(subcommand_arity(args).into());
        }
        _ => return Err(unknown_subcommand(args).into()),
    }

    Ok(Next::Continue)
}

/// Settings that a pattern does not match, as in Redis.
const HIDDEN: [&str; 1] = ["key-load-delay"];

/// These show the current primary, which `REPLICAOF` may have changed since start-up.
const FOLLOWS: [&str; 2] = ["replicaof", "slaveof"];

fn get(server: &Server, args: Args<'_>, reply: &mut Reply<'_>) -> Result<()> {
    let config = server.config();
    let known = config.all().map(|(name, value, _)| match config.password_hash() {
        Some(hash) if name == REQUIREPASS => (name, hash.to_owned()),
        _ => (name, value),
    });
    let known = known.filter(|(name, _)| !FOLLOWS.contains(name));
    let target = server.replicaof.primary();
    let target = target.map_or(String::new(), |target| target.as_words());
    let follows = FOLLOWS.iter().map(|name| (*name, target.clone()));

    let budget = Budget::brief();
    let mut found = Vec::new();
    for (name, value) in known.chain(follows) {
        for wanted in args.from(2) {
            let is_wanted = if HIDDEN.contains(&name) {
                wanted.eq_ignore_ascii_case(name.as_bytes())
            } else {
                budget.matches(wanted, name.as_bytes(), true)?
            };
            if is_wanted {
                found.push((name, value));
                break;
            }
        }
    }

    if args.from(2).any(|wanted| wanted.eq_ignore_ascii_case(b"availability-zone")) {
        found.push(("availability-zone", config.zone.clone()));
    }

    reply.map(found.len());
    for (name, value) in found {
        reply.bulk(name.as_bytes());
        reply.bulk(value.as_bytes());
    }
    Ok(())
}

fn set(server: &Server, args: Args<'_>, is_for_all: bool, reply: &mut Reply<'_>) -> Result {
    let text = |at| String::from_utf8_lossy(args.at(at)).into_owned();
    if let Some(at) = (2..args.len()).find(|at| std::str::from_utf8(args.at(*at)).is_err()) {
        // A lossy conversion would silently change a password.
        return Err(failed(&text(at & !1), "argument must be UTF-8"));
    }
    let changes: Vec<(String, String)> =
        (2..args.len()).step_by(2).map(|at| (text(at), text(at + 1))).collect();
    let mut names = HashSet::new();
    for (name, _) in &changes {
        if !names.insert(name.to_ascii_lowercase()) {
            return Err(failed(name, "duplicate parameter"));
        }
    }

    let is_in_cluster = is_in_cluster(server);
    let is_replicated =
        |name: &str| is_for_all || is_in_cluster && name.eq_ignore_ascii_case(REQUIREPASS);
    let (replicated, own): (Vec<_>, Vec<_>) =
        changes.into_iter().partition(|(name, _)| is_replicated(name));

    let arguments = stored_form(server, &replicated)?;
    if !arguments.is_empty() {
        server.config().with_changes(&own).map_err(refused)?;
        return Ok(Next::Propose { opcode: acl::OPCODE_SET_SETTINGS, arguments, own });
    }

    if let Some(edit) = server.set_config(&own).map_err(refused)? {
        return Ok(Next::SaveConfig(edit));
    }
    reply.ok();
    Ok(Next::Continue)
}

/// Carries out [`Next::SaveConfig`] on another thread. Returns the text of the error reply.
///
/// A change is not undone if it cannot be saved. A leaked password must be replaceable even while
/// the disk is failing.
pub(in crate::connection) async fn save_config(
    server: Arc<Server>,
    edit: Edit,
) -> Result<(), String> {
    let save = move || server.save_config(&edit).map_err(|error| error.to_string());
    let saved = task::spawn_blocking(save).await.unwrap_or(Err("the server is stopping".into()));
    saved.map_err(|reason| {
        format!("ERR the change is in effect, but a restart can undo it: {reason}; repeat it later")
    })
}

/// A node that waits for `CLUSTER MEET` is still a server of its own.
fn is_in_cluster(server: &Server) -> bool {
    server.config().deployment() == Deployment::Cluster
        && !matches!(server.absence(), Some(Absence::Unformed(_)))
}

/// Validates changes for the whole cluster, and returns the names and values to store.
fn stored_form(server: &Server, changes: &[(String, String)]) -> Result<Vec<String>> {
    let current = server.config();
    let settings = || changes.iter().filter_map(|(name, _)| config::find(name));
    if let Some(own) = settings().find(|one| one.owner == Owner::Node && one.effect == Effect::Live)
    {
        return Err(failed(own.name, NODES_OWN));
    }

    // The other settings of a node accept only the values that they already have.
    let changed = current.with_changes(changes).map_err(refused)?;
    let differs = |name| !changed.get(name).eq_ignore_ascii_case(current.get(name));
    if let Some(own) = settings().find(|one| one.owner == Owner::Node && differs(one.name)) {
        return Err(failed(own.name, NODES_OWN));
    }

    let mut arguments = Vec::new();
    for setting in settings().filter(|setting| setting.owner == Owner::Cluster) {
        let value = match (setting.name, changed.get(setting.name)) {
            // Tools write back what they have read, which must not become the password.
            (REQUIREPASS, text) if current.password_hash() == Some(text) => continue,
            (REQUIREPASS, _) => changed.password_rule().unwrap_or_default(),
            (_, text) => text.to_owned(),
        };
        arguments.extend([setting.name.to_owned(), value]);
    }
    Ok(arguments)
}

fn unset(server: &Server, context: &Context<'_>, args: Args<'_>, is_for_all: bool) -> Result {
    // Rules that were written for Redis forbid only `SET`.
    if !context.state.login.allows_words(&["config", "set"], acl::Selected::FIRST) {
        return Err(Failure::Refused(acl::Denied::Command("config|set".into()).into()));
    }

    let is_in_cluster = is_in_cluster(server);
    let own = args.from(2).map(|name| {
        let setting = config::find(&String::from_utf8_lossy(name))?;
        let is_own = !is_for_all && (setting.owner == Owner::Node || !is_in_cluster);
        (is_own && setting.effect != Effect::Startup).then_some(setting.name)
    });
    if let Some(names) = own.collect::<Option<Vec<_>>>() {
        let configured = |&name: &&str| (name.into(), server.config().configured(name).into());
        server.change_config(&Vec::from_iter(names.iter().map(configured))).map_err(refused)?;
        return Ok(Next::SaveConfig(Edit::Forget(names)));
    }
    if !is_in_cluster {
        return Err(error(
            "CONFIG UNSET failed: it takes only settings that CONFIG SET can change",
        ));
    }

    let names = args.from(2).map(|name| {
        let name = String::from_utf8_lossy(name);
        let setting = config::find(&name).filter(|setting| setting.owner == Owner::Cluster);
        let unknown = || error(format!("CONFIG UNSET failed: the cluster has no setting '{name}'"));
        setting.map(|setting| setting.name.to_owned()).ok_or_else(unknown)
    });
    let arguments = Vec::from_iter(names.collect::<Result<HashSet<_>>>()?);
    Ok(Next::Propose { opcode: acl::OPCODE_UNSET_SETTINGS, arguments, own: Vec::new() })
}

fn refused(refusal: ConfigError) -> Failure {
    match refusal {
        ConfigError::Unknown { name, origin: Origin::Command } => {
            error(format!("Unknown option or number of arguments for CONFIG SET - '{name}'"))
        }
        ConfigError::Invalid { name, expected, .. } => failed(name, &expected),
        ConfigError::Fixed { name } => failed(name, "can't set immutable config"),
        refusal => error(refusal),
    }
}

fn failed(name: &str, reason: &str) -> Failure {
    error(format!("CONFIG SET failed (possibly related to argument '{name}') - {reason}"))
}
