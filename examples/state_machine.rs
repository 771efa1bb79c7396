//! Replicates a user-defined state machine: a ticket office that never sells more seats than it has.
//!
//! ```text
//! cargo run --release --features replicated --example state_machine
//! ```
//!
//! The three nodes run in one process here. In production each would have its own machine.

use std::net::TcpListener;

use strandline::replicated::{
    Changes, Entry, GroupOptions, KeyspaceId, Machine, Node, NodeOptions, Range, Read, ReplyBuffer,
    StorageError,
};

const SEATS: u8 = 3;
const TICKETS: KeyspaceId = KeyspaceId(1);

/// A command is a customer's name. The machine gives the customer the first free seat.
struct TicketOffice;

impl Machine for TicketOffice {
    fn keyspaces(&self) -> &[(&'static str, KeyspaceId)] {
        &[("tickets", TICKETS)]
    }

    // Every replica runs this for every command, in the same order, so it must be deterministic.
    fn apply(
        &mut self,
        entry: &Entry<'_>,
        changes: &mut Changes<'_>,
        reply: ReplyBuffer<'_>,
    ) -> Result<(), StorageError> {
        for seat in 1..=SEATS {
            if changes.get(TICKETS, &[seat])?.is_none() {
                changes.put(TICKETS, &[seat], entry.command)?;
                reply.bytes.extend_from_slice(format!("seat {seat}").as_bytes());
                return Ok(());
            }
        }
        // A command that cannot be granted gets a reply. Returning an error would stop the group.
        reply.bytes.extend_from_slice(b"sold out");
        Ok(())
    }
}

fn main() -> Result<(), Box<dyn std::error::Error>> {
    let dir = tempfile::tempdir()?;
    let (mut peers, mut reserved) = (Vec::new(), Vec::new());
    for id in 1..=3 {
        let listener = TcpListener::bind("127.0.0.1:0")?;
        peers.push(format!("{id}={}", listener.local_addr()?));
        reserved.push(listener);
    }
    drop(reserved);
    let mut offices = Vec::new();
    for id in 1..=3 {
        let options = NodeOptions::new(id, &peers.join(","))?;
        let node = Node::open(dir.path().join(format!("node-{id}")), options)?;
        offices.push(node.group_with(GroupOptions::default(), TicketOffice)?);
    }

    // Ada is unsure whether her order arrived, and sends it to two nodes. She gets one seat.
    let request = offices[0].open_session()?.next_request();
    for office in &offices[..2] {
        println!("Ada: {}", String::from_utf8(office.execute_once(request, b"Ada")?)?);
    }
    for (office, name) in offices.iter().zip(["Grace", "Edsger", "Barbara"]) {
        println!("{name}: {}", String::from_utf8(office.execute(name.as_bytes())?)?);
    }

    for ticket in offices[2].read()?.range(TICKETS, Range::all()) {
        let (seat, name) = ticket?;
        println!("seat {} belongs to {}", seat[0], String::from_utf8_lossy(&name));
    }
    Ok(offices.iter().try_for_each(|office| office.close())?)
}
