//! The scenarios that are written as text. [`script`](crate::common::script) describes the syntax.

use crate::common::groups::Groups;
use crate::common::script::replicas::Replicas;
use crate::common::script::run_file;

#[test]
fn elections() {
    run_file::<Replicas>("elections");
}

#[test]
fn slow_commands() {
    run_file::<Replicas>("slow_commands");
}

#[test]
fn membership_changes() {
    run_file::<Replicas>("membership_changes");
}

#[test]
fn lost_logs() {
    run_file::<Replicas>("lost_logs");
}

#[test]
fn witnesses() {
    run_file::<Replicas>("witnesses");
}

#[test]
fn corruption() {
    run_file::<Replicas>("corruption");
}

#[test]
fn snapshots() {
    run_file::<Replicas>("snapshots");
}

#[test]
fn cluster_map() {
    run_file::<Groups>("cluster_map");
}
