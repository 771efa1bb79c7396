//! Subcommands that work on the files of a store instead of on a running server.

pub(super) mod inspect;
pub(super) mod repair;
mod store;
pub(super) mod verify;
