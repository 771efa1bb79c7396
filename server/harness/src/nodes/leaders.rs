//! Checks that each term of a group had at most one leader, from the nodes' logs.

use std::collections::{BTreeMap, BTreeSet};

/// The nodes that have led, by group and term.
type Leaders = BTreeMap<(u64, u64), BTreeSet<u64>>;

/// Reads the lines that nodes have logged when they were elected, each with its node.
pub(crate) fn from_logs(lines: impl Iterator<Item = (u64, String)>) -> Leaders {
    let mut leaders = Leaders::new();
    for (node, line) in lines {
        let field =
            |name: &str| line.split(' ').find_map(|word| word.strip_prefix(name)?.parse().ok());

        // A kill or a full disk can cut a line short, even within the term.
        if let Some(group_and_term) = field("group=").zip(field("term=")) {
            leaders.entry(group_and_term).or_default().insert(node);
        }
    }
    leaders
}

/// Describes each term in which several nodes have led.
pub(crate) fn shared_terms(leaders: &Leaders) -> Vec<String> {
    let shared = leaders.iter().filter(|(_, nodes)| nodes.len() > 1);
    shared
        .map(|((group, term), nodes)| format!("nodes {nodes:?} led group {group} in term {term}"))
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn findings(lines: &[(u64, &str)]) -> Vec<String> {
        let lines = lines.iter().map(|(node, end)| (*node, format!("new role role=Leader {end}")));
        shared_terms(&from_logs(lines))
    }

    #[test]
    fn two_leaders_of_one_term_are_found() {
        let found = findings(&[
            (1, "term=2 leader=1 group=1"),
            (2, "term=3 leader=2 group=1"),
            (3, "term=3 leader=3 group=1"),
            (3, "term=2 leader=3 group=2"),
        ]);

        assert_eq!(found, ["nodes {2, 3} led group 1 in term 3"]);
    }

    #[test]
    fn a_line_that_is_cut_short_names_no_leader() {
        assert!(findings(&[(1, "term=2 leader=1 group=1"), (2, "term=2")]).is_empty());
    }
}
