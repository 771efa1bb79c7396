//! Repair of corrupt logs and replacement of corrupt state.

mod log_repair;
mod state_replacement;
mod unreadable;
