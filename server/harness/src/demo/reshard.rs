//! `strandline demo reshard`: adds a node to a sharded cluster under load, and kills the leader of a
//! group while it gives slots away.

use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, Instant};

use indicatif::ProgressBar;
use strandline_cli_common::error::Result;

use super::{AFTERWARDS, DemoArgs, under_load, wait_for};
use crate::full_speed::unique_keys::Load;
use crate::nodes::Nodes;
use crate::nodes::status::Snapshot;
use crate::report::demo::{Report, milliseconds};

pub(super) const CLIENTS: u64 = 8;
/// The number of hash tags. Each is nearly always a slot of its own.
pub(super) const TAGS: u64 = 1024;

pub(super) fn show(args: &DemoArgs) -> Result<Report> {
    under_load(args, |nodes, load, bar| grow(args, nodes, load, bar))
}

/// Adds a node, kills the first leader that moves slots, and waits for the balance.
fn grow(args: &DemoArgs, nodes: &mut Nodes<'_>, load: &Load, bar: &ProgressBar) -> Result<Report> {
    let count = nodes.ids().len() + 1;
    wait_for("no leaders were elected", || {
        let snapshot = nodes.snapshot(1).ok()?;
        (snapshot.has_leader && snapshot.groups.len() == count - 1).then_some(())
    })?;
    let writes_per_s = load.watch(args.seconds, bar)?;
    load.longest_ms.store(0, Relaxed);

    bar.set_message(format!("adding node {count}"));
    let added = Instant::now();
    let new = nodes.create(false)?;
    nodes.start(new)?;
    let victim = wait_for("no slot has moved", || {
        // If every move was too quick to be seen, any leader will do.
        let snapshot = nodes.snapshot(1).ok()?;
        let source = snapshot.moves.first().map(|one| one.from);
        let source = source.or(even_shares(&snapshot, count).map(|_| 1))?;
        snapshot.groups.iter().find(|group| group.id == source)?.leader_id
    })?;

    bar.set_message(format!("kill -9 of node {victim}"));
    let killed = Instant::now();
    nodes.kill(victim)?;
    std::thread::sleep(AFTERWARDS);
    nodes.start(victim)?;
    let ready_after = killed.elapsed();

    bar.set_message("moving slots");
    let shares =
        wait_for("the slots were not balanced", || even_shares(&nodes.snapshot(1).ok()?, count))?;
    let shares: Vec<String> = shares.iter().map(usize::to_string).collect();
    let details = vec![
        ("killed", format!("node {victim}")),
        ("slots_per_group", shares.join(" ")),
        ("balanced_after", format!("{} ms", milliseconds(added.elapsed()))),
    ];
    let resumed_after = Duration::from_millis(load.longest_ms.load(Relaxed));
    Ok(Report { writes_per_s, ready_after, resumed_after, details, ..Report::default() })
}

/// Returns the slots of each group, if there are `count` groups with about as many keys.
fn even_shares(snapshot: &Snapshot, count: usize) -> Option<Vec<usize>> {
    let keys: Vec<u64> = snapshot.groups.iter().map(|group| group.keys).collect::<Option<_>>()?;
    let is_even = keys.iter().max()? * 10 <= keys.iter().min()? * 12;
    let is_done = keys.len() == count && is_even && snapshot.moves.is_empty();
    is_done.then(|| snapshot.groups.iter().map(|group| group.slot_count()).collect())
}
