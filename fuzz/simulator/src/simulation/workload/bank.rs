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

use strandline_client::split_replies;
use strandline_redis::commands::{Handler, table};
use strandline_redis::error::Result;
use strandline_redis::executor::OPCODE_WATCH;
use strandline_redis::resp::{Protocol, Reply};
use strandline_redis::session::OwnedArgs;
use strandline_redis::state::reader::{Reader, Source};
use strandline_replication::ReplicaId;
use strandline_replication::group::Completion;

use crate::simulation::workload::redis::{self, parse_bulk};
use crate::simulation::workload::requests::Purpose;
use crate::simulation::{Phase, Simulation};
use crate::world::swarm::FaultClass;
use crate::world::violation::{CheckResult, Checker, Violation};

const DATABASE: u16 = 2;

/// The commands for one account. `#` stands for an amount.
#[derive(Debug)]
struct Account {
    read: &'static str,
    write: &'static str,
    add: &'static str,
    delete: &'static str,
}

const ACCOUNTS: [Account; 4] = [
    Account { read: "get a", write: "set a #", add: "incrby a #", delete: "del a" },
    Account { read: "get b", write: "set b #", add: "incrby b #", delete: "getdel b" },
    Account { read: "hget c f", write: "hset c f #", add: "hincrby c f #", delete: "hdel c f" },
    Account { read: "zscore d m", write: "zadd d # m", add: "zincrby d # m", delete: "zrem d m" },
];

/// A command that passes the checks of `MULTI` and fails when it is executed.
const FAILING: &str = "lset missing 0 element";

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
    fn blind(self) -> Vec<u8> {
        let lines = [(self.from.add, -self.amount), (FAILING, 0), (self.to.add, self.amount)];
        redis::transaction(DATABASE, 0, &lines.map(|(line, amount)| fill(line, amount)))
    }

    fn scripted(self, ending: &[u8]) -> Vec<u8> {
        let (take, give) = (fill(self.from.add, -self.amount), fill(self.to.add, self.amount));
        redis::encode(
            DATABASE,
            &[b"eval", SCRIPT.as_bytes(), b"0", take.as_bytes(), give.as_bytes(), ending],
        )
    }

    fn watch_and_read(self, ticket: u64) -> Vec<Vec<u8>> {
        let [from, to] = [self.from, self.to]
            .map(|account| account.read.split(' ').nth(1).expect("it names a key").as_bytes());
        let watch = redis::request(DATABASE, OPCODE_WATCH, ticket, &[&[1], from, to]);
        vec![
            watch,
            redis::line(DATABASE, 0, self.from.read),
            redis::line(DATABASE, 0, self.to.read),
        ]
    }

    fn write(self, ticket: u64, [from, to]: [i64; 2]) -> Vec<u8> {
        let line = |(account, balance): (&Account, i64)| {
            fill(if balance == 0 { account.delete } else { account.write }, balance)
        };
        let balances = [(self.from, from - self.amount), (self.to, to + self.amount)];
        redis::transaction(DATABASE, ticket, &balances.map(line))
    }
}

fn fill(line: &str, amount: i64) -> String {
    line.replace('#', &amount.to_string())
}

fn balance(reply: &[u8]) -> i64 {
    let parse = |text| String::from_utf8_lossy(text).parse().expect("a balance is a number");
    parse_bulk(reply).map_or(0, parse)
}

impl Simulation {
    /// Sometimes audits a node and starts a transfer there, usually as part of the pipeline
    /// `requests`.
    pub(crate) fn add_transfer(
        &mut self,
        id: ReplicaId,
        requests: &mut Vec<Vec<u8>>,
    ) -> CheckResult {
        // Transactions whose watch is set follow the next write, so other transfers can come
        // between.
        requests.extend(std::mem::take(&mut self.node(id).prepared));
        let chance = self.swarm.chance(FaultClass::Transactions, 400);
        let Some(random) = self.streams.get_mut(&FaultClass::Transactions) else { return Ok(()) };
        if self.phase != Phase::Faults || !random.chance(chance) {
            return Ok(());
        }
        let from = random.index(ACCOUNTS.len());
        let to = (from + 1 + random.index(ACCOUNTS.len() - 1)) % ACCOUNTS.len();
        let amount = [1, 2][random.index(2)];
        let transfer = Transfer { from: &ACCOUNTS[from], to: &ACCOUNTS[to], amount };
        let kind = random.below(100);

        self.audit(id)?;
        self.check_long_list(id)?;
        self.stats.transactions += 1;
        match kind {
            0..25 => requests.push(transfer.blind()),
            25..40 => requests.push(transfer.scripted(b"finish")),
            40..45 => requests.push(transfer.scripted(b"abort")),
            _ => {
                self.tokens += 1;
                let reads = transfer.watch_and_read(self.tokens);
                return self.propose(id, self.tokens, Purpose::Prepare(transfer), reads);
            }
        }
        Ok(())
    }

    /// Builds the transaction of a transfer whose balances have been read.
    pub(crate) fn finish_transfer(
        &mut self,
        id: ReplicaId,
        transfer: Transfer,
        reads: &Completion,
    ) {
        if let Some(replies) = split_replies(&reads.replies, 3) {
            let balances = [balance(replies[1]), balance(replies[2])];
            self.node(id).prepared.push(transfer.write(reads.tag.sequence, balances));
        }
    }

    /// Checks that the balances in a node's current state add up to 0.
    pub(crate) fn audit(&self, id: ReplicaId) -> CheckResult {
        let node = &self.nodes[&id];
        let Some(replica) = node.replica().filter(|_| !node.health.is_corrupt) else {
            return Ok(());
        };
        let (view, database) = (replica.db().view(), node.redis.directory.get(DATABASE.into()));
        let read = |account: &Account| -> Result<i64> {
            let command = OwnedArgs::new(account.read.split(' ').map(str::as_bytes));
            let handler = table::find(command.args().at(0)).map(|row| row.handler);
            let Some(Handler::Read(handler)) = handler else { unreachable!("it is a read") };
            let (mut bytes, mut scratch) = (Vec::new(), Vec::new());
            let reply = &mut Reply::new(&mut bytes, Protocol::Resp2);
            Reader::new(Source::View(&view), database, 0, 0, &mut scratch).execute(
                handler,
                command.args(),
                reply,
            )?;
            Ok(balance(&bytes))
        };

        // Other checkers judge a node that cannot read its state.
        match ACCOUNTS.iter().map(read).collect::<Result<Vec<_>>>() {
            Ok(balances) if balances.iter().sum::<i64>() != 0 => {
                let reason =
                    format!("the balances {balances:?} on replica {id} do not add up to 0");
                Err(Violation::new(Checker::Transactions, reason))
            }
            _ => Ok(()),
        }
    }
}
