//! The log of destructive and administrative commands.

use super::harness::{Server, await_file};

#[test]
fn a_flush_is_logged_with_its_user_and_the_index_to_restore() {
    let server = Server::start("--logfile log");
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
