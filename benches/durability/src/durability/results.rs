//! The results of `strandline bench`. The field names are those of the JSON, which a later run can
//! read as its *baseline* to compare with.

use serde::{Deserialize, Serialize};

use super::advice::{self, Verdict};
use super::baseline::{Baseline, Comparison, Figure};
use super::flags::StoreArgs;
use super::text::{self, Table};
use crate::disk::DiskLimit;
use crate::measure::Speed;
use crate::measure::other_load::OtherLoad;
use crate::store::Row;
use crate::store::syncs::Syncs;
use crate::workload::{Preset, Workload};

/// The names of the figures of a workload.
pub(super) const THROUGHPUT: &str = "ops/s";
pub(super) const P50: &str = "p50";
pub(super) const P99: &str = "p99";

#[derive(Debug, Serialize)]
pub(super) struct Results {
    pub machine: Machine,
    pub settings: Settings,
    #[serde(flatten)]
    pub measured: Measured,
    pub other_load: OtherLoad,
    pub verdict: Verdict,
    pub warnings: Vec<String>,
    pub advice: Vec<String>,
    /// What a later run compares itself with.
    pub figures: Vec<Figure>,
    pub baseline: Option<Comparison>,
    /// The figures of the nodes, if they ran in separate processes.
    pub cluster: Option<serde_json::Value>,
    #[serde(skip)]
    pub appendix: Appendix,
}

/// The figures of `Results::cluster`, formatted for the terminal and the HTML page.
#[derive(Debug, Default)]
pub(super) struct Appendix {
    pub facts: Vec<(&'static str, String)>,
    pub tables: Vec<Table>,
    pub html: String,
}

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(super) struct Machine {
    pub version: String,
    pub is_debug_build: bool,
    pub processors: usize,
    pub dir: String,
    pub file_system: String,
    pub durability_warning: Option<String>,
    pub device: Option<String>,
    pub sync_method: String,
}

#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(super) struct Settings {
    /// `None` for the survey.
    pub workload: Option<Workload>,
    pub seconds: u64,
    pub rounds: u32,
    #[serde(default)]
    pub store: StoreArgs,
    /// The number of nodes, if they run in separate processes.
    pub nodes: Option<usize>,
}

#[derive(Debug, Serialize)]
pub(super) struct Measured {
    pub disk: DiskLimit,
    /// The syncs of the workload, or of the survey's small synced puts.
    pub syncs: Option<Syncs>,
    /// The survey's puts at each level, or the one workload.
    pub rows: Vec<Row>,
    /// These two are measured only in the survey.
    pub scaling: Vec<Step>,
    pub recovery: Option<Recovery>,
}

impl Measured {
    pub(super) fn of_workload(disk: DiskLimit, row: Row) -> Measured {
        Measured { disk, syncs: row.syncs, rows: vec![row], scaling: Vec::new(), recovery: None }
    }
}

/// One preset with one number of threads.
#[derive(Debug, Serialize)]
pub(super) struct Step {
    pub work: Preset,
    /// The throughput divided by that of one thread.
    pub speedup: f64,
    #[serde(flatten)]
    pub row: Row,
}

/// The result of opening a store whose process was killed.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(super) struct Recovery {
    /// The acknowledged writes that were only in the WAL.
    pub unflushed: u64,
    /// The median of the rounds.
    pub open_ms: f64,
    pub open_min_ms: f64,
    pub open_max_ms: f64,
    pub lost: u64,
}

impl Results {
    pub(super) fn new(
        machine: Machine,
        settings: Settings,
        measured: Measured,
        other_load: OtherLoad,
        baseline: Option<Baseline>,
    ) -> Results {
        let figures = figures(&settings, &measured);
        let mut results = Results {
            verdict: Verdict::of(&machine, &measured.disk, measured.syncs.as_ref(), &other_load),
            baseline: baseline.map(|baseline| baseline.compare(&figures)),
            machine,
            settings,
            measured,
            other_load,
            warnings: Vec::new(),
            advice: Vec::new(),
            figures,
            cluster: None,
            appendix: Appendix::default(),
        };
        results.warnings = advice::warnings(&results);
        results.advice = advice::advice(&results);
        results
    }

    /// Returns the row of the workload, unless this is the survey.
    pub(super) fn own_row(&self) -> Option<&Row> {
        self.settings.workload.and(self.measured.rows.first())
    }

    /// Returns the steps of one preset, by rising number of threads.
    pub(super) fn steps(&self, work: Preset) -> impl Iterator<Item = &Step> {
        self.measured.scaling.iter().filter(move |step| step.work == work)
    }

    pub(super) fn lost_writes(&self) -> u64 {
        self.measured.recovery.map_or(0, |recovery| recovery.lost)
    }
}

fn figures(settings: &Settings, measured: &Measured) -> Vec<Figure> {
    let figure = |name: &str, speed: &Speed, rounds: &[f64]| Figure {
        name: name.into(),
        rounds: rounds.to_vec(),
        lost_to_other_load: speed.lost_to_other_load,
    };
    let throughput = |name: &str, speed: &Speed| figure(name, speed, &speed.rounds.ops_per_s);

    let Measured { disk, rows, scaling, .. } = measured;
    // One stall changes the rate of a short round, but hardly its median latency.
    let mut figures = vec![
        figure("time of a sync", &disk.serial, &disk.serial.rounds.p50_us),
        throughput("syncs/s of the disk", &disk.serial),
    ];

    if let Some(workload) = settings.workload {
        // At a fixed rate, only the latency can change.
        let speed = &rows[0].speed;
        figures.extend(workload.rate.is_none().then(|| throughput(THROUGHPUT, speed)));
        figures.push(figure(P50, speed, &speed.rounds.p50_us));
        figures.push(figure(P99, speed, &speed.rounds.p99_us));
    } else {
        figures.push(throughput("bandwidth of the disk", &disk.large));
        figures
            .extend(rows.iter().map(|row| throughput(&text::row_name(&row.workload), &row.speed)));
        figures
            .extend(scaling.iter().map(|step| throughput(&text::step_name(step), &step.row.speed)));
    }
    figures
}
