//! Checks that a job which is pushed to a list reaches at most one consumer, and never one that has
//! withdrawn.
//!
//! Consumers send `BLPOP` to any node. Their tickets stay registered after they withdraw, so a
//! reply that would have been lost is noticed.

use std::collections::BTreeSet;

use strandline_redis::executor::{OPCODE_RELEASE, Stop};
use strandline_replication::ReplicaId;
use strandline_replication::group::Completion;

use crate::simulation::workload::redis;
use crate::simulation::workload::requests::Purpose;
use crate::simulation::{Phase, Simulation};
use crate::world::swarm::FaultClass;
use crate::world::violation::{CheckResult, Checker, Violation};

const DATABASE: u16 = 3;

/// A node forgets its oldest consumer when it has more than this many.
const CONSUMERS_MAX: usize = 4;

/// The history of the jobs and their consumers.
#[derive(Debug, Default)]
pub(crate) struct Jobs {
    /// The replies that consumers have received. Each has the unique name of its job.
    taken: BTreeSet<Vec<u8>>,
    /// The tickets whose withdrawal the executor has confirmed.
    withdrawn: BTreeSet<u64>,
}

impl Jobs {
    fn take(&mut self, reply: Vec<u8>) -> CheckResult {
        let reason = format!("the job {} was delivered twice", reply.escape_ascii());
        if reply.starts_with(b"*2") && !self.taken.insert(reply) {
            return Err(Violation::new(Checker::Transactions, reason));
        }
        Ok(())
    }
}

impl Simulation {
    /// Sometimes pushes a job as part of the pipeline `requests`, or starts or withdraws a
    /// consumer.
    pub(crate) fn add_job(&mut self, id: ReplicaId, requests: &mut Vec<Vec<u8>>) -> CheckResult {
        let chance = self.swarm.chance(FaultClass::Transactions, 300);
        let Some(random) = self.streams.get_mut(&FaultClass::Transactions) else { return Ok(()) };
        if self.phase != Phase::Faults || !random.chance(chance) {
            return Ok(());
        }
        let kind = random.below(3);
        self.tokens += 1;
        let (token, node) = (self.tokens, self.node(id));
        match (kind, node.consumers.back()) {
            (0, _) => {
                requests.push(redis::line(DATABASE, 0, &format!("rpush jobs {token}")));
                requests.push(redis::line(DATABASE, 0, &format!("publish jobs {token}")));
                Ok(())
            }
            (1, Some(consumer)) => {
                let ticket = consumer.id();
                let release = redis::request(DATABASE, OPCODE_RELEASE, ticket, &[]);
                self.propose(id, token, Purpose::Withdraw(ticket), vec![release])
            }
            _ => {
                node.consumers.push_back(node.redis.waiters.register(token));
                if node.consumers.len() > CONSUMERS_MAX {
                    node.consumers.pop_front();
                }
                let pop = redis::line(DATABASE, token, "blpop jobs 0");
                self.propose(id, token, Purpose::Consume, vec![pop])
            }
        }
    }

    /// Takes the outcome of a consumer's first attempt, or of the withdrawal of a ticket.
    pub(crate) fn finish_job_request(
        &mut self,
        withdrawn: Option<u64>,
        done: Completion,
    ) -> CheckResult {
        let mut reply = done.replies;
        match withdrawn {
            Some(ticket) if reply == b":1\r\n" => self.jobs.withdrawn.extend([ticket]),
            None if Stop::take(&mut reply).is_none() => self.jobs.take(reply)?,
            _ => {}
        }
        Ok(())
    }

    /// Checks the replies that have reached the blocked consumers of a node.
    pub(crate) fn read_deliveries(&mut self, id: ReplicaId) -> CheckResult {
        for consumer in &self.nodes[&id].consumers {
            let Some(delivery) = consumer.take_delivery() else { continue };
            if self.jobs.withdrawn.contains(&consumer.id()) {
                let reason =
                    format!("consumer {} was served after it had withdrawn", consumer.id());
                return Err(Violation::new(Checker::Transactions, reason));
            }
            self.jobs.take(delivery.reply)?;
        }
        Ok(())
    }
}
