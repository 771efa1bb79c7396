//! The log of destructive and administrative commands.

use crate::common::node::Node;
use crate::common::process::{await_file, own_port, strandline};

#[test]
fn a_flush_is_logged_with_its_user_and_the_index_to_restore() {
    let server = Node::standalone("--logfile log");
    let mut client = server.client();
    for line in ["acl setuser ann on >hidden +@all ~*", "auth ann hidden", "set key value"] {
        assert_eq!(client.ask(line), "OK");
    }
    assert_eq!(client.ask("config set masterauth hidden"), "OK");
    assert_eq!(client.ask("flushall"), "OK");

    let log = await_file(&server.dir.sibling("log"), "command=\"flushall\" user=\"ann\"");
    assert!(log.contains("acl setuser ann") && log.contains("config set masterauth"), "{log}");
    assert!(log.contains("after_index=\"1:") && !log.contains("hidden"), "{log}");
}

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

/// Regression: a client without a password could forge the line of a `FLUSHALL`.
#[test]
fn a_flush_of_one_group_is_logged_only_if_it_is_allowed() {
    let flags = "--logfile log --requirepass tide --cluster-enabled yes";
    let server = Node::standalone(&format!("{flags} --cluster-port {}", own_port()));
    let mut admin = server.client();
    for line in ["auth tide", "cluster addslotsrange 0 16383"] {
        assert_eq!(admin.ask(line), "OK");
    }
    admin.await_answer("set key value", "OK");

    assert!(server.client().ask("inslot 0 flushall").starts_with("-NOAUTH"));
    assert_eq!(admin.ask("inslot 0 flushdb"), "0 16383 OK");
    admin.ask("backup create ftp://elsewhere");

    let log = await_file(&server.dir.sibling("log"), "command=\"backup create ftp://elsewhere\"");
    assert!(log.contains("command=\"flushdb\"") && !log.contains("flushall"), "{log}");
}

#[test]
fn a_client_without_a_password_cannot_flood_the_log() {
    let server = Node::standalone("--logfile log --requirepass tide");
    (0..50).for_each(|_| assert!(server.client().ask("POST / HTTP/1.1").contains("no answer")));
    let log = await_file(&server.dir.sibling("log"), "sent HTTP");
    assert!(log.matches("sent HTTP").count() < 50, "{log}");
}
