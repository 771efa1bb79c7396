//! The list of prefixes, and the operator's view of a cluster whose prefixes are spread.

use serde_json::Value;

use super::monitoring::{assert_documented, get};
use crate::common::client::Client;
use crate::common::cluster::Cluster;
use crate::common::node::Node;
use crate::common::process::{assert_exit, assert_has, await_answer, await_true, own_port};

/// Writes `count` keys that start with `prefix`.
fn fill(client: &mut Client, prefix: &str, count: usize, value_len: usize) {
    let value = "v".repeat(value_len);
    for number in 0..count {
        client.send(&format!("set {prefix}{number} {value}"));
    }
    for _ in 0..count {
        assert_eq!(client.reply(), "OK");
    }
}

fn usage_of<'a>(usages: &'a Value, prefix: &str) -> &'a Value {
    let found = usages.as_array().unwrap().iter().find(|usage| usage["prefix"] == prefix);
    found.unwrap_or_else(|| panic!("{prefix} is not in {usages}"))
}

#[test]
fn a_standalone_server_lists_its_prefixes_for_those_who_may_list_its_keys() {
    let http = own_port();
    let server = Node::standalone(&format!("--http 127.0.0.1:{http}"));
    let mut client = server.client();
    fill(&mut client, "sess:", 6000, 100);
    fill(&mut client, "bull:mail:", 2000, 400);
    fill(&mut client, "tiny-", 2000, 1);

    let list = || assert_exit(server.admin("cluster spread --json"), 0, "");
    let mut listed = Value::Null;
    await_true("the queue has most of the load", || {
        for _ in 0..2000 {
            client.send("rpush bull:mail:wait 1");
        }
        for _ in 0..2000 {
            client.reply();
        }
        listed = serde_json::from_str(&list()).unwrap();
        let queue = usage_of(&listed["prefixes"], "bull:");
        queue["load_percent"].as_u64() > Some(60) && queue["is_like_queues"] == true
    });
    let sessions = usage_of(&listed["prefixes"], "sess:");
    assert!((5500..6500).contains(&sessions["keys"].as_u64().unwrap()), "{sessions}");
    assert!((600_000..900_000).contains(&sessions["bytes"].as_u64().unwrap()), "{sessions}");

    let text = assert_exit(server.admin("cluster spread"), 0, "restart this server with --join");
    let node = format!("--node 127.0.0.1:{}", server.port);
    assert_has(text.clone(), &format!("  strandline cluster spread sess: {node}\n"));
    assert_has(text, &format!("  strandline cluster spread bull: --until : {node}\n"));
    assert_exit(server.admin("cluster spread --database none"), 2, "no database none");
    assert_exit(server.admin("cluster status"), 0, "'tiny-': about");
    let metrics = get(http, "/metrics", "").1;
    assert_documented(&metrics);
    assert_has(metrics, "strandline_prefix_keys{group=\"1\",prefix=\"sess:\"}");

    client.run(&[
        "acl setuser ann on >a +info +status +scan ~tiny-*",
        "acl setuser default resetpass >tide",
    ]);
    client.run(&["auth ann a"]);
    assert!(!client.ask("status").contains("sess:"));

    // In order: no login, ann:a, default:wrong and default:tide.
    let logins = ["", "YW5uOmE=", "ZGVmYXVsdDp3cm9uZw==", "ZGVmYXVsdDp0aWRl"];
    for path in ["/metrics", "/status.json"] {
        let shows_keys = logins.map(|login| {
            let header = format!("Authorization: Basic {login}\r\n");
            let (code, page) = get(http, path, if login.is_empty() { "" } else { &header });
            assert_eq!(code, 200);
            page.contains("sess:")
        });
        assert_eq!(shows_keys, [false, false, false, true], "{path}");
    }
}

#[test]
#[ignore = "slow"]
fn a_node_without_the_home_describes_the_whole_spread_cluster() {
    let https = [own_port(), own_port()];
    let settings =
        |index: usize| format!("cluster-copies = 1\nhttp = '127.0.0.1:{}'", https[index]);
    let mut cluster = Cluster::start_with(1, settings);
    let mut client = cluster.client(0);
    client.await_answer("set plain 1", "OK");
    fill(&mut client, "sess:", 500, 10);

    client.run(&["database spread default sess: try"]);
    let command = format!("strandline cluster spread sess: --node 127.0.0.1:{}", cluster.ports[0]);
    assert_has(cluster.run(0, "status"), &format!("`{command}` continues"));

    // One node gets an executor for each group.
    cluster.run(0, "set --groups-per-node 2");
    cluster.run(0, "spread sess: --trial 0");
    let status = cluster.status(0);
    assert_eq!(status["prefixes"][0]["groups"].as_array().unwrap().len(), 2, "{status}");
    await_true("a sample from after the relocation", || {
        usage_of(&cluster.status(0)["largest_prefixes"], "sess:")["keys"] == 500
    });
    assert_has(client.ask("info keyspace"), "db0:keys=501,");
    cluster.run(0, "set --groups-per-node 1");

    let new = cluster.prepare_another();
    cluster.configure(new, &settings(new));
    cluster.restart(new);
    cluster.nodes[new].await_member();
    cluster.run(new, "spread sess:");
    await_answer("readiness", || Some(get(https[new], "/readyz", "").1), |page| page == "ok\n");

    let mut other = cluster.client(new);
    other.await_word("info keyspace", "db0:keys=501,");
    other.await_word("info replication", "master_link_status:up");
    assert_has(other.ask("info strandline"), "stored_bytes:");
    assert_has(other.ask("role"), &cluster.ports[0].to_string());
    assert_has(other.transact(&["info keyspace"]), "# Keyspace");
    assert_has(cluster.run(new, "set --route chain"), "group 1: route chain");
    assert_has(cluster.run(new, "recover"), "there is nothing to recover");
    assert_exit(cluster.admin(new, "transfer"), 2, "no other node has a copy");

    let status = cluster.status(new);
    let group = &status["prefixes"][0]["groups"][0]["group"];
    assert_ne!(cluster.admin(new, &format!("move 0 --to {group}")).0, 0);
    cluster.run(new, &format!("move 1024-2047 --to {group}"));

    // The home follows the spread keys to the other node.
    cluster.run(new, "remove 1");
    other.await_word("info replication", "role:master");
    other.await_word("info keyspace", "db0:keys=501,");
    assert_eq!(other.ask("get plain"), "1");
}
