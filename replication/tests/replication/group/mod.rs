//! Groups whose members forward proposals and follow a cluster map.

mod forwarding;
mod fragments;
mod map;
mod modes;
mod recovery_plan;
mod throttle;
