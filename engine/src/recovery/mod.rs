//! Detecting a corrupt or outdated state and replacing it.
//!
//! [`verify`] and [`verify_state`] check every file, [`corrupt`] opens an engine whose files are
//! corrupt, [`checkpoint`] exports the state, and [`install`] imports it on another replica.

pub(crate) mod checkpoint;
pub(crate) mod corrupt;
pub(crate) mod install;
pub(crate) mod verify;
pub(crate) mod verify_state;
