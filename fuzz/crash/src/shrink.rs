//! Reduces a failing program by delta debugging: it keeps each simplification after which the
//! program still fails in the same way. The result depends only on the program.
//!
//! The campaign and the tests call `shrink` before they print a failure, so that the report shows a
//! few steps instead of up to 200.

use strandline::Durability;

use crate::program::{DEFAULT, Edit, Program, Setup, Step, Write};
use crate::{Aim, Failure, FailureKind, TIMEOUT, run};

/// The most programs that are tried. Most are much shorter than the original.
const ATTEMPTS_MAX: usize = 2000;
/// The length to which values are reduced.
const SHORT_VALUE_LEN: usize = 8;

/// Returns a smaller program and its failure, which is of the same kind or a lost write.
///
/// Once `should_stop` returns true, the smallest program so far is returned.
pub fn shrink(
    mut program: Program,
    failure: Failure,
    should_stop: fn() -> bool,
) -> (Program, Failure) {
    // Removing steps renumbers the aimed crashes, so select the failing one by its place and kind.
    if !matches!(program.aim, Aim::Off) {
        program.aim = Aim::Only(failure.crash.as_ref().map(|crash| crash.target));
    }

    // Every attempt that reproduced a hang would wait for the timeout and abandon a thread.
    let attempts = if failure.kind == FailureKind::Hang { 0 } else { ATTEMPTS_MAX };
    let mut shrinker = Shrinker { program, failure, attempts, should_stop };

    // Each pass can enable the others, so they repeat until none of them has an effect.
    while shrinker.remove_steps() | shrinker.simplify_steps() | shrinker.simplify_setup() {}
    (shrinker.program, shrinker.failure)
}

struct Shrinker {
    program: Program,
    failure: Failure,
    /// The number of programs that may still be tried.
    attempts: usize,
    should_stop: fn() -> bool,
}

impl Shrinker {
    /// Applies `change`, and returns true, if the program still fails with it.
    fn attempt(&mut self, change: impl FnOnce(&mut Program)) -> bool {
        if self.attempts == 0 || (self.should_stop)() {
            return false;
        }
        self.attempts -= 1;

        let mut program = self.program.clone();
        change(&mut program);

        // The program must fail in the same way as before, or with a lost write, which is the
        // symptom that is easiest to understand.
        let kinds = [self.failure.kind, FailureKind::LostWrite];
        let failure = run(&program, TIMEOUT).1.filter(|failure| kinds.contains(&failure.kind));
        let Some(failure) = failure else { return false };

        self.program = program;
        self.failure = failure;
        true
    }

    /// Removes ever shorter runs of steps, from the end to the start.
    fn remove_steps(&mut self) -> bool {
        let before = self.program.steps.len();
        let mut len = before;
        while len > 0 {
            let mut end = self.program.steps.len();
            while end > 0 {
                let start = end.saturating_sub(len);
                // Removing steps changes which sectors survive later faults, which can hide the
                // failure. In a short program, it is cheap to try other seeds of the disk too.
                let seeds = if self.program.steps.len() <= 16 { 4 } else { 1 };
                (0..seeds).any(|offset| {
                    self.attempt(|program| {
                        program.steps.drain(start..end);
                        program.setup.disk_seed += offset;
                    })
                });
                end = start;
            }
            len /= 2;
        }
        self.program.steps.len() < before
    }

    fn simplify_steps(&mut self) -> bool {
        let mut has_changed = false;
        for index in 0..self.program.steps.len() {
            while simpler_steps(&self.program.steps[index])
                .into_iter()
                .any(|step| self.attempt(|program| program.steps[index] = step))
            {
                has_changed = true;
            }
        }
        has_changed
    }

    fn simplify_setup(&mut self) -> bool {
        let changes: [fn(&mut Setup); 11] = [
            |setup| setup.has_hard_links = true,
            |setup| setup.reserves_zeros = false,
            |setup| setup.compaction_rate = 0,
            |setup| setup.has_cache = true,
            |setup| setup.commits_async = false,
            |setup| setup.has_types = false,
            |setup| setup.reorders = false,
            |setup| setup.has_windows_rules = false,
            |setup| setup.retained_commits = 0,
            |setup| setup.has_tiny_files = false,
            |setup| setup.durability = Durability::Disk,
        ];
        let mut has_changed = false;
        for change in changes {
            let mut setup = self.program.setup;
            change(&mut setup);
            has_changed |=
                setup != self.program.setup && self.attempt(|program| program.setup = setup);
        }
        has_changed
    }
}

/// Lists replacements for a step. Each is strictly simpler, so that shrinking ends.
fn simpler_steps(step: &Step) -> Vec<Step> {
    let plain = |write| Step::Write { write, is_async: false };

    match step.clone() {
        Step::Write { write, is_async: true } => vec![plain(write)],
        Step::Write { write, .. } => simpler_writes(&write).into_iter().map(plain).collect(),
        Step::Batch { writes, durability } => {
            let mut steps: Vec<_> = writes.iter().cloned().map(plain).collect();
            for (index, write) in writes.iter().enumerate() {
                // Replacing a write by `None` removes it.
                let removal = (writes.len() > 1).then_some(None);
                for replacement in
                    removal.into_iter().chain(simpler_writes(write).into_iter().map(Some))
                {
                    let mut writes = writes.clone();
                    writes.splice(index..=index, replacement);
                    steps.push(Step::Batch { writes, durability });
                }
            }
            steps
        }
        Step::Transaction { rival, writes, .. } => {
            let batch = Step::Batch { writes, durability: Durability::Disk };
            rival.map(plain).into_iter().chain([batch]).collect()
        }
        Step::CompareAndSwap { place, new: Some(value), .. } => {
            vec![plain(Write { keyspace: place.keyspace, edit: Edit::Put(place.key, value) })]
        }
        Step::Crash { crash, survival, mut in_recovery } => in_recovery
            .pop()
            .map(|_| Step::Crash { crash, survival, in_recovery })
            .into_iter()
            .collect(),
        _ => Vec::new(),
    }
}

fn simpler_writes(write: &Write) -> Vec<Write> {
    let mut writes = Vec::new();
    // The default keyspace refuses a time to live, which would pass for an unexpected error.
    if write.keyspace != DEFAULT && !matches!(write.edit, Edit::PutWithTtl(..)) {
        writes.push(Write { keyspace: DEFAULT, ..write.clone() });
    }
    if let Edit::Put(key, mut value) = write.edit.clone()
        && value.len > SHORT_VALUE_LEN
    {
        value.len = SHORT_VALUE_LEN;
        writes.push(Write { edit: Edit::Put(key, value), ..*write });
    }
    writes
}
