//! Detecting a corrupt or outdated state and replacing it.
//!
//! The *state* is the manifest, the tables and the value files, as opposed to the WAL. Ordinary
//! recovery after a crash is not here, but in `engine/open.rs`.
//!
//! - [`verify_state`] checks every file of a closed store.
//! - [`corrupt`] opens a tree whose files are corrupt.
//! - [`checkpoint`] exports the state, for example as a Raft snapshot.
//! - [`written`] lists the keys that have changed since an earlier checkpoint.
//! - [`install`] imports a checkpoint on another replica.
//! - [`copy`] takes the place of hard links on a file system that lacks them.

pub(crate) mod checkpoint;
mod copy;
pub(crate) mod corrupt;
pub(crate) mod install;
pub(crate) mod verify_state;
pub(crate) mod written;
