//! Replicates a user-defined state machine: a ticket office that never sells more seats than it
//! has.
//!
//! ```text
//! cargo run --release --features replicated --example state_machine
//! ```
//!
//! The three nodes run in one process here. In production each would have its own machine.

use std::net::TcpListener;

use strandline::Db;
use strandline::replicated::{Command, Machine, Node, NodeOptions};

const SEATS: u8 = 3;

/// A command is a customer's name. The machine gives the customer the first free seat.
struct TicketOffice;

impl Machine for TicketOffice {
    fn name(&self) -> &str {
        "ticket office"
    }

    fn version(&self) -> u32 {
        1
    }

    // Every replica runs this for every command, in the same order, so it must be deterministic.
    fn apply(&self, command: &mut Command<'_, '_>) -> strandline::Result<Vec<u8>> {
        for seat in 1..=SEATS {
            if command.get("tickets", [seat])?.is_none() {
                command.put("tickets", [seat], command.bytes())?;
                return Ok(format!("seat {seat}").into());
            }
        }
        Ok("sold out".into())
    }
}

fn main() -> Result<(), Box<dyn std::error::Error>> {
    let dir = tempfile::tempdir()?;
    let (mut peers, mut reserved) = (Vec::new(), Vec::new());
    for _ in 0..3 {
        let listener = TcpListener::bind("127.0.0.1:0")?;
        peers.push(listener.local_addr()?.to_string());
        reserved.push(listener);
    }
    drop(reserved);

    // A new cluster forms once all of its nodes are open, and `store_with` waits for that.
    let mut nodes = Vec::new();
    for (number, address) in peers.iter().enumerate() {
        let options = NodeOptions::new(address, &peers.join(","));
        nodes.push(Node::open(dir.path().join(number.to_string()), options)?);
    }
    let mut offices = Vec::new();
    for node in nodes {
        offices.push(node.store_with("default", &Db::options(), TicketOffice)?);
    }
    let tickets = offices[2].keyspace("tickets")?;

    // Any node takes commands, and each is executed once even if the leader dies.
    for (office, name) in offices.iter().cycle().zip(["Ada", "Grace", "Edsger", "Barbara"]) {
        let reply = office.group().ok_or("the store is closed")?.execute(name)?;
        println!("{name}: {}", String::from_utf8(reply)?);
    }

    for ticket in tickets.iter() {
        let (seat, name) = ticket?;
        println!("seat {} belongs to {}", seat[0], String::from_utf8_lossy(&name));
    }
    Ok(offices.into_iter().try_for_each(Db::close)?)
}
