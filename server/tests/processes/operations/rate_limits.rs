//! Rate limits of users and databases.

use crate::common::client::Client;
use crate::common::node::Node;

/// Sends a value that uses up a limit of 10 bytes per second for minutes.
fn exhaust(client: &mut Client) {
    assert_eq!(client.ask(&format!("set large {}", "x".repeat(10_000))), "OK");
}

fn assert_throttled(reply: &str) {
    assert!(
        reply.starts_with("-THROTTLED retry_in_ms=") && reply.contains("reason=limit"),
        "{reply}"
    );
}

#[test]
fn a_limit_affects_only_its_user_or_database_and_ends_with_its_setting() {
    let server = Node::standalone("--user-rate-limits batch=0/10 --database-rate-limits 3=0/10");
    let [mut other, mut batch, mut second] = [(); 3].map(|()| server.client());
    assert_eq!(other.ask("acl setuser batch on >x ~* +@all"), "OK");
    assert_eq!([&mut batch, &mut second].map(|client| client.ask("auth batch x")), ["OK"; 2]);
    exhaust(&mut batch);
    assert_throttled(&second.ask("set rejected 1"));
    assert_throttled(&second.ask("eval return 0"));
    assert_eq!(second.ask("ping"), "PONG");
    assert_eq!(other.ask("get rejected"), "(nil)");

    assert_eq!(other.ask("select 3"), "OK");
    exhaust(&mut other);
    assert_throttled(&other.ask("get large"));
    assert!(other.ask("config set user-rate-limits batch").starts_with("-ERR"));
    assert_eq!(other.ask("config set database-rate-limits \"\""), "OK");
    assert_eq!(other.ask("strlen large"), "10000");
}

#[test]
fn a_throttled_command_keeps_its_place_and_aborts_its_transaction() {
    let server = Node::standalone("--user-rate-limits default=0/10");
    let mut client = server.client();
    let value = "x".repeat(5000);
    client.send(&format!("set a {value}\r\nset b 1\r\nmulti\r\nset c 1\r\nexec"));
    let replies = [(); 5].map(|()| client.take().unwrap());
    let codes = replies.each_ref().map(|reply| reply.split(' ').next().unwrap());
    assert_eq!(codes, ["OK", "-THROTTLED", "OK", "-THROTTLED", "-EXECABORT"]);
}

#[test]
fn a_pipeline_within_reach_of_its_limit_is_delayed_and_not_rejected() {
    let server = Node::standalone("--user-rate-limits default=500");
    let mut client = server.client();
    client.send(&["incr counter"; 200].join("\r\n"));
    for count in 1..=200 {
        assert_eq!(client.take().unwrap(), count.to_string());
    }
    assert!(!client.ask("info strandline").contains("delayed_commands:0\r"));
}
