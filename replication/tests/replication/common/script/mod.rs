//! Runs the scenarios in `scenarios/*.txt`.
//!
//! ```text
//! == A crashed leader is replaced
//! # A comment.
//! for seed in 0..5
//! start 1,2,3 seed=${seed}
//! elect a b c
//! power-cut a
//! await leader and leader != a
//! propose a late => Stopped
//! ```
//!
//! The syntax is described in `docs/internals/testing.md`. The first command is `start`. This
//! module has the commands that wait and check. Those that act are in [`replicas`] and [`groups`].
//!
//! A *condition* consists of clauses that are joined by `and`. A clause is `X`, `not X`, or a
//! comparison such as `X >= Y`. An operand is a number, a name, or a [`property`] of running nodes,
//! such as `a.last` or `b,c.has(key)`. With several nodes, the clause must hold for each.
//!
//! `STRANDLINE_SCENARIO` selects the scenarios whose titles contain its value.

pub mod groups;
pub mod replicas;

use std::collections::BTreeMap;
use std::panic::{AssertUnwindSafe, catch_unwind};

use strandline_engine::KeyspaceId;
use strandline_replication::group::NodeId;
use strandline_replication::{
    MemberRole, Participation, RaftReplica, RecoveryStatus, ReplicaId, Role,
};
use strandline_test_script::{Step, Test, fits, parse};

/// A harness that scenarios drive.
pub trait Subject {
    /// Takes the arguments of `start`.
    fn start(arguments: &[&str], names: &Names) -> Self;
    /// Executes a command, and returns its output.
    fn execute(&mut self, words: &[&str], names: &mut Names) -> String;
    /// A figure about the whole cluster, or `None` if there is none of this name.
    fn figure(&self, name: &str, argument: u64) -> Option<u64>;
    fn nodes(&self) -> Vec<u64>;
    fn running(&self, id: u64) -> Option<&RaftReplica>;
    fn leader(&self) -> Option<u64>;
    /// Ticks every node, and delivers messages.
    fn round(&mut self);
    /// Delivers one message, and ticks only if there is none.
    fn advance(&mut self);
    /// Writes about 1 KB.
    fn write(&mut self);
}

/// The numbers that a scenario has named. `leader`, `none` and `all` are always defined.
#[derive(Clone, Debug, Default)]
pub struct Names {
    values: BTreeMap<String, u64>,
    all: Vec<u64>,
}

impl Names {
    pub fn set(&mut self, name: &str, value: u64) {
        self.values.insert(name.to_owned(), value);
    }

    /// Evaluates a name or a number, which may end in `k` or `M`.
    pub fn get(&self, word: &str) -> u64 {
        if let Some(value) = self.values.get(word) {
            return *value;
        }
        let scaled = |suffix, shift| Some(word.strip_suffix(suffix)?.parse::<u64>().ok()? << shift);
        let number = scaled("", 0).or(scaled("k", 10)).or(scaled("M", 20));
        number.unwrap_or_else(|| panic!("{word} is not defined"))
    }

    /// Evaluates `all`, a range such as `0..5`, or a list such as `a,b`.
    pub fn list(&self, word: &str) -> Vec<u64> {
        match word.split_once("..") {
            Some((first, end)) => (self.get(first)..self.get(end)).collect(),
            None if word == "all" => self.all.clone(),
            None => word.split(',').map(|item| self.get(item)).collect(),
        }
    }
}

/// Runs the scenarios of a file, and fails if any of them does.
pub fn run_file<S: Subject>(file: &str) {
    let filter = std::env::var("STRANDLINE_SCENARIO").unwrap_or_default();

    let mut failed = Vec::new();
    for test in parse(&read(file)).iter().flat_map(Test::runs) {
        if test.title.contains(&filter) && catch_unwind(|| run::<S>(file, &test)).is_err() {
            failed.push(test.title);
        }
    }
    assert!(failed.is_empty(), "{failed:#?}");
}

/// Runs the scenario whose title starts with `title`. `seed` replaces the scenario's own seeds.
///
/// An unknown title runs nothing, because a panic would pass for a canary that has been caught.
pub fn run_one<S: Subject>(file: &str, title: &str, seed: u64) {
    let one_seed = format!("for seed in {seed}");
    let script = read(file);
    let lines = script.lines();
    let lines = lines.map(|line| if line.starts_with("for seed in ") { &*one_seed } else { line });
    let tests = parse(&lines.collect::<Vec<_>>().join("\n"));

    let Some(found) = tests.iter().find(|test| test.title.starts_with(title)) else { return };
    for test in found.runs() {
        run::<S>(file, &test);
    }
}

fn read(file: &str) -> String {
    let path = format!("{}/replication/scenarios/{file}.txt", env!("CARGO_MANIFEST_DIR"));
    std::fs::read_to_string(path).unwrap()
}

fn run<S: Subject>(file: &str, test: &Test) {
    let mut names = Names::default();
    names.set("none", 0);
    let subject = match &words(&test.steps[0].command)[..] {
        ["start", arguments @ ..] => S::start(arguments, &names),
        _ => panic!("{file}.txt:{}: expected `start`", test.steps[0].line),
    };

    let mut scenario = Scenario { subject, names };
    for step in &test.steps[1..] {
        if let Err(panic) = catch_unwind(AssertUnwindSafe(|| scenario.execute(step))) {
            println!("{file}.txt:{}: {}", step.line, test.title);
            println!("`{}` has failed with {:?}", step.command, scenario.names.values);
            std::panic::resume_unwind(panic);
        }
    }
}

fn words(text: &str) -> Vec<&str> {
    text.split_whitespace().collect()
}

/// Splits an argument of the form `name=value`.
fn setting(word: &str) -> (&str, &str) {
    word.split_once('=').expect("a setting has a value")
}

struct Scenario<S> {
    subject: S,
    names: Names,
}

impl<S: Subject> Scenario<S> {
    fn execute(&mut self, step: &Step) {
        self.refresh_names();

        match &words(&step.command)[..] {
            ["let", name, "=", operand] => self.names.set(name, self.evaluate(operand).unwrap()[0]),
            ["rounds", count] => {
                for _ in 0..self.names.get(count) {
                    self.subject.round();
                }
            }
            ["expect", condition @ ..] => self.repeat_until(condition, 0, S::round),
            ["await", condition @ ..] => self.repeat_until(condition, 2000, S::round),
            ["deliver-until", condition @ ..] => self.repeat_until(condition, 20_000, S::advance),
            ["write-until", condition @ ..] => self.repeat_until(condition, 500, S::write),
            ["throughout", count, "rounds", condition @ ..] => {
                for _ in 0..self.names.get(count) {
                    self.subject.round();
                    self.repeat_until(condition, 0, S::round);
                }
            }
            words => {
                let output = self.subject.execute(words, &mut self.names);
                if let Some(expected) = &step.expected {
                    assert!(fits(&output, expected), "the output is {output}");
                }
            }
        }
    }

    fn refresh_names(&mut self) {
        self.names.set("leader", self.subject.leader().unwrap_or(0));
        self.names.all = self.subject.nodes();
    }

    /// Repeats `step` at most `count_max` times, after which the condition must hold.
    fn repeat_until(&mut self, condition: &[&str], count_max: usize, step: fn(&mut S)) {
        for count in 0.. {
            self.refresh_names();
            let mut clauses = condition.split(|word| *word == "and");
            let Some(clause) = clauses.find(|clause| self.holds(clause) != Some(true)) else {
                return;
            };
            if count == count_max {
                let replicas = self.names.all.iter().filter_map(|id| self.subject.running(*id));
                panic!("`{}` does not hold: {:?}", clause.join(" "), Vec::from_iter(replicas));
            }
            step(&mut self.subject);
        }
    }

    /// Returns `None` if the clause refers to a node that is not running.
    fn holds(&self, clause: &[&str]) -> Option<bool> {
        let (left, relation, right) = match *clause {
            [operand] => (operand, "!=", "0"),
            ["not", operand] => (operand, "=", "0"),
            [left, relation, right] => (left, relation, right),
            _ => panic!("{clause:?} is not a clause"),
        };
        let right = self.evaluate(right)?[0];

        Some(self.evaluate(left)?.into_iter().all(|left| match relation {
            "=" => left == right,
            "!=" => left != right,
            "<" => left < right,
            "<=" => left <= right,
            ">" => left > right,
            ">=" => left >= right,
            _ => panic!("{relation} is not a relation"),
        }))
    }

    fn evaluate(&self, operand: &str) -> Option<Vec<u64>> {
        let (path, argument) =
            operand.trim_end_matches(')').split_once('(').unwrap_or((operand, "0"));
        let Some((nodes, name)) = path.split_once('.') else {
            let figure = self.subject.figure(path, self.names.get(argument));
            return Some(vec![figure.unwrap_or_else(|| self.names.get(path))]);
        };

        let of_node = |id| Some(property(self.subject.running(id)?, name, argument, &self.names));
        self.names.list(nodes).into_iter().map(of_node).collect()
    }
}

/// A number that describes a replica, or 1 or 0 for a [`flag`].
fn property(replica: &RaftReplica, name: &str, argument: &str, names: &Names) -> u64 {
    let status = replica.status();
    match name {
        "id" => status.id.0,
        "generation" => status.id.generation().into(),
        "term" => status.term.0,
        "leader" => status.leader.unwrap_or_default().0,
        "vote" => replica.hard_state().vote.0,
        "successor" => status.successor().map_or(0, |peer| peer.id.0),
        "first" => status.first.0,
        "flushed" => replica.engine().flushed().0,
        "applied" => status.applied.0,
        "committed" => status.committed.0,
        "saved_commit" => replica.hard_state().committed.0,
        "min_match_index" => status.min_match_index.0,
        "durable" => status.durable.0,
        "last" => status.last.0,
        "next" => status.last.0 + 1,
        "voters" => status.membership.voters().len() as u64,
        "corrupt_ranges" => status.corrupt as u64,
        "repaired" => status.repaired,
        "states_replaced" => status.states_replaced,
        _ => flag(replica, name, argument, names).into(),
    }
}

fn flag(replica: &RaftReplica, name: &str, argument: &str, names: &Names) -> bool {
    let status = replica.status();
    let role = || status.membership.on_node(NodeId(names.get(argument))).map(|member| member.role);
    match name {
        "leads" => status.role == Role::Leader,
        "is_candidate" => status.role == Role::Candidate,
        "is_learner" => status.role == Role::Learner,
        "is_dormant" => status.participation == Participation::Dormant,
        "is_fenced" => status.participation == Participation::Fenced,
        "is_recovering" => status.recovery_status == RecoveryStatus::RecoveringTail,
        "is_log_corrupt" => status.is_log_corrupt,
        "is_state_corrupt" => status.state_corruption.is_some(),
        "is_state_valid" => replica.engine().verify().unwrap().is_clean(),
        "is_rebuilt" => replica.engine().rebuilt().is_some(),
        "is_joint" => status.membership.is_joint(),
        "is_changing" => status.is_changing,
        "has_unapplied_change" => replica.is_changing(),
        "has_member" => status.membership.contains(ReplicaId(names.get(argument))),
        "has_voter" => role().is_some_and(MemberRole::votes),
        "has_learner" => role() == Some(MemberRole::Learner),
        "knows_corrupt" => {
            let peer = status.peers.iter().find(|peer| peer.id.0 == names.get(argument));
            peer.is_some_and(|peer| peer.is_corrupt && peer.is_active)
        }
        "is_receiving" => status.receiving.is_some(),
        "has_all_files" => status.receiving.is_some_and(|sent| sent.files == sent.files_total),
        "has" => replica.engine().get(KeyspaceId::DEFAULT, argument.as_bytes()).unwrap().is_some(),
        _ => panic!("{name} is not a property"),
    }
}
