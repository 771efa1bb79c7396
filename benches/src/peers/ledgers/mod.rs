//! The contestants of `compare machine`: the state machine of `examples/ledger.rs`, replicated by
//! Strandline and by openraft.
//!
//! Each runs three nodes in this process. They talk over loopback TCP, and a payment counts when
//! two of them have synced it.

mod openraft;
pub(super) mod strandline;

use std::sync::atomic::{AtomicU64, Ordering};

use serde::{Deserialize, Serialize};

pub(crate) use self::strandline::{THROUGH_ALL, THROUGH_LEADER};
use super::Peer;

/// openraft does not forward commands, so its clients use the leader.
pub(crate) const OPENRAFT: Peer = Peer::of(openraft::OPENER);

/// Plain puts through all nodes, which show what running a machine adds.
pub(crate) const PUTS: Peer = Peer::of(strandline::PUTS);

const ACCOUNTS: u64 = 1000;

#[derive(Clone, Debug, Serialize, Deserialize)]
struct Payment {
    id: String,
    from: String,
    to: String,
    amount: i64,
}

/// openraft requires this of a command, for its log messages.
impl std::fmt::Display for Payment {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.write_str(&self.id)
    }
}

impl Payment {
    /// Returns a new payment. All come from one account, so each depends on the one before.
    fn next() -> Self {
        static COUNT: AtomicU64 = AtomicU64::new(0);
        let number = COUNT.fetch_add(1, Ordering::Relaxed);
        let to = format!("account {}", number % ACCOUNTS);
        Self { id: number.to_string(), from: "bank".into(), to, amount: 5 }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_ledger_starts_and_accepts_payments() {
        for opener in [THROUGH_LEADER, openraft::OPENER] {
            let dir = tempfile::tempdir().unwrap();
            let ledger = (opener.open)(dir.path()).unwrap();

            // A ledger's writer ignores the key and the value, and makes up its own payment.
            ledger.writer(0).unwrap()(b"", b"").unwrap();
        }
    }
}
