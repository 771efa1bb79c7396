//! Keeps a node without a credential out of a cluster whose clients need a password.
//!
//! Without a cluster secret or TLS, the handshake admits every program of the same user. A new node
//! would then get all data, and could serve it to users that it defines itself. A request for
//! admission therefore carries a proof of each password that its node knows, and one of them must
//! be accepted. See `docs/format/peer-protocol.md`.

use strandline_replication::cluster::ClusterMap;
use strandline_replication::cluster::joining::Call;

use crate::Secret;
use crate::secret::MAC_LEN;

/// The most proofs in a call. Each is a guess, and a call is delayed only once.
const PROOFS_MAX: usize = 16;

/// The passwords that entitle a node to all data.
#[derive(Clone, Debug)]
pub struct Passwords {
    /// A key for each password. Only the first few are proved to other nodes.
    pub keys: Vec<Secret>,
    /// Whether another node must prove one of them.
    pub is_required: bool,
}

impl Passwords {
    /// Whether the caller may join.
    pub(crate) fn admit(&self, call: &Call) -> bool {
        let is_known = |proof| self.keys.iter().any(|key| key.verify(&signed(call), proof));
        !self.is_required || call.proof.chunks(MAC_LEN).take(PROOFS_MAX).any(is_known)
    }
}

type Current = dyn Fn(Option<&ClusterMap>) -> Option<Passwords> + Send + Sync;

/// Tells a node the passwords of its application.
pub struct PasswordSource {
    /// Those of the node's own settings. They suffice for the other founders of its cluster, which
    /// cannot know what was set or restored before they arrived.
    pub configured: Passwords,
    /// Returns those that are valid now, after taking any changes from this map. It returns `None`
    /// while they are unknown, and must not block.
    pub current: Box<Current>,
}

impl std::fmt::Debug for PasswordSource {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        out.debug_struct("PasswordSource").finish_non_exhaustive()
    }
}

impl PasswordSource {
    /// Returns the proofs for this node's own request.
    pub(crate) fn prove(&self, call: &Call) -> Vec<u8> {
        let current = (self.current)(None).map(|current| current.keys).unwrap_or_default();
        let keys = self.configured.keys.iter().chain(&current);

        let mut proofs = Vec::new();
        for proof in keys.map(|key| key.sign(&signed(call))) {
            if proofs.len() < PROOFS_MAX && !proofs.contains(&proof) {
                proofs.push(proof);
            }
        }
        proofs.into_flattened()
    }

    /// Whether the caller is a founder with the configured password. A map has the directory of no
    /// other node until that node has been admitted.
    pub(crate) fn admits_founder(&self, call: &Call, map: &ClusterMap) -> bool {
        let directory = call.from.entry.directory;
        directory.is_some()
            && map.nodes.values().any(|node| node.directory == directory)
            && self.configured.admit(call)
    }
}

fn signed(call: &Call) -> [&[u8]; 1] {
    [call.from.entry.peer_address.as_bytes()]
}
