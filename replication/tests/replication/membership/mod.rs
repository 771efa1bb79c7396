//! Membership changes and witnesses.

mod changes;
mod map;
mod removal;
mod witness;
