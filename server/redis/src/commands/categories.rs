//! The ACL categories of commands and subcommands, which equal those of Valkey 9.1.
//!
//! Most follow from the flags and the group in a command's row. A command with subcommands has
//! categories for each of them instead. A subcommand that is not listed here gets those of the row,
//! so a new subcommand of an administrative command is administrative.

use super::{Command, table};

/// The ACL categories, without the leading `@`.
pub const CATEGORIES: [&str; 21] = [
    "keyspace",
    "read",
    "write",
    "set",
    "sortedset",
    "list",
    "hash",
    "string",
    "bitmap",
    "hyperloglog",
    "geo",
    "stream",
    "pubsub",
    "admin",
    "fast",
    "slow",
    "blocking",
    "dangerous",
    "connection",
    "transaction",
    "scripting",
];

/// The names of some subcommands of one command, and their categories in the order of
/// [`CATEGORIES`].
type Subcommands = (&'static [&'static str], &'static [&'static str]);

const ORDINARY: &[&str] = &["slow"];
const ADMIN: &[&str] = &["admin", "slow", "dangerous"];

/// Returns the subcommands that a command has in Valkey. This server refuses a few of them.
#[rustfmt::skip]
fn subcommands_of(command: &str) -> &'static [Subcommands] {
    match command {
        "acl" => &[
            (&["cat", "genpass", "help", "whoami"], ORDINARY),
            (&["deluser", "dryrun", "getuser", "list", "load", "log", "save", "setuser", "users"],
                ADMIN),
        ],
        "client" => &[
            (&["caching", "capa", "getname", "getredir", "help", "id", "import-source", "info",
                "no-touch", "reply", "setinfo", "setname", "tracking", "trackinginfo"],
                &["slow", "connection"]),
            (&["kill", "list", "no-evict", "pause", "unblock", "unpause"],
                &["admin", "slow", "dangerous", "connection"]),
        ],
        "cluster" => &[
            (&["countkeysinslot", "getkeysinslot", "help", "info", "keyslot", "links", "myid",
                "myshardid", "nodes", "shards", "slot-stats", "slots"], ORDINARY),
            (&["addslots", "addslotsrange", "bumpepoch", "cancelslotmigrations",
                "count-failure-reports", "delslots", "delslotsrange", "failover", "flushslots",
                "forget", "getslotmigrations", "meet", "migrateslots", "replicas", "replicate",
                "reset", "saveconfig", "set-config-epoch", "setslot", "slaves", "syncslots"],
                ADMIN),
            (&["flushslot"], &["keyspace", "write", "admin", "slow", "dangerous"]),
        ],
        "command" => &[
            (&["count", "docs", "getkeys", "getkeysandflags", "help", "info", "list"],
                &["slow", "connection"]),
        ],
        "config" => &[(&["help"], ORDINARY), (&["get", "resetstat", "rewrite", "set"], ADMIN)],
        "function" => &[
            (&["dump", "help", "kill", "list", "stats"], &["slow", "scripting"]),
            (&["delete", "flush", "load", "restore"], &["write", "slow", "scripting"]),
        ],
        "latency" => &[
            (&["help"], ORDINARY),
            (&["doctor", "graph", "histogram", "history", "latest", "reset"], ADMIN),
        ],
        "memory" => &[
            (&["doctor", "help", "malloc-stats", "purge", "stats"], ORDINARY),
            (&["usage"], &["read", "slow"]),
        ],
        "module" => &[(&["help"], ORDINARY), (&["list", "load", "loadex", "unload"], ADMIN)],
        "object" => &[
            (&["help"], &["keyspace", "slow"]),
            (&["encoding", "freq", "idletime", "refcount"], &["keyspace", "read", "slow"]),
        ],
        "pubsub" => &[
            (&["help"], ORDINARY),
            (&["channels", "numpat", "numsub", "shardchannels", "shardnumsub"],
                &["pubsub", "slow"]),
        ],
        "script" => &[
            (&["debug", "exists", "flush", "help", "kill", "load", "show"],
                &["slow", "scripting"]),
        ],
        "slowlog" => &[(&["help"], ORDINARY), (&["get", "len", "reset"], ADMIN)],
        "xgroup" => &[
            (&["help"], &["stream", "slow"]),
            (&["create", "createconsumer", "delconsumer", "destroy", "setid"],
                &["write", "stream", "slow"]),
        ],
        "xinfo" => &[
            (&["help"], &["stream", "slow"]),
            (&["consumers", "groups", "stream"], &["read", "stream", "slow"]),
        ],
        _ => &[],
    }
}

/// Returns the names of the subcommands of a command that have categories of their own.
pub fn subcommands(command: &Command) -> impl Iterator<Item = &'static str> + use<> {
    subcommands_of(command.name).iter().flat_map(|(names, _)| names.iter().copied())
}

/// Returns whether a command is in a category. `first` is its first argument, which matters only
/// if it has subcommands.
pub fn is_in_category(command: &Command, first: Option<&[u8]>, category: &str) -> bool {
    let subcommands = subcommands_of(command.name);
    let Some(first) = first else {
        // `COMMAND` is the only one that also runs without a subcommand.
        let is_container = !subcommands.is_empty() && !command.takes(1);
        return if is_container { category == "slow" } else { row_has(command, category) };
    };

    let is_first = |name: &&str| name.as_bytes().eq_ignore_ascii_case(first);
    match subcommands.iter().find(|(names, _)| names.iter().any(is_first)) {
        Some((_, categories)) => categories.contains(&category),
        None => row_has(command, category),
    }
}

/// Returns the categories of a command, or of one of its subcommands.
pub fn categories_of(command: &Command, subcommand: Option<&str>) -> Vec<&'static str> {
    let first = subcommand.map(str::as_bytes);
    CATEGORIES.into_iter().filter(|category| is_in_category(command, first, category)).collect()
}

/// Returns the commands in a category, and the subcommands in the form `config|get`.
pub fn names_in_category(category: &str) -> Vec<String> {
    let mut names = Vec::new();
    for command in table::COMMANDS.iter().filter(|command| table::client_name(command).is_some()) {
        if is_in_category(command, None, category) {
            names.push(command.name.to_owned());
        }

        let is_in = |name: &&str| is_in_category(command, Some(name.as_bytes()), category);
        let subcommands = subcommands(command).filter(is_in);
        names.extend(subcommands.map(|name| format!("{}|{name}", command.name)));
    }
    names
}

/// Returns whether a category follows from the row of a command.
fn row_has(command: &Command, category: &str) -> bool {
    let name = command.name;
    let has = |flag| command.flags.contains(&flag);
    match category {
        // `+@read` must not allow running scripts.
        "read" => has("readonly") && !command.runs_script(),
        "write" => has("write"),
        "admin" => has("admin") || name == "lastsave",
        "fast" => has("fast") || name == "role",
        "slow" => !row_has(command, "fast"),
        "blocking" => has("blocking") || matches!(name, "wait" | "waitaof"),
        "dangerous" => {
            row_has(command, "admin")
                || command.replaces_databases()
                || matches!(name, "info" | "keys" | "restore" | "sort" | "sort_ro")
        }
        _ if matches!(name, "sort" | "sort_ro") => matches!(category, "set" | "sortedset" | "list"),
        _ => category == group_category(command),
    }
}

/// Returns the category that follows from the group, or an empty string if there is none.
fn group_category(command: &Command) -> &'static str {
    match (command.name, command.group) {
        ("dbsize" | "flushdb" | "flushall" | "swapdb", _) => "keyspace",
        ("command" | "wait" | "waitaof" | "readonly" | "readwrite" | "asking", _) => "connection",
        (_, "generic") => "keyspace",
        (_, "sorted-set") => "sortedset",
        (_, "transactions") => "transaction",
        (_, "server" | "cluster") => "",
        (_, group) => group,
    }
}
