//! Checks that a job which is pushed to a list reaches at most one consumer, and never one that has
//! withdrawn.
//!
//! Consumers send `BLPOP` to any node. Their tickets stay registered after they withdraw, so a
//! reply that would have been lost is noticed.

use std::collections::BTreeSet;

use easy_ext::ext;
use strandline_redis::executor::{OPCODE_RELEASE, Stop};
use strandline_replication::group::Completion;
use strandline_simulation::driver::World;
use strandline_simulation::world::swarm::FaultClass;
use strandline_simulation::world::violation::{CheckResult, ensure};

use super::commands::Space;
use super::{Purpose, RedisProposals, Serving};

/// A node forgets its oldest consumer when it has more than this many.
const CONSUMERS_MAX: usize = 4;

/// The history of the jobs and their consumers.
#[derive(Debug, Default)]
pub(super) struct Jobs {
    /// The replies that consumers have received. Each has the unique name of its job.
    taken: BTreeSet<Vec<u8>>,
    /// The tickets whose withdrawal the executor has confirmed.
    withdrawn: BTreeSet<u64>,
}

impl Jobs {
    /// Takes the outcome of a consumer's first attempt.
    pub(super) fn consumed(&mut self, mut done: Completion) -> CheckResult {
        if Stop::take(&mut done.replies).is_some() { Ok(()) } else { self.take(&done.replies) }
    }

    /// Takes the outcome of the withdrawal of a ticket.
    pub(super) fn released(&mut self, ticket: u64, done: &Completion) {
        if done.replies == b":1\r\n" {
            self.withdrawn.insert(ticket);
        }
    }

    fn take(&mut self, reply: &[u8]) -> CheckResult {
        let is_first = !reply.starts_with(b"*2") || self.taken.insert(reply.to_vec());
        ensure!(is_first, Transactions, "the job {} was delivered twice", reply.escape_ascii());
        Ok(())
    }
}

#[ext(JobWorkload)]
pub(crate) impl<S: Serving> World<S> {
    /// Sometimes pushes a job as part of the pipeline `requests`, or starts or withdraws a
    /// consumer.
    fn add_job(&mut self, id: S::Address, requests: &mut Vec<Vec<u8>>) -> CheckResult {
        if !self.is_workload_due(300) {
            return Ok(());
        }
        let kind = self.stream(FaultClass::Transactions).below(3);
        let token = self.next_serial();
        let space = Space::of::<S>(3, "{0}");
        let Some(process) = self.process_mut(id) else { return Ok(()) };
        let server = &mut process.program;

        match (kind, server.consumers.back()) {
            (0, _) => {
                requests.push(space.line(0, &format!("rpush ~jobs {token}")));
                requests.push(space.line(0, &format!("publish jobs {token}")));
                Ok(())
            }
            (1, Some(consumer)) => {
                let ticket = consumer.id();
                let release = space.request(OPCODE_RELEASE, ticket, &[]);
                self.propose(id, token, Purpose::Withdraw(ticket), vec![release])
            }
            _ => {
                server.consumers.push_back(server.redis.waiters.register(token));
                if server.consumers.len() > CONSUMERS_MAX {
                    server.consumers.pop_front();
                }
                self.propose(id, token, Purpose::Consume, vec![space.line(token, "blpop ~jobs 0")])
            }
        }
    }

    /// Checks the replies that have reached the blocked consumers of a node.
    fn read_deliveries(&mut self, id: S::Address) -> CheckResult {
        let Some(process) = &self.nodes[&id].process else { return Ok(()) };
        let jobs = &mut self.state.workloads().jobs;
        for consumer in &process.program.consumers {
            let Some(delivery) = consumer.take_delivery() else { continue };
            let ticket = consumer.id();
            let is_waiting = !jobs.withdrawn.contains(&ticket);
            ensure!(
                is_waiting,
                Transactions,
                "consumer {ticket} was served after it had withdrawn"
            );
            jobs.take(&delivery.reply)?;
        }
        Ok(())
    }
}
