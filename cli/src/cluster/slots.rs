//! `strandline cluster move`, and the groups, slots and moves in `strandline cluster status`.

use std::time::Duration;

use clap::Args;
use indicatif::{HumanBytes, ProgressBar};
use serde::Deserialize;
use strandline_client::Reply;
use strandline_redis::moves::Progress;
use strandline_replication::cluster::{DEFAULT_DATABASE, SlotSet};
use strandline_server::cluster::moves::parse_slots;

use super::Target;
use super::rebalance::Outline;
use crate::error::{Error, Result};

const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// More ranges than this are left out of a line.
const RANGES_SHOWN_MAX: usize = 6;

/// Move slots to another group, or cancel a move. Either turns automatic balancing off.
#[derive(Debug, Args)]
pub(crate) struct MoveArgs {
    #[command(flatten)]
    target: Target,
    /// The slots, such as 0-99,200.
    #[arg(value_parser = parse_slots, required_unless_present = "cancel", requires = "to")]
    slots: Option<SlotSet>,
    /// The group that should receive them, as `cluster status` shows it.
    #[arg(long, value_name = "GROUP")]
    to: Option<u64>,
    /// Cancel the move with this number instead.
    #[arg(long, value_name = "ID", conflicts_with_all = ["slots", "to"])]
    cancel: Option<u64>,
}

/// The parts of the reply to `STATUS` that concern slots.
#[derive(Debug, Deserialize)]
pub(crate) struct Layout {
    pub(super) summary: String,
    pub(super) cluster_id: Option<u64>,
    has_leader: bool,
    nodes: Vec<Node>,
    pub(crate) groups: Vec<Group>,
    pub(crate) moves: Vec<Move>,
}

#[derive(Debug, Deserialize)]
struct Node {
    id: u64,
    address: String,
    is_up: bool,
    is_draining: bool,
}

#[derive(Debug, Deserialize)]
pub(crate) struct Group {
    pub(crate) id: u64,
    database: String,
    pub(crate) leader_id: Option<u64>,
    slots: Option<Vec<(u16, u16)>>,
    pub(crate) keys: Option<u64>,
    members: Vec<Member>,
}

#[derive(Debug, Deserialize)]
struct Member {
    node: u64,
    role: String,
    state: String,
}

#[derive(Debug, Deserialize)]
pub(crate) struct Move {
    id: u64,
    database: String,
    slots: Vec<(u16, u16)>,
    pub(crate) from: u64,
    to: u64,
    is_cancelled: bool,
    progress: Option<Progress>,
}

impl Layout {
    /// Decodes the reply to `STATUS`.
    pub(crate) fn decode(reply: Reply) -> Result<Layout> {
        let layout = match &reply {
            Reply::Bulk(json) => serde_json::from_slice(json).ok(),
            _ => None,
        };
        layout.ok_or_else(|| Error::UnexpectedReply {
            command: "STATUS",
            reply: format!("{reply:?}"),
        })
    }

    pub(super) fn of(target: &Target) -> Result<Layout> {
        Layout::decode(ask(target, &["STATUS"])?)
    }

    /// Whether the default database is sharded.
    pub(super) fn is_sharded(&self) -> bool {
        self.groups.iter().any(|group| group.database == DEFAULT_DATABASE && group.slots.is_some())
    }

    /// Prints the whole status of a sharded cluster or a single server, and returns whether every
    /// group has a leader.
    pub(super) fn print(&self) -> bool {
        outln!("{}", self.summary);
        if self.cluster_id.is_none() {
            let keys: u64 = self.groups.iter().filter_map(|group| group.keys).sum();
            for Node { address, .. } in &self.nodes {
                outln!("{address} belongs to no cluster, and has {keys} keys");
            }
            return self.has_leader;
        }

        for Node { id, address, is_up, is_draining } in &self.nodes {
            let state = if *is_up { "up" } else { "down" };
            outln!("node {id:<4} {address} {state}{}", if *is_draining { ", leaving" } else { "" });
        }
        self.print_groups();
        self.has_leader
    }

    pub(super) fn print_groups(&self) {
        self.groups.iter().for_each(|group| outln!("{}", group.line()));
        self.moves.iter().for_each(|one| outln!("{}", one.line()));
    }
}

impl Group {
    /// Returns its slots, which are none if its database is not sharded.
    pub(crate) fn slots(&self) -> SlotSet {
        self.slots.clone().unwrap_or_default().into()
    }

    fn line(&self) -> String {
        let mut parts = vec![match self.leader_id {
            Some(node) => format!("led by node {node}"),
            None => "no leader".to_owned(),
        }];
        let copies: Vec<String> = self.members.iter().map(Member::label).collect();
        parts.push(format!("copies on {}", copies.join(" ")));
        parts.extend(self.keys.map(|keys| format!("{keys} keys")));
        parts.extend(self.slots.is_some().then(|| describe(&self.slots())));
        format!("group {:<3} {}: {}", self.id, self.database, parts.join(", "))
    }
}

impl Member {
    fn label(&self) -> String {
        match (self.role.as_str(), self.state.as_str()) {
            ("voter", "online" | "unknown") => self.node.to_string(),
            (role, "online" | "unknown") => format!("{}({role})", self.node),
            (_, state) => format!("{}({state})", self.node),
        }
    }
}

impl Move {
    fn line(&self) -> String {
        let state = match self.progress {
            _ if self.is_cancelled => "being cancelled".to_owned(),
            None => "waiting".to_owned(),
            Some(Progress { is_sealed: true, .. }) => "handing over".to_owned(),
            Some(Progress { keys, keys_total, bytes, bytes_total, .. }) => {
                let (sent, all) = (HumanBytes(bytes), HumanBytes(bytes_total.max(bytes)));
                format!("{keys} of {} keys, {sent} of about {all}", keys_total.max(keys))
            }
        };
        let (Move { id, from, to, .. }, slots) = (self, describe(&self.slots.clone().into()));
        format!("move {id:<4} group {from} to {to}, {slots}: {state}")
    }
}

fn describe(slots: &SlotSet) -> String {
    let shown = SlotSet::from_ranges(slots.ranges().take(RANGES_SHOWN_MAX));
    match slots.len() {
        0 => "no slots".to_owned(),
        1 => format!("slot {slots}"),
        len => format!("{len} slots ({shown}{})", if shown == *slots { "" } else { ",..." }),
    }
}

fn ask(target: &Target, words: &[&str]) -> Result<Reply> {
    let words: Vec<&[u8]> = words.iter().map(|word| word.as_bytes()).collect();
    let reply = target.access.connect(&target.node)?.ask(&words);
    reply.map_err(|source| Error::Connection { address: target.node.clone(), source })
}

fn order(target: &Target, command: &'static str, arguments: &[&str]) -> Result<()> {
    let words: Vec<&str> = command.split(' ').chain(arguments.iter().copied()).collect();
    match ask(target, &words)? {
        Reply::Error(text) if text.starts_with("ERR ") => {
            Err(Error::Usage { reason: text[4..].into() })
        }
        reply if reply.is_ok() => Ok(()),
        reply => Err(Error::UnexpectedReply { command, reply: format!("{reply:?}") }),
    }
}

/// Starts or cancels moves, and waits until they have ended. Returns whether they ended as asked.
pub(super) fn run(args: &MoveArgs) -> Result<bool> {
    Outline::of_cluster(&args.target)?;
    let (target, layout) = (&args.target, Layout::of(&args.target)?);
    let (slots, to, database) = match (args.cancel, &args.slots, args.to) {
        (None, Some(slots), Some(to)) => (slots.clone(), to, start(target, &layout, slots, to)?),
        (id, ..) => {
            let found = layout.moves.iter().find(|one| Some(one.id) == id);
            let reason = "there is no such move; cluster status lists them".to_owned();
            let one = found.ok_or(Error::Usage { reason })?;
            (one.slots.clone().into(), one.to, one.database.clone())
        }
    };
    // Otherwise the planner would undo the move, or start the cancelled one again.
    order(target, "DATABASE BALANCE", &[&database, "off"])?;
    if let Some(id) = args.cancel {
        order(target, "MEMBER CANCEL", &[&id.to_string()])?;
    }
    let layout = wait(target, &database, &slots)?;
    let arrived = layout.groups.iter().find(|group| group.id == to).map(Group::slots);
    let left = slots.difference(&arrived.unwrap_or_default());
    match (target.json, left.is_empty()) {
        (true, _) => outln!(
            "{}",
            serde_json::json!({ "moved": slots.len() - left.len(), "not_moved": left.len() })
        ),
        (false, true) => outln!("moved {} to group {to}", describe(&slots)),
        (false, false) => outln!("cancelled the move of {}", describe(&left)),
    }
    Ok(left.is_empty() == args.cancel.is_none())
}

/// Starts one move from each group that has some of `slots`, and returns their database.
fn start(target: &Target, layout: &Layout, slots: &SlotSet, to: u64) -> Result<String> {
    let usage = |reason| Err(Error::Usage { reason });
    let found = layout.groups.iter().find(|group| group.id == to && group.slots.is_some());
    let Some(Group { database, .. }) = found else {
        return usage(format!(
            "there is no group {to} with slots; cluster status lists the groups"
        ));
    };
    let groups = || layout.groups.iter().filter(|group| group.database == *database);
    let unassigned = groups().fold(slots.clone(), |rest, group| rest.difference(&group.slots()));
    if !unassigned.is_empty() {
        return usage(format!("slots {unassigned} belong to no group; use CLUSTER ADDSLOTS"));
    }
    for from in groups().filter(|group| group.id != to && !group.slots().is_disjoint(slots)) {
        let part = from.slots().intersection(slots).to_string();
        order(target, "MEMBER MOVE", &[&part, &from.id.to_string(), &to.to_string()])?;
    }
    Ok(database.clone())
}

/// Shows the progress until no move has any of `slots`, and returns the layout at that time.
fn wait(target: &Target, database: &str, slots: &SlotSet) -> Result<Layout> {
    let bar = if target.json { ProgressBar::hidden() } else { ProgressBar::new_spinner() };
    loop {
        let layout = Layout::of(target)?;
        let mut moves = layout.moves.iter().filter(|one| one.database == database);
        let Some(one) = moves.find(|one| !slots.is_disjoint(&one.slots.clone().into())) else {
            bar.finish_and_clear();
            return Ok(layout);
        };
        bar.set_message(one.line());
        std::thread::sleep(POLL_INTERVAL);
    }
}
