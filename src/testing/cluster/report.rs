//! Counts what has happened in a cluster test, so that its author can tell what it has covered.

use std::fmt;

macro_rules! report {
    ($($field:ident $label:literal,)*) => {
        /// How often each thing has happened in all seeds of a
        /// [`cluster_test`](super::cluster_test). It prints as a table. A count of 0 means that the
        /// test has not covered that case.
        #[derive(Clone, Debug, Default, PartialEq, Eq)]
        #[non_exhaustive]
        pub struct Report {
            $(#[doc = concat!("The number of ", $label, ".")] pub $field: u64,)*
        }

        impl Report {
            pub(super) fn add(&mut self, other: &Report) {
                $(self.$field += other.$field;)*
            }
        }

        impl fmt::Display for Report {
            fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
                write!(out, "The cluster test had:")?;
                $(write!(out, "\n{:7} {}", self.$field, $label)?;)*
                Ok(())
            }
        }
    };
}

report! {
    seeds "seeds",
    successful_calls "calls of a client that succeeded",
    failed_calls "calls of a client that returned an error",
    acknowledged "writes and commands that were acknowledged",
    unknown "writes and commands with an unknown outcome",
    late_effects "writes and commands that took effect after their caller had got `Unknown`",
    repeated_runs "runs of a command that had run before",
    stale_reads "stale snapshots that lacked a committed write",
    elections "elections",
    deposed_writes "writes and commands of a deposed leader that believed it still led",
    kills "kills",
    power_cuts "power cuts",
    partitions "partitions",
    pauses "pauses of a node",
    stalls "stalls of one client or task",
    holdups "threads that were held up inside a call of the store",
    clock_jumps "clock jumps",
    target_failures "failures of the backup target",
    outages "long outages of a node, after the check",
    snapshots "Raft snapshots",
    replacements "nodes that joined in place of one that left",
    upgrades "upgrades of a node",
    downgrades "returns of a node to the previous version",
    mixed_runs "runs of a command while the nodes had different versions",
    outdated_runs "runs of a command that a node was too old for",
}
