//! Crashes and failed writes on the simulated disk.

mod failed_write_persisted;
mod failing_sync;
mod failing_sync_concurrent;
mod faults_during_recovery;
mod orphaned_writes;
mod recovery_cost;
mod regressions;
mod reset;
mod simulation;
