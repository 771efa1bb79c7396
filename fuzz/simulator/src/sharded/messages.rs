//! Writes through scripts that also publish their value, and checks those messages.
//!
//! Every process has a subscriber, which must get no message twice. The message of an acknowledged
//! script must be delivered somewhere, and that of a rejected one nowhere, however its slot moves.

use std::collections::{BTreeMap, BTreeSet};

use strandline_redis::executor::machine::Shared;
use strandline_redis::resp::{Protocol, Reply};
use strandline_redis::session::{Subscriber, Topic};

use super::{Place, World};
use crate::simulation::workload::history::CallResult;
use crate::simulation::workload::redis;
use crate::world::violation::{CheckResult, Checker, Violation};

const SCRIPT: &[u8] =
    b"redis.call('publish', 'news', '@' .. ARGV[1]) return redis.call('set', KEYS[1], ARGV[1])";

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
        redis::encode(0, &[b"eval", SCRIPT, b"1", key.as_bytes(), value.to_string().as_bytes()])
    }

    /// Records the result of a call, if it was a script.
    pub(super) fn end(&mut self, token: u64, result: CallResult) {
        self.results.entry(token).and_modify(|known| *known = result);
    }

    pub(super) fn check(&self) -> CheckResult {
        for (value, result) in &self.results {
            let is_delivered = self.delivered.contains(value);
            if *result != CallResult::Unknown && is_delivered != (*result == CallResult::Done) {
                let reason =
                    format!("script {value} ends as {result:?}; delivered: {is_delivered}");
                return Err(Violation::new(Checker::Messages, reason));
            }
        }
        Ok(())
    }
}

/// The subscriber of one process, and the values that it has received.
pub(super) struct Audience(Subscriber, BTreeSet<u64>);

impl Audience {
    pub(super) fn new(redis: &Shared) -> Self {
        let mut subscriber = Subscriber::new(redis.broker.clone(), 1);
        subscriber.subscribe(Topic::Channel, b"news");
        Self(subscriber, BTreeSet::new())
    }
}

impl World {
    /// Takes the messages that a running replica has delivered.
    pub(super) fn listen(&mut self, place: Place) -> CheckResult {
        let process = self.state.replicas.get_mut(&place).and_then(|one| one.process.as_mut());
        let Audience(subscriber, seen) = &mut process.expect("the replica runs").program.audience;
        let mut bytes = Vec::new();
        subscriber.take(&mut Reply::new(&mut bytes, Protocol::Resp2), usize::MAX);

        let text = String::from_utf8_lossy(&bytes);
        for value in text.lines().filter_map(|line| line.strip_prefix('@')?.parse().ok()) {
            if !seen.insert(value) {
                let reason = format!("{place:?} delivers the message of script {value} twice");
                return Err(Violation::new(Checker::Messages, reason));
            }
            self.stats.scripts += u64::from(self.state.scripts.delivered.insert(value));
        }
        Ok(())
    }
}
