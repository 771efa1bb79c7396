//! `repair DIR`: what is wrong with a store's log, what can be repaired, and what that costs.
//!
//! Without `--apply` nothing is changed: the plan is printed. What loses nothing (a header, a length or a
//! marker that can be given back, corruption among what the tables hold) is repaired with `--apply` alone. To end
//! the log before what is corrupt, acknowledged entries and all, the first position that is given up has to be
//! named, as the plan names it: `--lose-from 1234`. Where another node has the entries this refuses: a
//! replica is repaired by its peers when it is started, a backup by its primary. Whatever a file held
//! before is kept beside it. Tables and manifest are not repaired: then the whole directory is restored from a backup.

use std::path::Path;
use std::process::ExitCode;

use clap::Args;
use serde_json::{Value, json};
use strandline_engine::{group_dir, state_dir};
use strandline_wal::disk::Disk;
use strandline_wal::{Lsn, Positions, Salvage, Tail};

use super::store::{StoreArgs, StoreAtRest};
use super::verify::{self, Corruption, HARD_STATE_FILE, reach, verify_store};
use crate::cli::error::{self, Result};
use crate::cli::shell::quoted;
use crate::replicaof::state_file;

/// Say what is wrong with the log of a store that is not running, and repair it.
#[derive(Debug, Args)]
pub(crate) struct RepairArgs {
    #[command(flatten)]
    pub(crate) store: StoreArgs,
    /// Only print the plan, which is what happens without --apply.
    #[arg(long, conflicts_with = "apply")]
    pub(crate) dry_run: bool,
    /// Do it.
    #[arg(long)]
    pub(crate) apply: bool,
    /// Consent to losing acknowledged entries: the first position that is given up, as the plan names it.
    #[arg(long, value_name = "POSITION", requires = "apply")]
    pub(crate) lose_from: Option<u64>,
    /// Go on although a peer or a primary could repair it: because none is left.
    #[arg(long)]
    pub(crate) without_peers: bool,
    /// Print one JSON object.
    #[arg(long)]
    pub(crate) json: bool,
}

/// Repairs: exit code 0 if nothing was wrong or all is repaired without loss, 1 if something is wrong, remains
/// so or was given up, 3 if it could not run.
pub(crate) fn run(args: RepairArgs) -> ExitCode {
    let outcome = repair(&args).map(|report| {
        match args.json {
            true => say_line!("{}", report.json(&args.store.dir)),
            false => say!("{}", report.text()),
        }
        report.is_good()
    });
    error::exit("repair", outcome)
}

/// Why nothing is given up without the manifest.
const NO_MANIFEST: &str = "the manifest of the tables cannot be read, so nobody knows what the log may lose: if a volume \
                           is not mounted, mount it; otherwise restore the whole directory from one backup, never single \
                           files";

/// What may be all that is wrong where files are missing.
const MOUNT: &str = "if a volume is not mounted, mount it; otherwise ";

/// What remains where nothing can be repaired. An older file may pass for whole, and lacks what was written since.
const RESTORE: &str = "restore the whole directory from one backup, never single files";

/// What is left to do without a backup where tables are corrupt. A store that runs trims its log, which may have the only good copy.
const COPY_OUT: &str =
    "copy the directory away, start the store, and if it opens copy out what can still be read";

/// How a node of a cluster comes back that cannot start.
pub(crate) const TAKE_IN_AGAIN: &str = "move the directory away, and start the node with an empty one: under a new number (cluster add) if a node leads; if none \
                                        does, under its own number, with all nodes named in --cluster";

/// What was found and done.
#[derive(Debug)]
struct Report {
    salvage: Salvage,
    /// What is wrong with the log.
    damages: Vec<Corruption>,
    /// What is wrong with everything else; it stays so.
    others: Vec<Corruption>,
    /// Who could repair it.
    peer: Option<String>,
    /// The last position that the tables hold; none if nobody knows.
    flushed: Option<u64>,
    /// What is corrupt after it was repaired, and needed.
    left: usize,
    /// Somebody has started the store since it was repaired: it has said itself what is corrupt, if anything is.
    is_started: bool,
    /// A backup was taking over its primary's state when it ended, and goes on with that.
    is_unfinished: bool,
    /// What to do about all that is corrupt beside the log, if that comes back without a backup.
    remedy: Option<String>,
    /// What was typed, for advice that can be pasted.
    command: String,
}

fn repair(args: &RepairArgs) -> Result<Report> {
    let mut store = StoreAtRest::open(&args.store)?;
    let found = verify_store(&store)?;
    let state = state_dir(&store.dir);
    let is_state_corrupt = found.others.iter().any(|one| one.is_in(&state));
    // Of what corrupt tables hold, the log may have the only good copy.
    let held = found.flushed.filter(|_| !is_state_corrupt).unwrap_or(0);
    let needed = Lsn(held.saturating_add(1));
    // The log takes that for no loss, for it is asked for nothing that the tables have. What came after them was in the files that
    // are missing.
    let is_short = found.is_short && !is_state_corrupt;
    let judged = |mut salvage: Salvage| match (found.flushed, salvage.cut) {
        (None, Some(_)) => salvage.refused(NO_MANIFEST.into()),
        (Some(_), Some(_)) if is_state_corrupt => {
            salvage.refused(both_corrupt(&found, &state, &args.store.command("repair")))
        }
        (_, None) if is_short && salvage.is_needed() => {
            salvage.cut = Some(Positions { first: needed, last: Lsn(u64::MAX / 2) });
            salvage
        }
        _ => salvage,
    };
    let salvage = judged(Salvage::plan(&*store.disk, &store.log, needed)?);
    let peer = peer(&*store.disk, &store.dir).filter(|_| !args.without_peers);
    let mut report = Report {
        remedy: remedy(&found, &store.dir),
        damages: Vec::new(),
        others: Vec::new(),
        peer: peer.clone(),
        flushed: found.flushed,
        left: 0,
        is_started: false,
        is_unfinished: found.copy.is_some(),
        command: args.store.command("repair")
            + if args.without_peers { " --without-peers" } else { "" },
        salvage,
    };
    for error in &report.salvage.damages {
        report.damages.push(Corruption::of(error.duplicate())?);
    }
    let consents = !is_short || args.lose_from.is_some_and(|from| from <= needed.0);
    if args.apply && consents && report.peer.is_none() && report.salvage.is_needed() {
        store.release_log();
        let is_known = found.flushed.is_some() && !is_state_corrupt;
        let lose_from = args.lose_from.filter(|_| is_known).map(Lsn);
        let salvage = Salvage::apply(&*store.disk, &store.log, needed, lose_from)?;
        report.salvage = judged(salvage);
        report.is_started = report.salvage.is_applied && !store.lock_again()?;
        if report.salvage.is_applied && !report.is_started {
            let left = verify_store(&store)?;
            report.left = left.others.len();
            report.remedy = peer.or_else(|| remedy(&left, &store.dir));
            // What is corrupt in the log and in the tables is not missed.
            if !left.damages.is_empty()
                && Salvage::plan(&*store.disk, &store.log, needed)?.is_needed()
            {
                report.left += left.damages.len();
            }
        }
    }
    report.others = found.others;
    Ok(report)
}

/// The command that moves the tables out of the way.
fn move_aside(state: &Path) -> String {
    format!("`mv {} {}`", quoted(state), quoted(&state.with_extension("aside")))
}

/// How all that is corrupt beside the log comes back without a backup, if it does: tables from a log that is sound and was
/// never trimmed.
fn remedy(found: &verify::Report, dir: &Path) -> Option<String> {
    let (state, standing) = (state_dir(dir), group_dir(dir).join(state_file::STATE_FILE));
    let is_whole = found.first == 1 && found.damages.is_empty() && found.tail == Tail::Clean;
    let mut steps = Vec::new();
    if found.others.iter().any(|one| one.is_in(&standing)) {
        steps.push(state_file::remedy(&standing));
        if found.lacks_standing.is_some() {
            steps.push(format!(
                "if it was a node of a cluster, it lacks {HARD_STATE_FILE}: {TAKE_IN_AGAIN}"
            ));
        }
    }
    if found.others.iter().any(|one| one.is_in(&state)) {
        steps.push(format!(
            "the log is sound and has every entry since the first, so the tables can be made from it: {}, and start the store",
            move_aside(&state)
        ));
        if !is_whole {
            return None;
        }
    }
    let is_all = found.others.iter().all(|one| one.is_in(&state) || one.is_in(&standing));
    (is_all && !steps.is_empty()).then(|| steps.join("; "))
}

/// Why nothing of the log is given up or let go while tables are corrupt, and what to do.
fn both_corrupt(found: &verify::Report, state: &Path, command: &str) -> String {
    let from_log = match found.first {
        0 | 1 => {
            format!(
                "; then stop it, bring the copy back to where it was, {}, and `{command}` says what the log alone gives back",
                move_aside(state)
            )
        }
        _ => String::new(),
    };
    format!(
        "tables are corrupt as well, and of what they hold the log may have the only good copy, so nothing of it is let go: \
         {RESTORE}; if there is none, {COPY_OUT}{from_log}"
    )
}

/// Who has what this node has, if somebody does.
fn peer(disk: &dyn Disk, dir: &Path) -> Option<String> {
    let group = group_dir(dir);
    if group.join(HARD_STATE_FILE).exists() {
        return Some(format!(
            "this is a replica of a cluster: start it, and its peers send what is corrupt; if it does not start, {TAKE_IN_AGAIN}"
        ));
    }
    let follows = state_file::read(disk, &group.join(state_file::STATE_FILE)).ok()?.follows?;
    Some(format!(
        "this is a backup of {follows}: move the directory away, start it with an empty one, and type there REPLICAOF {} \
         (unless its settings say so; before it CONFIG SET masterauth if the primary has a password): it sends everything",
        follows.as_words()
    ))
}

impl Report {
    fn is_good(&self) -> bool {
        let is_repaired = self.salvage.is_applied && self.salvage.cut.is_none() && self.left == 0;
        let is_sound = self.damages.is_empty() && self.others.is_empty();
        is_repaired || (is_sound && !self.salvage.is_needed())
    }

    /// What to do now.
    fn advice(&self) -> String {
        let salvage = &self.salvage;
        if salvage.is_applied {
            return match (salvage.cut, self.left) {
                (_, 1..) => {
                    let remedy = self.remedy.as_deref().unwrap_or(RESTORE);
                    format!("repaired as far as it goes, and something is left corrupt: {remedy}")
                }
                (None, _) if self.is_started => {
                    "repaired without loss; the store has been started".into()
                }
                (None, _) => "repaired without loss: start the store".into(),
                (Some(cut), _) => format!(
                    "repaired: the log goes on at position {}; what is left of that which was given up is kept in the \
                     files named above",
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
                "nothing was changed: start the store, which goes on taking over its primary's state{peer}"
            );
        }
        if let Some(peer) = &self.peer
            && (salvage.is_needed() || salvage.unclear.is_some() || !self.others.is_empty())
        {
            return format!("nothing was changed: {peer}; if none is left, say --without-peers");
        }
        if let Some(unclear) = &salvage.unclear {
            return format!("nothing was changed: {unclear}");
        }
        match (salvage.cut, salvage.is_needed()) {
            (Some(cut), _) => format!(
                "nothing was changed: {}{RESTORE}; if there is none, give up what is named above with \
                 `{} --apply --lose-from {}`",
                if cut.is_open() { MOUNT } else { "" },
                self.command,
                cut.first
            ),
            (None, true) if self.others.is_empty() => {
                format!("nothing was changed; `{} --apply` repairs it without loss", self.command)
            }
            (None, true) => format!(
                "nothing was changed; `{} --apply` repairs the log without loss, and says what to do about the rest",
                self.command
            ),
            (None, false) if self.others.is_empty() && self.damages.is_empty() => {
                "there is nothing to repair".into()
            }
            (None, false) if self.others.is_empty() => {
                "nothing has to be repaired: what is corrupt is in the tables; start the store"
                    .into()
            }
            (None, false) => {
                let remedy = self.remedy.clone();
                let remedy =
                    remedy.unwrap_or_else(|| format!("{RESTORE}; if there is none, {COPY_OUT}"));
                format!("nothing was changed: {remedy}")
            }
        }
    }

    fn text(&self) -> String {
        let salvage = &self.salvage;
        let mut text = String::new();
        for corruption in self.damages.iter().chain(&self.others) {
            text += &corruption.line();
        }
        text += &format!("the tables hold everything up to {}\n", reach(self.flushed));
        if let Tail::Suspect { path, offset, first } = &salvage.tail {
            text += &format!(
                "suspect: {} from offset {offset} on: position {first} and what follows was under way in a \
                 crash, or has gone bad; the log opens without it\n",
                path.display()
            );
        }
        // Nobody knows how many they are only where the file is shorter than its header says.
        let (cut_off, suspect): (Vec<_>, Vec<_>) =
            salvage.suspect.iter().copied().partition(Positions::is_open);
        for (positions, words) in [
            (&salvage.lost, "certainly lost, and they were durable"),
            (&suspect, "cannot be read, and were perhaps never acknowledged"),
            (
                &cut_off,
                "cannot be read, and may have been acknowledged: the newest file was cut off, which no \
                 crash does",
            ),
            (&salvage.unreadable, "cannot be read, and are in the tables: nothing needs them here"),
        ] {
            for positions in positions {
                text += &format!("{}: {words}\n", range(*positions));
            }
        }
        for (positions, words) in [
            (salvage.cut, "given up: the corruption, and all that stands behind it"),
            (salvage.let_go, "let go, as by a trim: they are in the tables"),
            (
                salvage.doubtful,
                "remain, and a segment behind them is gone: if the log was ever truncated there, they \
                 may be what was truncated",
            ),
            (salvage.remains, "remain"),
        ] {
            if let Some(positions) = positions {
                text += &format!("{}: {words}\n", range(positions));
            }
        }
        for path in &salvage.given_back {
            text += &format!("{}: gets back its header, its length or a marker\n", path.display());
        }
        for (from, to) in &salvage.aside {
            let verb = if salvage.is_applied { "is" } else { "would be" };
            text += &format!("{} {verb} kept as {}\n", from.display(), to.display());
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
        let damages = self.damages.iter().chain(&self.others).map(Corruption::json);
        let suspect = match &salvage.tail {
            Tail::Suspect { path, offset, first } => {
                json!({"file": path.display().to_string(), "offset": offset, "first": first.0})
            }
            _ => Value::Null,
        };
        let aside = salvage.aside.iter().map(|(from, to)| {
            json!({"file": from.display().to_string(), "kept_as": to.display().to_string()})
        });
        json!({
            "dir": dir.display().to_string(),
            "damages": damages.collect::<Vec<_>>(),
            "suspect_tail": suspect,
            "flushed": self.flushed,
            "lost": all(&salvage.lost),
            "suspect": all(&salvage.suspect),
            "unreadable": all(&salvage.unreadable),
            "given_up": one(salvage.cut),
            "let_go": one(salvage.let_go),
            "doubtful": one(salvage.doubtful),
            "remains": one(salvage.remains),
            "given_back": salvage.given_back.iter().map(|path| path.display().to_string()).collect::<Vec<_>>(),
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
    fn an_end_that_nobody_knows_is_said_to_be_none() {
        let of = |last| range(Positions { first: Lsn(5), last: Lsn(last) });
        assert_eq!((of(5), of(6)), ("position 5".into(), "positions 5 to 6".into()));
        assert!(of(u64::MAX / 2).contains("5 and everything after it"));
    }
}
