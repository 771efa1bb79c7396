//! Membership changes and witnesses.

mod changes;
mod removal;
mod witness;
