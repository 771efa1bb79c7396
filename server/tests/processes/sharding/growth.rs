//! The steps by which a deployment grows and changes.

use std::collections::BTreeSet;
use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

use crate::common::cluster::three_nodes;
use crate::common::directory::Directory;
use crate::common::node::Node;
use crate::common::process::{assert_has, refused_start};

/// Returns the path and the length of every file below `dir`.
fn files(dir: &Path) -> BTreeSet<(PathBuf, u64)> {
    let entries = fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().path());
    let below = |path: PathBuf| {
        let len = path.metadata().unwrap().len();
        if path.is_dir() { files(&path) } else { [(path, len)].into() }
    };
    entries.flat_map(below).collect()
}

#[test]
#[ignore = "slow"]
fn a_single_server_grows_into_a_cluster_and_gets_a_new_secret() {
    let mut first = Node::start_with(|_, port, _| format!("--port {port}"));
    first.run("set key value");
    first.run("acl setuser app on >word +get ~*");
    first.kill();

    // Nothing is converted before a cluster is founded.
    let (before, dir) = (files(&first.dir.0), first.dir.0.display().to_string());
    let own = format!("127.0.0.1:{}@{}", first.port, first.peer_port);
    let founder = format!("--port {} --join {own}", first.port);
    for flags in ["--cluster-secret-file missing", "--witness yes"] {
        refused_start(&format!("--dir {dir} {founder} {flags}"));
        assert_eq!(files(&first.dir.0), before, "{flags}");
    }
    first.restart_with(&format!("{founder},127.0.0.1:1@2"));
    assert_has(first.ask("get key"), "-CLUSTERDOWN");
    first.restart_with(&format!("--port {}", first.port));
    assert_eq!(first.ask("get key"), "value");

    let secrets = Directory::new();
    let [old, new] = ["a", "b"].map(|letter| {
        let path = secrets.sibling(letter);
        fs::write(&path, letter.repeat(32)).unwrap();
        fs::set_permissions(&path, fs::Permissions::from_mode(0o600)).unwrap();
        path.display().to_string()
    });
    first.restart_with(&format!(
        "{founder} --cluster-secret-file {old} --cluster-other-secret-file {new}"
    ));
    first.init();
    first.client().await_answer("get key", "value");

    // Halfway through a rotation, the two nodes present different secrets.
    let second = Node::start_with(|_, port, peer_port| {
        format!(
            "--port {port} --cluster-port {peer_port} --join {own} --cluster-secret-file {new} \
             --cluster-other-secret-file {old}"
        )
    });
    second.await_member();
    second.client().await_answer("get key", "value");
    second.client().await_answer("auth app word", "OK");
}

#[test]
#[ignore = "slow"]
fn a_node_that_returns_at_another_ip_address_announces_it() {
    let [first, _second, mut third] = three_nodes();
    let (port, peer_port) = (third.port, third.peer_port);
    third.restart_with(&format!(
        "--port {port} --cluster-port {peer_port} --cluster-enabled yes --bind 127.0.0.1 127.0.0.3 \
         --cluster-announce-ip 127.0.0.3"
    ));

    first.client().await_word("cluster nodes", &format!("127.0.0.3:{port}@{peer_port}"));
    third.client().await_answer("set a 1", "OK");
}
