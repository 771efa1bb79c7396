//! `strandline cluster move`: starts or cancels moves of slots, and waits for their end.

use std::time::Duration;

use clap::Args;
use indicatif::ProgressBar;
use strandline_cli_common::error::{Error, Result};
use strandline_cli_common::outln;
use strandline_replication::cluster::SlotSet;
use strandline_server::cluster::moves::parse_slots;
use strandline_server::monitor::status::{GroupStatus, Snapshot};

use super::Target;
use super::query::{slot_set, slots_of};
use super::status::{describe_slots, move_line};

const POLL_INTERVAL: Duration = Duration::from_millis(100);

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

/// Starts or cancels moves, and waits until they have ended. Returns whether they ended as asked.
pub(super) fn run(args: &MoveArgs) -> Result<bool> {
    let target = &args.target;
    let snapshot = target.member_snapshot()?;
    let (slots, to, database) = match (args.cancel, &args.slots, args.to) {
        (None, Some(slots), Some(to)) => (slots.clone(), to, start(target, &snapshot, slots, to)?),
        (id, ..) => {
            let found = snapshot.moves.iter().find(|one| Some(one.id) == id);
            let reason = "there is no such move; cluster status lists them".to_owned();
            let one = found.ok_or(Error::Usage { reason })?;
            (slot_set(&one.slots), one.to, one.database.clone())
        }
    };

    // Otherwise the planner would undo the move, or start the cancelled one again.
    target.order("DATABASE BALANCE", &[&database, "off"])?;
    if let Some(id) = args.cancel {
        target.order("MEMBER CANCEL", &[&id.to_string()])?;
    }

    let snapshot = wait(target, &database, &slots)?;
    let arrived = snapshot.groups.iter().find(|group| group.id == to).map(slots_of);
    let left = slots.difference(&arrived.unwrap_or_default());
    match (target.json, left.is_empty()) {
        (true, _) => outln!(
            "{}",
            serde_json::json!({ "moved": slots.len() - left.len(), "not_moved": left.len() })
        ),
        (false, true) => outln!("moved {} to group {to}", describe_slots(&slots)),
        (false, false) => outln!("cancelled the move of {}", describe_slots(&left)),
    }
    Ok(left.is_empty() == args.cancel.is_none())
}

/// Starts one move from each group that has some of `slots`, and returns their database.
fn start(target: &Target, snapshot: &Snapshot, slots: &SlotSet, to: u64) -> Result<String> {
    let usage = |reason| Err(Error::Usage { reason });
    let found = snapshot.groups.iter().find(|group| group.id == to && group.slots.is_some());
    let Some(GroupStatus { database, .. }) = found else {
        return usage(format!(
            "there is no group {to} with slots; cluster status lists the groups"
        ));
    };
    let groups = || snapshot.groups.iter().filter(|group| group.database == *database);
    let unassigned = groups().fold(slots.clone(), |rest, group| rest.difference(&slots_of(group)));
    if !unassigned.is_empty() {
        return usage(format!("slots {unassigned} belong to no group; use CLUSTER ADDSLOTS"));
    }
    for from in groups().filter(|group| group.id != to && !slots_of(group).is_disjoint(slots)) {
        let part = slots_of(from).intersection(slots).to_string();
        target.order("MEMBER MOVE", &[&part, &from.id.to_string(), &to.to_string()])?;
    }
    Ok(database.clone())
}

/// Shows the progress until no move has any of `slots`, and returns the snapshot at that time.
fn wait(target: &Target, database: &str, slots: &SlotSet) -> Result<Snapshot> {
    let bar = if target.json { ProgressBar::hidden() } else { ProgressBar::new_spinner() };
    loop {
        let snapshot = target.snapshot()?;
        let mut moves = snapshot.moves.iter().filter(|one| one.database == database);
        let Some(one) = moves.find(|one| !slots.is_disjoint(&slot_set(&one.slots))) else {
            bar.finish_and_clear();
            return Ok(snapshot);
        };
        bar.set_message(move_line(one));
        std::thread::sleep(POLL_INTERVAL);
    }
}
