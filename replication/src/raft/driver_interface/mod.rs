//! The values that pass between a replica and its driver: events, effects, refusals, the tasks
//! that apply entries, and the status.

pub(crate) mod apply_tracker;
pub(crate) mod event;
pub(crate) mod refusal;
pub(crate) mod status;
