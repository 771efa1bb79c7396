//! Crashes and failed writes on the simulated disk.

mod batches;
mod every_operation;
mod failed_write_persisted;
mod failing_sync;
mod recovery_cost;
mod regressions;
mod reserved_segments;
mod resume;
mod simulation;
