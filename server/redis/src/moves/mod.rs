//! Drives the [slots](crate::slots) of a group from its leader: grants, imports and moves.

mod manager;
mod mover;
#[cfg(test)]
mod tests;

pub use manager::{Action, SlotManager};
pub use mover::Progress;
