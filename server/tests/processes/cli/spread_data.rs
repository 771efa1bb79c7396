//! Restores, exports and imports while prefixes are spread.

use std::path::Path;

use rustix::process::Signal;
use serde_json::Value;
use strandline_backup::format_time;
use strandline_node::platform::clock;

use super::export::{Export, WITH_HANGUP};
use crate::common::client::{Client, encode};
use crate::common::cluster::Cluster;
use crate::common::directory::Directory;
use crate::common::node::Node;
use crate::common::process::{
    assert_exit, assert_has, await_true, own_port, refused_start, run_line, succeed,
};

/// The keys that [`fill`] writes to database 0.
const KEYS: usize = 203;

/// Writes keys with and without the prefix `s:`. An import must build the two lists in pieces.
fn fill(client: &mut Client) {
    let script = "for n = 1, 200 do redis.call('set', 's:' .. n, n) end \
                  for n = 1, 1100 do redis.call('rpush', 's:list', n) \
                  redis.call('rpush', 'q:mail', n) end";
    client.await_answer("set home 1", "OK");
    client.check(&[(&format!("eval \"{script}\" 0"), "(nil)")]);
}

#[track_caller]
fn assert_filled(client: &mut Client, more: usize) {
    client.await_answer("dbsize", &(KEYS + more).to_string());
    let keys: Vec<_> = (1..=200).map(|number| format!("s:{number}")).collect();
    let values = keys.join(" ").replace("s:", "");
    client.await_answer(&format!("mget {}", keys.join(" ")), &values);
    client.check(&[("lindex s:list -1", "1100"), ("llen q:mail", "1100"), ("get home", "1")]);
}

fn await_status(cluster: &Cluster, what: &str, is_wanted: impl Fn(&Value) -> bool) {
    await_true(what, || is_wanted(&cluster.status(0)));
}

fn await_stage(cluster: &Cluster, stage: &str) {
    await_status(cluster, stage, |status| status["prefixes"][0]["home"]["stage"] == stage);
}

fn await_move(cluster: &Cluster) {
    await_status(cluster, "a move", |status| status["moves"][0].is_object());
}

fn restore(source: &str, dir: &Path, flags: &str) -> String {
    succeed(format!("restore {source} {} {flags}", dir.display()).trim())
}

#[test]
#[ignore = "slow"]
fn every_stage_of_a_spread_can_be_restored() {
    let target = Directory::new();
    let url = target.0.display().to_string();
    let mut cluster = Cluster::start_with(1, |_| {
        format!("groups-per-node = 2\nbackup-keep = 99\nbackup-to = {url:?}")
    });
    let mut client = cluster.client(0);
    fill(&mut client);
    client.await_backup();

    // Each stage writes its name to a spread key, and notes the time.
    let mut times = Vec::new();
    let mut mark = |stage: &'static str| {
        // No time can be restored at which a new group had slots, but no backup yet.
        if matches!(stage, "moving" | "apart") {
            await_status(&cluster, "the new groups", |status| status["has_leader"] == true);
            assert_exit(cluster.nodes[0].admin("backup create"), 0, "");
        }

        cluster.client(0).await_answer(&format!("set s:stage {stage}"), "OK");
        let time_ms = clock::now_ms() + 1;
        await_true("a later time", || clock::now_ms() > time_ms);
        assert_exit(cluster.nodes[0].admin("backup create"), 0, "");
        times.push((stage, format!("--at {}", format_time(time_ms))));
    };

    client.run(&["database spread default s: try"]);
    await_stage(&cluster, "trial");
    mark("trial");
    client.run(&["database spread default s: relocate"]);
    await_stage(&cluster, "relocating");
    mark("relocating");
    client.run(&["config set slot-move-rate 100", "database spread default s: release"]);
    await_move(&cluster);
    mark("moving");
    client.run(&["config set slot-move-rate 0"]);
    cluster.run(0, "spread s: --trial 0");
    mark("apart");
    client.run(&["config set slot-move-rate 100", "database gather default s:"]);
    await_move(&cluster);
    mark("returning");
    client.run(&["config set slot-move-rate 0"]);
    cluster.run(0, "gather s:");
    mark("gathered");

    client.run(&["flushall"]);
    await_status(&cluster, "no rule", |status| status["prefixes"][0].is_null());
    client.run(&["set home 2"]);
    assert_exit(cluster.nodes[0].admin("backup create"), 0, "");
    client.await_word("info persistence", "rdb_last_bgsave_status:ok");
    cluster.kill(0);
    assert_has(succeed(&format!("backup verify {url}")), "all are intact");

    for (stage, at) in &times {
        let server = if matches!(*stage, "moving" | "apart" | "returning") {
            let server = Node::standalone("");
            succeed(&format!("export redis://127.0.0.1:{} --backup {url} {at}", server.port));
            server
        } else {
            let dir = Directory::new();
            restore(&url, &dir.0, at);
            Node::standalone_in(dir, "", |_| {})
        };

        assert_filled(&mut server.client(), 1);
        server.client().check(&[("get s:stage", stage), ("rename s:stage other", "OK")]);
    }

    // The first cluster completes the gather, and the second has never heard of the rule.
    for (at, home) in [(times[4].1.as_str(), "1"), ("", "2")] {
        let restored = Cluster::prepare(1);
        restore(&url, &restored.data(0), at);
        if home == "1" {
            let dir = restored.data(0);
            let refusal = refused_start(&format!("--dir {} --port {}", dir.display(), own_port()));
            assert_has(refusal, "spread over several groups");
        }

        restored.configure(0, "groups-per-node = 2");
        let restored = restored.found();
        restored.client(0).await_answer("get home", home);
        if home == "1" {
            restored.run(0, "gather s:");
            assert_filled(&mut restored.client(0), 1);
        } else {
            restored.run(0, "spread t: --trial 0");
        }
    }
}

#[test]
#[ignore = "slow"]
fn a_spread_database_is_copied_through_any_node_and_restored_in_parts() {
    let mut cluster = Cluster::start_with(3, |_| "cluster-copies = 1");
    let copy = Node::standalone("");
    fill(&mut cluster.client(0));

    // An export outlasts the spread. A replica stops the trial, and is sent away without one.
    let export = Export::start(WITH_HANGUP, cluster.ports[1], &copy);
    let mut replica = cluster.client(cluster.leader());
    replica.send_raw(encode("psync ? -1"));
    assert_has(replica.reply(), "FULLRESYNC");

    assert_exit(cluster.admin(0, "spread s:"), 1, "PSYNC");
    for step in ["try", "relocate", "release"] {
        cluster.nodes[0].run(&format!("database spread default s: {step}"));
    }
    cluster.run(0, "spread s: --trial 0");
    std::io::copy(&mut replica.0, &mut std::io::sink()).unwrap();

    // The first writes may still arrive in a snapshot. Every group gets some, because a stream that
    // has yet to notice the last move would fail the end of the export.
    let (mut writer, mut reader) = (cluster.client(2), copy.client());
    for factor in [2, 1] {
        let mut pairs: Vec<_> = (1..=200).map(|n| (format!("s:{n}"), n * factor)).collect();
        pairs.extend([("home".to_owned(), factor), ("s:late".to_owned(), 3 - factor)]);
        for (key, value) in &pairs {
            writer.run(&[&format!("set {key} {value}")]);
        }
        for (key, value) in &pairs {
            reader.await_answer(&format!("get {key}"), &value.to_string());
        }
    }
    export.end(Signal::INT, 0);
    assert_filled(&mut copy.client(), 1);

    for node in &cluster.nodes {
        assert_has(node.ask("sync"), "spread over several groups");
        assert_exit(node.admin("export dump.rdb"), 0, &format!("exported {} keys", KEYS + 1));
    }

    // The last key of the destination is on another node than some of those that are asked.
    let import = format!("import redis://127.0.0.1:{}", copy.port);
    cluster.client(0).run(&["flushall", "set s:1 old"]);
    for node in &cluster.nodes {
        assert_exit(node.admin(&import), 3, "already has keys");
    }
    cluster.client(0).run(&["flushall"]);
    assert_exit(cluster.nodes[2].admin(&import), 0, "");
    assert_filled(&mut cluster.client(1), 1);

    let url = cluster.dir.0.join("backups").display().to_string();
    assert_exit(cluster.nodes[0].admin(&format!("backup create --to {url}")), 0, "");
    let mut restored = Cluster::prepare(3);
    restore(&url, &restored.data(0), "--part 2/3");

    cluster.client(0).run(&["set s:later 1"]);
    assert_exit(cluster.nodes[0].admin(&format!("backup create --to {url}")), 0, "");
    for index in 0..3 {
        cluster.kill(index);
    }
    restore(&url, &restored.data(1), "--part 3/3");
    restore(&url, &restored.data(2), "--part 1/3");
    assert_has(succeed(&format!("backup drill {url}")), "the drill passed");

    for dir in [cluster.data(0), cluster.data(1), restored.data(1)] {
        for tool in ["verify", "repair"] {
            assert_exit(run_line(&format!("{tool} {}", dir.display())), 0, "");
        }
    }

    // The part that was restored first has an earlier state.
    for index in 0..3 {
        restored.restart(index);
    }
    restored.await_summary(2, "do not have parts of the same restore");
    assert_exit(restored.admin(2, "init"), 3, "has data");

    restored.kill(0);
    std::fs::remove_dir_all(restored.data(0)).unwrap();
    restored.restart(0);
    restored.await_summary(2, "no listed node has part 2/3");

    restored.kill(0);
    std::fs::remove_dir_all(restored.data(0)).unwrap();
    restore(&url, &restored.data(0), "--part 2/3");
    assert_eq!(std::fs::read_dir(restored.data(0).join("groups")).unwrap().count(), 1);
    restored.restart(0);
    for index in 0..3 {
        assert_filled(&mut restored.client(index), 2);
    }
}
