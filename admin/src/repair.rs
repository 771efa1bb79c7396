//! `repair DIR`: reports corruption in a store's log and repairs it.
//!
//! Without `--apply` the command only prints its plan. `--apply` alone makes repairs that lose
//! nothing: it restores headers, lengths and markers, and drops corrupt entries that are already in
//! tables. Truncating the log at a corruption can lose acknowledged entries, so the user must
//! confirm the first lost position with `--lose-from`.
//!
//! The command refuses to act if another node has the data: peers repair a cluster node when it
//! starts, and a primary resynchronizes its replica. Every changed file is first copied next to the
//! original. Tables and the manifest cannot be repaired; the directory must then be restored from a
//! backup, or its intact keys salvaged.
//!
//! A server's node that has lost its current cluster map or a hard state cannot start without
//! peers. With `--without-peers`, the command prepares its directory to found a new cluster. That
//! moves the logs into the tables, and keeps no copies.

use std::path::Path;

use clap::Args;
use serde_json::{Value, json};
use strandline_cli_common::error::{Error, Result};
use strandline_cli_common::quoted;
use strandline_disk::{STORE_ADMIN, remove_durably};
use strandline_wal::{Lsn, Positions, Salvage, Tail};

use crate::corruption::Corruption;
use crate::owner::Owner;
use crate::store::{COMMIT_POINT_FILE, OfflineStore, Scope, StoreArgs};
use crate::verify::{self, describe_flushed, verify_store};

/// The arguments of `repair`.
#[derive(Clone, Debug, Args)]
pub struct RepairArgs {
    #[command(flatten)]
    store: StoreArgs,
    /// Only print the plan. This is the default.
    #[arg(long, conflicts_with = "apply")]
    dry_run: bool,
    /// Carry out the plan.
    #[arg(long)]
    apply: bool,
    /// Accept the loss of acknowledged entries from this position on, as shown in the plan.
    #[arg(long, value_name = "POSITION", requires = "apply")]
    lose_from: Option<u64>,
    /// Repair locally even though this is a replica, because no other node has the data.
    #[arg(long)]
    without_peers: bool,
    /// Print one JSON object for each report.
    #[arg(long)]
    json: bool,
}

/// Runs the repair. Returns whether the store needs no repair now, even if this one has discarded
/// entries with the user's consent.
pub(crate) fn run(args: &RepairArgs, owner: &dyn Owner) -> Result<bool> {
    // A new cluster affects all groups.
    if args.without_peers
        && args.store.group.is_none()
        && let Some(is_good) = refound(args, owner)?
    {
        return Ok(is_good);
    }

    let selections = args.store.each_report()?;
    let has_several = selections.len() > 1;
    if args.apply && has_several {
        let reason = "the directory holds several groups: run this without --apply to see what \
                      each needs, and select one with --group"
            .into();
        return Err(Error::Usage { reason });
    }

    let mut is_good = true;
    for store in selections {
        let args = RepairArgs { store, ..args.clone() };
        let report = repair(&args, owner)?;
        is_good &= report.is_good();

        let is_shared = args.store.scope == Scope::Shared;
        if !(is_shared && has_several && report.is_good()) {
            args.store.print(args.json, &report.text(is_shared), report.json(&args.store.dir));
        }
    }
    Ok(is_good)
}

/// Prepares a new cluster and prints the result, if that corrects everything that is wrong. Returns
/// whether it has been done, or `None` if this is not such a case.
fn refound(args: &RepairArgs, owner: &dyn Owner) -> Result<Option<bool>> {
    let mut lost = Vec::new();
    for store in args.store.each_report()? {
        let mut report = repair(&RepairArgs { store, apply: false, ..args.clone() }, owner)?;
        lost.extend(report.other_corruptions.extract_if(.., |one| one.needs_new_cluster));
        if !report.is_good() {
            return Ok(None);
        }
    }
    if lost.is_empty() {
        return Ok(None);
    }

    let whole = StoreArgs { scope: Scope::Shared, ..args.store.clone() };
    let mut store = verify::open(&whole, owner)?;
    store.release_log();
    let (plan, refusal) = match owner.refound(&store, args.apply) {
        Err(Error::Wrong { reason }) => (Vec::new(), Some(reason)),
        plan => (plan?, None),
    };

    let is_applied = args.apply && refusal.is_none();
    let advice = match refusal {
        Some(reason) => format!("nothing was changed: {reason}; otherwise {RESTORE}"),
        None if is_applied => "repaired: start the node, and run `strandline cluster init`".into(),
        None => format!(
            "nothing was changed; copy the directory, and run `{} --without-peers --apply`, after \
             which this node can found a new cluster, but cannot return to its old one",
            whole.command("repair")
        ),
    };

    let findings: String = lost.iter().map(Corruption::line).collect();
    let steps: String = plan.iter().chain([&advice]).flat_map(|line| [line, "\n"]).collect();
    let json = json!({
        "dir": whole.dir.display().to_string(),
        "corruptions": lost,
        "new_cluster": plan,
        "needed": true,
        "applied": is_applied,
        "advice": advice,
    });
    whole.print(args.json, &(findings + &steps), json);
    Ok(Some(is_applied))
}

/// Advice for a cluster node that cannot start.
pub const REPLACE_NODE: &str = "move the directory away, and start the node with an empty one; it \
    then receives the data from the other nodes; keep the old directory, which may have writes \
    that they lack";

/// The reason why the log is not truncated when the manifest is unreadable.
const NO_MANIFEST: &str = "the manifest cannot be read, so it is unknown which log entries are \
    still needed: if a volume is not mounted, mount it; otherwise restore the whole directory \
    from one backup, never single files";

/// Missing files may only mean that a volume is not mounted.
const MOUNT: &str = "if a volume is not mounted, mount it; otherwise ";

/// The last resort. Restoring single files is unsafe, because an old file can look valid while
/// lacking later writes.
const RESTORE: &str = "restore the whole directory from one backup, never single files";

/// Advice for corrupt tables that can be neither restored nor salvaged. The copy comes first
/// because a running store trims its log, which may hold the only good copy.
const COPY_OUT: &str = "make a copy of the directory, start the store, and if it opens copy out \
    the readable data; if it does not, keep the directory, which this program cannot repair";

/// The findings and the actions taken.
#[derive(Debug)]
struct Report {
    salvage: Salvage,
    /// Corruption in the log.
    log_corruptions: Vec<Corruption>,
    /// Corruption outside the log, which this command does not repair.
    other_corruptions: Vec<Corruption>,
    /// Advice on recovering from another node, if one has the data.
    peer: Option<String>,
    /// The last position stored in tables, if known.
    flushed: Option<u64>,
    /// The number of corruptions that remain after the repair and affect needed data.
    left: usize,
    /// Whether a program opened the store after the repair, which prevents verifying it again.
    is_started: bool,
    /// Whether the node stopped during a full sync, which it resumes at start-up.
    is_unfinished: bool,
    /// Advice for the corruption outside the log, if it can be fixed without a backup.
    remedy: Option<String>,
    /// Advice for saving the intact data if there is no backup.
    copy_out: String,
    /// The command line of this invocation, for advice that can be pasted.
    command: String,
}

fn repair(args: &RepairArgs, owner: &dyn Owner) -> Result<Report> {
    let mut store = verify::open(&args.store, owner)?;
    let found = verify_store(&store, owner, args.json)?;
    let state = store.state();
    let is_state_corrupt = found.other_corruptions.iter().any(|one| one.is_in(&state));
    // If tables are corrupt, the log may hold the only good copy of their data.
    let held = found.flushed.filter(|_| !is_state_corrupt).unwrap_or(0);
    let needed = Lsn(held.saturating_add(1));
    // If the log ends before the tables do, the WAL sees no loss because none of its entries is
    // needed. But later entries may have been in the missing files.
    let is_short = found.is_short && !is_state_corrupt;
    let both_corrupt = both_corrupt(&found, &store, &args.store.command("repair"));
    let judged = |mut salvage: Salvage| match (found.flushed, salvage.cut) {
        (None, Some(_)) => salvage.refused(NO_MANIFEST.into()),
        (Some(_), Some(_)) if is_state_corrupt => salvage.refused(both_corrupt.clone()),
        (_, None) if is_short && salvage.is_needed() => {
            salvage.cut = Some(Positions { first: needed, last: Lsn(u64::MAX / 2) });
            salvage
        }
        _ => salvage,
    };
    let plan = |store: &OfflineStore| match store.scope() {
        Scope::Shared => Ok(Salvage::default()),
        _ => Salvage::plan(&*store.scratch_disk_for_log()?, &store.log(), needed),
    };
    let salvage = judged(plan(&store)?);

    let peer = peer(&found, &store).filter(|_| !args.without_peers);
    let mut report = Report {
        remedy: remedy(&found, &store),
        copy_out: copy_out(&found, &store),
        log_corruptions: Vec::new(),
        other_corruptions: Vec::new(),
        peer: peer.clone(),
        flushed: found.flushed,
        left: 0,
        is_started: false,
        is_unfinished: found.copy().is_some(),
        command: args.store.command("repair")
            + if args.without_peers { " --without-peers" } else { "" },
        salvage,
    };
    for error in &report.salvage.corruptions {
        report.log_corruptions.push(Corruption::of(error.duplicate())?);
    }

    let journal = if report.salvage.cut.is_some() {
        strandline::journal_backups(&**store.disk(), store.dir())?
    } else {
        Vec::new()
    };
    let consents = !is_short || args.lose_from.is_some_and(|from| from <= needed.0);
    if args.apply && consents && report.peer.is_none() && report.salvage.is_needed() {
        let is_known = found.flushed.is_some() && !is_state_corrupt;
        let lose_from = if is_known { args.lose_from.map(Lsn) } else { None };

        // The journal goes first, because a second run would find a valid log and leave it.
        let may_cut =
            report.salvage.cut.zip(lose_from).is_some_and(|(cut, from)| cut.first >= from);
        if may_cut && report.salvage.blocked_reason.is_none() {
            strandline::discard_journal(&**store.disk(), store.dir())?;
            // A replica's commit point would prove the loss that the operator has just accepted.
            remove_durably(&**store.disk(), &store.file(COMMIT_POINT_FILE))?;
        }

        store.release_log();
        let salvage = Salvage::apply(&**store.disk(), &store.log(), needed, lose_from)?;
        report.salvage = judged(salvage);
        report.is_started = report.salvage.is_applied && !store.lock_again()?;
        if report.salvage.is_applied && !report.is_started {
            let left = verify_store(&store, owner, args.json)?;
            report.left = left.other_corruptions.len();
            report.remedy = peer.or_else(|| remedy(&left, &store));
            // Corrupt log entries do not count if the tables already hold them.
            if !left.log_corruptions.is_empty() && plan(&store)?.is_needed() {
                report.left += left.log_corruptions.len();
            }
        }
    }

    report.salvage.backups.extend(journal);
    report.other_corruptions = found.other_corruptions;
    Ok(report)
}

/// Returns the shell command that moves the tables out of the way.
fn move_aside(state: &Path) -> String {
    format!("`mv {} {}`", quoted(state), quoted(state.with_extension("aside")))
}

/// Returns advice if all corruption outside the log can be fixed without a backup. Tables can be
/// rebuilt from a valid log that was never trimmed, unless some of them were ingested.
fn remedy(found: &verify::Report, store: &OfflineStore) -> Option<String> {
    let state = store.state();
    let (in_state, others): (Vec<_>, Vec<_>) =
        found.other_corruptions.iter().partition(|one| one.is_in(&state));
    let steps = others.iter().map(|one| one.remedy().map(str::to_owned));
    let mut steps = steps.collect::<Option<Vec<_>>>()?;
    steps.dedup();

    if !in_state.is_empty() {
        let is_whole =
            found.first == 1 && found.log_corruptions.is_empty() && found.tail == Tail::Clean;
        if !is_whole || found.names_tables {
            return None;
        }
        steps.push(format!(
            "the log is valid and has every entry since the first, so the tables can be rebuilt \
             from it: {}, and start the store",
            move_aside(&state)
        ));
    }
    (!steps.is_empty()).then(|| steps.join("; "))
}

/// Returns the advice for saving the intact data of a store whose log is usable.
fn copy_out(found: &verify::Report, store: &OfflineStore) -> String {
    let is_alone = !store.is_of_node();
    #[cfg(feature = "replicated")]
    let is_alone = is_alone || crate::node::is_alone(store);

    // A salvage and an export both need the manifest, and only a server has the export.
    if found.flushed.is_none() {
        return COPY_OUT.into();
    } else if !store.has_server_keyspaces() {
        return salvage_advice(store).unwrap_or_else(|| COPY_OUT.into());
    }
    format!(
        "save the intact keys with `strandline export intact.rdb --dir {}{}`, which changes \
         nothing, and import that file into a server with an empty directory",
        quoted(store.dir()),
        if is_alone { "" } else { " --without-peers" }
    )
}

/// Returns the advice to salvage the store, unless it belongs to a server.
fn salvage_advice(store: &OfflineStore) -> Option<String> {
    if store.is_of_server() || store.has_server_keyspaces() {
        return None;
    }
    let replica = format!(" --group {} --without-peers", store.group());
    Some(format!(
        "copy the intact keys into a new store with `{STORE_ADMIN} salvage {} NEW_DIR{}`, which \
         changes nothing here and lists the keys that may be lost",
        quoted(store.dir()),
        if store.is_of_node() { &replica } else { "" }
    ))
}

/// Explains why the log is left untouched while tables are corrupt, and what to do instead.
fn both_corrupt(found: &verify::Report, store: &OfflineStore, command: &str) -> String {
    // A salvage fails if it needs one of the corrupt entries.
    let salvage = salvage_advice(store).map(|advice| format!("{advice}; if that fails, "));
    let salvage = salvage.unwrap_or_default();
    let from_log = match found.first {
        0 | 1 if !found.names_tables => {
            format!(
                "; then stop it, move the copy back, run {}, and run `{command}` to see what the \
                 log alone can recover",
                move_aside(&store.state())
            )
        }
        _ => String::new(),
    };
    format!(
        "tables are also corrupt and the log may have the only good copy of their data, so it is \
         left untouched: {RESTORE}; if there is none, {salvage}{COPY_OUT}{from_log}"
    )
}

/// Returns advice on recovering from another node, if this node is a replica.
fn peer(found: &verify::Report, store: &OfflineStore) -> Option<String> {
    if !store.is_of_node() {
        return found.own.peer.clone();
    }
    // A fenced node may hold a second history, and the cause says what to do with its directory.
    if let Some(fence) = store.fence() {
        return Some(fence);
    }
    #[cfg(feature = "replicated")]
    if crate::node::is_alone(store) {
        return None;
    }
    Some(format!(
        "this is a node of a cluster: if it has peers, start it so that they repair it, and if it \
         does not start, {REPLACE_NODE}"
    ))
}

impl Report {
    fn is_good(&self) -> bool {
        let salvage = &self.salvage;
        if salvage.is_applied {
            return self.left == 0;
        }
        // Corrupt log entries need no repair if the tables already hold them.
        let is_log_usable = self.log_corruptions.is_empty() || salvage.blocked_reason.is_none();
        is_log_usable && !salvage.is_needed() && self.other_corruptions.is_empty()
    }

    /// Returns the next action for the user.
    fn advice(&self) -> String {
        let salvage = &self.salvage;
        if salvage.is_applied {
            return match (salvage.cut, self.left) {
                (_, 1..) => {
                    format!(
                        "repaired as far as possible, but corruption remains: {}",
                        self.remedy()
                    )
                }
                (None, _) if self.is_started => {
                    "repaired without loss; the store has been started".into()
                }
                (None, _) => "repaired without loss: start the store".into(),
                (Some(cut), _) => format!(
                    "repaired: the log continues at position {}; the remains of the discarded \
                     entries are kept in the files named above",
                    cut.first
                ),
            };
        }

        if self.is_unfinished {
            let peer = self
                .peer
                .as_ref()
                .map_or(String::new(), |peer| format!("; if it does not start, {peer}"));
            return format!(
                "nothing was changed: start the store, which resumes its full sync{peer}"
            );
        }
        if let Some(peer) = &self.peer
            && (salvage.is_needed()
                || salvage.blocked_reason.is_some()
                || !self.other_corruptions.is_empty())
        {
            return format!(
                "nothing was changed: {peer}; if no other node is left, use --without-peers"
            );
        }
        if let Some(blocked_reason) = &salvage.blocked_reason {
            return format!("nothing was changed: {blocked_reason}");
        }

        match (salvage.cut, salvage.is_needed()) {
            (Some(cut), _) => format!(
                "nothing was changed: {}{RESTORE}; if there is none, discard the entries listed \
                 above with `{} --apply --lose-from {}`",
                if cut.is_open() { MOUNT } else { "" },
                self.command,
                cut.first
            ),
            (None, true) if self.other_corruptions.is_empty() => {
                format!("nothing was changed; `{} --apply` repairs it without loss", self.command)
            }
            (None, true) => format!(
                "nothing was changed; `{} --apply` repairs the log without loss, and says what \
                 to do about the rest",
                self.command
            ),
            (None, false)
                if self.other_corruptions.is_empty() && self.log_corruptions.is_empty() =>
            {
                "there is nothing to repair".into()
            }
            (None, false) if self.other_corruptions.is_empty() => {
                "nothing has to be repaired: the tables already hold the corrupt entries; start \
                 the store"
                    .into()
            }
            (None, false) => format!("nothing was changed: {}", self.remedy()),
        }
    }

    /// Returns the advice for the corruption that this command cannot repair.
    fn remedy(&self) -> String {
        let last_resort = || format!("{RESTORE}; if there is none, {}", self.copy_out);
        self.remedy.clone().unwrap_or_else(last_resort)
    }

    fn text(&self, is_shared: bool) -> String {
        let salvage = &self.salvage;
        let mut text = String::new();
        for corruption in self.log_corruptions.iter().chain(&self.other_corruptions) {
            text += &corruption.line();
        }
        if !is_shared {
            let flushed = describe_flushed(self.flushed);
            text += &format!("the tables hold everything up to {flushed}\n");
        }
        if let Tail::Suspect { path, offset, first } = &salvage.tail {
            text += &format!(
                "suspect: {} from offset {offset} on: position {first} and later were being \
                 written during a crash or are corrupt; the log opens without them\n",
                path.display()
            );
        }

        // A range has no known end only if the file is shorter than its header says.
        let (cut_off, suspect): (Vec<_>, Vec<_>) =
            salvage.suspect.iter().copied().partition(Positions::is_open);
        for (positions, words) in [
            (&salvage.lost, "were durable and are lost"),
            (&suspect, "cannot be read, and were perhaps never acknowledged"),
            (
                &cut_off,
                "cannot be read, and may have been acknowledged: the newest file was cut off, \
                 which no crash does",
            ),
            (&salvage.unreadable, "cannot be read, but the tables hold them"),
        ] {
            for positions in positions {
                text += &format!("{}: {words}\n", range(*positions));
            }
        }

        for (positions, words) in [
            (salvage.cut, "discarded: the corrupt entries and everything after them"),
            (salvage.trimmed, "trimmed: the tables hold them"),
            (
                salvage.uncertain,
                "kept in the log, but a later segment is missing: if the log was ever truncated \
                 there, they may be truncated entries",
            ),
            (salvage.remains, "kept in the log"),
        ] {
            if let Some(positions) = positions {
                text += &format!("{}: {words}\n", range(positions));
            }
        }

        for path in &salvage.restored {
            text += &format!("{}: its header, length or a marker is restored\n", path.display());
        }
        for (from, to) in &salvage.backups {
            let tense = if salvage.is_applied { "is" } else { "would be" };
            text += &format!("{} {tense} kept as {}\n", from.display(), to.display());
        }

        text += &format!("{}\n", self.advice());
        text
    }

    fn json(&self, dir: &Path) -> Value {
        let salvage = &self.salvage;
        let last = |range: &Positions| (!range.is_open()).then_some(range.last.0);
        let pair = |range: &Positions| json!([range.first.0, last(range)]);
        let all = |ranges: &[Positions]| ranges.iter().map(pair).collect::<Vec<_>>();
        let one = |range: Option<Positions>| range.as_ref().map_or(Value::Null, pair);

        let corruptions = self.log_corruptions.iter().chain(&self.other_corruptions);
        let aside = salvage.backups.iter().map(|(from, to)| {
            json!({"file": from.display().to_string(), "kept_as": to.display().to_string()})
        });

        json!({
            "dir": dir.display().to_string(),
            "corruptions": corruptions.collect::<Vec<_>>(),
            "suspect_tail": verify::suspect_tail(&salvage.tail),
            "flushed": self.flushed,
            "lost": all(&salvage.lost),
            "suspect": all(&salvage.suspect),
            "unreadable": all(&salvage.unreadable),
            "discarded": one(salvage.cut),
            "trimmed": one(salvage.trimmed),
            "uncertain": one(salvage.uncertain),
            "remains": one(salvage.remains),
            "restored": salvage.restored.iter().map(|path| path.display().to_string()).collect::<Vec<_>>(),
            "aside": aside.collect::<Vec<_>>(),
            "peer": self.peer,
            "needed": salvage.is_needed(),
            "applied": salvage.is_applied,
            "left_corrupt": self.left,
            "advice": self.advice(),
        })
    }
}

fn range(positions: Positions) -> String {
    if positions.is_open() {
        return format!(
            "position {} and everything after it (how many is not known)",
            positions.first
        );
    }
    match positions.last.0 - positions.first.0 {
        0 => format!("position {}", positions.first),
        _ => format!("positions {} to {}", positions.first, positions.last),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn formats_closed_and_open_ranges() {
        let of = |last| range(Positions { first: Lsn(5), last: Lsn(last) });
        assert_eq!((of(5), of(6)), ("position 5".into(), "positions 5 to 6".into()));
        assert!(of(u64::MAX / 2).contains("5 and everything after it"));
    }
}
