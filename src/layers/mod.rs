//! Keyspaces with an encoding on top. They use only ordinary reads and writes, so they work the
//! same on a local and on a replicated store.

pub(crate) mod expiring;
#[cfg(feature = "typed")]
pub(crate) mod typed;
