//! Detecting a corrupt or outdated state and replacing it.
//!
//! [`verify_state`] checks every file, [`corrupt`] opens an engine whose files are
//! corrupt, [`checkpoint`] exports the state, and [`install`] imports it on another replica.

pub(crate) mod checkpoint;
pub(crate) mod corrupt;
pub(crate) mod install;
pub(crate) mod verify_state;
