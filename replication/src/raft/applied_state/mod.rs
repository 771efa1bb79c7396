//! Replicated state that belongs to replication itself. It changes only when an entry is applied
//! and is stored with the user's state in every flush and snapshot.

pub(crate) mod machine;
pub(crate) mod terms;
