//! The kinds of cluster that can be tested. All use the default timeouts.

use std::collections::BTreeSet;

use clap::ValueEnum;

/// The nodes with which a run of the fuzzer or a demo starts.
#[derive(Debug)]
pub(crate) struct Preset {
    pub(crate) topology: Topology,
    /// The number of founders, which need not be the usual one of the topology.
    pub(crate) node_count: u64,
    /// Flags for all nodes, beyond those of the topology.
    pub(crate) flags: BTreeSet<&'static str>,
    /// Whether the nodes reach each other through relays. Only then can links be cut or slowed.
    pub(crate) has_relays: bool,
    /// Whether the nodes serve `/readyz`, and the data nodes of a cluster have forward ports.
    pub(crate) has_probes: bool,
    /// Whether most nodes are started in a way that lets strace hang their disks.
    pub(crate) has_hanging_disks: bool,
    /// The deliberate bug to switch on.
    pub(crate) canary: Option<String>,
}

/// A kind of cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum Topology {
    /// One standalone server.
    Single,
    /// Three nodes with the default settings.
    Raft,
    /// The same, with reads under leader leases.
    Leases,
    /// Three nodes with TLS between them.
    Tls,
    /// Two data nodes and a witness.
    Witness,
    /// A chain of five nodes that commits on a majority.
    Chain,
    /// Three nodes that commit on all nodes in sync.
    WriteAll,
    /// A chain of five nodes that commits on all nodes in sync.
    Pipeline,
    /// Two data nodes that commit on both, and a witness.
    PrimaryBackup,
    /// Four nodes whose prefixes are spread and gathered. Each then lacks a replica of some groups.
    Spread,
    /// Four nodes with three copies of each slot, and cluster-aware clients.
    Sharded,
    /// The same, with plain clients that use the proxy. Each node lacks a replica of some slots.
    Proxy,
    /// Three sharded nodes with a memory budget of 256 MiB, as in the soak test.
    Small,
}

impl Topology {
    pub(crate) fn node_count(self) -> u64 {
        match self {
            Self::Single => 1,
            Self::Raft | Self::Leases | Self::WriteAll | Self::PrimaryBackup | Self::Small => 3,
            Self::Tls | Self::Witness => 3,
            Self::Spread | Self::Sharded | Self::Proxy => 4,
            Self::Chain | Self::Pipeline => 5,
        }
    }

    pub(crate) fn is_sharded(self) -> bool {
        matches!(self, Self::Sharded | Self::Proxy | Self::Small)
    }

    /// Returns whether plain clients use a cluster, through its load balancer.
    pub(crate) fn is_balanced(self) -> bool {
        !matches!(self, Self::Single | Self::Sharded | Self::Small)
    }

    /// Returns the flags that all of its nodes have.
    pub(super) fn flags(self) -> &'static str {
        match self {
            Self::Single | Self::Raft | Self::Tls | Self::Witness | Self::Spread => "",
            Self::Leases => "--leases yes",
            Self::Chain => "--route chain",
            Self::WriteAll | Self::PrimaryBackup => "--commit all",
            Self::Pipeline => "--route chain --commit all",
            Self::Sharded | Self::Proxy => "--cluster-enabled yes",
            Self::Small => "--cluster-enabled yes --maxmemory 256mb",
        }
    }
}
