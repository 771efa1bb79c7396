//! The facts about an open store that both reads and writes need.
//!
//! | module | purpose |
//! |---|---|
//! | [`clock`] | notices when the clock is set back, and keeps the time of commands from following it |
//! | [`directory`] | tells which kind of store a directory holds |
//! | [`listeners`] | wakes the change feeds of a local store |
//! | [`positions`] | gives each commit a position that no other history uses |

pub(crate) mod clock;
pub(crate) mod directory;
pub(crate) mod listeners;
pub(crate) mod positions;
