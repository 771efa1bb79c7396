//! The lines of a script that repeat other lines, or run them concurrently.
//!
//! | line | meaning |
//! |---|---|
//! | `each NAME WORDS` ... `end` | Runs a block with each word as the value of a variable. |
//! | `repeat COUNT` ... `end` | Repeats a block. `${round}` counts from 1, and `${done}` from 0. |
//! | `meanwhile [NAME]` ... `end` | Repeats a block in the background, with connections of its own. |
//! | `progress` | Waits until each background block has run five more times. |
//! | `finish` | Does the same, and ends them. `${NAME}` is how often a block has run, or `${rounds}` for the first without a name. |
//! | `play PATH` | Runs the tests of a transcript below `server/tests/processes/`, each with new connections. |
//!
//! Only clients can act in the background and in `play`.

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicU64};

use strandline_node::platform::thread::{JoinHandle, spawn};
use strandline_test_script::{Step, Test, parse};

use crate::client::await_answer;
use crate::scenario::{Names, Scenario, first_word};
use crate::script::Simulated;

const OPENERS: [&str; 3] = ["each", "repeat", "meanwhile"];
const OTHER_KEYWORDS: [&str; 3] = ["progress", "finish", "play"];
const PROGRESS_ROUNDS: u64 = 5;

pub(crate) struct Player {
    scenario: Scenario<Simulated>,
    background: Vec<(Arc<Rounds>, JoinHandle<()>)>,
}

#[derive(Default)]
struct Rounds {
    /// The variable that gets the final count.
    name: String,
    done: AtomicU64,
    must_stop: AtomicBool,
}

impl Player {
    pub(crate) fn new(names: Names) -> Self {
        Self { scenario: Scenario::new(Simulated::default(), names), background: Vec::new() }
    }

    pub(crate) fn play_test(&mut self, test: &Test) {
        let is_missing = |step: &Step| step.command == "needs lua" && !cfg!(feature = "lua");
        self.play(test.steps.split(is_missing).next().unwrap());
        assert!(self.background.is_empty(), "`meanwhile` needs `finish`");
    }

    fn play(&mut self, mut steps: &[Step]) {
        let is_own = |word| OPENERS.contains(&word) || OTHER_KEYWORDS.contains(&word);
        while let Some(at) = steps.iter().position(|step| is_own(keyword(step))) {
            self.scenario.play(&steps[..at]);
            let (block, rest) = steps[at..].split_at(block_len(&steps[at..]));
            self.direct(&block[0], block.get(1..block.len() - 1).unwrap_or_default());
            steps = rest;
        }
        self.scenario.play(steps);
    }

    fn direct(&mut self, header: &Step, body: &[Step]) {
        let line = self.scenario.names.expand(&header.command);
        match line.split_whitespace().collect::<Vec<_>>()[..] {
            ["each", name, ref values @ ..] if !values.is_empty() => {
                for value in values {
                    self.scenario.names.define(name, value);
                    self.play(body);
                }
            }
            ["repeat", count] if count != "0" => {
                for done in 0..count.parse().unwrap() {
                    self.play_round(done, body);
                }
            }
            ["meanwhile"] => self.start_background("rounds", body.to_vec()),
            ["meanwhile", name] => self.start_background(name, body.to_vec()),
            ["progress"] => self.await_progress(),
            ["finish"] => self.finish(),
            ["play", path] => {
                let path =
                    Path::new(env!("CARGO_MANIFEST_DIR")).join("../tests/processes").join(path);
                let text = std::fs::read_to_string(path).unwrap();
                for test in parse(&text).iter().flat_map(Test::runs) {
                    Player::new(self.scenario.names.clone()).play_test(&test);
                }
            }
            _ => panic!("`{line}` is malformed, or would run nothing"),
        }
    }

    fn play_round(&mut self, done: u64, body: &[Step]) {
        self.scenario.names.define("done", done);
        self.scenario.names.define("round", done + 1);
        self.play(body);
    }

    fn start_background(&mut self, name: &str, body: Vec<Step>) {
        let names = self.scenario.names.clone();
        let rounds = Arc::new(Rounds { name: name.into(), ..Rounds::default() });
        let shared = rounds.clone();

        let thread = spawn("meanwhile", move || {
            let mut player = Player::new(names);
            while !shared.must_stop.load(Relaxed) {
                player.play_round(shared.done.load(Relaxed), &body);
                shared.done.fetch_add(1, Relaxed);
            }
        });
        self.background.push((rounds, thread.unwrap()));
    }

    fn await_progress(&self) {
        let counts = || self.background.iter().map(|(rounds, _)| rounds.done.load(Relaxed));
        let goals: Vec<u64> = counts().map(|count| count + PROGRESS_ROUNDS).collect();
        let is_reached = || counts().zip(&goals).all(|(count, goal)| count >= *goal);
        await_answer("progress", || is_reached().then(String::new), |_| true);
    }

    fn finish(&mut self) {
        self.await_progress();
        while let Some((rounds, thread)) = self.background.pop() {
            rounds.must_stop.store(true, Relaxed);
            thread.join().unwrap();
            self.scenario.names.define(&rounds.name, rounds.done.load(Relaxed));
        }
    }
}

fn keyword(step: &Step) -> &str {
    first_word(&step.command).0
}

/// Counts the lines from the first to its `end`. That is 1 if the first opens no block.
fn block_len(steps: &[Step]) -> usize {
    let mut depth = 0;
    for (len, step) in (1..).zip(steps) {
        depth += usize::from(OPENERS.contains(&keyword(step)));
        depth -= usize::from(step.command == "end");
        if depth == 0 {
            return len;
        }
    }
    panic!("the block in line {} has no end", steps[0].line)
}
