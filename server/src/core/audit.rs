//! Logs destructive and administrative commands, so that an operator knows who has sent one and
//! which point to restore.

use strandline_redis::commands::{Command, Trait, numbered};
use strandline_redis::resp::Args;

use crate::config::backup_url;
use crate::core::Stores;
use crate::core::client::Client;

/// The most words of a command that are logged, and the most bytes of each.
const WORDS_MAX: usize = 16;
const WORD_LEN_MAX: usize = 128;

/// Returns false for the ordinary data commands, which need no closer look.
pub(crate) fn may_log(command: &Command) -> bool {
    !command.has_data()
        || command.has(Trait::Numbered)
        || matches!(command.name, "flushall" | "flushdb" | "swapdb")
}

/// Returns whether a command is destructive or administrative.
pub(crate) fn is_logged(command: &Command, args: Args<'_>) -> bool {
    logged_words(command, args).is_some()
}

/// Returns the positions of the words to log, or `None` if the command is not logged. Values of
/// settings and rules of users are left out, because they can be passwords.
fn logged_words(command: &Command, args: Args<'_>) -> Option<Vec<usize>> {
    let is_one_of = |names: &[&str]| args.len() > 1 && names.iter().any(|name| args.is(1, name));
    let is_logged = match command.name {
        "config" if is_one_of(&["set"]) => {
            return Some([0, 1].into_iter().chain((2..args.len()).step_by(2)).collect());
        }
        "acl" if is_one_of(&["setuser"]) => return Some((0..args.len().min(3)).collect()),
        "flushall" | "flushdb" | "swapdb" | "shutdown" | "replicaof" | "slaveof" | "failover" => {
            true
        }
        "function" if is_one_of(&["load", "restore"]) => return Some(vec![0, 1]),
        "function" => is_one_of(&["delete", "flush"]),
        // It can copy all data to any target.
        "backup" => is_one_of(&["create"]),
        "acl" => is_one_of(&["deluser", "load"]),
        "client" => is_one_of(&["kill", "pause"]),
        "cluster" => is_one_of(&["meet", "forget", "reset", "replicate", "failover"]),
        "database" => is_one_of(&["create", "drop", "nodes", "balance"]),
        "member" => {
            is_one_of(&["add", "remove", "move", "cancel", "transfer"])
                || is_one_of(&["mode", "recover"]) && args.len() > 2
        }
        "script" => is_one_of(&["flush"]),
        "sentinel" => is_one_of(&["failover"]),
        _ => false,
    };
    is_logged.then(|| (0..args.len()).collect())
}

/// Logs a command that is about to run, if it is destructive or administrative. `sender` is the
/// client and its database, or `None` for a script.
pub(crate) fn log(
    stores: &Stores,
    sender: Option<(&Client, &str)>,
    command: &Command,
    args: Args<'_>,
) {
    let (command, args) = numbered::inner_command(command, args).unwrap_or((command, args));
    let Some(positions) = logged_words(command, args) else { return };
    let words = positions.into_iter().take(WORDS_MAX).map(|at| {
        let word = backup_url::redact(args.at(at));
        word[..word.len().min(WORD_LEN_MAX)].escape_ascii().to_string()
    });
    let command = words.collect::<Vec<_>>().join(" ");

    // The command comes after these entries, so a restore to one of them does not contain it.
    let mut stores = stores.all();
    stores.retain(|store| sender.is_none_or(|(_, database)| store.database() == database));
    let indexes = stores.iter().map(|store| format!("{}:{}", store.id(), store.db().applied()));
    let after_index = indexes.collect::<Vec<_>>().join(",");

    match sender {
        Some((client, database)) => {
            let user = client.identity().user_name().to_owned();
            tracing::info!(command, user, client = %client.address, database, after_index, "audit");
        }
        None => tracing::info!(command, client = "script", after_index, "audit"),
    }
}
