//! Warns about the named databases of a Strandline cluster that an import or export does not copy.
//!
//! A cluster can have several named databases, but only the one that the login selects is copied.

use strandline_cli_common::error::{Error, Result};
use strandline_cli_common::outln;
use strandline_cli_common::output::print_error;
use strandline_client::Reply;
use strandline_replication::cluster::DEFAULT_DATABASE;

use super::destination::{Destination, text_of};
use super::source::Endpoint;

/// Returns the other named databases of a source, and warns about them.
pub(crate) fn find_others(source: &Endpoint) -> Result<Vec<String>> {
    let mut node = Destination::of_source(source)?;
    if !node.is_strandline() || node.field("cluster_id").is_none() {
        return Ok(Vec::new());
    }

    let list = match node.ask_any(&[b"DATABASE", b"LIST"]) {
        Err(Error::Refused { reason }) => {
            print_error(format_args!(
                "{source} does not list its named databases, and only one is copied: {reason}"
            ));
            return Ok(Vec::new());
        }
        list => list?,
    };
    let name = |database: &Reply| database.items().get(1).map(text_of);
    let copied = source.database().unwrap_or_else(|| DEFAULT_DATABASE.to_owned());
    let others: Vec<_> =
        list.items().iter().filter_map(name).filter(|other| *other != copied).collect();

    if !others.is_empty() {
        print_error(format_args!(
            "copying only the database {copied}, and not {}",
            others.join(", ")
        ));
    }
    Ok(others)
}

/// Ends a report with the databases that were left out. `how` tells how to select one.
pub(crate) fn print_others(others: &[String], how: &str) {
    if !others.is_empty() {
        outln!("left out these named databases: {}; copy each with {how}", others.join(", "));
    }
}
