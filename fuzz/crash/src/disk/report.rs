//! The result of a run or of a verification, as text and as JSON.

use std::collections::BTreeMap;
use std::path::PathBuf;

use indicatif::{HumanBytes, HumanCount};
use serde_json::json;
use strandline_cli_common::{outln, quoted};

use super::life::{Activity, STORE};
use super::workload::Counts;
use crate::FailureKind;

/// The name in the JSON and the label in the table of each activity that is reported.
const LOCAL_ROWS: &[(&str, &str, Activity)] = &[
    ("ingestions", "ingestions", Activity::Ingestion),
    ("compactions", "ranges compacted", Activity::Compaction),
    ("snapshots", "snapshots checked", Activity::Read),
    ("checkpoints", "checkpoints checked", Activity::Checkpoint),
    ("backups", "backups restored and checked", Activity::Backup),
    ("full_checks", "checks of every key", Activity::FullCheck),
];
const REPLICATED_ROWS: &[(&str, &str, Activity)] = &[
    ("leader_kills", "  the leader alone", Activity::LeaderKill),
    ("pauses", "paused processes", Activity::Pause),
    ("leader_pauses", "  the leader", Activity::LeaderPause),
    ("kills_of_all", "kills of all nodes at once", Activity::KillOfAll),
    ("pauses_of_all", "pauses of all nodes at once", Activity::PauseOfAll),
    ("clean_restarts", "clean restarts", Activity::Close),
    ("empty_directories", "starts with an empty directory", Activity::EmptyDirectory),
    ("snapshot_transfers", "Raft snapshots begun", Activity::SnapshotTransfer),
    ("faults_in_snapshots", "  faults during one", Activity::FaultInSnapshot),
    ("async_bursts", "bursts of async writes", Activity::Burst),
    ("ingestions", "ingestions", Activity::Ingestion),
    ("compactions", "ranges compacted", Activity::Compaction),
    ("snapshots", "snapshots checked", Activity::Read),
    ("current_reads", "reads checked for staleness", Activity::CurrentRead),
    ("followed_commits", "commits checked for repeats", Activity::FollowedCommit),
    ("full_checks", "replicas checked and compared", Activity::FullCheck),
];

#[derive(Debug)]
pub(super) struct Finding {
    pub kind: FailureKind,
    pub message: String,
    /// The writes that can be read from the store, if that is known.
    pub kept: Option<Counts>,
    /// The number of acknowledged writes beyond those.
    pub lost: u64,
}

impl Finding {
    pub(super) fn new(
        kind: FailureKind,
        message: String,
        promised: &Counts,
        kept: Option<Counts>,
    ) -> Finding {
        let lost = kept.map_or(0, |kept| beyond(promised, &kept));
        let kind = if lost > 0 { FailureKind::LostWrite } else { kind };
        Finding { kind, message, kept, lost }
    }
}

/// Returns the number of writes that `counts` has and `others` lacks.
pub(super) fn beyond(counts: &Counts, others: &Counts) -> u64 {
    let differences = counts.iter().zip(others).map(|(count, other)| count.saturating_sub(*other));
    differences.fold(0, u64::saturating_add)
}

/// How long before the last acknowledged write the lost ones were acknowledged.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Ages {
    pub oldest_ms: u64,
    pub newest_ms: u64,
}

#[derive(Debug, Default)]
pub(super) struct Report {
    pub seed: u64,
    /// The number of nodes, which is 1 for a local store.
    pub replicas: usize,
    pub seconds: f64,
    /// Whether this is the result of `--verify`, which has no counts but `acknowledged`.
    pub is_verification: bool,
    pub acknowledged: u64,
    pub kills: u64,
    pub kills_in_recovery: u64,
    pub activities: BTreeMap<Activity, u64>,
    pub store_bytes: u64,
    pub finding: Option<Finding>,
    pub ages: Option<Ages>,
    /// The reasons why the result proves less than it seems to.
    pub warnings: Vec<String>,
    /// The directory of the run, if it still exists.
    pub kept_dir: Option<PathBuf>,
    /// The command that repeats a failed run.
    pub replay: Option<String>,
}

impl Report {
    pub(super) fn new(seed: u64, replicas: usize) -> Report {
        Report { seed, replicas, ..Report::default() }
    }

    /// Returns each count with its name in the JSON and its label in the table.
    fn counts(&self) -> Vec<(&'static str, &'static str, u64)> {
        let done = |activity| self.activities.get(&activity).copied().unwrap_or(0);
        let lost = self.finding.as_ref().map_or(0, |finding| finding.lost);
        let mut counts = vec![
            ("acknowledged", "writes acknowledged", self.acknowledged),
            ("lost", "  lost", lost),
        ];

        if self.is_verification {
            return counts;
        }
        counts.extend([
            ("kills", "killed processes", self.kills),
            ("kills_in_recovery", "  during recovery", self.kills_in_recovery),
        ]);

        let activities = if self.replicas > 1 { REPLICATED_ROWS } else { LOCAL_ROWS };
        counts.extend(activities.iter().map(|&(name, label, of)| (name, label, done(of))));
        counts
    }

    pub(super) fn print(&self) {
        for (_, label, count) in self.counts() {
            outln!("  {label:<32} {:>11}", HumanCount(count).to_string());
        }
        outln!("  {:<32} {:>11}", "size of the store", HumanBytes(self.store_bytes).to_string());
        for warning in &self.warnings {
            outln!("warning: {warning}");
        }

        match &self.finding {
            Some(finding) => self.print_finding(finding),
            None if self.is_verification => outln!("no lost write and no wrong answer"),
            None => {
                let Report { seconds, seed, .. } = self;
                outln!("{seconds:.0} s with seed {seed}: no lost write and no wrong answer");
            }
        }

        if let Some(dir) = &self.kept_dir {
            if self.finding.is_some() {
                let store = dir.join(STORE);
                let store = if self.replicas > 1 { store.join("1") } else { store };
                let command = strandline_cli_common::verify_command(&store, self.replicas > 1);
                outln!("check the store's files with: {command}");
            }
            outln!("the run's directory is kept; remove it with: rm -r {}", quoted(dir));
        }
        if let Some(replay) = &self.replay {
            outln!("try to repeat it with: {replay}");
        }
    }

    fn print_finding(&self, Finding { kind, message, lost, .. }: &Finding) {
        outln!("FAILED: {kind}: {message}");
        if let Some(Ages { oldest_ms, newest_ms }) = self.ages {
            outln!(
                "the {} lost writes were acknowledged between {} and {} ms before the last one \
                 that the witness heard of",
                HumanCount(*lost),
                HumanCount(newest_ms),
                HumanCount(oldest_ms)
            );
        }
    }

    pub(super) fn print_json(&self) {
        let failure = self.finding.as_ref().map(|Finding { kind, message, .. }| {
            json!({ "kind": kind.to_string(), "message": message, "replay": self.replay })
        });
        let mut object = json!({
            "seed": self.seed,
            "replicas": self.replicas,
            "seconds": self.seconds,
            "store_bytes": self.store_bytes,
            "failure": failure,
            "oldest_lost_ms": self.ages.map(|ages| ages.oldest_ms),
            "newest_lost_ms": self.ages.map(|ages| ages.newest_ms),
            "warnings": self.warnings,
            "kept_dir": self.kept_dir,
        });

        for (name, _, count) in self.counts() {
            object[name] = count.into();
        }
        outln!("{object}");
    }
}
