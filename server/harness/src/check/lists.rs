//! Checks transactions that append to lists and read them, in the manner of Elle.
//!
//! Every value is unique and every read returns a whole list. The longest read of a list therefore
//! shows the order of its writes, and each read shows its place in that order. Anomalies with a
//! common name are looked for first. The [`Graph`] then finds any other.

use std::collections::{BTreeMap, HashMap};
use std::time::Duration;

use super::graph::{Dependency, Graph};
use super::{Anomaly, Findings, Writers, check_origins};
use crate::history::{Action, Operation, Step, Value};

/// The uses of one list, with the indexes of their operations, in the order of the history.
#[derive(Default)]
struct List<'a> {
    appends: Vec<(usize, Value)>,
    reads: Vec<(usize, &'a [Value])>,
}

struct Checker<'a> {
    operations: &'a [Operation],
    lists: BTreeMap<u32, List<'a>>,
    /// For each committed transaction, the time when a client first knew that it was committed.
    known_at: HashMap<usize, Duration>,
}

pub(super) fn check(operations: &[Operation], findings: &mut Findings) {
    let checker = Checker::new(operations);
    for operation in operations.iter().filter(|operation| operation.is_done()) {
        check_own_writes(operation, findings);
    }

    let mut committed: Vec<usize> = checker.known_at.keys().copied().collect();
    committed.sort_unstable();
    let mut graph = Graph::in_real_time(operations, &committed);
    for (key, list) in &checker.lists {
        let is_complete = checker.check_visibility(*key, list, findings);
        if let Some(order) = checker.order(*key, list, findings)
            && is_complete
        {
            checker.add_dependencies(list, order, &mut graph);
        }
    }

    if let Some(cycle) = graph.cycle() {
        let lines = cycle.iter().map(|(index, dependency)| {
            format!("\n  {}\n    {}", operations[*index], dependency.explanation())
        });
        let text = "each of these transactions precedes the next, and the last precedes the first";
        findings.add(Anomaly::Cycle, format!("{text}{}", lines.collect::<String>()), &[]);
    }
}

fn steps(operation: &Operation) -> &[Step] {
    if let Action::Lists { steps } = &operation.action { steps } else { &[] }
}

/// A transaction must see the values that it has appended so far, at the end, and no later ones.
fn check_own_writes(operation: &Operation, findings: &mut Findings) {
    let appended = |steps: &[Step], to: u32| -> Vec<Value> {
        let value = |step: &Step| match step {
            Step::Append { key, value } if *key == to => Some(*value),
            _ => None,
        };
        steps.iter().filter_map(value).collect()
    };

    let steps = steps(operation);
    for (at, step) in steps.iter().enumerate() {
        let Step::Read { key, values } = step else { continue };
        let earlier = appended(&steps[..at], *key);
        let later = appended(&steps[at..], *key);
        if !values.ends_with(&earlier) || later.iter().any(|value| values.contains(value)) {
            let text = format!("a read of list {key} disagrees with its own transaction");
            findings.add(Anomaly::WrongAnswer, text, &[operation]);
        }
    }
}

impl<'a> Checker<'a> {
    fn new(operations: &'a [Operation]) -> Self {
        let mut lists = BTreeMap::<u32, List<'a>>::new();
        let mut known_at = HashMap::new();
        for (index, operation) in operations.iter().enumerate() {
            for step in steps(operation) {
                match step {
                    Step::Append { key, value } => {
                        lists.entry(*key).or_default().appends.push((index, *value));
                    }
                    Step::Read { key, values } if operation.is_done() => {
                        lists.entry(*key).or_default().reads.push((index, values));
                    }
                    Step::Read { .. } => {}
                }
            }
            if operation.is_done() && !steps(operation).is_empty() {
                known_at.insert(index, operation.end);
            }
        }

        for list in lists.values() {
            for (writer, value) in &list.appends {
                let seen_by = list.reads.iter().filter(|(_, values)| values.contains(value));
                let seen_at = seen_by.map(|(reader, _)| operations[*reader].end).min();
                if let Some(time) = seen_at
                    && !operations[*writer].outcome.has_no_effect()
                {
                    known_at
                        .entry(*writer)
                        .and_modify(|known| *known = time.min(*known))
                        .or_insert(time);
                }
            }
        }
        Checker { operations, lists, known_at }
    }

    /// Checks that each read has the values that were known to be committed when it began.
    fn check_visibility(&self, key: u32, list: &List<'_>, findings: &mut Findings) -> bool {
        let mut is_good = true;
        for &(writer, value) in &list.appends {
            let Some(known_at) = self.known_at.get(&writer) else { continue };
            let misses = |(reader, values): &&(usize, &[Value])| {
                self.operations[*reader].begin > *known_at && !values.contains(&value)
            };
            let Some(&(reader, _)) = list.reads.iter().find(misses) else { continue };

            let writer = &self.operations[writer];
            let reader = &self.operations[reader];
            let survives = |step: &Step| match step {
                Step::Append { key, value } => self.survives(*key, *value),
                Step::Read { .. } => false,
            };
            let (anomaly, text) = if self.survives(key, value) {
                (Anomaly::StaleRead, format!("a read of list {key} missed the committed {value}"))
            } else if steps(writer).iter().any(survives) {
                (Anomaly::HalfApplied, format!("list {key} lacks {value}, but the rest is there"))
            } else {
                (Anomaly::LostWrite, format!("list {key} lacks {value}"))
            };
            findings.add(anomaly, text, &[writer, reader]);
            is_good = false;
        }
        is_good
    }

    /// Returns whether the last read of a list has a value.
    fn survives(&self, key: u32, value: Value) -> bool {
        self.lists[&key].reads.last().is_some_and(|(_, values)| values.contains(&value))
    }

    /// Returns the order of the values in a list, unless its reads contradict the writes or each
    /// other.
    fn order(&self, key: u32, list: &List<'a>, findings: &mut Findings) -> Option<&'a [Value]> {
        let &(longest, order) = list.reads.iter().max_by_key(|(_, values)| values.len())?;
        let name = format!("list {key}");
        let longest = &self.operations[longest];
        let writers: Writers<'_> = list
            .appends
            .iter()
            .map(|(writer, value)| (*value, &self.operations[*writer]))
            .collect();
        let is_good = check_origins(&name, order, longest, &writers, findings);

        if let Some(&(other, values)) =
            list.reads.iter().find(|(_, values)| !order.starts_with(values))
        {
            let other = &self.operations[other];
            check_origins(&name, values, other, &writers, findings);
            let text = format!("two reads of {name} disagree: {values:?} and {order:?}");
            findings.add(Anomaly::WrongAnswer, text, &[other, longest]);
            return None;
        }
        is_good.then_some(order)
    }

    fn add_dependencies(&self, list: &List<'_>, order: &[Value], graph: &mut Graph) {
        let by_value: HashMap<_, _> =
            list.appends.iter().map(|&(writer, value)| (value, writer)).collect();
        let writers: Vec<usize> = order.iter().map(|value| by_value[value]).collect();
        // Committed values that nobody has read follow all the others, in an unknown order.
        let unread = list.appends.iter().filter(|(_, value)| !order.contains(value));
        let unread: Vec<usize> = unread
            .map(|(writer, _)| *writer)
            .filter(|writer| self.known_at.contains_key(writer))
            .collect();
        let next_after = |len: usize| writers.get(len..=len).unwrap_or(&unread);

        for (len, writer) in (1..).zip(&writers) {
            for next in next_after(len) {
                graph.add(*writer, *next, Dependency::WriteWrite);
            }
        }
        for (reader, values) in &list.reads {
            if let Some(last) = values.len().checked_sub(1) {
                graph.add(writers[last], *reader, Dependency::WriteRead);
            }
            for next in next_after(values.len()) {
                graph.add(*reader, *next, Dependency::ReadWrite);
            }
        }
    }
}
