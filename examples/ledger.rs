//! A ledger on three processes, whose leader dies while all three are making payments.
//! Run it with `cargo run --release --features replicated --example ledger`.

use std::io::{BufRead, BufReader, stdin};
use std::process::{Child, Command, Stdio};

use strandline::replicated::NodeOptions;
use strandline::{Db, Error, Keyspace, Machine, Transaction};

type Result<T> = std::result::Result<T, Box<dyn std::error::Error>>;

#[derive(Clone, Debug, serde::Serialize, serde::Deserialize)]
struct Payment {
    id: String,
    from: String,
    to: String,
    amount: i64,
}

struct Ledger {
    balances: Keyspace<String, i64>,
    paid: Keyspace<String, Payment>,
}

impl Machine for Ledger {
    type Command = Payment;
    type Reply = i64;
    type Error = Error;

    /// Makes a payment unless its id is known, and returns the payee's balance.
    fn apply(&self, tx: &mut Transaction, payment: Payment) -> strandline::Result<i64> {
        let Payment { id, from, to, amount } = &payment;
        if tx.get(&self.paid, id)?.is_none() {
            tx.put(&self.paid, id, &payment)?;
            tx.put(&self.balances, from, tx.get(&self.balances, from)?.unwrap_or(0) - amount)?;
            tx.put(&self.balances, to, tx.get(&self.balances, to)?.unwrap_or(0) + amount)?;
        }
        Ok(tx.get(&self.balances, to)?.unwrap_or(0))
    }
}

fn open_ledger(db: &Db) -> strandline::Result<Ledger> {
    Ok(Ledger { balances: db.typed_keyspace("balances")?, paid: db.typed_keyspace("paid")? })
}

/// Makes 200 payments to this node's account. The node keeps serving until its input ends.
fn run_node(own: &str, peers: &str, dir: &str) -> Result<()> {
    let db = Db::options().replicated(NodeOptions::new(own, peers)).open(format!("{dir}/{own}"))?;
    let ledger = db.register(open_ledger(&db)?)?;

    let mut total = 0;
    for number in 0..200 {
        let id = format!("{own}/{number}");
        total = ledger.execute(&Payment { id, from: "bank".into(), to: own.into(), amount: 5 })?;
        let leads = db.leadership().next().ok_or("closed")??.is_leader;

        // Only the first leader to get here creates the key, so only one node dies.
        if leads && number >= 50 && db.compare_and_swap("has died", None, Some(b""))? {
            std::process::exit(1); // The store is not closed, as after SIGKILL.
        }
    }

    println!("{total}");
    Ok(stdin().read_line(&mut String::new()).map(drop)?)
}

fn main() -> Result<()> {
    let arguments: Vec<_> = std::env::args().collect();
    if let [_, own, peers, dir] = &arguments[..] {
        return run_node(own, peers, dir);
    }

    let dir = tempfile::tempdir()?;
    let peers = ["127.0.0.1:7851", "127.0.0.1:7852", "127.0.0.1:7853"];
    let start = |own: &str| {
        let mut node = Command::new(&arguments[0]);
        node.args([own, &peers.join(",")]).arg(dir.path());
        node.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn()
    };

    // A node prints its balance when it is done. One that has died prints nothing.
    let report = |node: &mut Child| BufReader::new(node.stdout.take()?).lines().next()?.ok();

    let mut nodes = [start(peers[0])?, start(peers[1])?, start(peers[2])?];
    let balances = nodes.each_mut().map(report);
    for ((own, node), mut balance) in peers.into_iter().zip(&mut nodes).zip(balances) {
        if balance.is_none() {
            println!("the leader {own} has died; it restarts, and repeats all its payments");
            *node = start(own)?;
            balance = report(node);
        }
        assert_eq!(balance.as_deref(), Some("1000"), "a payment was lost or repeated");
        println!("{own} has 1000 after 200 payments of 5");
    }

    for mut node in nodes {
        node.kill().and_then(|()| node.wait())?;
    }
    Ok(())
}

#[cfg(test)]
mod ledger_test;
