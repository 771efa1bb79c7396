//! Describes two histories of one group, which `raft::recovery::history` detects.

use std::fmt;

use strandline_engine::{GroupId, Index};

use crate::ids::{NodeId, Term};

/// The evidence that a group has two histories.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Conflict {
    /// The group.
    pub group: GroupId,
    /// The first entry that is known to differ.
    pub index: Index,
    /// The node that has found the conflict, and the term of that entry there.
    pub own: (NodeId, Term),
    /// A node with the other history, and the term of that entry there.
    pub other: (NodeId, Term),
    /// The last entry that the first node knows to be committed.
    pub committed: Index,
}

impl fmt::Display for Conflict {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Conflict { group, index, own: (own, own_term), other: (other, other_term), committed } =
            *self;

        write!(out, "two histories of group {group} exist, and differ from entry {index} on: ")?;
        if own_term == other_term {
            write!(out, "nodes {own} and {other} have it from two elections of term {own_term}")?;
        } else {
            write!(
                out,
                "it has term {own_term} on node {own} and term {other_term} on node {other}"
            )?;
        }
        write!(
            out,
            "; node {own} keeps its copy, which is committed up to entry {committed}; a node was \
             probably rolled back, and each history can have acknowledged writes that the other \
             lacks; delete no directory, and follow \"Two histories exist\" in the \
             troubleshooting guide"
        )
    }
}
