//! Slot moves under load: crashes of the parties, cancelling, and growing and shrinking a cluster.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use redis::cluster::{ClusterClient, ClusterConnection};
use serde_json::Value;
use strandline_redis::encoding::slot::slot_of;

use crate::common::cluster::{Cluster, three_nodes};
use crate::common::node::Node;
use crate::common::process::{PATIENCE, assert_exit, assert_has, await_answer};

/// For each data type, a command that writes `#` to the new key `@`, and one that reads it.
const TYPES: [(&str, &str); 6] = [
    ("set @ #", "get @"),
    ("hset @ field #", "hget @ field"),
    ("rpush @ #", "lindex @ 0"),
    ("sadd @ #", "smembers @"),
    ("zadd @ 1 #", "zrange @ 0 0"),
    ("xadd @ * field #", "xrange @ - +"),
];

/// A cluster client that opens new connections after an I/O error. The `redis` crate would keep a
/// broken connection to a restarted node, and fail for ever if it asks there for the slots.
struct Reconnecting {
    client: ClusterClient,
    connection: ClusterConnection,
}

impl Reconnecting {
    fn query(&mut self, command: &redis::Cmd) -> Option<redis::Value> {
        let reply = command.query(&mut self.connection);
        if reply.as_ref().is_err_and(redis::RedisError::is_io_error)
            && let Ok(connection) = self.client.get_connection()
        {
            self.connection = connection;
        }
        reply.inspect_err(|error| println!("the client gets: {error}")).ok()
    }
}

fn connect(nodes: &[Node]) -> Reconnecting {
    let urls = nodes.iter().map(|node| format!("redis://127.0.0.1:{}", node.port));
    let builder = ClusterClient::builder(urls).min_retry_wait(10).max_retry_wait(100);
    let client = builder.build().unwrap();
    Reconnecting { connection: client.get_connection().unwrap(), client }
}

fn command(template: &str, tag: &str, number: usize) -> redis::Cmd {
    let line =
        template.replace('@', &format!("{tag}{number}")).replace('#', &format!("<{number}>"));
    let mut command = redis::Cmd::new();
    for word in line.split(' ') {
        command.arg(word);
    }
    command
}

/// Runs `action` while a cluster client writes every data type to keys that start with `tag`, and
/// then checks that every acknowledged write can be read. Returns their number.
fn under_load(mut client: Reconnecting, tag: &str, action: impl FnOnce()) -> usize {
    /// Stops the writer even if the action panics.
    struct Stop<'a>(&'a AtomicBool);
    impl Drop for Stop<'_> {
        fn drop(&mut self) {
            self.0.store(true, Ordering::Relaxed);
        }
    }
    let is_stopped = AtomicBool::new(false);
    let acknowledged: Vec<usize> = std::thread::scope(|scope| {
        let writer = scope.spawn(|| {
            let numbers = (0..).take_while(|_| !is_stopped.load(Ordering::Relaxed));
            let write = |number: &usize| {
                std::thread::sleep(Duration::from_millis(2));
                client.query(&command(TYPES[number % TYPES.len()].0, tag, *number)).is_some()
            };
            numbers.filter(write).collect()
        });
        let stop = Stop(&is_stopped);
        action();
        drop(stop);
        writer.join().unwrap()
    });
    for number in &acknowledged {
        let read = command(TYPES[number % TYPES.len()].1, tag, *number);
        let ask = || client.query(&read).map(|it| format!("{it:?}"));
        assert_has(await_answer("a read", ask, |_| true), &format!("<{number}>"));
    }
    assert!(!acknowledged.is_empty());
    acknowledged.len()
}

/// Pipelines `count` commands to each node in turn, until each has had a reply that is no error.
fn ask_owners(nodes: &[Node], count: usize, line: impl Fn(usize) -> String) -> Vec<String> {
    let mut replies: Vec<Option<String>> = vec![None; count];
    let round = || {
        for node in nodes {
            let mut client = node.client();
            let rest: Vec<usize> = (0..count).filter(|at| replies[*at].is_none()).collect();
            for batch in rest.chunks(500) {
                client.send(&batch.iter().map(|at| line(*at)).collect::<Vec<_>>().join("\r\n"));
                for at in batch {
                    replies[*at] = client.take().ok().filter(|reply| !reply.starts_with('-'));
                }
            }
        }
        Some(replies.iter().filter(|reply| reply.is_none()).count().to_string())
    };
    await_answer("unanswered commands", round, |left| left == "0");
    replies.into_iter().flatten().collect()
}

/// Waits until the status that `node` reports satisfies a condition, and returns it.
fn await_status(node: &Node, is_wanted: impl Fn(&Value) -> bool) -> Value {
    let parse = |text: &str| serde_json::from_str::<Value>(text).unwrap_or_default();
    let ask = || {
        std::thread::sleep(Duration::from_millis(30));
        Some(node.ask("status"))
    };
    parse(&await_answer("status", ask, |text| is_wanted(&parse(text))))
}

fn is_at_rest(status: &Value) -> bool {
    status["moves"] == serde_json::json!([]) && status["has_leader"] == true
}

fn group_with(status: &Value, slot: u16) -> u64 {
    let has_slot =
        |range: &Value| (range[0].as_u64()..=range[1].as_u64()).contains(&Some(slot.into()));
    let mut groups = status["groups"].as_array().unwrap().iter();
    let group = groups.find(|group| group["slots"].as_array().unwrap().iter().any(has_slot));
    group.unwrap()["id"].as_u64().unwrap()
}

/// The mover runs in the process of the source's leader, so the first kill ends both.
#[test]
#[ignore = "slow"]
fn a_move_ends_by_itself_after_a_crash_or_when_it_is_cancelled() {
    const FIELDS: usize = 2000;
    let mut nodes = three_nodes();
    let (slot, status) = (slot_of(b"b"), await_status(&nodes[2], is_at_rest));
    let (from, to) = (group_with(&status, slot), group_with(&status, slot_of(b"c")));
    let fields: Vec<_> = (0..FIELDS).map(|number| format!("{number} x")).collect();
    assert_eq!(nodes[0].ask(&format!("hset b {}", fields.join(" "))), FIELDS.to_string());
    // At this rate, a move stays after its first piece.
    let start = |nodes: &[Node]| {
        for node in nodes {
            node.run("config set slot-move-rate 1");
        }
        loop {
            nodes[2].run(&format!("member move {slot} {from} {to}"));
            let has_begun = |it: &Value| it["moves"][0]["progress"]["bytes"].as_u64() > Some(0);
            let status = await_status(&nodes[2], |it| has_begun(it) || is_at_rest(it));
            // An election cancels a move.
            if let Some(id) = status["moves"][0]["id"].as_u64() {
                return id;
            }
        }
    };
    let owner = |nodes: &[Node]| group_with(&await_status(&nodes[2], is_at_rest), slot);

    under_load(connect(&nodes), "{b}", || {
        let id = start(&nodes);
        assert_has(
            nodes[2].admin("cluster status").1,
            &format!("group {from} to {to}, slot {slot}: "),
        );
        let cancelled = nodes[2].admin(&format!("cluster move --cancel {id}"));
        assert_eq!(cancelled, (0, format!("cancelled the move of slot {slot}\n")));

        start(&nodes);
        nodes[0].kill();
        assert_eq!(owner(&nodes), from);
        nodes[0].restart();
        nodes[0].client().await_answer("hlen b", &FIELDS.to_string());

        start(&nodes);
        nodes[1].kill();
        for at in [0, 2] {
            nodes[at].run("config set slot-move-rate 0");
        }
        println!("after the kill of the target's leader, group {} has the slot", owner(&nodes));
        nodes[1].restart();
        nodes[1].run("config set slot-move-rate 0");
        let repeat = || Some(nodes[2].admin(&format!("cluster move {slot} --to {to}")).1);
        await_answer("cluster move", repeat, |text| text.starts_with("moved slot"));
    });
    nodes[1].client().await_answer("hlen b", &FIELDS.to_string());
    for (line, reason) in [
        ("0-16384 --to 1", "0 to 16383"),
        ("1 --to 9", "no group 9"),
        ("--cancel 1", "no such move"),
    ] {
        assert_exit(nodes[2].admin(&format!("cluster move {line}")), 2, reason);
    }
}

#[test]
#[ignore = "slow"]
fn a_cluster_grows_and_shrinks_under_load() {
    const KEYS: usize = 3000;
    const SETTINGS: &str = "cluster-enabled = true\nelection-ms = 1000";
    let mut cluster = Cluster::launch(3, |_| SETTINGS);
    let added = cluster.prepare_another();
    cluster.configure(added, SETTINGS);
    let (new, nodes) = cluster.nodes.split_last_mut().unwrap();
    for node in &nodes[..3] {
        node.client().await_word("cluster info", "cluster_state:ok");
    }
    let before = await_status(&nodes[0], is_at_rest);
    ask_owners(&nodes[..3], KEYS, |number| format!("set old{number} {number}"));

    let seconds = PATIENCE.as_secs();
    under_load(connect(&nodes[..3]), "new", || {
        // The node outlives its removal, and redirects the client until that has the new slots.
        new.restart();
        new.await_member();
        new.client().await_answer("member progress 4", "");
        let keys = |status: &Value| -> Vec<u64> {
            status["groups"]
                .as_array()
                .unwrap()
                .iter()
                .filter_map(|it| it["keys"].as_u64())
                .collect()
        };
        let after = await_status(&nodes[0], |it| is_at_rest(it) && keys(it).len() == 4);
        let slots = (0..KEYS).map(|number| slot_of(format!("old{number}").as_bytes()));
        let moved = slots.filter(|slot| group_with(&before, *slot) != group_with(&after, *slot));
        let (percent, keys) = (moved.count() * 100 / KEYS, keys(&after));
        println!("{percent}% of the keys have moved, and the groups have {keys:?}");
        assert!((20..=30).contains(&percent));
        assert!(keys.iter().max().unwrap() * 10 <= keys.iter().min().unwrap() * 12);

        assert_exit(nodes[0].admin(&format!("cluster remove 4 --seconds {seconds}")), 0, "");
    });
    let values = ask_owners(&nodes[..3], KEYS, |number| format!("get old{number}"));
    assert!(values.into_iter().eq((0..KEYS).map(|number| number.to_string())));
}

#[test]
fn assigning_a_slot_to_its_owner_leaves_balancing_on() {
    let node = Node::sole_master("");
    node.client().await_answer("database balance default on", "OK");
    node.take_slot_of("a");
    assert!(node.ask("database list").contains("balanced yes"));
}
