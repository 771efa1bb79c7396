//! `DATABASE`: creates, lists and drops named databases, and spreads the prefixes of any database.

use std::collections::BTreeSet;

use strandline_node::NodeId;
use strandline_redis::commands::object::{help, subcommand_arity, unknown_subcommand};
use strandline_redis::error::CommandError;
use strandline_redis::resp::{Args, Reply, parse_integer};
use strandline_replication::cluster::{
    ClusterMap, Database, DatabaseChange, MapChange, RuleChange, RuleStep,
};

use super::change::settle;
use super::{Result, change_map, error, member, text};
use crate::clients::Context;

const HELP: &[&str] = &[
    "DATABASE <subcommand> [<arg> ...]. SELECT <name> selects a database. Subcommands are:",
    "BALANCE <name> (ON|OFF)",
    "    Let the cluster spread the slots over the nodes, or leave that to the operator.",
    "CREATE <name> [SHARDED] [COPIES <count>] [NODES <id> [<id> ...]]",
    "    Create a database with its own replication groups.",
    "DROP <name>",
    "    Delete a database and all its keys.",
    "GATHER <name> <prefix>",
    "    Bring the keys with a prefix back to the home group, or end its trial.",
    "LIST",
    "    Describe all databases.",
    "NODES <name> (ALL|<id> [<id> ...])",
    "    Move a database to these nodes.",
    "SPREAD <name> <prefix> (TRY [UNTIL <text>] [SPLIT]|RELOCATE [LARGE]|RELEASE)",
    "    Take one step of `strandline cluster spread`.",
    "HELP",
    "    Print this help.",
];

/// `DATABASE subcommand ...`
pub(super) async fn execute(
    context: &Context<'_>,
    args: Args<'_>,
    reply: &mut Reply<'_>,
) -> Result {
    let core = context.core;
    if args.is(1, "help") && args.len() == 2 {
        help(reply, HELP);
        return Ok(());
    }

    let (node, map) = member(core)?;
    let existing = || {
        let name = text(args, 2);
        let known = map.databases.contains_key(&name);
        if known { Ok(name) } else { Err(error(format!("database {name} does not exist"))) }
    };
    let change = match (text(args, 1).to_ascii_lowercase().as_str(), args.len()) {
        ("list", 2) => {
            reply.array(map.databases.len());
            for (name, database) in &map.databases {
                describe(&map, name, database, reply);
            }
            return Ok(());
        }
        ("create", 3..) => {
            let copies = core.config().cluster_copies;
            parse_create(&map, args, copies, node.liveness().suspected.clone())?
        }
        ("drop", 3) => DatabaseChange::Drop { name: existing()?, last_group: map.last_group },
        ("balance", 4) if args.is(3, "on") || args.is(3, "off") => {
            DatabaseChange::SetBalanced { name: existing()?, is_balanced: args.is(3, "on") }
        }
        ("balance", 4) => return Err(CommandError::Syntax.into()),
        ("nodes", 4..) => DatabaseChange::SetNodes { name: existing()?, nodes: parse_nodes(args)? },
        ("spread", 5..) | ("gather", 4) => {
            let step = parse_step(args, core.config().cluster_copies)?;

            // The change itself does not matter. It returns the newest map.
            let seen = change_map(node, MapChange::ReviewAcceptors).await?.version;
            let change =
                RuleChange { database: existing()?, prefix: args.at(3).into(), seen, step };
            change_map(node, MapChange::Rule(change)).await?;
            reply.ok();
            return Ok(());
        }
        ("list" | "create" | "drop" | "balance" | "nodes" | "spread" | "gather" | "help", _) => {
            return Err(subcommand_arity(args).into());
        }
        _ => return Err(unknown_subcommand(args).into()),
    };

    change_map(node, MapChange::Database(change)).await?;
    if args.is(1, "create") {
        settle(core, &text(args, 2)).await;
    }
    reply.ok();
    Ok(())
}

/// Parses `GATHER name prefix` or `SPREAD name prefix step ...`. Spread groups get `copies` replicas.
fn parse_step(args: Args<'_>, copies: u8) -> Result<RuleStep> {
    let mut rest = args.rest(4);
    let step = if args.is(1, "gather") {
        RuleStep::Gather
    } else if rest.take("try") {
        let until = rest.take_value("until").unwrap_or_default().to_vec();
        RuleStep::Try { until, splits: rest.take("split") }
    } else if rest.take("relocate") {
        RuleStep::Relocate { copies_large: rest.take("large") }
    } else if rest.take("release") {
        RuleStep::Release { copies }
    } else {
        return Err(CommandError::Syntax.into());
    };

    if rest.is_empty() { Ok(step) } else { Err(CommandError::Syntax.into()) }
}

/// Parses `NODES name (ALL | id ...)`.
fn parse_nodes(args: Args<'_>) -> Result<BTreeSet<NodeId>> {
    if args.len() == 4 && args.is(3, "all") {
        return Ok(BTreeSet::new());
    }

    let id = |word| u64::try_from(parse_integer(word)?).ok().map(NodeId);
    args.from(3).map(id).collect::<Option<_>>().ok_or_else(|| CommandError::Syntax.into())
}

/// Parses `CREATE name [SHARDED] [COPIES count] [NODES id ...]`. Without `COPIES`, a database has
/// `default_copies` replicas, or one on each of its nodes if there are fewer.
fn parse_create(
    map: &ClusterMap,
    args: Args<'_>,
    default_copies: u8,
    avoid: BTreeSet<NodeId>,
) -> Result<DatabaseChange> {
    let name = text(args, 2);
    if map.databases.contains_key(&name) {
        return Err(error(format!("database {name} already exists")));
    }

    let number =
        |at| args.get(at).and_then(parse_integer).and_then(|value| u64::try_from(value).ok());
    let mut database = Database::default();
    let mut copies = None;
    let mut at = 3;
    while at < args.len() {
        if args.is(at, "sharded") {
            database.is_sharded = true;
        } else if args.is(at, "copies") {
            at += 1;
            let count = number(at).and_then(|count| u8::try_from(count).ok());
            copies = Some(count.ok_or_else(|| error("COPIES takes a number from 1 to 255"))?);
        } else if args.is(at, "nodes") && number(at + 1).is_some() {
            while let Some(id) = number(at + 1) {
                database.nodes.insert(NodeId(id));
                at += 1;
            }
        } else {
            return Err(CommandError::Syntax.into());
        }
        at += 1;
    }

    let available = u8::try_from(map.nodes_for(&database).count()).unwrap_or(u8::MAX);
    let copies = copies.unwrap_or(default_copies.min(available));
    let Database { is_sharded, nodes, .. } = database;
    Ok(DatabaseChange::Create { name, is_sharded, copies, nodes, avoid })
}

fn describe(map: &ClusterMap, name: &str, database: &Database, reply: &mut Reply<'_>) {
    let groups: BTreeSet<u64> = map.groups_of(name).map(|(id, _)| id.0).collect();
    let placements = map.groups_of(name).flat_map(|(_, plan)| &plan.replicas);
    let nodes: BTreeSet<u64> = placements.map(|placement| placement.node().0).collect();
    reply.map(6);
    reply.field("name").bulk(name.as_bytes());
    let is_balanced = database.is_divided() && database.is_balanced;
    for (field, is_on) in [("sharded", database.is_sharded), ("balanced", is_balanced)] {
        reply.field(field).bulk(if is_on { b"yes" } else { b"no" });
    }
    reply.field("copies").count(database.copies.into());
    for (field, ids) in [("groups", groups), ("nodes", nodes)] {
        reply.field(field).array(ids.len());
        for id in ids {
            reply.unsigned(id);
        }
    }
}
