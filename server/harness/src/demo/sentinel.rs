//! `strandline demo sentinel`: kills the leader under load, and watches as a Sentinel client does.
//!
//! The demo asks a node for the master's address, subscribes to `+switch-master` on another node,
//! kills the master, and reports the announcement that follows.

use std::net::SocketAddr;

use strandline_cli_common::error::{Error, Result};
use strandline_client::{Connection, Reply};

use super::cluster::wait_for_leader;
use super::{CONNECT_MAX, DemoArgs, kill_and_restart, under_load};
use crate::nodes::Nodes;
use crate::report::demo::Report;

pub(super) fn show(args: &DemoArgs) -> Result<Report> {
    under_load(args, |nodes, load, bar| {
        let mut master = String::new();
        let subscription = std::cell::Cell::new(None);
        let choose = |nodes: &Nodes<'_>| {
            let leader = wait_for_leader(nodes)?;
            let sentinel = nodes.address(if leader == 1 { 2 } else { 1 });
            let mut connection =
                Connection::open(sentinel, CONNECT_MAX).map_err(broken(sentinel))?;
            let asked = connection.ask(&[b"SENTINEL", b"GET-MASTER-ADDR-BY-NAME", b"mymaster"]);
            master = words(asked.map_err(broken(sentinel))?).join(":");
            connection.ask(&[b"SUBSCRIBE", b"+switch-master"]).map_err(broken(sentinel))?;
            subscription.set(Some((sentinel, connection)));
            Ok(leader)
        };
        let mut announcement = String::new();
        let observe = |_: &Nodes<'_>| {
            let (sentinel, mut connection) = subscription.take().expect("the victim was chosen");
            let message = connection.reply().map_err(broken(sentinel))?;
            announcement = words(message).pop().unwrap_or_default();
            Ok(())
        };
        let mut report = kill_and_restart(args, nodes, load, bar, choose, observe)?;
        report.details = vec![("master", master), ("switch_master", announcement)];
        Ok(report)
    })
}

fn broken(address: SocketAddr) -> impl Fn(std::io::Error) -> Error {
    move |source| Error::Connection { address: address.to_string(), source }
}

/// Returns the strings in an array reply.
fn words(reply: Reply) -> Vec<String> {
    let Reply::Array(items) = reply else { return Vec::new() };
    let text = |item| match item {
        Reply::Bulk(bytes) => String::from_utf8(bytes).ok(),
        _ => None,
    };
    items.into_iter().filter_map(text).collect()
}
