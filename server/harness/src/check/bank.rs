//! Checks transfers between accounts, which all start at zero.
//!
//! Every read must find a total of zero and no account beyond its overdraft. A read that includes
//! the journal must find exactly the balances that the transfers in it produce.

use std::collections::HashMap;

use super::{Anomaly, Findings, Writers, check_journal};
use crate::history::{Action, Operation};
use crate::load::OVERDRAFT_MAX;

pub(super) fn check(operations: &[Operation], findings: &mut Findings) {
    let mut transfers = HashMap::<u32, Writers<'_>>::new();
    for operation in operations {
        if let Action::Transfer { bank, id, .. } = operation.action {
            transfers.entry(bank).or_default().insert(id, operation);
        }
    }

    for audit in operations.iter().filter(|operation| operation.is_done()) {
        let Action::Audit { bank, balances, journal } = &audit.action else { continue };
        if balances.iter().sum::<i64>() != 0 {
            let text = format!("the accounts of bank {bank} do not add up to 0");
            findings.add(Anomaly::HalfApplied, text, &[audit]);
        }
        if balances.iter().any(|balance| *balance < -OVERDRAFT_MAX) {
            let text = format!("an account of bank {bank} is below -{OVERDRAFT_MAX}");
            findings.add(Anomaly::WrongAnswer, text, &[audit]);
        }

        let Some(journal) = journal else { continue };
        let transfers = transfers.entry(*bank).or_default();
        check_journal(&format!("the journal of bank {bank}"), journal, audit, transfers, findings);

        let mut expected = vec![0; balances.len()];
        for transfer in journal.iter().filter_map(|id| transfers.get(id)) {
            if let Action::Transfer { from, to, amount, .. } = transfer.action {
                expected[from] -= amount;
                expected[to] += amount;
            }
        }
        if expected != *balances {
            let text = format!("the journal of bank {bank} adds up to {expected:?}");
            findings.add(Anomaly::HalfApplied, text, &[audit]);
        }
    }
}
