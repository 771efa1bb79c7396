//! `strandline cluster spread` without a prefix: lists the prefixes that could be spread.

use super::Target;
use super::status::describe_prefix;
use crate::error::Result;

/// Prints the prefixes of a database.
pub(super) fn list(target: &Target, database: &str) -> Result<bool> {
    let snapshot = target.snapshot()?;
    for status in snapshot.prefixes.iter().filter(|one| one.database == database) {
        outln!("{}", describe_prefix(status));
    }
    Ok(true)
}
