//! `CONFIG`: reads and changes the current settings.

use std::collections::HashSet;

use strandline_redis::commands::object::{help, subcommand_arity, unknown_subcommand};
use strandline_redis::error::Failure;
use strandline_redis::resp::{Args, Reply};
use strandline_redis::state::budget::Budget;

use crate::clients::{Next, Result, error};
use crate::config::{ConfigError, Origin};
use crate::connection::Server;

/// `CONFIG GET | SET | RESETSTAT | REWRITE | HELP`
pub(super) fn config(server: &Server, args: Args<'_>, reply: &mut Reply<'_>) -> Result {
    let subcommand = args.at(1).to_ascii_lowercase();

    match (subcommand.as_slice(), args.len()) {
        (b"get", 3..) => get(server, args, reply)?,
        (b"set", 4..) if args.len().is_multiple_of(2) => set(server, args).map(|()| reply.ok())?,
        (b"resetstat", 2) => {
            server.stats.reset();
            reply.ok();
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
                "RESETSTAT",
                "    Reset statistics reported by the INFO command.",
                "HELP",
                "    Print this help.",
            ],
        ),
        (b"get" | b"set" | b"resetstat" | b"rewrite" | b"help", _) => {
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
    let known = config.all().map(|(name, value, _)| (name, value));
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

    reply.map(found.len());
    for (name, value) in found {
        reply.bulk(name.as_bytes());
        reply.bulk(value.as_bytes());
    }
    Ok(())
}

fn set(server: &Server, args: Args<'_>) -> Result<()> {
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

    server.change_config(&changes).map_err(|refusal| match refusal {
        ConfigError::Unknown { name, origin: Origin::Command } => {
            error(format!("Unknown option or number of arguments for CONFIG SET - '{name}'"))
        }
        ConfigError::Invalid { name, expected, .. } => failed(name, &expected),
        ConfigError::Fixed { name } => failed(name, "can't set immutable config"),
        refusal => error(refusal),
    })
}

fn failed(name: &str, reason: &str) -> Failure {
    error(format!("CONFIG SET failed (possibly related to argument '{name}') - {reason}"))
}
