//! Shows how far the run has come, on standard error.

use std::time::{Duration, Instant};

use indicatif::{HumanBytes, HumanCount, ProgressBar};
use strandline_cli_common::output::print_error;
use strandline_cli_common::progress_bar;

use crate::disk::process::TICK;
use crate::disk::report::Report;
use crate::disk::witness::Reporter;

/// The interval between lines of progress, if there is no terminal for a progress bar.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(60);

pub(super) struct Progress {
    bar: ProgressBar,
    prints_lines: bool,
    last_update: Instant,
    has_invited: bool,
}

impl Progress {
    pub(super) fn new(is_quiet: bool) -> Progress {
        let bar = progress_bar(is_quiet).with_finish(indicatif::ProgressFinish::AndClear);
        let prints_lines = bar.is_hidden() && !is_quiet;
        Progress { bar, prints_lines, last_update: Instant::now(), has_invited: false }
    }

    pub(super) fn set_length(&self, time: Duration) {
        self.bar.set_length(time.as_secs());
    }

    pub(super) fn elapsed(&self) -> Duration {
        self.bar.elapsed()
    }

    pub(super) fn show(&mut self, acknowledged: u64, report: &Report) {
        let interval = if self.prints_lines { PROGRESS_INTERVAL } else { 200 * TICK };
        if self.last_update.elapsed() < interval {
            return;
        }
        self.last_update = Instant::now();

        let seconds = self.bar.elapsed().as_secs();
        let writes = HumanCount(acknowledged);
        let size = HumanBytes(report.store_bytes);
        let message = format!("{writes} writes, {} kills, {size}", report.kills);
        if self.prints_lines {
            print_error(format_args!("{seconds} s: {message}"));
        }
        self.bar.set_position(seconds);
        self.bar.set_message(message);
    }

    /// Scripts wait for this line, so it is printed with `--json` too.
    pub(super) fn invite_power_cut(&mut self, reporter: &Reporter) {
        if !self.has_invited && reporter.has_reported_writes() {
            self.has_invited = true;
            let line = "the witness is recording writes: cut the power at any time";
            self.bar.suspend(|| print_error(format_args!("{line}")));
        }
    }
}
