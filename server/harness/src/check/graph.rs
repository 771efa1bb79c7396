//! The dependencies between transactions, and the search for a cycle among them.
//!
//! A history is strictly serializable if its transactions have a total order that agrees with every
//! dependency, which is the case if there is no cycle (Adya, 1999; Kingsbury and Alvaro, 2020).
//!
//! Real time would need an edge between most pairs of transactions. The graph instead has one extra
//! vertex for each acknowledgement, and chains them. A transaction points at its own
//! acknowledgement, and the last one before its beginning points at it.

use std::collections::VecDeque;

use crate::history::Operation;

/// The reason why one transaction must be ordered before another.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Dependency {
    WriteWrite,
    WriteRead,
    ReadWrite,
    RealTime,
}

impl Dependency {
    pub(super) fn explanation(self) -> &'static str {
        match self {
            Dependency::WriteWrite => "appended to a list before the next did",
            Dependency::WriteRead => "appended a value that the next read",
            Dependency::ReadWrite => "did not see a value that the next appended",
            Dependency::RealTime => "ended before the next began",
        }
    }
}

/// The first vertices are the indexes of the operations.
pub(super) struct Graph {
    edges: Vec<Vec<(usize, Dependency)>>,
    operations: usize,
}

impl Graph {
    /// Returns the real-time order of the `committed` operations, which are given by index.
    pub(super) fn in_real_time(operations: &[Operation], committed: &[usize]) -> Graph {
        let mut done = committed.to_vec();
        done.retain(|index| operations[*index].is_done());
        done.sort_by_key(|index| operations[*index].end);

        let first = operations.len();
        let mut graph = Graph { edges: vec![Vec::new(); first + done.len()], operations: first };
        for (rank, index) in done.iter().enumerate() {
            graph.add(*index, first + rank, Dependency::RealTime);
            if rank > 0 {
                graph.add(first + rank - 1, first + rank, Dependency::RealTime);
            }
        }
        for &index in committed {
            let ended =
                done.partition_point(|other| operations[*other].end < operations[index].begin);
            if ended > 0 {
                graph.add(first + ended - 1, index, Dependency::RealTime);
            }
        }
        graph
    }

    pub(super) fn add(&mut self, from: usize, to: usize, dependency: Dependency) {
        if from != to {
            self.edges[from].push((to, dependency));
        }
    }

    /// Returns a short cycle: each operation with the reason why it precedes the next.
    pub(super) fn cycle(&self) -> Option<Vec<(usize, Dependency)>> {
        let start = self.operation_on_a_cycle()?;

        // A breadth-first search in which only operations add to the length of a path.
        let mut reached_by = vec![None; self.edges.len()];
        let mut queue = VecDeque::from([start]);
        while reached_by[start].is_none() {
            let from = queue.pop_front().expect("the start is on a cycle");
            for &(to, dependency) in &self.edges[from] {
                if reached_by[to].is_none() {
                    reached_by[to] = Some((from, dependency));
                    if to < self.operations { queue.push_back(to) } else { queue.push_front(to) }
                }
            }
        }

        let mut cycle = Vec::new();
        let mut at = start;
        while at != start || cycle.is_empty() {
            let (from, dependency) = reached_by[at].expect("the search came this way");
            cycle.extend((from < self.operations).then_some((from, dependency)));
            at = from;
        }
        cycle.reverse();
        Some(cycle)
    }

    /// A depth-first search. Paths are as long as the history, so it does not recurse.
    fn operation_on_a_cycle(&self) -> Option<usize> {
        let mut edges_followed = vec![0; self.edges.len()];
        let mut is_on_path = vec![false; self.edges.len()];
        for root in 0..self.operations {
            let mut path = vec![root];
            while let Some(&at) = path.last() {
                let next = self.edges[at].get(edges_followed[at]);
                is_on_path[at] = next.is_some();
                let Some(&(to, _)) = next else {
                    path.pop();
                    continue;
                };
                // The acknowledgements form no cycle alone, so the last operation is part of it.
                if is_on_path[to] {
                    return path.into_iter().rfind(|vertex| *vertex < self.operations);
                }
                edges_followed[at] += 1;
                path.push(to);
            }
        }
        None
    }
}
