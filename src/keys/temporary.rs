//! The names of the hidden keyspaces that hold the data of an unfinished ingestion or copy.

/// The name of a temporary keyspace is `strandline.temporary.NODE.TOKEN.FUTURE_NAME.`, where the
/// token makes it unique.
pub(crate) const PREFIX: &str = "strandline.temporary.";

/// Returns the name that a hidden keyspace is going to have.
pub(crate) fn future_name(name: &str) -> Option<&str> {
    name.strip_prefix(PREFIX)?.splitn(3, '.').nth(2)?.strip_suffix('.')
}
