//! TLS for clients, tested with redis-cli, and the renewal of certificates.

use std::fs;

use crate::cluster::harness::Cluster;
use crate::common::directory::Directory;
use crate::common::node::Node;
use crate::common::process::{clean_command, is_available, own_port, strandline};

/// Starts a server with the certificates in `tls/`. Returns it and redis-cli's flags for its port.
fn start(flags: &str) -> Option<(Node, String)> {
    if !is_available("redis-cli --help 2>&1 | grep -e --tls") {
        return None;
    }
    let (dir, port) = (Directory::new(), own_port());
    for name in ["tls", "new"] {
        assert_eq!(strandline(&dir, &format!("cluster certificates --dir {name}")).0, 0);
    }
    let flags = format!(
        "--tls-port {port} --tls-cert-file tls/node.pem --tls-key-file tls/node.key \
         --tls-ca-cert-file tls/authority.pem {flags}"
    );
    Some((Node::standalone_in(dir, &flags, |_| {}), format!("--tls -p {port}")))
}

#[test]
fn clients_need_a_certificate_by_default() {
    let Some((server, tls)) = start("") else { return };
    let ping =
        |flags: &str| server.redis_cli(&format!("{tls} --cacert tls/authority.pem {flags} ping"));
    assert_eq!(ping("--cert tls/node.pem --key tls/node.key"), "PONG");
    assert_ne!(ping("--cert new/node.pem --key new/node.key"), "PONG");
    assert_ne!(ping(""), "PONG");
}

#[test]
fn large_replies_and_long_pipelines_pass_through_tls() {
    let Some((server, tls)) = start("--tls-auth-clients no") else { return };
    let cli = format!("{tls} --cacert tls/authority.pem");
    assert_eq!(server.redis_cli(&format!("{cli} setrange big 7999999 x")), "8000000");
    assert_eq!(server.redis_cli(&format!("{cli} get big")).len(), 8_000_000);
    let script = format!("yes 'getrange big 0 20000' | head -n 300 | redis-cli {cli} --pipe");
    let mut shell = clean_command("sh");
    let output = shell.args(["-c", &script]).current_dir(server.dir.sibling("")).output().unwrap();
    assert!(
        String::from_utf8_lossy(&output.stdout).contains("errors: 0, replies: 300"),
        "{output:?}"
    );
}

#[test]
fn a_renewed_client_certificate_is_used_once_both_files_match() {
    let Some((server, tls)) = start("--tls-auth-clients no") else { return };
    let is_trusted =
        |ca| server.redis_cli(&format!("{tls} --cacert {ca}/authority.pem ping")) == "PONG";
    let renew = |name: &str| {
        let [from, to] = ["new", "tls"].map(|dir| server.dir.sibling(dir).join(name));
        fs::rename(from, to).unwrap();
    };
    renew("node.pem");
    assert!(is_trusted("tls") && !is_trusted("new"), "the key is still the old one");
    renew("node.key");
    assert!(is_trusted("new") && !is_trusted("tls"));
}

#[test]
fn running_nodes_accept_a_peer_after_all_certificates_are_replaced() {
    let mut cluster = Cluster::start_with_tls(3);
    cluster.kill(2);
    fs::remove_dir_all(cluster.dir.0.join("certificates")).unwrap();
    let generate = "cluster certificates --dir data/certificates";
    assert_eq!(strandline(&cluster.dir, generate).0, 0);
    cluster.client(0).await_answer("set a 1", "OK");
    cluster.restart(2);
    cluster.client(2).await_answer("get a", "1");

    // With several cores, the second group has connections of its own, which move to another thread.
    let mut client = cluster.client(2);
    client.await_answer("database create second", "OK");
    client.await_answer("select second", "OK");
    client.await_answer("set a 2", "OK");
}
