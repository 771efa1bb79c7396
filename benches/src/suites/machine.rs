//! The `machine` suite, which replicates a program's own state machine.
//!
//! The machine is a ledger of payments. Payments sent to the leader are compared with the same
//! ledger on openraft. Payments sent to all nodes are compared with plain puts.

use anyhow::Result;

use super::{Output, Plan};
use crate::peers::ledgers::{OPENRAFT, PUTS, THROUGH_ALL, THROUGH_LEADER};
use crate::report::Subject;

/// The approximate length of an encoded payment.
const PAYMENT_LEN: usize = 48;

pub(super) fn run(plan: &Plan, output: Output<'_>) -> Result<()> {
    for (workload, threads, ours, peer) in [
        ("ledger", 1, THROUGH_LEADER, OPENRAFT),
        ("ledger", 48, THROUGH_LEADER, OPENRAFT),
        ("ledger-any-node", 48, THROUGH_ALL, PUTS),
    ] {
        let subject = Subject::new(workload, threads, PAYMENT_LEN);
        plan.durable_writes(subject, ours, &[peer], |writes| writes, output)?;
    }
    Ok(())
}
