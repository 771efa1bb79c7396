//! Checks that transactions are atomic and isolated, with transfers between bank accounts.
//!
//! The accounts start empty, and each transfer subtracts from one what it adds to another. Their
//! sum is therefore 0 in every state that a replica shows. A transfer that is half applied breaks
//! the sum, and so does one that is based on outdated balances. This is the bank test of Jepsen.
//!
//! | transfer | what it imitates |
//! |---|---|
//! | two increments around a command that fails | `MULTI` |
//! | watch and read both balances, and write them in a later request | `WATCH` |
//! | a Lua script that adds to both | `EVAL` |
//! | a script that is aborted after its first write | a script that is killed |
//!
//! The accounts have different types. An account with the balance 0 is deleted, because a watch on
//! an absent key works differently.

use easy_ext::ext;
use strandline_client::split_replies;
use strandline_redis::executor::OPCODE_WATCH;
use strandline_replication::group::Completion;
use strandline_simulation::driver::World;
use strandline_simulation::world::swarm::FaultClass;
use strandline_simulation::world::violation::{CheckResult, Checker, Violation, ensure};

use super::commands::{Space, parse_number};
use super::news::NewsWorkload;
use super::{Purpose, RedisProposals, Serving};

fn space<S: Serving>() -> Space {
    Space::of::<S>(2, "{1}")
}

/// The commands for one account. `#` stands for an amount.
#[derive(Debug)]
struct Account {
    read: &'static str,
    write: &'static str,
    add: &'static str,
    delete: &'static str,
}

const ACCOUNTS: [Account; 4] = [
    Account { read: "get ~a", write: "set ~a #", add: "incrby ~a #", delete: "del ~a" },
    Account { read: "get ~b", write: "set ~b #", add: "incrby ~b #", delete: "getdel ~b" },
    Account { read: "hget ~c f", write: "hset ~c f #", add: "hincrby ~c f #", delete: "hdel ~c f" },
    Account {
        read: "zscore ~d m",
        write: "zadd ~d # m",
        add: "zincrby ~d # m",
        delete: "zrem ~d m",
    },
];

/// A command that passes the checks of `MULTI` and fails when it is executed.
const FAILING: &str = "lset ~missing 0 element";

/// Runs the two commands in its arguments. With `abort`, it ends after the first, and the host
/// reports it as killed.
const SCRIPT: &str = "
    local function run(line)
        local words = {}
        for word in line:gmatch('%S+') do words[#words + 1] = word end
        return redis.call(unpack(words))
    end
    run(ARGV[1])
    if ARGV[3] == 'abort' then return end
    return run(ARGV[2])";

/// Moves an amount between two accounts.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Transfer {
    from: &'static Account,
    to: &'static Account,
    amount: i64,
}

impl Transfer {
    fn blind(self, space: Space) -> Vec<u8> {
        let lines = [(self.from.add, -self.amount), (FAILING, 0), (self.to.add, self.amount)];
        space.transaction(0, &lines.map(|(line, amount)| fill(line, amount)))
    }

    fn scripted(self, space: Space, ending: &str) -> Vec<u8> {
        let take = fill(self.from.add, -self.amount);
        space.eval(SCRIPT, &[&take, &fill(self.to.add, self.amount), ending])
    }

    fn watch_and_read(self, space: Space, ticket: u64) -> Vec<Vec<u8>> {
        let [from, to] = [self.from, self.to]
            .map(|account| space.expand(account.read.split(' ').nth(1).expect("it names a key")));
        let watch = space.request(OPCODE_WATCH, ticket, &[&[1], from.as_bytes(), to.as_bytes()]);
        vec![watch, space.line(0, self.from.read), space.line(0, self.to.read)]
    }

    fn write(self, space: Space, ticket: u64, [from, to]: [i64; 2]) -> Vec<u8> {
        let line = |(account, balance): (&Account, i64)| {
            fill(if balance == 0 { account.delete } else { account.write }, balance)
        };
        let balances = [(self.from, from - self.amount), (self.to, to + self.amount)];
        space.transaction(ticket, &balances.map(line))
    }
}

fn fill(line: &str, amount: i64) -> String {
    line.replace('#', &amount.to_string())
}

#[ext(BankWorkload)]
pub(crate) impl<S: Serving> World<S> {
    /// Sometimes audits a node and starts a transfer there, usually as part of the pipeline
    /// `requests`.
    fn add_transfer(&mut self, id: S::Address, requests: &mut Vec<Vec<u8>>) -> CheckResult {
        // Transactions whose watch is set follow the next write, so other transfers can come
        // between.
        requests.extend(self.state.workloads().prepared.remove(&id).unwrap_or_default());
        if !self.is_workload_due(400) {
            return Ok(());
        }

        let random = self.stream(FaultClass::Transactions);
        let from = random.index(ACCOUNTS.len());
        let to = (from + 1 + random.index(ACCOUNTS.len() - 1)) % ACCOUNTS.len();
        let amount = [1, 2][random.index(2)];
        let transfer = Transfer { from: &ACCOUNTS[from], to: &ACCOUNTS[to], amount };
        let kind = random.below(100);

        self.audit(id)?;
        self.check_long_list(id)?;
        self.stats.transactions += 1;
        let space = space::<S>();
        match kind {
            0..25 => requests.push(transfer.blind(space)),
            25..40 => requests.push(transfer.scripted(space, "finish")),
            40..45 => requests.push(transfer.scripted(space, "abort")),
            _ => {
                let token = self.next_serial();
                let reads = transfer.watch_and_read(space, token);
                return self.propose(id, token, Purpose::Prepare(transfer), reads);
            }
        }
        Ok(())
    }

    /// Builds the transaction of a transfer whose balances have been read.
    fn finish_transfer(&mut self, id: S::Address, transfer: Transfer, reads: &Completion) {
        if let Some(replies) = split_replies(&reads.replies, 3) {
            let balances = [parse_number(replies[1]), parse_number(replies[2])];
            let transaction = transfer.write(space::<S>(), reads.tag.sequence, balances);
            self.state.workloads().prepared.entry(id).or_default().push(transaction);
        }
    }

    /// Checks that the balances in a node's current state add up to 0.
    fn audit(&self, id: S::Address) -> CheckResult {
        let mut balances = Vec::new();
        for account in &ACCOUNTS {
            let Some(read) = self.peek(id, space::<S>(), account.read) else { return Ok(()) };
            let reply = read.map_err(|error| {
                let reason = format!("`{}` fails on {id}: {error}", account.read);
                Violation::new(Checker::Transactions, reason)
            })?;
            balances.push(parse_number(&reply));
        }

        let is_even = balances.iter().sum::<i64>() == 0;
        ensure!(is_even, Transactions, "the balances {balances:?} on {id} do not add up to 0");
        Ok(())
    }
}
