//! Membership changes and witnesses.

mod changes;
mod map;
mod recovery_plan;
mod removal;
mod witness;
