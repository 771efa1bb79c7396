//! `strandline cluster`: creates a cluster, and inspects or changes a running one through any of
//! its nodes.

mod certificates;
mod change;
mod init;
mod rebalance;
mod recover;
mod set;
pub(super) mod slots;
mod view;

use std::process::ExitCode;
use std::time::{Duration, Instant};

use clap::{Args, Subcommand};
use strandline_client::Reply;

use super::error::{self, Error, Result};
use super::harness::access::Access;

pub(crate) use init::{ClusterSpec, prepare};
use rebalance::Outline;
use view::{fields, leader_address, leader_fields, members};

/// How long to wait for a leadership transfer.
const TRANSFER_MAX: Duration = Duration::from_secs(10);

/// The subcommands of `strandline cluster`.
#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Add a node: it catches up as a learner and then becomes a voter.
    Add(change::AddArgs),
    /// Create a cluster: a data directory and a configuration file for each node.
    Init(init::InitArgs),
    /// Move slots to another group, or cancel a move.
    Move(slots::MoveArgs),
    /// Rebuild a cluster that has lost a majority for good. Acknowledged writes can be lost.
    Recover(recover::RecoverArgs),
    /// Remove a node. A leader transfers its leadership first.
    Remove(change::RemoveArgs),
    /// Generate a test certificate authority and a TLS certificate for each node.
    Certificates(certificates::CertificatesArgs),
    /// Change the route, the commit rule or the minimum of replicas in sync.
    Set(set::SetArgs),
    /// Show the leader, the followers and their replication lag.
    Status(StatusArgs),
    /// Transfer leadership to another node without losing writes.
    Transfer(TransferArgs),
}

/// Flags that select a running cluster.
#[derive(Clone, Debug, Args)]
pub(crate) struct Target {
    /// The client address of any node of the cluster.
    #[arg(long, value_name = "HOST:PORT", default_value = "127.0.0.1:6379")]
    pub(crate) node: String,
    #[command(flatten)]
    pub(crate) access: Access,
    /// Print JSON.
    #[arg(long)]
    pub(crate) json: bool,
}

/// Show the leader, the followers and their replication lag.
#[derive(Debug, Args)]
pub(crate) struct StatusArgs {
    #[command(flatten)]
    target: Target,
}

/// Transfer leadership to another node without losing writes.
#[derive(Debug, Args)]
pub(crate) struct TransferArgs {
    #[command(flatten)]
    target: Target,
    /// The client address of the new leader. The default is the most up-to-date follower. With
    /// shards or named databases, it gets the groups that --node leads.
    #[arg(long, value_name = "HOST:PORT")]
    to: Option<String>,
}

/// Runs a subcommand. Exits with 0 on success and 1 if the cluster has no leader.
pub(crate) fn run(command: &Command) -> ExitCode {
    match command {
        Command::Add(args) => error::exit("cluster add", change::add(args)),
        Command::Certificates(args) => {
            error::exit("cluster certificates", certificates::make(args))
        }
        Command::Init(args) => error::exit("cluster init", init::init(args)),
        Command::Move(args) => error::exit("cluster move", slots::run(args)),
        Command::Recover(args) => error::exit("cluster recover", recover::recover(args)),
        Command::Remove(args) => error::exit("cluster remove", change::remove(args)),
        Command::Set(args) => error::exit("cluster set", set::set(args)),
        Command::Status(args) => error::exit("cluster status", status(args)),
        Command::Transfer(args) => error::exit("cluster transfer", transfer(args)),
    }
}

fn status(args: &StatusArgs) -> Result<bool> {
    if args.target.json {
        return print_snapshot(&args.target);
    }
    let layout = slots::Layout::of(&args.target)?;
    if layout.is_sharded() || layout.cluster_id.is_none() {
        return Ok(layout.print());
    }
    let fields = leader_fields(&args.target)?;
    let get = |name: &str| fields.get(name).map_or("", String::as_str);
    let leads = get("role") == "master";
    let members = match members(&args.target) {
        // A cluster that has not formed yet lists no members.
        Err(Error::UnexpectedReply { .. }) => {
            return Ok(layout.print() && !layout.groups.is_empty());
        }
        members => members?,
    };
    if leads {
        outln!("cluster     {}", get("cluster_id"));
        outln!("leader      node {} in term {}", get("leader_id"), get("term"));
        outln!("committed   {}", get("committed"));
        outln!("on all nodes {}", get("min_match_index"));
        set::print_mode(&fields);
    } else {
        let asked = &args.target.node;
        outln!("{asked} knows no leader: is a majority of the nodes running?");
    }
    match get("map_version") {
        "" | "0" => outln!("map         none yet; a new cluster needs all of its nodes to start"),
        version => outln!("map         version {version}, acceptors {}", get("map_acceptors")),
    }
    for health in ["suspected", "down"] {
        let nodes = get(&format!("nodes_{health}"));
        if !nodes.is_empty() {
            outln!("{health:<11} {nodes}");
        }
    }
    if !layout.summary.starts_with("All is well") {
        outln!("attention   {}", layout.summary);
    }
    for member in &members {
        outln!("{member}");
    }
    if layout.groups.len() > 1 {
        layout.print_groups();
    }
    if !leads {
        outln!(
            "each node reports only its own recovery status: query each with --node, and see \
             docs/guides/troubleshooting.md"
        );
    }
    Ok(leads)
}

/// Prints the same JSON as `/status.json`, and returns whether every group has a leader.
fn print_snapshot(target: &Target) -> Result<bool> {
    let reply = target.access.connect(&target.node)?.ask(&[b"STATUS"]);
    let reply =
        reply.map_err(|source| Error::Connection { address: target.node.clone(), source })?;
    let Reply::Bulk(json) = reply else {
        return Err(Error::UnexpectedReply { command: "STATUS", reply: format!("{reply:?}") });
    };
    outln!("{}", String::from_utf8_lossy(&json));
    Ok(serde_json::from_slice(&json).is_ok_and(|it: serde_json::Value| it["has_leader"] == true))
}

fn transfer(args: &TransferArgs) -> Result<bool> {
    let outline = Outline::of_cluster(&args.target)?;
    if outline.is_sharded() || outline.has_several_groups() {
        return transfer_groups(args);
    }

    let before = fields(&args.target.node, &args.target.access)?;
    let address = leader_address(&before).unwrap_or_else(|| args.target.node.clone());
    let mut connection = args.target.access.connect(&address)?;
    let mut request: Vec<&[u8]> = vec![b"FAILOVER"];
    if let Some(to) = &args.to {
        let (host, port) = to.rsplit_once(':').ok_or_else(|| Error::Usage {
            reason: format!("--to {to}: an address is HOST:PORT"),
        })?;
        request.extend([&b"TO"[..], host.as_bytes(), port.as_bytes()]);
    }

    // A leader that has not just heard from its followers has no successor until they answer.
    let began = Instant::now();
    let reply = loop {
        match connection.ask(&request) {
            Ok(Reply::Error(text))
                if text.starts_with("NOREPLICAS") && began.elapsed() < TRANSFER_MAX =>
            {
                std::thread::sleep(Duration::from_millis(20));
            }
            reply => break reply.map_err(|source| Error::Connection { address, source })?,
        }
    };
    if !reply.is_ok() {
        return Err(Error::UnexpectedReply { command: "FAILOVER", reply: format!("{reply:?}") });
    }
    let began = Instant::now();
    while began.elapsed() < TRANSFER_MAX {
        let now = leader_fields(&args.target)?;
        let leads = now.get("role").is_some_and(|role| role == "master");
        if leads && now.get("leader_id") != before.get("leader_id") {
            let leader = now.get("leader_id").map_or("?", String::as_str);
            match args.target.json {
                true => outln!("{}", serde_json::json!({ "leader_id": leader })),
                false => outln!("node {leader} leads"),
            }
            return Ok(true);
        }
        std::thread::sleep(Duration::from_millis(20));
    }
    outln!("leadership did not move within {} s", TRANSFER_MAX.as_secs());
    Ok(false)
}

/// Makes the target node hand over all groups that it leads.
fn transfer_groups(args: &TransferArgs) -> Result<bool> {
    let words: Vec<&str> = ["MEMBER", "TRANSFER"].into_iter().chain(args.to.as_deref()).collect();
    let reply = rebalance::ask(&args.target, &args.target.node, &words)?;
    let Reply::Array(groups) = reply else {
        outln!("{}", rebalance::refusal(reply)?);
        return Ok(false);
    };

    let leaders = groups.iter().filter_map(|pair| match pair.items() {
        [Reply::Integer(group), Reply::Integer(node)] => Some((group, node)),
        _ => None,
    });
    if args.target.json {
        let groups = leaders.map(|(id, node)| serde_json::json!({ "id": id, "leader_id": node }));
        outln!("{}", serde_json::json!({ "groups": groups.collect::<Vec<_>>() }));
    } else if groups.is_empty() {
        outln!("{} leads no group", args.target.node);
    } else {
        leaders.for_each(|(group, node)| outln!("node {node} leads group {group}"));
    }
    Ok(true)
}
