//! The clients and the checkers alone, for a caller that has its own servers and faults.

use std::cell::RefCell;
use std::ops::Range;
use std::time::Duration;

use strandline_disk::simulated::Random;
use strandline_node::platform::thread;

use crate::Pace;
use crate::check::{self, Anomaly};
use crate::history::{History, Operation};
pub use crate::keys::PREFIXES;
use crate::load::{Load, on_threads};
pub use crate::load::{Servers, Wire};

const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Tells the checkers when the cluster does planned work.
#[derive(Debug)]
pub struct Periods<'a> {
    history: &'a History,
    planned: RefCell<Vec<Range<Duration>>>,
}

impl Periods<'_> {
    /// Runs `work`, during which no client may get an error or lose a job. `leaving` is the node that
    /// it stops or removes, or 0.
    pub fn planned(&self, leaving: u64, work: impl FnOnce()) {
        let history = self.history;
        history.begin_period();
        thread::sleep(Pace::BRISK.calm);

        history.expect_departure(leaving);
        let begin = history.now();
        work();
        let end = history.now();

        // The next fault must not hit an operation of this period.
        while history.operations().iter().any(|one| one.is_in_flight() && one.begin < end) {
            thread::sleep(POLL_INTERVAL);
        }
        history.begin_period();
        self.planned.borrow_mut().push(begin..end);
    }
}

/// Runs the clients during `attack`, which must leave the cluster healthy. Then reads all data, and
/// describes each anomaly in the history.
pub fn run(
    servers: &dyn Servers,
    seed: u64,
    pause_max_ms: u64,
    is_sharded: bool,
    attack: impl FnOnce(&Periods<'_>),
) -> Vec<String> {
    let history = &History::new();
    let periods = Periods { history, planned: RefCell::default() };
    let load = Load::new(history, servers, pause_max_ms, 0, is_sharded);
    let mut random = Random::new(seed);

    let clients: Vec<_> = load.roles().map(|role| (role, random.split())).collect();
    let run_client = |at: usize| load.run(at, clients[at].0, None, clients[at].1.clone());
    let attack = || {
        attack(&periods);
        load.stop();
    };
    thread::beside("clients", || on_threads(clients.len(), &run_client), attack);
    let is_read = load.read_everything(Pace::BRISK.patience, random).unwrap_or(false);

    let operations = history.operations();
    let mut findings = check::check(&operations);
    if !is_read || !check::has_acknowledged_write(&operations) {
        findings.add(Anomaly::NotHealed, "all writes or the final reads have failed".into(), &[]);
    }

    let planned = periods.planned.take();
    let is_planned = |one: &Operation| planned.iter().any(|time| time.contains(&one.begin));
    for failed in operations.iter().filter(|one| one.outcome.error().is_some() && is_planned(one)) {
        findings.add(Anomaly::PlannedWorkFailed, "a client got an error".into(), &[failed]);
    }

    let found = findings.iter();
    found.map(|(kind, found)| format!("{}: {}", kind.name(), found.examples.join("\n"))).collect()
}
