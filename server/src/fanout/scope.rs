//! The meaning of each server command on a forward port of a cluster with several nodes.
//!
//! A client behind a load balancer cannot choose its node, so no command may depend on that choice.
//! A test fails for a command or subcommand that is missing here.

use strandline_redis::commands::Command;
use strandline_redis::resp::Args;

use Scope::{AllNodes, AnyNode, Connection, Refused, Unsupported};

/// The part of the cluster that a server command concerns.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Scope {
    /// It concerns only the connection that sends it.
    Connection,
    /// Its ordinary handler speaks for the cluster: it uses replicated or constant state, or
    /// involves the other nodes itself.
    AnyNode,
    /// Each node has a part of its state, so it is executed on all of them.
    AllNodes,
    /// Its ordinary handler refuses it.
    Unsupported,
    /// It makes sense only for one particular node. The text completes the error.
    Refused(&'static str),
}

const CHANGES_ROLE: Scope = Refused("would change the role of whichever node gets it");
const ONE_NODE: Scope = Refused("concerns only the node that gets it");

/// Names of commands, names of their subcommands, and the scope. The first row that matches
/// applies, and one without subcommands matches all of them.
#[rustfmt::skip]
const SCOPES: &[(&[&str], &[&str], Scope)] = &[
    (&["ping", "echo", "quit", "reset", "hello", "auth", "select", "readonly", "readwrite",
        "multi", "exec", "discard", "watch", "unwatch", "replconf"], &[], Connection),
    (&["client"], &["caching", "getname", "getredir", "id", "info", "no-evict", "no-touch",
        "reply", "setinfo", "setname", "trackinginfo"], Connection),
    (&["client"], &["kill", "list", "tracking", "unblock"], AllNodes),
    (&["client"], &["pause", "unpause"], AnyNode),
    (&["client"], &["capa", "import-source"], Unsupported),

    (&["script"], &["exists", "flush", "load"], AnyNode),
    (&["script"], &["kill"], AllNodes),
    (&["script"], &["debug", "show"], Unsupported),
    (&["function"], &["delete", "dump", "flush", "list", "load", "restore"], AnyNode),
    (&["function"], &["kill", "stats"], AllNodes),

    (&["subscribe", "psubscribe", "ssubscribe", "unsubscribe", "punsubscribe", "sunsubscribe",
        "wait", "waitaof", "inslot", "info", "role", "status", "time", "lolwut", "bgsave",
        "lastsave", "sync", "psync", "database"], &[], AnyNode),
    (&["pubsub"], &["channels", "numpat", "numsub", "shardchannels", "shardnumsub"], AnyNode),
    (&["command"], &["", "count", "docs", "getkeys", "getkeysandflags", "info", "list"], AnyNode),
    (&["config"], &["get", "set"], AnyNode),
    (&["config"], &["resetstat"], AllNodes),
    (&["config"], &["rewrite"], Unsupported),
    (&["acl"], &["cat", "deluser", "dryrun", "genpass", "getuser", "list", "load", "setuser",
        "users", "whoami"], AnyNode),
    (&["acl"], &["log"], AllNodes),
    (&["acl"], &["save"], Unsupported),
    (&["memory"], &["doctor", "usage"], AnyNode),
    (&["memory"], &["malloc-stats", "purge", "stats"], Unsupported),
    (&["module"], &["list"], AnyNode),
    (&["module"], &["load", "loadex", "unload"], Unsupported),

    (&["monitor", "save"], &[], AllNodes),
    (&["slowlog"], &["get", "len", "reset"], AllNodes),
    (&["latency"], &["histogram", "history", "latest", "reset"], AllNodes),
    (&["latency"], &["doctor"], AnyNode),
    (&["latency"], &["graph"], Unsupported),
    (&["backup"], &["status"], AllNodes),
    (&["backup"], &[], AnyNode),

    (&["debug"], &["protocol", "quicklist-packed-threshold", "sleep"], Connection),
    (&["debug"], &[], ONE_NODE),
    (&["member"], &["init", "recover", "transfer"], ONE_NODE),
    (&["member"], &["list"], Refused("shows only what one node knows, unlike STATUS")),
    (&["member"], &[], AnyNode),
    (&["shutdown"], &[], Refused("would stop whichever node gets it")),
    (&["replicaof", "slaveof", "failover"], &[], CHANGES_ROLE),
    (&["asking", "bgrewriteaof", "cluster", "follow", "sentinel"], &[], Unsupported),

    (&["acl", "client", "command", "config", "function", "latency", "memory", "module", "pubsub",
        "script", "slowlog"], &["help"], AnyNode),
];

/// Returns the scope of a server command, or `None` if it has an unknown subcommand.
pub(crate) fn scope_of(command: &Command, args: Args<'_>) -> Option<Scope> {
    let subcommand = args.get(1).unwrap_or_default();
    let is_it = |name: &&str| name.as_bytes().eq_ignore_ascii_case(subcommand);

    let mut rows = SCOPES.iter().filter(|(names, ..)| names.contains(&command.name));
    let row =
        rows.find(|(_, subcommands, _)| subcommands.is_empty() || subcommands.iter().any(is_it));
    row.map(|(.., scope)| *scope)
}

#[cfg(test)]
mod tests {
    use strandline_redis::clients::OwnedArgs;
    use strandline_redis::commands::{categories, table};

    use super::*;

    #[test]
    fn every_server_command_and_subcommand_has_a_scope() {
        let is_ours = |command: &&Command| !command.has_data() || command.name == "memory";
        for command in table::COMMANDS.iter().filter(is_ours) {
            let mut subcommands: Vec<_> = categories::subcommands(command).collect();
            subcommands.extend((subcommands.is_empty() || command.takes(1)).then_some(""));

            for subcommand in subcommands {
                let args = OwnedArgs::new([command.name, subcommand].map(str::as_bytes));
                let scope = scope_of(command, args.args());
                assert!(scope.is_some(), "{} {subcommand} has no row", command.name);
            }
        }
    }

    #[test]
    fn the_guide_lists_the_commands_that_run_on_all_nodes_or_are_refused() {
        let guide = include_str!("../../../docs/server/scaling.md");
        let rows = SCOPES.iter().filter(|(.., scope)| matches!(scope, AllNodes | Refused(_)));
        for name in rows.flat_map(|(names, ..)| names.iter()) {
            assert!(guide.contains(&format!("`{}", name.to_uppercase())), "{name} is not listed");
        }
    }
}
