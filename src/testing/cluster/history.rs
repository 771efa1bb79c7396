//! The events of one seed of a cluster test, which a failure prints. `scenario` adds faults and
//! elections, and `audit` adds the program's commands and replies.

use std::fmt::Display;

use strandline_simulation::scheduler::Scheduler;
use strandline_simulation::world::time::{MILLISECOND, Time};

/// A summary has at most this many events, and always the last few.
const SUMMARY_LEN: usize = 25;
const LAST_LEN: usize = 3;

#[derive(Clone)]
pub(super) struct History {
    scheduler: Scheduler,
    is_printed: bool,
    lines: Vec<Line>,
}

#[derive(Clone)]
struct Line {
    time: Time,
    text: String,
    /// Whether the event belongs in the summary, even if it is not among the last.
    is_notable: bool,
}

impl Display for Line {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(out, "{:6} ms  {}", self.time.0 / MILLISECOND, self.text)
    }
}

impl History {
    pub(super) fn new(scheduler: Scheduler, is_printed: bool) -> Self {
        Self { scheduler, is_printed, lines: Vec::new() }
    }

    pub(super) fn now(&self) -> Time {
        self.scheduler.time()
    }

    pub(super) fn push(&mut self, text: String, is_notable: bool) {
        let line = Line { time: self.scheduler.time(), text, is_notable };
        if self.is_printed {
            println!("{line}");
        }
        self.lines.push(line);
    }

    /// Prints all events, unless each was printed when it happened.
    pub(super) fn print(&self) {
        for line in self.lines.iter().filter(|_| !self.is_printed) {
            println!("{line}");
        }
    }

    /// Returns the last faults and unusual outcomes.
    pub(super) fn summary(&self) -> String {
        let newest_first = self.lines.iter().rev().enumerate();
        let chosen = newest_first.filter(|(age, line)| line.is_notable || *age < LAST_LEN);
        let mut lines: Vec<_> =
            chosen.take(SUMMARY_LEN).map(|(_, line)| line.to_string()).collect();

        lines.push(format!("{} of its {} events:", lines.len(), self.lines.len()));
        lines.reverse();
        lines.join("\n")
    }
}
