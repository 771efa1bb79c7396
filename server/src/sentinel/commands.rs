//! The `SENTINEL` command, and the forms of `ROLE` and `INFO` that a sentinel has.

use std::fmt::Write;

use strandline_disk::text::escaped;
use strandline_node::NodeId;
use strandline_redis::commands::object::help;
use strandline_redis::error::CommandError;
use strandline_redis::resp::{Args, Reply};
use strandline_replication::cluster::Health;

use super::{Master, View, fail_over};
use crate::clients::{Audience, Context, Next, Result, coded_error, error};
use crate::core::Core;

/// The commands that a connection on `sentinel-port` may use.
pub(crate) const COMMANDS_OF_THE_PORT: [&str; 14] = [
    "auth",
    "client",
    "command",
    "hello",
    "info",
    "ping",
    "psubscribe",
    "punsubscribe",
    "quit",
    "reset",
    "role",
    "sentinel",
    "subscribe",
    "unsubscribe",
];

/// The sections of `INFO` that `sentinel-port` has. The others describe a data server.
const SECTIONS_OF_THE_PORT: [&str; 5] = ["Server", "Clients", "Stats", "CPU", "Sentinel"];

/// Starts like the reply of a standalone Redis, by which clients recognise one.
const NOT_ON_THE_FORWARD_PORT: &str = "unknown command 'sentinel': the forward port is a \
    standalone server; ask the Sentinel port or the client port";

const HELP: [&str; 9] = [
    "SENTINEL <subcommand> [<arg> ...]. Subcommands are:",
    "CKQUORUM <name>: check that enough nodes are reachable to elect a leader.",
    "FAILOVER <name>: transfer leadership to another node, without losing a write.",
    "GET-MASTER-ADDR-BY-NAME <name>: show the leader's host and port.",
    "MASTER <name>: show the state of the leader.",
    "MASTERS: show the leaders of all unsharded databases.",
    "MYID: show this node's id.",
    "REPLICAS <name>: show the other data nodes.",
    "SENTINELS <name>: show the other nodes of the cluster.",
];

/// The time after which a silent node is suspected, in milliseconds.
const DOWN_AFTER_MS: u64 = 600;

type Fields = Vec<(&'static str, String)>;

/// `SENTINEL subcommand [name]`
pub(crate) fn sentinel(context: &mut Context<'_>, args: Args<'_>, reply: &mut Reply<'_>) -> Result {
    if context.state.is_forward_port {
        return Err(error(NOT_ON_THE_FORWARD_PORT));
    }

    let subcommand =
        String::from_utf8_lossy(&args.at(1)[..args.at(1).len().min(128)]).to_lowercase();
    if subcommand == "help" {
        help(reply, &HELP);
        return Ok(Next::Continue);
    }
    let view = View::of(context.core, context.state.route.is_tls()).ok_or_else(|| {
        error("this node is not part of a running cluster; see 'strandline cluster status'")
    })?;

    let master = view.masters.iter().find(|master| args.get(2) == Some(master.name.as_bytes()));
    let describes =
        |line: &&str| line.split([' ', ':']).next().is_some_and(|name| args.is(1, name));
    let named = || master.ok_or_else(|| error("No such master with that name"));
    match (subcommand.as_str(), args.len()) {
        ("myid", 2) => reply.bulk(view.entry(view.own).name.as_bytes()),
        ("masters", 2) => list(reply, view.masters.iter().map(|master| view.master(master))),
        ("master", 3) => write_fields(reply, &view.master(named()?)),
        ("replicas" | "slaves", 3) => {
            let master = named()?;
            list(reply, master.replicas().map(|node| view.replica(master, node)));
        }
        ("sentinels", 3) => {
            named()?;
            list(reply, view.other_sentinels().map(|node| view.sentinel(node)));
        }
        ("get-master-addr-by-name", 3) => match master.and_then(|master| master.leader) {
            Some(leader) => {
                let (host, port) = view.address(leader);
                reply.bulks([host.as_bytes(), port.as_bytes()]);
            }
            None => reply.null_array(),
        },
        ("ckquorum", 3) => reply.simple(&view.check_quorum(named()?).map_err(coded_error)?),
        ("failover", 3) => {
            let Master { group, leader, .. } = *named()?;
            let leader = leader.ok_or_else(|| coded_error("INPROG an election is in progress"))?;
            let core = context.core.clone();
            return Ok(Next::ok_later(async move { fail_over(&core, group, leader).await }));
        }
        _ if subcommand == "slaves" || HELP[1..].iter().any(describes) => {
            return Err(CommandError::Arity(format!("sentinel|{subcommand}")).into());
        }
        ("monitor" | "remove" | "reset" | "set" | "config" | "flushconfig", _) => {
            return Err(error(
                "the nodes watch each other without being configured; change the members with \
                 the setting join and 'strandline cluster remove'",
            ));
        }
        _ => {
            return Err(error(format!("unknown subcommand '{subcommand}'. Try SENTINEL HELP.")));
        }
    }
    Ok(Next::Continue)
}

/// Writes the reply of `ROLE` on the Sentinel port.
pub(crate) fn role(core: &Core, reply: &mut Reply<'_>) {
    let masters = View::of(core, false).map(|view| view.masters).unwrap_or_default();
    reply.array(2);
    reply.bulk(b"sentinel");
    reply.bulks(masters.iter().map(|master| &master.name));
}

/// Returns whether the client's port has the section of `INFO` with this title.
pub(crate) fn shows_section(audience: Audience<'_>, title: &str) -> bool {
    // Even an empty section would make some clients take a data server for a Sentinel.
    if audience.is_sentinel { SECTIONS_OF_THE_PORT.contains(&title) } else { title != "Sentinel" }
}

/// Writes the section `sentinel` of `INFO`.
pub(crate) fn info(audience: Audience<'_>, out: &mut String) -> std::fmt::Result {
    let Some(view) = View::of(audience.core, audience.is_tls) else {
        return write!(out, "sentinel_masters:0\r\n");
    };
    write!(out, "sentinel_masters:{}\r\nsentinel_tilt:0\r\n", view.masters.len())?;
    for (number, master) in view.masters.iter().enumerate() {
        let status = if master.leader.is_some() { "ok" } else { "odown" };
        let address = master.leader.map_or("", |leader| &view.addresses[&leader]);
        let name = escaped(&master.name);
        let replicas = master.replicas().count();
        let nodes = view.map.nodes.len();
        write!(out, "master{number}:name={name},status={status},address={address},")?;
        write!(out, "slaves={replicas},sentinels={nodes}\r\n")?;
    }
    Ok(())
}

fn list(reply: &mut Reply<'_>, instances: impl Iterator<Item = Fields>) {
    let instances: Vec<Fields> = instances.collect();
    reply.array(instances.len());
    for fields in &instances {
        write_fields(reply, fields);
    }
}

fn write_fields(reply: &mut Reply<'_>, fields: &Fields) {
    reply.map(fields.len());
    for (name, value) in fields {
        reply.field(name).bulk(value.as_bytes());
    }
}

/// Returns fields that clients parse, but that count Sentinel's own polling and are always 0 here.
fn zeros<const N: usize>(names: [&'static str; N]) -> [(&'static str, String); N] {
    names.map(|name| (name, "0".to_owned()))
}

impl View {
    /// Returns the fields that masters, replicas and sentinels have in common.
    fn instance(&self, name: &str, role: &'static str, node: Option<NodeId>) -> Fields {
        let (host, port) = node.map_or(("", "0"), |node| self.address(node));
        let is_up = node.is_some_and(|node| self.health(node) == Health::Up);
        let mut fields = vec![
            ("name", name.to_owned()),
            ("ip", host.to_owned()),
            ("port", port.to_owned()),
            ("runid", node.map_or(String::new(), |node| self.entry(node).name.clone())),
            ("flags", if is_up { role.to_owned() } else { format!("{role},s_down,disconnected") }),
            ("link-refcount", "1".to_owned()),
            ("down-after-milliseconds", DOWN_AFTER_MS.to_string()),
        ];
        fields.extend(zeros([
            "link-pending-commands",
            "last-ping-sent",
            "last-ok-ping-reply",
            "last-ping-reply",
        ]));
        if role != "sentinel" {
            fields.push(("role-reported", role.to_owned()));
            fields.extend(zeros(["info-refresh", "role-reported-time"]));
        }
        fields
    }

    fn master(&self, master: &Master) -> Fields {
        let mut fields = self.instance(&master.name, "master", master.leader);
        fields.extend([
            ("config-epoch", master.term.to_string()),
            ("num-slaves", master.replicas().count().to_string()),
            ("num-other-sentinels", self.other_sentinels().count().to_string()),
            ("quorum", master.quorum().to_string()),
            ("parallel-syncs", master.data_nodes.len().to_string()),
        ]);
        fields.extend(zeros(["failover-timeout"]));
        fields
    }

    fn replica(&self, master: &Master, node: NodeId) -> Fields {
        let mut fields = self.instance(&self.addresses[&node], "slave", Some(node));
        let (host, port) = master.leader.map_or(("?", "0"), |leader| self.address(leader));
        let is_linked = master.leader.is_some() && self.health(node) == Health::Up;
        fields.extend([
            ("master-link-status", if is_linked { "ok" } else { "err" }.to_owned()),
            ("master-host", host.to_owned()),
            ("master-port", port.to_owned()),
            ("slave-priority", "100".to_owned()),
            ("replica-announced", "1".to_owned()),
        ]);
        fields.extend(zeros(["master-link-down-time", "slave-repl-offset"]));
        fields
    }

    /// Describes another node. Its client port answers `SENTINEL`, whether or not it has another.
    fn sentinel(&self, node: NodeId) -> Fields {
        let mut fields = self.instance(&self.entry(node).name, "sentinel", Some(node));
        fields.push(("voted-leader", "?".to_owned()));
        fields.extend(zeros(["last-hello-message", "voted-leader-epoch"]));
        fields
    }

    fn check_quorum(&self, master: &Master) -> Result<String, String> {
        let usable = master.voters.iter().filter(|node| self.health(**node) == Health::Up).count();
        let needed = master.quorum();
        if usable >= needed {
            Ok(format!("OK {usable} usable Sentinels. An election needs {needed}"))
        } else {
            Err(format!("NOQUORUM {usable} usable Sentinels. An election needs {needed}"))
        }
    }
}
