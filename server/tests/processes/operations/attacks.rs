//! Password guessing, and what another user of the machine can see.

use std::fs;
use std::io::Write;
use std::net::TcpStream;
use std::os::unix::fs::PermissionsExt;

use super::monitoring::{get, script};
use crate::common::client::Client;
use crate::common::directory::Directory;
use crate::common::node::Node;
use crate::common::process::{
    assert_exit, assert_has, await_file, await_true, own_port, shell, strandline,
};

/// The guesses of one attacker. Answering them all takes longer than any test waits.
const GUESSES: usize = 2000;

/// Opens a connection that pipelines guesses and reads no reply.
fn attack(port: u16, guess: &str) -> Client {
    let mut attacker = Client::connect(port).unwrap();
    attacker.send_raw(format!("{guess}\r\n").repeat(GUESSES));
    attacker
}

#[test]
fn guessing_is_slow_raises_an_alert_and_locks_nobody_out() {
    let (dir, http) = (Directory::new(), own_port());
    script(&dir, "cat >>alerts");
    let flags =
        format!("--requirepass tide --logfile log --notify-script script --http 0.0.0.0:{http}");
    let mut server = Node::standalone_in(dir, &flags, |_| {});

    // The last one has its password in the place of the name.
    let guesses = ["auth ebb", "hello 3 auth default ebb", "auth default@db ebb", "auth ebb ann"];
    let _attackers = guesses.map(|guess| attack(server.port, guess));
    await_file(&server.dir.sibling("alerts"), "\"type\":\"logins-failing\"");

    let mut user = server.client();
    user.pipeline(&[("auth tide", "OK"), ("set a 1", "OK"), ("get a", "1")]);
    assert!((10..GUESSES as u64).contains(&user.info("acl_access_denied_auth")));
    assert_has(user.ask("status"), "All is well");

    // More guesses than the HTTP port has connections. The credentials are default:wrong.
    let request = "GET / HTTP/1.0\r\nAuthorization: Basic ZGVmYXVsdDp3cm9uZw==\r\n\r\n";
    let guess = |_| {
        let mut stream = TcpStream::connect(("127.0.0.1", http)).unwrap();
        stream.write_all(request.as_bytes()).unwrap();
        stream
    };
    let _visitors: Vec<_> = (0..100).map(guess).collect();
    let (_, metrics) = get(http, "/metrics", "Authorization: Basic ZGVmYXVsdDp0aWRl\r\n");
    assert_has(metrics, "strandline_failed_logins_total");

    server.terminate();
    assert!(server.await_exit(), "the remaining guesses do not delay the shutdown");
    let log = fs::read_to_string(server.dir.sibling("log")).unwrap();
    assert!(log.contains("port=\"client\" client=127.0.0.1 user=\"default\""), "{log}");
    assert!(log.matches("failed login:").count() < 10 && !log.contains("ebb"), "{log}");
}

#[test]
fn every_port_of_a_node_counts_and_logs_failed_logins() {
    let [forward, sentinel] = [own_port(), own_port()];
    let node = Node::sharded(&format!(
        "--requirepass tide --logfile log --forward-port {forward} --sentinel-port {sentinel}"
    ));
    for port in [forward, sentinel] {
        assert_has(Client::connect(port).unwrap().ask("auth ebb"), "WRONGPASS");
    }

    // Without a secret, the peer port checks the password.
    let stranger = Node::sharded("");
    assert_has(stranger.meet(&node), "requires a password");
    for port in ["forward", "sentinel", "peer"] {
        await_file(&node.dir.sibling("log"), &format!("port=\"{port}\" client=127.0.0.1"));
    }

    let [owner, guesser] = ["a", "b"].map(|letter| {
        let dir = Directory::new();
        fs::write(dir.sibling("secret"), letter.repeat(16)).unwrap();
        fs::set_permissions(dir.sibling("secret"), PermissionsExt::from_mode(0o600)).unwrap();
        Node::sharded_in(dir, "--cluster-secret-file secret")
    });
    for (caller, refusal) in [(&guesser, "different cluster secret"), (&stranger, "only the peer")]
    {
        let before = owner.client().info("acl_access_denied_auth");
        assert_has(caller.meet(&owner), refusal);
        await_true("the count", || owner.client().info("acl_access_denied_auth") > before);
    }
}

#[test]
fn no_setting_leaves_a_secret_in_the_list_of_processes_or_with_the_alert_script() {
    let dir = Directory::new();
    script(&dir, "env >environment");
    let flags = "--user ann on >tide-1 +@all --rename-command config tide-2 --requirepass tide-3 \
                 --notify-script script";
    let server = Node::standalone_in(dir, flags, |_| {});
    let mut client = server.client();
    client.check(&[("auth ann tide-1", "OK"), ("tide-2 get requirepass", "requirepass tide-3")]);

    assert_exit(strandline(&server.dir, &format!("notify test {flags}")), 0, "delivered");
    for path in
        [format!("/proc/{}/cmdline", server.pid()).into(), server.dir.sibling("environment")]
    {
        let text = fs::read_to_string(path).unwrap();
        assert!(!text.is_empty() && !text.contains("tide-"), "{text}");
    }
}

#[test]
fn a_readable_file_with_the_password_of_a_user_causes_a_warning() {
    let dir = Directory::new();
    for (name, user) in [("redis.conf", "ann"), ("users", "bob")] {
        fs::write(dir.sibling(name), format!("user {user} on >tide\n")).unwrap();
        fs::set_permissions(dir.sibling(name), PermissionsExt::from_mode(0o644)).unwrap();
    }

    let flags = "--config redis.conf --aclfile users --logfile log";
    let server = Node::standalone_in(dir, flags, |_| {});
    for name in ["redis.conf", "users"] {
        await_file(&server.dir.sibling("log"), &format!("{name} contains a password"));
    }
}

#[test]
#[ignore = "slow"]
fn all_files_with_data_are_private() {
    let primary = Node::standalone("--logfile log");
    let replica = Node::standalone("--masterauth tide");
    let member = Node::sole_master("");
    replica.follow(&primary);
    primary.run("set a 1");
    for subcommand in ["backup create --to backups", "export dump.rdb"] {
        assert_exit(primary.admin(subcommand), 0, "");
    }
    assert_exit(strandline(&primary.dir, "restore backups restored"), 0, "");

    for node in [&primary, &replica, &member] {
        let found = shell(&node.dir.sibling(""), "find . -mindepth 1 -perm /077 2>/dev/null");
        assert_eq!(found.1, "");
    }
}
