//! The stages through which a running cluster turns TLS between its nodes on or off.
//!
//! ```text
//!             no TLS <--> accept <--> dial <--> complete
//!   dials     plain       plain       TLS       TLS
//!   accepts   plain       both        both      TLS
//! ```
//!
//! Nodes in the same or in adjacent stages can connect in both directions, so a rolling restart can
//! move the cluster by one stage. Only a node's own stage decides how it dials and what it accepts.
//! There is no fallback, so nothing on the network can downgrade a connection.

use std::fmt;
use std::str::FromStr;

/// How far a node with certificates has come in turning on TLS between the nodes.
///
/// Restart the nodes of a running cluster one at a time, in one round for each stage. The reverse
/// order turns TLS off. Before the last stage, either a certificate or the cluster secret admits a
/// peer, so a node that other machines can reach needs a secret.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum TlsStage {
    /// The node accepts connections with and without TLS, and dials without it.
    Accept = 1,
    /// It accepts both, and dials with TLS.
    Dial = 2,
    /// It uses only TLS.
    #[default]
    Complete = 3,
}

/// A word is not the name of a [`TlsStage`].
#[derive(Clone, Copy, Debug, thiserror::Error)]
#[error("the stage of TLS must be accept, dial or complete")]
pub struct UnknownTlsStage;

impl TlsStage {
    const ALL: [TlsStage; 3] = [TlsStage::Accept, TlsStage::Dial, TlsStage::Complete];

    /// Numbers the stages in their order. A node without certificates has none, and gets 0.
    pub(super) fn encode(stage: Option<TlsStage>) -> u8 {
        stage.map_or(0, |stage| stage as u8)
    }

    pub(super) fn decode(number: u8) -> Option<TlsStage> {
        Self::ALL.into_iter().find(|stage| *stage as u8 == number)
    }
}

impl fmt::Display for TlsStage {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.write_str(match self {
            TlsStage::Accept => "accept",
            TlsStage::Dial => "dial",
            TlsStage::Complete => "complete",
        })
    }
}

impl FromStr for TlsStage {
    type Err = UnknownTlsStage;

    fn from_str(word: &str) -> Result<Self, Self::Err> {
        Self::ALL.into_iter().find(|stage| stage.to_string() == word).ok_or(UnknownTlsStage)
    }
}
