//! Groups whose members forward proposals and follow a cluster map.

mod forwarding;
mod fragments;
mod handover;
mod map;
mod messages;
mod modes;
mod recovery_plan;
mod slow_disks;
mod takeover;
mod throttle;
mod upgrades;
