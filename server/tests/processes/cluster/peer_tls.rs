//! Turning TLS between the nodes on and off, one node at a time.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::thread;

use crate::common::client::Client;
use crate::common::cluster::Cluster;
use crate::common::process::{assert_has, await_answer, own_port, succeed};

/// Prepares nodes that have a secret, and certificates that they do not use yet.
fn prepare(count: usize) -> Cluster {
    let cluster = Cluster::prepare(count);
    let secret = cluster.dir.0.join("secret");
    fs::write(&secret, "the secret of this cluster").unwrap();
    fs::set_permissions(&secret, fs::Permissions::from_mode(0o600)).unwrap();
    succeed(&format!("cluster certificates --dir {}", cluster.dir.0.join("tls").display()));

    for index in 0..count {
        configure(&cluster, index, None);
    }
    cluster
}

/// Gives a node the settings of a stage. In the last one, the certificates replace the secret.
fn configure(cluster: &Cluster, index: usize, stage: Option<&str>) {
    for (name, file, is_used) in [
        ("secret-file", "secret", stage != Some("complete")),
        ("tls-cert", "tls/node.pem", stage.is_some()),
        ("tls-key", "tls/node.key", stage.is_some()),
        ("tls-ca", "tls/authority.pem", stage.is_some()),
    ] {
        let path = if is_used { cluster.dir.0.join(file) } else { "".into() };
        cluster.configure(index, &format!("cluster-{name} = {path:?}"));
    }
    cluster.configure(index, &format!("cluster-tls-stage = {:?}", stage.unwrap_or("complete")));
}

fn restart(cluster: &mut Cluster, index: usize, stage: Option<&str>) {
    configure(cluster, index, stage);
    cluster.nodes[index].terminate();
    assert!(cluster.nodes[index].await_exit());
    cluster.restart(index);
}

/// Increments a counter through `port` until `step` has ended. Each write must be applied once.
fn write_during(port: u16, count: &mut u64, step: impl FnOnce() + Send) {
    let mut client = Client::connect(port).unwrap();
    thread::scope(|scope| {
        let step = scope.spawn(step);
        let mut is_last = false;
        while !is_last {
            is_last = step.is_finished();
            *count += 1;
            assert_eq!(client.ask("incr count"), count.to_string());
            thread::sleep(std::time::Duration::from_millis(20));
        }
    });
}

#[test]
#[ignore = "slow"]
fn tls_is_turned_on_and_off_node_by_node_and_no_write_fails() {
    let ports = [(); 4].map(|()| own_port());
    let cluster = prepare(3);
    for (index, port) in ports[..3].iter().enumerate() {
        cluster.configure(index, &format!("forward-port = {port}"));
    }
    let mut cluster = cluster.found();
    cluster.await_well(0);

    // This node joins a cluster without TLS. It has no replica, so its writes travel in lanes.
    let proxy = cluster.prepare_another();
    cluster.configure(proxy, &format!("forward-port = {}\nproxy-only = true", ports[proxy]));
    configure(&cluster, proxy, Some("accept"));
    cluster.restart(proxy);
    cluster.nodes[proxy].await_member();
    cluster.await_well(proxy);

    let mut count = 0;
    let on = [Some("accept"), Some("dial"), Some("complete")];
    let off = [Some("dial"), Some("accept"), None];
    for stage in on.into_iter().chain(off) {
        for index in 0..ports.len() {
            let port = if index == proxy { ports[0] } else { ports[proxy] };
            write_during(port, &mut count, || {
                restart(&mut cluster, index, stage);
                let write = || Some(Client::connect(ports[index])?.ask("set ready 1"));
                await_answer("a write through the node", write, |reply| reply == "OK");
            });
        }

        let summary = match stage {
            None | Some("complete") => "All is well: 4 nodes".to_owned(),
            Some(stage) => format!("accepts peers without TLS: its cluster-tls-stage is {stage}"),
        };
        cluster.await_summary(0, &summary);
    }
}

#[test]
#[ignore = "slow"]
fn both_sides_explain_a_skipped_round() {
    let mut cluster = prepare(2).found();
    cluster.await_well(0);

    restart(&mut cluster, 1, Some("dial"));
    cluster.await_summary(0, "this node has no TLS, and the peer has TLS in stage dial");
    cluster.await_summary(1, "this node has TLS in stage dial, and the peer has no TLS");

    restart(&mut cluster, 1, Some("accept"));
    cluster.await_summary(0, "All is well for now, but node 2 accepts peers without TLS");
}

#[test]
fn a_public_peer_port_that_accepts_plain_connections_needs_a_secret() {
    let cluster = Cluster::prepare(1).with_tls();
    cluster.configure(0, "cluster-tls-stage = \"dial\"");
    cluster.configure(0, &format!("peer-listen = \"0.0.0.0:{}\"", own_port()));
    assert_has(cluster.refused_start(0), "set cluster-secret-file");
}
