//! The log of destructive and administrative commands.

use crate::common::node::Node;
use crate::common::process::{await_file, strandline};

#[test]
fn credentials_in_a_url_are_refused_and_not_logged() {
    let server = Node::standalone("--logfile log --slowlog-log-slower-than 0");
    let mut client = server.client();
    for url in [
        "s3://key:hidden@bucket/prefix",
        "s3://key:is/hidden@bucket",
        "s3://bucket/prefix?secret=hidden",
        "https://hidden@host/bucket",
    ] {
        for command in ["backup create", "config set backup-to"] {
            let reply = client.ask(&format!("{command} {url}"));
            assert!(reply.contains("contain credentials") && !reply.contains("hidden"), "{reply}");
        }
    }
    assert!(client.ask("config set notify-webhook https://host/hidden").starts_with("-ERR"));

    let slow = client.ask("slowlog get 100");
    assert!(slow.contains("create s3://(redacted)") && !slow.contains("hidden"), "{slow}");
    let log = await_file(&server.dir.sibling("log"), "config set notify-webhook");
    assert!(log.contains("create s3://(redacted)") && !log.contains("hidden"), "{log}");

    let (code, output) = strandline(&server.dir, "serve --backup-to s3://key:hidden@bucket");
    assert!(code != 0 && output.contains("credentials") && !output.contains("hidden"), "{output}");
}

#[test]
#[cfg(feature = "lua")]
fn the_leader_names_the_user_of_a_forwarded_script() {
    let cluster = crate::common::cluster::Cluster::start_with(3, |_| "logfile = \"log\"");
    let leader = cluster.leader();
    let mut client = cluster.client((leader + 1) % 3);
    client.await_answer("acl setuser ann on nopass +@all", "OK");
    client.run(&["auth ann any", "eval \"redis.call('flushdb')\" 0"]);

    let line = r#"command="flushdb" user="ann" client=script"#;
    await_file(&cluster.nodes[leader].dir.sibling("log"), line);
}

#[test]
fn a_client_without_a_password_cannot_flood_the_log() {
    let server = Node::standalone("--logfile log --requirepass tide");
    for _ in 0..50 {
        assert!(server.client().ask("POST / HTTP/1.1").contains("no answer"));
    }
    let log = await_file(&server.dir.sibling("log"), "sent HTTP");
    assert!(log.matches("sent HTTP").count() < 50, "{log}");
}
