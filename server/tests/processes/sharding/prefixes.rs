//! Clients of both ports while the prefix `s:` is tried, spread and gathered. Of the four nodes, one
//! loses its replica of the home.

use std::collections::BTreeSet;
use std::io::{BufRead, BufReader};
use std::process::Stdio;

use serde_json::Value;

use crate::cluster::harness::{Cluster, node_list};
use crate::common::client::Client;
use crate::common::process::{assert_exit, assert_has, await_true, binary, own_port};

const NODES: usize = 4;
const SPREAD_ERROR: &str = "-CROSSSLOT the keys with the prefix 's:' are spread";

struct Site {
    cluster: Cluster,
    forward_ports: [u16; NODES],
}

impl Site {
    fn start(cluster: Cluster) -> Self {
        let forward_ports = [(); NODES].map(|()| own_port());
        for (index, port) in forward_ports.iter().enumerate() {
            cluster.configure(index, &format!("forward-port = {port}"));
        }

        let cluster = cluster.found();
        cluster.leader();
        cluster.await_well(0);
        Self { cluster, forward_ports }
    }

    /// Returns the client ports and then the forward ports.
    fn ports(&self) -> Vec<u16> {
        [&self.cluster.ports[..], &self.forward_ports].concat()
    }

    /// Returns the nodes that have no replica of the home.
    fn away_from_home(&self) -> Vec<usize> {
        let status = self.cluster.status(0);
        let members = status["groups"][0]["members"].as_array().unwrap();
        let is_away = |index: &usize| members.iter().all(|member| member["node"] != index + 1);
        (0..NODES).filter(is_away).collect()
    }

    /// Spreads a prefix, and returns a node that has lost its replica of the home.
    fn spread(&self, words: &str) -> usize {
        self.cluster.run(0, &format!("spread {words} --trial 0"));
        self.away_from_home()[0]
    }

    fn prefix(&self) -> Value {
        self.cluster.status(0)["prefixes"][0].clone()
    }

    fn begin_trial(&self) {
        self.cluster.nodes[0].run("database spread default s: try");
        await_true("the trial", || {
            let prefix = self.prefix();
            prefix["is_known_everywhere"] == true && prefix["home"].is_object()
        });
    }
}

fn connect(port: u16, lines: &[&str]) -> Client {
    let mut client = Client::connect(port).unwrap();
    client.run(lines);
    client
}

/// Returns a client that has sent `lines`, and is blocked by the first one.
fn block(port: u16, lines: &str) -> Client {
    let mut client = connect(port, &[]);
    let listing = format!("client list id {}", client.ask("client id"));
    client.send(lines);
    connect(port, &[]).await_word(&listing, "flags=b");
    client
}

#[test]
#[ignore = "slow"]
fn a_spread_does_not_end_while_its_slots_wait_for_a_node() {
    let mut cluster = Cluster::start(3);
    cluster.await_well(0);
    cluster.kill(2);
    cluster.await_answer(0, "set s:a 1", "OK");

    let address = format!("127.0.0.1:{}", cluster.ports[0]);
    let mut spread = binary()
        .args(["cluster", "spread", "s:", "--trial", "0", "--node", &address])
        .stdout(Stdio::null())
        .stderr(Stdio::piped())
        .spawn()
        .unwrap();
    let mut messages = BufReader::new(spread.stderr.take().unwrap()).lines();
    let has_waited = messages.any(|line| line.unwrap().contains("waiting for node 3"));

    cluster.restart(2);
    let rest: Vec<_> = messages.collect();
    assert!(spread.wait().unwrap().success() && has_waited, "{rest:?}");
    assert_ne!(cluster.status(0)["prefixes"][0]["groups"][0]["group"], 1);
}

/// Requests that work today, and would not with `s:` apart.
const CONFLICTS: &[&[&str]] = &[
    &["sunion s:a s:b"],
    &["mset s:x 1 h:x 1"],
    &["multi", "incr s:x", "incr h:x", "exec"],
    &["watch s:x", "multi", "incr h:x", "exec"],
    &["eval \"return 1\" 2 s:x h:x"],
    &["eval \"return redis.call('get', 's:x')\" 0"],
    &["eval \"return redis.call('get', 'h:x')\" 1 s:x"],
    &["eval \"return redis.call('keys', '*')\" 0"],
    &["multi", "dbsize", "exec"],
    &["multi", "get s:x", "keys h*", "exec"],
    &["sort h:list by s:*"],
    &["move s:absent 1"],
    &["copy s:x s:x db 1"],
    &["multi", "swapdb 0 1", "swapdb 0 1", "exec"],
    &["eval \"redis.call('select', 1) return redis.call('flushdb')\" 1 s:x"],
    &["eval \"redis.call('select', 1) return redis.call('dbsize')\" 1 s:x"],
    &["multi", "incr s:x", "swapdb 1 2", "exec"],
];

fn the_trial_finds_what_would_break(site: &Site) {
    let mut client = site.cluster.client(1);
    client.run(&["rpush h:list 1 2", "set s:x 1", "set h:x 1"]);
    site.begin_trial();

    client.run(&["mget s:x h:x", "del s:a s:b", "keys *", "dbsize", "scan 0", "randomkey"]);
    client.run(&["eval \"return redis.call('keys', 'h:*')\" 0", "rpoplpush s:{a}1 s:{a}2"]);
    client.run(&["select 1", "mset s:y 1 h:y 1", "select 0"]);
    connect(
        site.forward_ports[0],
        &["client setinfo lib-name strandline-import", "mset s:y 1 h:y 1"],
    );
    assert_eq!(site.prefix()["conflicts"], 0, "{}", site.prefix());

    let mut count = 0;
    for (lines, port) in CONFLICTS.iter().zip(site.ports().into_iter().cycle()) {
        connect(port, lines);
        let before = count;
        await_true(&lines.join("; "), || {
            count = site.prefix()["conflicts"].as_u64().unwrap();
            count > before
        });
    }
    site.cluster.run(0, "gather s:");

    std::thread::scope(|scope| {
        let trial = scope.spawn(|| site.cluster.admin(0, "spread s:"));
        await_true("the end of the trial", || {
            client.run(&["multi", "incr s:x", "incr h:x", "exec"]);
            trial.is_finished()
        });
        assert_exit(trial.join().unwrap(), 1, "MULTI; INCR s:x; INCR h:x; EXEC");
    });
    assert_eq!(site.prefix(), Value::Null);
    assert_eq!(site.away_from_home(), [0; 0]);

    // An idle worker sends nothing during a trial.
    for (port, line, example) in [
        (site.cluster.ports[1], "brpop s:high s:low 0", "BRPOP s:high s:low"),
        (site.forward_ports[2], "xread block 0 streams s:a h:b $ $", "XREAD s:a h:b"),
    ] {
        let worker = block(port, line);
        assert_exit(site.cluster.admin(0, "spread s:"), 1, example);

        // The next trial must not find this worker.
        drop(worker);
        connect(port, &[]).await_word("info clients", "blocked_clients:0\r");
    }
}

fn a_watch_outlasts_a_select(client: &mut Client, other: &mut Client) {
    client.run(&["watch h:selected", "select 1"]);
    assert_eq!(client.transact(&["set h:selected 1"]), "OK");

    client.run(&["watch h:selected", "select 0"]);
    other.check(&[("select 1", "OK"), ("incr h:selected", "2"), ("select 0", "OK")]);
    assert_eq!(client.transact(&["set h:selected 1"]), "(nil)");
}

fn a_blocked_subscriber_gets_its_messages(port: u16, publisher: &mut Client) {
    let mut subscriber = connect(port, &["hello 3", "subscribe blocked"]);
    let listing = format!("client list id {}", subscriber.ask("client id"));
    subscriber.send("blpop h:nothing 0");
    connect(port, &[]).await_word(&listing, "cmd=blpop");

    publisher.run(&["publish blocked news"]);
    assert_has(subscriber.reply(), "message blocked news");
}

fn what_would_break_is_refused(client: &mut Client) {
    client.run(&["flushall", "rpush h:list 1 2", "set s:x 1", "set h:x 1"]);
    client.check(&[("config resetstat", "OK"), (CONFLICTS[0][0], SPREAD_ERROR)]);
    assert_has(client.ask("info errorstats"), "errorstat_CROSSSLOT:count=1");

    for lines in CONFLICTS {
        let replies: Vec<_> = lines.iter().map(|line| client.ask(line)).collect();
        assert_has(replies.join(" "), &SPREAD_ERROR[1..]);
    }
    client.check(&[
        ("mget s:x h:x", "1 1"),
        ("select 1", "OK"),
        ("dbsize", "0"),
        ("select 0", "OK"),
    ]);
}

fn commands_cover_all_groups(client: &mut Client) {
    let spread = (0..40).map(|number| format!("s:{number}"));
    let keys: BTreeSet<_> = spread.chain(["h:1".into(), "h:2".into()]).collect();
    let sets: Vec<_> = keys.iter().map(|key| format!("set {key} {key}")).collect();
    let all = Vec::from_iter(keys.iter().cloned()).join(" ");

    client.run(&["flushall", "select 1", "mset s:1 other h:1 other", "select 0"]);
    client.pipeline(&Vec::from_iter(sets.iter().map(|set| (set.as_str(), "OK"))));
    assert_eq!(BTreeSet::from_iter(client.scan()), keys);
    assert_eq!(BTreeSet::from_iter(client.ask("keys *").split(' ').map(String::from)), keys);
    assert!(keys.contains(&client.ask("randomkey")));

    client.check(&[
        ("dbsize", "42"),
        (&format!("mget {all}"), &all),
        (&format!("exists {all} absent"), "42"),
        ("eval \"return #redis.call('keys', 'h:*')\" 0", "2"),
        ("eval \"return redis.call('get', KEYS[1])\" 1 s:7", "s:7"),
        ("del s:1 s:2 s:3 h:1 absent", "4"),
        ("wait 2 0", "2"),
        ("flushdb", "OK"),
        ("dbsize", "0"),
        ("randomkey", "(nil)"),
        ("select 1", "OK"),
        ("sunion s:a s:b", ""),
        ("mget s:1 h:1", "other other"),
        ("flushall", "OK"),
        ("dbsize", "0"),
        ("select 0", "OK"),
    ]);
}

fn functions_reach_all_groups(client: &mut Client, name: &str) {
    for number in 0..12 {
        client.check(&[(&format!("fcall {name} 1 s:{number}"), "1")]);
    }
}

fn load_function(client: &mut Client, name: &str) {
    let code =
        format!("#!lua name={name}\\nredis.register_function('{name}', function() return 1 end)");
    client.check(&[(&format!("function load replace \"{code}\""), name)]);
}

fn numbered_requests_run_at_home(client: &mut Client) {
    let session = client.ask("strandline session open");
    let request = format!("strandline session do {session} 1 incr h:numbered");
    client.check(&[
        (&request, "1"),
        (&request, "1"),
        (&format!("strandline session do {session} 2 incr s:numbered"), SPREAD_ERROR),
    ]);
}

fn split_requests_use_several_groups(client: &mut Client) {
    client.check(&[("mset c:1 1 c:2 2 c:3 3 h:4 4", "OK"), ("mset c:1 0 s:1 0", SPREAD_ERROR)]);
    let replies = client.transact(&["mset c:1 5 c:2 6", "expire c:1 100", "get c:2", "incr c:3"]);
    assert_eq!(replies, "OK 1 6 4");

    client.run(&["watch c:1", "multi", "incr c:2"]);
    client.check(&[("exec", "-CROSSSLOT the keys with the prefix 'c:'")]);
}

fn another_trial_breaks_no_watch(site: &Site, port: u16) {
    let mut client = connect(port, &["watch h:watched"]);
    site.cluster.nodes[0].run("database spread default t: try");
    site.cluster.run(0, "gather t:");
    assert_eq!(client.transact(&["incr h:watched"]), "1");
}

#[test]
#[ignore = "slow"]
fn commands_work_on_every_node_while_a_prefix_is_apart() {
    let site = Site::start(Cluster::prepare(node_list(NODES)).with_tls());
    load_function(&mut site.cluster.client(0), "before");
    the_trial_finds_what_would_break(&site);

    site.spread("s:");
    let away = site.spread("c: --split");
    let near = (away + 1) % NODES;
    for port in [site.cluster.ports[away], site.cluster.ports[near], site.forward_ports[away]] {
        let client = &mut connect(port, &[]);
        what_would_break_is_refused(client);
        commands_cover_all_groups(client);
        numbered_requests_run_at_home(client);
        split_requests_use_several_groups(client);
        a_watch_outlasts_a_select(client, &mut site.cluster.client(near));
        a_blocked_subscriber_gets_its_messages(port, client);

        let name = format!("after{port}");
        load_function(client, &name);
        functions_reach_all_groups(client, "before");
        functions_reach_all_groups(client, &name);
    }

    assert_has(site.cluster.client(away).ask("function stats"), "libraries_count 4");
    another_trial_breaks_no_watch(&site, site.cluster.ports[near]);

    site.cluster.run(away, "gather c:");
    site.cluster.run(away, "gather s:");
    assert_eq!(site.away_from_home(), [0; 0]);
}
