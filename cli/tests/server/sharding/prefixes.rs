//! Clients of both ports while the prefix `s:` is tried, spread and gathered. Of the four nodes, one
//! loses its replica of the home.

use std::collections::BTreeSet;
use std::io::{BufRead, BufReader};
use std::process::Stdio;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use serde_json::Value;

use crate::cluster::harness::{Cluster, node_list};
use crate::common::client::Client;
use crate::common::process::{assert_exit, assert_has, await_true, binary, own_port};

const NODES: usize = 4;
const SPREAD_ERROR: &str = "-CROSSSLOT the keys with the prefix 's:' are spread";
const EVENTS: &str = "__keyevent@0__:append";
const UNKNOWN_SCRIPT: &str = "evalsha 0000000000000000000000000000000000000000 0";

struct Site {
    cluster: Cluster,
    forward_ports: [u16; NODES],
    sentinel_ports: [u16; NODES],
}

impl Site {
    fn start(cluster: Cluster) -> Self {
        let [forward_ports, sentinel_ports] = [(); 2].map(|()| [(); NODES].map(|()| own_port()));
        for (index, (forward, sentinel)) in forward_ports.iter().zip(sentinel_ports).enumerate() {
            let ports = format!("forward-port = {forward}\nsentinel-port = {sentinel}");
            cluster.configure(index, &format!("{ports}\nnotify-keyspace-events = \"E$\""));
        }

        let cluster = cluster.found();
        cluster.leader();
        cluster.await_well(0);
        Self { cluster, forward_ports, sentinel_ports }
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

/// Connections that are in the middle of something with one key.
struct Pending {
    key: String,
    popper: Client,
    reader: Client,
    transaction: Client,
    watcher: Client,
    tracker: Client,
}

impl Pending {
    fn begin(port: u16, key: String) -> Self {
        let mut tracker = connect(port, &["hello 3", "client tracking on"]);
        let mut reply = tracker.ask(&format!("exists {key}"));
        // A slot move or a late heartbeat invalidates everything, also before the first read.
        while reply == "(push) invalidate _" {
            reply = tracker.reply();
        }
        assert_eq!(reply, "0", "exists {key}");

        let counter = format!("incr {key}:counter");
        Self {
            popper: block(port, &format!("blpop {key}:list 0\r\n{counter}\r\nget {key}:counter")),
            reader: block(port, &format!("xread block 0 streams {key}:log $\r\nget {key}")),
            transaction: connect(port, &["multi", UNKNOWN_SCRIPT, &format!("incr {key}:sum")]),
            watcher: connect(port, &[&format!("watch {key}"), "multi", &format!("incr {key}")]),
            tracker,
            key,
        }
    }

    fn finish(mut self, writer: &mut Client) {
        let key = &self.key;
        writer.run(&[&format!("set {key} 7"), &format!("rpush {key}:list job")]);
        writer.run(&[&format!("xadd {key}:log 1-1 a b")]);

        self.popper.receives(&[&format!("{key}:list job"), "1", "1"]);
        self.reader.receives(&[&format!("{key}:log 1-1 a b"), "7"]);
        assert_has(self.tracker.reply(), "invalidate");

        self.transaction.check(&[
            (&format!("incr {key}:sum"), "QUEUED"),
            ("exec", "-NOSCRIPT No matching script. Please use EVAL. 1 2"),
        ]);
        self.watcher.check(&[("exec", "(nil)"), (&format!("watch {key}"), "OK")]);
        assert_eq!(self.watcher.transact(&[&format!("incr {key}")]), "8");
    }
}

/// Sends numbered pipelines to one port after another until `must_stop`. Returns their number.
fn keep_writing(ports: &[u16], must_stop: &AtomicBool) -> usize {
    let mut clients: Vec<_> = ports.iter().map(|port| connect(*port, &[])).collect();
    let mut count = 0;
    while !must_stop.load(Ordering::Relaxed) {
        let client = &mut clients[count % ports.len()];
        let key = format!("s:text:{}", count % 5);
        let len = (count / 5 + 1).to_string();

        client.pipeline(&[
            ("incr rounds", &(count + 1).to_string()),
            (&format!("append {key} x"), &len),
            (&format!("strlen {key}"), &len),
            (&format!("mget rounds {key}"), &format!("{} x", count + 1)),
        ]);
        // Only the message of a transaction can be in the log.
        let publish = format!("publish news {count}");
        match count % 3 {
            0 => client.run(&["multi", &publish, "exec"]),
            _ => client.run(&[&publish]),
        }
        count += 1;
        std::thread::sleep(Duration::from_millis(10));
    }
    count
}

/// Checks that a subscriber gets each message and each event of [`keep_writing`] exactly once.
fn receives_all(subscriber: &mut Client, count: usize, port: u16) {
    let mut messages = 0;
    let mut events = [0; 5];
    for _ in 0..2 * count {
        let line = subscriber.reply();
        if let Some(digit) = line.strip_prefix(&format!("message {EVENTS} s:text:")) {
            events[digit.parse::<usize>().unwrap()] += 1;
        } else {
            assert_eq!(line, format!("message news {messages}"), "on port {port}");
            messages += 1;
        }
    }

    assert_eq!(events, [0, 1, 2, 3, 4].map(|key| (count + 4 - key) / 5));
    subscriber.check(&[("ping", "pong ")]);
}

/// Sets its flag when it is dropped, so that a failed test ends its threads.
struct Stopper<'a>(&'a AtomicBool);

impl Drop for Stopper<'_> {
    fn drop(&mut self) {
        self.0.store(true, Ordering::Relaxed);
    }
}

#[test]
#[ignore = "slow"]
fn connections_outlast_a_spread_and_a_gather() {
    let site = Site::start(Cluster::prepare(node_list(NODES)));
    let cluster = &site.cluster;
    let ports = site.ports();
    let begin = |stage: &str| -> Vec<Pending> {
        let keys = |port: &u16| ["h:", "s:"].map(|start| (*port, format!("{start}{stage}{port}")));
        ports.iter().flat_map(keys).map(|(port, key)| Pending::begin(port, key)).collect()
    };
    let subscribe =
        |port: &u16| (connect(*port, &["subscribe news", &format!("subscribe {EVENTS}")]), *port);

    let mut writer = cluster.client(0);
    let mut subscribers: Vec<_> = ports.iter().map(subscribe).collect();
    let mut sentinels = site.sentinel_ports.map(|port| connect(port, &["subscribe +nothing"]));
    let until_spread = begin("spread");
    let mut until_gathered = begin("gathered");

    let must_stop = AtomicBool::new(false);
    let count = std::thread::scope(|scope| {
        let stopper = Stopper(&must_stop);
        let writing = scope.spawn(|| keep_writing(&ports, &must_stop));

        let away = site.spread("s:");
        for pending in until_spread {
            pending.finish(&mut writer);
        }
        a_monitor_sees_the_clients_of_its_node(cluster.ports[away]);
        until_gathered.extend(begin("apart"));

        connect(site.sentinel_ports[away], &[]).await_answer("sentinel failover mymaster", "OK");
        cluster.run(away, "gather s:");
        assert_eq!(site.away_from_home(), [0; 0]);
        for pending in until_gathered {
            pending.finish(&mut writer);
        }

        // The replica that has returned must be able to leave again.
        site.spread("s:");
        drop(stopper);
        writing.join().unwrap()
    });

    for (subscriber, port) in &mut subscribers {
        receives_all(subscriber, count, *port);
    }
    for sentinel in &mut sentinels {
        sentinel.check(&[("ping", "pong ")]);
    }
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

fn a_monitor_sees_the_clients_of_its_node(port: u16) {
    let mut monitor = connect(port, &["monitor"]);
    let mut client = connect(port, &["set seen 1", "multi", "get s:seen", "exec", "echo seen"]);
    let address = format!("{}] ", client.0.get_mut().local_addr().unwrap());

    let lines = std::iter::repeat_with(|| monitor.take().unwrap());
    let own = lines.filter_map(|line| Some(line.split_once(&address)?.1.replace('"', "")));
    assert_eq!(
        Vec::from_iter(own.take(5)),
        ["set seen 1", "multi", "get s:seen", "exec", "echo seen"]
    );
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

fn a_read_after_a_watch_is_never_stale(site: &Site, writer: &mut Client) {
    for port in &site.cluster.ports {
        let mut client = connect(*port, &["readonly"]);
        for _ in 0..10 {
            let written = writer.ask("incr h:current");
            client.run(&["watch h:current"]);
            client.check(&[("get h:current", &written), ("unwatch", "OK")]);
        }
    }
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

fn users_and_settings_stay_current(site: &Site, away: usize) {
    let cluster = &site.cluster;
    let [mut near, mut far] = [(away + 1) % NODES, away].map(|index| cluster.client(index));
    far.check(&[("acl setuser app on >tide ~s:* +@all", "OK"), ("set s:1 1", "OK")]);

    let mut user = connect(cluster.ports[away], &["auth app tide"]);
    user.check(&[("get s:1", "1"), ("get h:1", "-NOPERM"), ("mget s:1 h:1", "-NOPERM")]);
    near.run(&["acl setuser app resetkeys ~h:*"]);
    user.check(&[("get s:1", "-NOPERM"), ("exists h:absent", "0")]);

    near.run(&["config set requirepass ebb"]);
    cluster.client(away).check(&[("get s:1", "-NOAUTH"), ("auth ebb", "OK"), ("get s:1", "1")]);
    far.run(&["config set requirepass \"\""]);
    cluster.client((away + 1) % NODES).check(&[("get s:1", "1")]);
}

fn a_failover_is_only_a_pause(site: &mut Site, away: usize) {
    let mut sentinel = connect(site.sentinel_ports[away], &[]);
    let mut listener = connect(site.sentinel_ports[away], &["subscribe +switch-master"]);
    let is_address = |reply: &str| reply.starts_with("127.0.0.1 ");
    let address = sentinel.await_reply("sentinel get-master-addr-by-name mymaster", is_address);
    let leader = site.cluster.ports.iter().position(|port| address == format!("127.0.0.1 {port}"));

    let mut waiter = block(site.cluster.ports[away], "blpop h:jobs 0");
    let mut client = site.cluster.client(away);
    site.cluster.kill(leader.unwrap());

    for number in 0..12 {
        client.check(&[(&format!("incr s:after:{number}"), "1")]);
    }
    client.check(&[("rpush h:jobs job", "1")]);
    waiter.receives(&["h:jobs job"]);
    assert_has(listener.reply(), &format!("+switch-master mymaster {address}"));
}

#[test]
#[ignore = "slow"]
fn commands_work_on_every_node_while_a_prefix_is_apart() {
    let mut site = Site::start(Cluster::prepare(node_list(NODES)).with_tls());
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
    a_read_after_a_watch_is_never_stale(&site, &mut site.cluster.client(near));
    another_trial_breaks_no_watch(&site, site.cluster.ports[near]);
    users_and_settings_stay_current(&site, away);
    a_failover_is_only_a_pause(&mut site, away);
}
