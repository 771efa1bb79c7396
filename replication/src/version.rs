//! The cluster version, which names a set of formats. `cluster::map::formats` raises it.

use serde::{Deserialize, Serialize};
use strandline_disk::canary;

/// Names a set of formats. A program that supports one version supports all earlier ones.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct ClusterVersion(pub u32);

impl ClusterVersion {
    /// The first formats.
    pub const FIRST: Self = Self(1);

    /// The version that every program supports whose peer protocol can connect to this one.
    pub const BASELINE: Self = Self(4);

    /// The version from which a store of the library begins an epoch of positions with each term.
    pub const EPOCHS: Self = Self(5);

    /// The newest version that this program supports. `docs/format/README.md` says when to raise it.
    pub const NEWEST: Self = Self(5);

    /// Checks that a program with this version may use data that has the `required` one.
    ///
    /// # Errors
    ///
    /// If the program is too old.
    pub fn check_supports(self, required: ClusterVersion) -> Result<(), UnsupportedVersion> {
        if self < required && !canary!("cluster/old-program-takes-part") {
            return Err(UnsupportedVersion { required, supported: self });
        }
        Ok(())
    }
}

impl Default for ClusterVersion {
    fn default() -> Self {
        Self::FIRST
    }
}

impl std::fmt::Display for ClusterVersion {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.0.fmt(out)
    }
}

/// A program is too old for a cluster, a directory or a backup.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "the data needs cluster version {required}, but this program supports only version \
     {supported}; use a newer release of Strandline"
)]
pub struct UnsupportedVersion {
    /// The version of the data.
    pub required: ClusterVersion,
    /// The newest version of the program.
    pub supported: ClusterVersion,
}
