//! Membership changes and witnesses.

mod changes;
mod witness;
