//! Writes through scripts that also publish their value, and checks those messages.
//!
//! Every process has a subscriber, which must get no message twice. The message of an acknowledged
//! script must be delivered somewhere, and that of a rejected one nowhere, however its slot moves.

use std::collections::{BTreeMap, BTreeSet};

use easy_ext::ext;
use strandline_redis::executor::machine::Shared;
use strandline_simulation::world::violation::{CheckResult, ensure};

use super::replicas::ShardReplicas;
use super::{Place, World};
use crate::redis::commands::Space;
use crate::redis::news::Subscription;
use crate::simulation::workload::history::CallResult;

const SCRIPT: &[u8] =
    b"redis.call('publish', 'writes', '@' .. ARGV[1]) return redis.call('set', KEYS[1], ARGV[1])";

/// The scripts of a run, by the values that they write.
#[derive(Debug, Default)]
pub(super) struct Scripts {
    results: BTreeMap<u64, CallResult>,
    delivered: BTreeSet<u64>,
}

impl Scripts {
    /// Returns the request for a script that writes `value`, which is also the token of its call.
    pub(super) fn begin(&mut self, key: &str, value: u64) -> Vec<u8> {
        self.results.insert(value, CallResult::Unknown);
        Space::PLAIN.command(&[b"eval", SCRIPT, b"1", key.as_bytes(), value.to_string().as_bytes()])
    }

    /// Records the result of a call, if it was a script.
    pub(super) fn end(&mut self, token: u64, result: CallResult) {
        self.results.entry(token).and_modify(|known| *known = result);
    }

    pub(super) fn check(&self) -> CheckResult {
        for (value, result) in &self.results {
            let is_delivered = self.delivered.contains(value);
            let is_right =
                *result == CallResult::Unknown || is_delivered == (*result == CallResult::Done);
            ensure!(is_right, Messages, "script {value} is {result:?}; delivered: {is_delivered}");
        }
        Ok(())
    }
}

/// The subscriber of one process, and the values that it has received.
pub(super) struct Audience(Subscription, BTreeSet<u64>);

impl Audience {
    pub(super) fn new(redis: &Shared) -> Self {
        Self(Subscription::new(redis, 2, b"writes"), BTreeSet::new())
    }
}

#[ext(ShardMessages)]
pub(super) impl World {
    /// Takes the messages that a running replica has delivered.
    fn listen(&mut self, place: Place) -> CheckResult {
        let Audience(subscription, seen) = &mut self.local(place).expect("it runs").audience;
        let values = subscription.take().concat();
        for value in &values {
            ensure!(seen.insert(*value), Messages, "{place} delivers script {value} twice");
        }

        for value in values {
            self.stats.scripts += u64::from(self.state.scripts.delivered.insert(value));
        }
        Ok(())
    }
}
