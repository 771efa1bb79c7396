//! Address families, Unix sockets and the peer port.

use std::net::{TcpListener, TcpStream};
use std::os::unix::fs::PermissionsExt;

use crate::common::directory::Directory;
use crate::common::node::Node;
use crate::common::process::{assert_exit, await_file, own_port, strandline};

#[test]
fn both_wildcards_can_be_bound_and_an_optional_address_may_be_missing() {
    let server = Node::standalone("--bind 0.0.0.0 :: -203.0.113.1 --requirepass tide");
    let mut client = server.client();
    assert_eq!(client.ask("auth tide"), "OK");
    if TcpListener::bind("[::1]:0").is_ok() {
        TcpStream::connect(("::1", server.port)).unwrap();
    }
    let reply = client.ask("config set requirepass \"\"");
    assert!(reply.contains("other machines can connect"), "{reply}");
    assert_exit(
        strandline(&server.dir, "serve --port 0 --bind 203.0.113.1 --insecure"),
        3,
        "cannot listen",
    );
}

#[test]
fn port_0_is_the_same_free_port_on_every_host() {
    let server = Node::standalone("--port 0 --bind 127.0.0.1 127.0.0.3 --logfile log");
    let log = await_file(&server.dir.sibling("log"), "accepting connections on 127.0.0.3:");
    let ports: Vec<_> = log
        .lines()
        .filter(|line| line.contains("accepting connections on"))
        .map(|line| line.rsplit(':').next())
        .collect();
    assert!(ports.len() == 2 && ports[0] == ports[1], "{log}");
}

#[test]
#[ignore = "slow"]
fn a_node_starts_with_an_advertised_address_that_it_does_not_have() {
    for (host, has_peer_listen) in [("203.0.113.1", false), ("not-yet.invalid", true)] {
        let (dir, port) = (Directory::new(), own_port());
        std::fs::write(dir.sibling("secret"), "0123456789abcdef").unwrap();
        // Docker mounts secrets with this mode.
        std::fs::set_permissions(dir.sibling("secret"), PermissionsExt::from_mode(0o444)).unwrap();
        let peer = match has_peer_listen {
            true => format!("2 --peer-listen 127.0.0.1:{port}"),
            false => port.to_string(),
        };
        let flags = format!(
            "--cluster-secret-file secret --cluster-announce-ip {host} --cluster-announce-port 1 \
             --join {host}:1@{peer}"
        );
        let server = Node::standalone_in(dir, &flags, |_| {});
        TcpStream::connect(("127.0.0.1", port)).unwrap();

        server.init();
        server.client().await_answer("set a 1", "OK");
    }
}
