//! Runs `verify`, `repair` and `inspect` on the files that only a server has. The package
//! `store-admin` tests the rest of these subcommands.

use std::fs;
use std::path::Path;

use strandline_engine::state_dir;

use crate::common::node::Node;
use crate::common::process::{assert_exit, assert_has, refused_start, run_line, shell};

fn run(arguments: &str, path: &Path) -> (i32, String) {
    run_line(&format!("{arguments} {}", path.display()))
}

/// Writes a key, and stops the server.
fn stopped(mut node: Node) -> Node {
    node.client().await_answer("set key value", "OK");
    node.terminate();
    assert!(node.await_exit());
    assert_exit(run("verify", &node.dir.0), 0, "every record and every table is valid");
    node
}

/// `repair` must not report success for a directory on which the server cannot start.
#[test]
fn a_missing_replication_state_file_gets_a_working_remedy() {
    let node = stopped(Node::standalone(""));
    let dir = &node.dir.0;
    let path = dir.join("groups/1/replication-state");
    assert_exit(run("inspect replication-state", &path), 0, "follows      nobody");

    fs::remove_file(path).unwrap();
    assert_exit(run("verify", dir), 1, &format!("`strandline repair {}`", dir.display()));
    assert_exit(run("verify --json", dir), 1, r#""lacks_replication_state":true"#);
    let advice = assert_exit(run("repair", dir), 1, "no server starts without it");

    let command = advice.split('`').find(|command| command.starts_with("echo ")).unwrap();
    assert_exit(shell(dir, command), 0, "");
    assert_exit(run("repair", dir), 0, "");
}

#[test]
fn a_damaged_file_of_a_node_is_reported() {
    let node = stopped(Node::sole_master(""));
    let dir = &node.dir.0;
    for name in ["membership.json", "cluster-map", "groups/1/hard-state"] {
        let path = dir.join(name);
        let whole = fs::read(&path).unwrap();
        fs::write(&path, vec![0; whole.len()]).unwrap();
        for subcommand in ["verify", "repair"] {
            assert_exit(run(subcommand, dir), 1, &format!("CORRUPT {}", path.display()));
        }
        fs::write(&path, whole).unwrap();
    }
}

/// The user of a server need not have `store-admin`.
#[test]
fn an_error_of_the_engine_names_the_subcommand_of_the_server() {
    let node = stopped(Node::standalone(""));
    let current = state_dir(&node.dir.0).join("CURRENT");
    let mut bytes = fs::read(&current).unwrap();
    *bytes.last_mut().unwrap() ^= 1;
    fs::write(current, bytes).unwrap();

    let error = refused_start(&format!("--dir {} --port 0", node.dir.0.display()));
    assert_has(error, "`strandline repair`");
}
