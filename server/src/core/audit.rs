//! Logs the commands that copy or destroy data or administer the server, so that an operator knows
//! who has sent one and which point to restore.

use std::fmt::Display;

use strandline_redis::commands::{Command, Trait, numbered};
use strandline_redis::resp::Args;

use crate::config::backup_url;
use crate::core::Stores;

/// The most words of a command that are logged, and the most bytes of each.
const WORDS_MAX: usize = 16;
const WORD_LEN_MAX: usize = 128;

/// The origin of a command.
pub(crate) struct Sender<'a> {
    pub(crate) user: &'a str,
    /// The address of the client, or a word for what has called the command.
    pub(crate) client: &'a dyn Display,
    /// The named database.
    pub(crate) database: &'a str,
}

/// Returns false for the ordinary data commands, which need no closer look.
pub(crate) fn may_log(command: &Command) -> bool {
    !command.has_data() || command.has(Trait::Numbered) || command.replaces_databases()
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
        _ if command.replaces_databases() => true,
        "shutdown" | "replicaof" | "slaveof" | "failover" => true,
        "sync" | "psync" | "monitor" | "save" | "bgsave" | "debug" => true,
        "follow" => is_one_of(&["copy", "from", "leave"]),
        "function" if is_one_of(&["load", "restore"]) => return Some(vec![0, 1]),
        "function" => is_one_of(&["delete", "flush", "dump"]),
        // It can copy all data to any target.
        "backup" => is_one_of(&["create"]),
        "acl" => is_one_of(&["deluser", "load"]) || is_one_of(&["log"]) && args.is(2, "reset"),
        "config" => is_one_of(&["rewrite", "resetstat", "unset"]),
        "slowlog" => is_one_of(&["reset"]),
        "client" => is_one_of(&["kill", "pause"]),
        "cluster" => {
            is_one_of(&["meet", "forget", "reset", "replicate", "failover"])
                || is_one_of(&["addslots", "addslotsrange"])
                || is_one_of(&["delslots", "delslotsrange", "flushslots", "setslot"])
        }
        "database" => is_one_of(&["create", "drop", "nodes", "balance", "spread", "gather"]),
        "member" => {
            is_one_of(&["remove", "keep", "set", "move", "cancel", "transfer"])
                || is_one_of(&["mode", "recover"]) && args.len() > 2
        }
        "script" => is_one_of(&["flush"]),
        "sentinel" => is_one_of(&["failover"]),
        _ => false,
    };

    is_logged.then(|| (0..args.len()).collect())
}

/// Logs a command that is about to run, if it is logged at all.
pub(crate) fn log(stores: &Stores, sender: &Sender<'_>, command: &Command, args: Args<'_>) {
    let (command, args) = numbered::inner_command(command, args).unwrap_or((command, args));
    let Some(positions) = logged_words(command, args) else { return };
    let words = positions.into_iter().take(WORDS_MAX).map(|at| {
        // The new name of a renamed command is a secret, and nobody would search for it.
        if at == 0 && !args.is(0, command.name) {
            return command.name.to_owned();
        }
        let word = backup_url::redact(args.at(at));
        word[..word.len().min(WORD_LEN_MAX)].escape_ascii().to_string()
    });
    let command = words.collect::<Vec<_>>().join(" ");

    // The command comes after these entries, so a restore to one of them does not contain it.
    let Sender { user, client, database } = *sender;
    let mut stores = stores.all();
    stores.retain(|store| store.database() == database);
    let indexes = stores.iter().map(|store| format!("{}:{}", store.id(), store.engine().applied()));
    let after_index = indexes.collect::<Vec<_>>().join(",");

    tracing::info!(command, user, client = %client, database, after_index, "audit");
}

#[cfg(test)]
mod tests {
    use strandline_redis::clients::OwnedArgs;
    use strandline_redis::commands::{categories, table};

    use super::*;

    /// The dangerous commands that are not logged, at least not without further arguments.
    #[rustfmt::skip]
    const NOT_LOGGED: &[&str] = &[
        // Applications use these on single keys, or to list names.
        "keys", "pfdebug", "restore", "sort", "sort_ro",
        // Some subcommands of these are logged.
        "backup", "database", "follow", "member", "sentinel",
        // These neither return nor remove data.
        "acl|dryrun", "acl|getuser", "acl|list", "acl|log", "acl|users", "client|list",
        "client|no-evict", "client|unblock", "client|unpause",
        "cluster|bumpepoch", "cluster|replicas", "cluster|saveconfig",
        "cluster|set-config-epoch", "cluster|slaves", "config|get", "info", "lastsave",
        "latency|doctor", "latency|histogram", "latency|history", "latency|latest",
        "latency|reset", "module|list", "pfselftest", "replconf", "role", "slowlog|get",
        "slowlog|len", "status",
        // These are refused.
        "acl|save", "bgrewriteaof", "cluster|cancelslotmigrations",
        "cluster|count-failure-reports", "cluster|flushslot", "cluster|getslotmigrations",
        "cluster|migrateslots", "cluster|syncslots", "latency|graph", "module|load",
        "module|loadex", "module|unload",
    ];

    #[test]
    fn every_dangerous_command_is_logged_or_exempted() {
        for name in categories::names_in_category("dangerous") {
            let words = OwnedArgs::new(name.split('|').map(str::as_bytes));
            let command = table::find(words.args().at(0)).unwrap();
            let is_logged = may_log(command) && logged_words(command, words.args()).is_some();
            assert_eq!(is_logged, !NOT_LOGGED.contains(&name.as_str()), "{name}");
        }
    }
}
