//! `strandline cluster set`: changes the replication mode of a running cluster.

use std::time::{Duration, Instant};

use clap::{ArgGroup, Args};
use strandline_client::Reply;

use super::Target;
use super::view::{Fields, Member};
use crate::error::{Error, Result};

/// How long to wait for all replicas to confirm the commit rule `all`.
const CONFIRM_MAX: Duration = Duration::from_secs(15);
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Change the route, the commit rule or the minimum of replicas in sync.
#[derive(Debug, Args)]
#[command(group(ArgGroup::new("mode").required(true).multiple(true)))]
pub(crate) struct SetArgs {
    #[command(flatten)]
    target: Target,
    /// Send each write from the leader to every node, or along a chain.
    #[arg(long, group = "mode", value_parser = ["star", "chain"])]
    route: Option<String>,
    /// Acknowledge a write once a majority has it, or also wait for all nodes that are in sync.
    #[arg(long, group = "mode", value_parser = ["majority", "all"])]
    commit: Option<String>,
    /// Under `--commit all`, refuse writes while fewer nodes are in sync.
    #[arg(long, group = "mode", value_name = "N", value_parser = clap::value_parser!(u8).range(1..))]
    min_in_sync: Option<u8>,
    /// Change only the groups of this database.
    #[arg(long, value_name = "NAME")]
    database: Option<String>,
}

/// Returns whether the new mode is in force.
pub(super) fn set(args: &SetArgs) -> Result<bool> {
    let min_in_sync = args.min_in_sync.map(|count| count.to_string());
    let options = [
        ("ROUTE", &args.route),
        ("COMMIT", &args.commit),
        ("MIN-IN-SYNC", &min_in_sync),
        ("DATABASE", &args.database),
    ];
    let given = options.iter().filter_map(|(name, value)| Some([*name, value.as_deref()?]));
    ask(&args.target, given.flatten())?;

    let began = Instant::now();
    let (groups, is_pending) = loop {
        let mut groups = ask(&args.target, [])?;
        groups.retain(|it| args.database.as_ref().is_none_or(|name| name == it.get("database")));
        let is_pending = groups.iter().any(|group| group.get("commit_pending") == "1");
        if !is_pending || began.elapsed() > CONFIRM_MAX {
            break (groups, is_pending);
        }
        std::thread::sleep(POLL_INTERVAL);
    };
    if args.target.json {
        outln!("{}", serde_json::json!({ "groups": Vec::from_iter(groups.iter().map(json)) }));
        return Ok(!is_pending);
    }
    for group in &groups {
        outln!("group {}: {}", group.get("group"), describe(|name| group.get(name)));
    }
    if is_pending {
        outln!(
            "the change is recorded, and completes by itself once every node has confirmed it; \
             start or remove the nodes that are down"
        );
    }
    Ok(!is_pending)
}

/// Sends `MEMBER MODE` with these options, and returns the lines of its reply.
fn ask<'a>(target: &Target, options: impl IntoIterator<Item = &'a str>) -> Result<Vec<Member>> {
    let words: Vec<&[u8]> =
        ["MEMBER", "MODE"].into_iter().chain(options).map(str::as_bytes).collect();
    let reply = target.access.connect(&target.node)?.ask(&words);
    match reply.map_err(|source| Error::Connection { address: target.node.clone(), source })? {
        Reply::Array(lines) => Ok(lines.iter().filter_map(Member::from_reply).collect()),
        reply if reply.is_ok() => Ok(Vec::new()),
        Reply::Error(text) => Err(match text.strip_prefix("ERR ") {
            Some(reason) => Error::Usage { reason: reason.to_owned() },
            None => Error::UnexpectedReply { command: "MEMBER MODE", reply: text },
        }),
        reply => {
            Err(Error::UnexpectedReply { command: "MEMBER MODE", reply: format!("{reply:?}") })
        }
    }
}

fn json(group: &Member) -> serde_json::Value {
    let in_sync = group.get("in_sync").split(' ').filter_map(|id| id.parse::<u64>().ok());
    serde_json::json!({
        "group": group.number("group"),
        "database": group.get("database"),
        "route": group.get("route"),
        "commit": group.get("commit"),
        "min_in_sync": group.number("min_in_sync"),
        "commit_pending": group.get("commit_pending") == "1",
        "in_sync": Vec::from_iter(in_sync),
    })
}

/// Describes a mode, given the fields of `MEMBER MODE` or of `INFO replication`.
fn describe<'a>(get: impl Fn(&str) -> &'a str) -> String {
    let mode = format!("route {}, commit {}", get("route"), get("commit"));
    match (get("commit"), get("commit_pending")) {
        (_, "1") => format!("{mode} (not yet confirmed by all nodes)"),
        ("all", _) => {
            let in_sync = get("in_sync").replace(',', " ");
            format!("{mode}, min-in-sync {}, in sync: {in_sync}", get("min_in_sync"))
        }
        _ => match get("min_in_sync") {
            "" | "1" => mode,
            min => format!("{mode} (min-in-sync {min} applies only under commit all)"),
        },
    }
}

/// Prints the mode and the hops of a chain for `cluster status`, from the leader's `INFO`.
pub(super) fn print_mode(fields: &Fields) {
    let get = |name: &str| fields.get(name).map_or("", String::as_str);
    outln!("mode        {}", describe(get));
    let lines = (0..).map_while(|number| fields.get(&format!("hop{number}")));
    // In a star, the hops would repeat the lines of the nodes.
    for hop in lines.map(|line| Member::read(line)).filter(|_| get("route") == "chain") {
        let [from, to, entries, bytes, ms] =
            ["from", "to", "lag_entries", "lag_bytes", "lag_ms"].map(|name| hop.get(name));
        outln!("hop         {from} -> {to}: {entries} entries, {bytes} bytes, {ms} ms behind");
    }
}
