//! Settings and users that hold on all nodes of a cluster.

use std::fs;

use crate::common::client::Client;
use crate::common::cluster::Cluster;
use crate::common::process::{
    assert_has, await_file, await_true, clean_command, own_port, run, succeed,
};

/// A cluster whose nodes all have a forward port.
struct Fronted {
    cluster: Cluster,
    forwards: Vec<u16>,
    /// The lines that all files have.
    common: &'static str,
}

impl Fronted {
    /// Starts a node for each item of `own`, which has further lines for its file.
    fn start(common: &'static str, own: &[&str]) -> Self {
        let cluster = Cluster::prepare(own.len());
        let mut this = Self { cluster, forwards: Vec::new(), common };
        for lines in own {
            this.configure_next(lines);
        }

        let this = Self { cluster: this.cluster.found(), ..this };
        this.client(0).await_answer("set key value", "OK");
        this
    }

    fn configure_next(&mut self, own: &str) {
        let port = own_port();
        let lines = format!("forward-port = {port}\nlogfile = \"log\"\n{}\n{own}", self.common);
        self.cluster.configure(self.forwards.len(), &lines);
        self.forwards.push(port);
    }

    /// Starts a node that holds no replicas.
    fn add_proxy(&mut self) {
        let index = self.cluster.prepare_another();
        self.configure_next("proxy-only = true");
        self.cluster.restart(index);
        self.cluster.nodes[index].await_member();
    }

    fn client(&self, index: usize) -> Client {
        Client::connect(self.forwards[index]).unwrap()
    }

    /// Waits until every node is known to be running, and is therefore waited for.
    fn await_well(&self) {
        for index in 0..self.forwards.len() {
            self.cluster.await_well(index);
        }
    }

    /// Sends the commands to each node, on a new connection.
    #[track_caller]
    fn check_all(&self, cases: &[(&str, &str)]) {
        for index in 0..self.forwards.len() {
            self.client(index).check(cases);
        }
    }
}

fn a_setting_reaches_all_nodes_or_none(front: &Fronted) {
    front.client(1).check(&[
        ("config set timeout 900 notify-keyspace-events Elx hz 20", "OK"),
        ("config set timeout 1 maxclients none", "-ERR CONFIG SET failed"),
        ("config set timeout 1 daemonize yes", "-ERR CONFIG SET failed"),
        ("config rewrite", "-ERR"),
    ]);
    assert_has(front.client(1).ask("config set timeout 1 maxmemory 1gb"), "on the client port");
    front.check_all(&[
        ("config get timeout notify-keyspace-events", "timeout 900 notify-keyspace-events lxE"),
        ("config get hz", "hz 20"),
    ]);

    assert_eq!(front.client(1).transact(&["config set hz 30", "get key"]), "OK value");
    front.check_all(&[("config get hz", "hz 30")]);

    // The client port changes one node, until the cluster's value is set again.
    front.cluster.client(0).check(&[("config set timeout 800", "OK")]);
    front.client(0).check(&[("config get timeout", "timeout 800")]);
    front.client(1).check(&[("config get timeout", "timeout 900")]);
    front.client(2).check(&[("config set timeout 900", "OK")]);
    front.check_all(&[("config get timeout", "timeout 900")]);
}

fn the_files_value_returns(front: &Fronted) {
    await_file(&front.cluster.nodes[0].dir.sibling("log"), "run CONFIG UNSET timeout");
    front.client(1).check(&[("config unset maxmemory", "-ERR"), ("config unset timeout", "OK")]);
    front.check_all(&[("config get timeout", "timeout 700")]);
}

fn statistics_are_reset_everywhere(front: &Fronted) {
    front.check_all(&[("echo a", "a")]);
    front.client(0).check(&[("config resetstat", "OK")]);
    let counts = front.client(0).ask("info commandstats");
    assert!(!counts.contains("cmdstat_echo"), "{counts}");
}

fn a_password_locks_all_nodes(front: &Fronted) {
    let mut admin = front.cluster.client(3);
    admin.check(&[("acl setuser default >old", "OK")]);
    admin.check(&[("config set requirepass high-tide loglevel verbose", "OK")]);
    admin.check(&[("config get loglevel", "loglevel verbose")]);

    // A tool may write back what it has read.
    let setting = admin.ask("config get requirepass");
    let restore = format!("config set {setting}");
    admin.check(&[(&restore, "OK"), ("config set requirepass other", "OK"), (&restore, "OK")]);
    front.check_all(&[
        ("get key", "-NOAUTH"),
        ("auth old", "-WRONGPASS"),
        ("auth high-tide", "OK"),
    ]);
    let parent = front.cluster.nodes[0].dir.sibling("");
    await_true("a search during which no file is renamed or deleted", || {
        let (code, found) = run(clean_command("grep").current_dir(&parent), "-rls high-tide .");
        assert_eq!(found, "");
        code == 1
    });

    admin.check(&[("acl setuser tuner on nopass +config -config|set", "OK")]);
    front.client(0).check(&[("auth tuner any", "OK"), ("config unset requirepass", "-NOPERM")]);

    admin.check(&[("config set requirepass ''", "OK")]);
    front.check_all(&[("ping", "PONG")]);
}

fn a_node_that_was_down_does_not_serve_without_the_password(front: &mut Fronted) {
    front.cluster.kill(1);
    let mut admin = front.client(0);
    admin.await_answer("config set requirepass tide hz 40", "OK");
    for index in 0..4 {
        front.cluster.kill(index);
    }

    front.cluster.use_default_write_timeout(1);
    front.cluster.restart(1);
    let mut impatient = front.cluster.client(1);
    for line in [
        "get key",
        "backup create stolen",
        "config set hz 10",
        "shutdown",
        "member remove 3",
        "member set groups-per-node 2",
        "monitor",
    ] {
        assert_has(impatient.ask(line), "may be out of date");
    }
    assert_has(front.client(1).ask("slowlog get"), "may be out of date");
    assert_has(impatient.ask("status"), "summary");

    let mut waiting = [front.client(1), front.cluster.client(1)].map(|mut client| {
        client.check(&[("ping", "PONG")]);
        client.send("set key stolen");
        client
    });
    let mut thief = front.client(1);
    thief.send("config set requirepass mine");

    for index in [0, 2, 3] {
        front.cluster.restart(index);
    }
    for client in waiting.iter_mut().chain([&mut thief]) {
        assert_ne!(client.take().ok().as_deref(), Some("OK"));
    }
    front.client(1).await_word("ping", "NOAUTH");
    front.check_all(&[("ping", "-NOAUTH"), ("auth tide", "OK")]);
    for index in 0..4 {
        let mut client = front.client(index);
        client.check(&[("auth tide", "OK")]);
        client.await_answer("config get hz", "hz 40");
    }
}

fn exercise(mut front: Fronted) {
    front.await_well();
    a_setting_reaches_all_nodes_or_none(&front);

    front.add_proxy();
    front.client(3).await_answer("config get timeout", "timeout 900");
    front.await_well();
    the_files_value_returns(&front);
    statistics_are_reset_everywhere(&front);
    a_password_locks_all_nodes(&front);
    a_node_that_was_down_does_not_serve_without_the_password(&mut front);
}

#[test]
#[ignore = "slow"]
fn settings_hold_on_replicas_a_witness_and_a_proxy() {
    exercise(Fronted::start("timeout = 700", &["", "", "witness = true"]));
}

#[test]
#[ignore = "slow"]
fn settings_hold_on_all_shards() {
    exercise(Fronted::start("timeout = 700\ncluster-enabled = true", &["", "", ""]));
}

#[test]
fn the_file_of_one_node_does_not_defeat_a_change_for_all() {
    let users = "user = [\"admin on >root ~* +@all\", \"default on nopass ~* +@all\"]";
    let front = Fronted::start("", &["", "", users]);
    front.await_well();

    let mut client = front.client(0);
    assert_has(client.ask("acl setuser admin off"), "on node 3, user 'admin' is defined");
    assert_has(client.ask("acl deluser admin"), "on node 3, user 'admin' is defined");
    assert_has(client.ask("acl load"), "on the client port of each node");

    client.check(&[("config set requirepass lost", "OK")]);
    front.check_all(&[("ping", "-NOAUTH")]);

    // The file is the way back in.
    front.client(2).check(&[("auth admin root", "OK"), ("config unset requirepass", "OK")]);
    front.check_all(&[("ping", "PONG")]);
}

#[test]
#[ignore = "slow"]
fn a_restored_cluster_has_the_settings() {
    let mut front = Fronted::start("cluster-enabled = true", &[""]);
    front.client(0).check(&[("config set timeout 900", "OK")]);
    let backups = front.cluster.dir.0.join("backups").display().to_string();
    let port = front.cluster.ports[0];
    succeed(&format!("backup create --node 127.0.0.1:{port} --to {backups}"));

    front.cluster.kill(0);
    let data = front.cluster.data(0);
    fs::remove_dir_all(&data).unwrap();
    succeed(&format!("restore {backups} {}", data.display()));
    front.cluster.restart(0);
    front.cluster.nodes[0].init();
    front.client(0).await_answer("config get timeout", "timeout 900");
}
