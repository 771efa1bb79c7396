//! Checks lease locks with fencing tokens.
//!
//! A lease certainly lasts until its owner asks to release it, or until its time has passed since
//! the owner asked for it. No lease with a higher token may be granted before then.

use std::collections::HashMap;

use super::{Anomaly, CLOCK_ERROR_MAX, Findings};
use crate::history::{Action, Operation};
use crate::load::LEASE;

pub(super) fn check(operations: &[Operation], findings: &mut Findings) {
    let mut grants = Vec::new();
    let mut released_at = HashMap::new();
    for operation in operations {
        match operation.action {
            Action::Acquire { lock, owner, token } if operation.is_done() => {
                grants.push((lock, token, owner, operation));
            }
            Action::Release { owner, .. } if !operation.outcome.has_no_effect() => {
                released_at.entry(owner).or_insert(operation.begin);
            }
            _ => {}
        }
    }
    grants.sort_by_key(|(lock, token, ..)| (*lock, *token));

    for (&(lock, token, owner, first), &(next_lock, next_token, _, next)) in
        grants.iter().zip(grants.iter().skip(1))
    {
        let expiry = first.begin + LEASE - CLOCK_ERROR_MAX;
        let held_until = released_at.get(&owner).map_or(expiry, |time| expiry.min(*time));
        let is_same_lock = lock == next_lock;
        let problem = if is_same_lock && token == next_token {
            "twice with the same token".to_owned()
        } else if is_same_lock && next.end < held_until {
            format!("although it was held until {:.3} s", held_until.as_secs_f64())
        } else {
            continue;
        };
        let text = format!("lock {lock} was granted {problem}");
        findings.add(Anomaly::LockHeldTwice, text, &[first, next]);
    }
}
