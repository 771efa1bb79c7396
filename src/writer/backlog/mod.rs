//! The unfinished work of the [cleaning](crate::upkeep::cleaning). The writer holds it, and adds to it.
//!
//! | module | purpose |
//! |---|---|
//! | [`sweep`] | finds the keyspaces that have expired keys |
//! | [`laps`] | the keyspaces in which deleted keys have left rows in the index of deadlines |
//! | [`temporaries`] | the temporary keyspaces that are in use |

pub(crate) mod laps;
pub(crate) mod sweep;
pub(crate) mod temporaries;

/// A step of the cleaning ends after this many index rows, or after it has read this many bytes.
pub(crate) const STEP_ROWS: usize = 1024;
pub(crate) const STEP_SIZE: usize = 4 << 20;
