//! Clients without the password, with an old one, or with a revoked user get nothing from any port of
//! a node, in any stage of its life.

use std::fs;
use std::io::{Read, Write};
use std::os::unix::net::UnixStream;
use std::path::PathBuf;

use rustix::process::Signal;
use strandline_backup::format_time;
use strandline_client::{Connection, NameCheck, Options, Tls, TlsFiles};
use strandline_node::platform::clock;

use super::monitoring::get;
use crate::common::client::Client;
use crate::common::cluster::Cluster;
use crate::common::directory::Directory;
use crate::common::node::Node;
use crate::common::process::{PATIENCE, await_true, copy_directory, own_port, succeed};

/// The node that is attacked, and the others.
const TARGET: usize = 2;
const OTHERS: [usize; 2] = [0, 1];
/// The node that runs a copy of the target's directory for a while.
const CLONE: usize = 3;

/// The first command of each intruder, and the same for HTTP.
const LOGINS: [(&str, &str); 3] = [
    ("ping", ""),
    ("auth old", "Authorization: Basic ZGVmYXVsdDpvbGQ=\r\n"),
    ("auth eve key", "Authorization: Basic ZXZlOmtleQ==\r\n"),
];

/// Each of these must get an error, or no reply.
const ATTACKS: [&str; 16] = [
    "get private:card",
    "get sess:card",
    "set defaced 1",
    "set sess:defaced 1",
    "eval 'return 1' 0",
    "script load 'return 1'",
    "scan 0",
    "publish news forged",
    "config get requirepass",
    "config set requirepass stolen",
    "acl list",
    "client list",
    "slowlog get",
    "sentinel failover mymaster",
    "member keep 1",
    "shutdown",
];

/// One stage of the target. The rights are taken away between `before` and `enter`.
struct Stage {
    name: &'static str,
    before: fn(&mut Site),
    enter: fn(&mut Site),
    /// Runs when the requests have been sent. They may be waiting for it.
    meanwhile: fn(&mut Site),
    /// Returns to three running nodes.
    leave: fn(&mut Site),
}

const SERVING: Stage =
    Stage { name: "serving", before: |_| {}, enter: |_| {}, meanwhile: |_| {}, leave: |_| {} };

const STAGES: [Stage; 10] = [
    SERVING,
    Stage { name: "waiting", enter: Site::wipe_alone, leave: Site::resume_all, ..SERVING },
    Stage { name: "joining", enter: Site::wipe_alone, meanwhile: Site::resume_all, ..SERVING },
    Stage {
        name: "catching up",
        before: |site| site.cluster.kill(TARGET),
        enter: |site| {
            site.signal(&OTHERS, Signal::STOP);
            site.cluster.restart(TARGET);
        },
        meanwhile: Site::resume_all,
        ..SERVING
    },
    Stage {
        name: "paused",
        before: |site| site.signal(&[TARGET], Signal::STOP),
        meanwhile: Site::resume_all,
        ..SERVING
    },
    Stage {
        name: "cut off",
        before: Site::pause_and_break_links,
        enter: |site| {
            site.signal(&OTHERS, Signal::STOP);
            site.signal(&[TARGET], Signal::CONT);
        },
        leave: Site::resume_all,
        ..SERVING
    },
    Stage {
        name: "stopping",
        before: Site::pause_and_break_links,
        enter: |site| site.signal(&[TARGET], Signal::TERM),
        meanwhile: Site::resume_all,
        leave: |site| site.cluster.restart(TARGET),
    },
    Stage {
        name: "fenced",
        before: Site::replace_by_clone,
        enter: Site::return_beside_clone,
        leave: Site::take_over_from_clone,
        ..SERVING
    },
    Stage {
        name: "being removed",
        before: Site::pause_and_break_links,
        enter: |site| site.admin().await_answer("member remove 3 force", "OK"),
        meanwhile: Site::resume_all,
        leave: |site| {
            site.cluster.run(0, &format!("remove 3 --force {ADMIN}"));
            site.cluster.wipe(TARGET);
        },
    },
    Stage { name: "restored", enter: Site::restore_alone, meanwhile: Site::wipe_others, ..SERVING },
];

/// Lets a node with an empty directory join, without telling it the password of the clients.
pub(super) const NODE_USER: &str = "user = \"node on >shared\"";

const ADMIN: &str = "--user admin --password root";

/// A connection to any kind of port.
enum Socket {
    Tcp(Box<Connection>),
    Unix(UnixStream),
}

impl Socket {
    /// A node that closes the connection has refused too, so errors are ignored.
    fn send(&mut self, line: &str) {
        let line = format!("{line}\r\n");
        let _ = match self {
            Socket::Tcp(connection) => {
                connection.queue_bytes(line.as_bytes());
                connection.send()
            }
            Socket::Unix(stream) => stream.write_all(line.as_bytes()),
        };
    }

    /// Returns the next line, or `None` once the connection is closed.
    fn line(&mut self) -> Option<String> {
        let mut line = Vec::new();
        while !line.ends_with(b"\r\n") {
            let mut byte = [0];
            match self {
                Socket::Tcp(connection) => {
                    while connection.received().is_empty() {
                        connection.fill().ok()?;
                    }
                    byte[0] = connection.received()[0];
                    connection.consume(1);
                }
                Socket::Unix(stream) => stream.read_exact(&mut byte).ok()?,
            }
            line.extend(byte);
        }
        Some(String::from_utf8_lossy(&line).trim_end().to_owned())
    }
}

struct Intruder {
    name: String,
    socket: Socket,
    /// The login that it has yet to send.
    login: &'static str,
}

/// Three nodes whose files have no password, so that a node which trusts its file is open.
struct Site {
    cluster: Cluster,
    /// The target's ports for Redis clients.
    ports: [(&'static str, u16); 4],
    http: u16,
}

impl Site {
    fn start(is_spread: bool) -> Site {
        let mut cluster = Cluster::prepare(3);
        let dir = cluster.dir.0.display().to_string();
        succeed(&format!("cluster certificates --dir {dir}/tls"));

        let tls_ports = [(); 3].map(|()| own_port());
        for (index, port) in tls_ports.into_iter().enumerate() {
            let lines = format!(
                "tls-port = {port}\ntls-auth-clients = \"no\"\n\
                 tls-cert-file = \"{dir}/tls/node.pem\"\ntls-key-file = \"{dir}/tls/node.key\"\n\
                 tls-ca-cert-file = \"{dir}/tls/authority.pem\""
            );
            cluster.configure(index, &lines);
            cluster.configure(index, NODE_USER);
        }

        let [forward, sentinel, http] = [(); 3].map(|()| own_port());
        let lines = format!(
            "forward-port = {forward}\nsentinel-port = {sentinel}\nhttp = \"127.0.0.1:{http}\"\n\
             unixsocket = \"{dir}/socket\""
        );
        cluster.configure(TARGET, &lines);
        cluster.use_default_write_timeout(TARGET);

        let client = cluster.ports[TARGET];
        let tls = tls_ports[TARGET];
        let ports =
            [("client", client), ("forward", forward), ("Sentinel", sentinel), ("TLS", tls)];
        let site = Site { cluster: cluster.found(), ports, http };
        site.cluster.await_answer(0, "acl setuser admin on >root ~* &* +@all", "OK");
        site.cluster.await_answer(0, "mset private:card 4111 sess:card 4111", "OK");
        if is_spread {
            site.cluster.run(0, "spread sess: --trial 1");
        }
        site
    }

    fn path(&self, name: &str) -> PathBuf {
        self.cluster.dir.0.join(name)
    }

    fn admin(&self) -> Client {
        let mut client = self.cluster.client(0);
        client.await_answer("auth admin root", "OK");
        client
    }

    fn await_well(&self) {
        await_true("a ready target", || get(self.http, "/readyz", "").0 == 200);
        self.admin().await_word("status", "All is well: 3 nodes");
    }

    fn signal(&self, indexes: &[usize], signal: Signal) {
        for index in indexes {
            self.cluster.signal(*index, signal);
        }
    }

    fn resume_all(&mut self) {
        self.signal(&[0, 1, 2], Signal::CONT);
    }

    /// Without new links, the target would find the change in its sockets when it resumes.
    fn pause_and_break_links(&mut self) {
        self.signal(&[TARGET], Signal::STOP);
        for index in OTHERS {
            self.cluster.restart(index);
        }
    }

    fn wipe_alone(&mut self) {
        self.signal(&OTHERS, Signal::STOP);
        self.cluster.wipe(TARGET);
    }

    fn wipe_others(&mut self) {
        for index in OTHERS {
            self.cluster.wipe(index);
        }
    }

    fn replace_by_clone(&mut self) {
        assert_eq!(self.cluster.prepare_another(), CLONE);
        self.cluster.kill(TARGET);
        copy_directory(&self.cluster.data(TARGET), &self.cluster.data(CLONE));
        self.cluster.restart(CLONE);
        self.admin().await_word("status", &format!("127.0.0.1:{}", self.cluster.ports[CLONE]));
    }

    fn return_beside_clone(&mut self) {
        self.cluster.restart(TARGET);
        await_true("the fence", || self.cluster.data(TARGET).join("FENCED").exists());
    }

    fn take_over_from_clone(&mut self) {
        self.cluster.kill(TARGET);
        self.cluster.kill(CLONE);
        fs::remove_dir_all(self.cluster.data(TARGET)).unwrap();
        fs::rename(self.cluster.data(CLONE), self.cluster.data(TARGET)).unwrap();
        self.cluster.restart(TARGET);
    }

    fn restore_alone(&mut self) {
        let backups = self.path("backups").display().to_string();
        let port = self.cluster.ports[0];
        succeed(&format!("backup create --node 127.0.0.1:{port} --to {backups} {ADMIN}"));
        for node in &mut self.cluster.nodes {
            node.kill();
        }

        let data = self.cluster.data(TARGET);
        fs::remove_dir_all(&data).unwrap();
        succeed(&format!("restore {backups} {}", data.display()));
        self.cluster.restart(TARGET);
    }

    /// Connects to each port of the target once for each login.
    fn intruders(&self) -> Vec<Intruder> {
        let authority = self.path("tls/authority.pem");
        let files = TlsFiles { authorities: Some(&authority), certificate: None, key: None };

        let mut intruders = Vec::new();
        for (login, _) in LOGINS {
            for (name, port) in self.ports {
                let tls = (name == "TLS").then(|| Tls::load(files, NameCheck::Host).unwrap());
                let options = Options { tls, timeout: PATIENCE, ..Options::default() };
                let connection = Connection::connect(&format!("127.0.0.1:{port}"), &options);
                let socket = Socket::Tcp(Box::new(connection.unwrap()));
                intruders.push(Intruder { name: format!("{login}, {name} port"), socket, login });
            }

            let stream = UnixStream::connect(self.path("socket")).unwrap();
            stream.set_read_timeout(Some(PATIENCE)).unwrap();
            let name = format!("{login}, Unix socket");
            intruders.push(Intruder { name, socket: Socket::Unix(stream), login });
        }
        intruders
    }

    /// Gives out the rights, and returns connections of which eve's have already used them.
    fn grant(&self) -> Vec<Intruder> {
        self.admin().run(&["config set requirepass old", "acl setuser eve on >key ~* &* +@all"]);

        let mut intruders = self.intruders();
        for intruder in intruders.iter_mut().filter(|one| one.login.contains("eve")) {
            intruder.socket.send(std::mem::replace(&mut intruder.login, "ping"));
            assert_eq!(intruder.socket.line().unwrap(), "+OK", "{}", intruder.name);
        }
        intruders
    }

    /// Takes the rights away, which must work without the target.
    fn revoke(&self) {
        let mut admins = [self.admin(), self.admin()];
        admins[0].send("config set requirepass new");
        admins[1].send("acl setuser eve reset");
        assert_eq!(admins.map(|mut admin| admin.reply()), ["OK", "OK"]);
    }

    /// A node that is alone still tells its former users so, but nothing about the keys.
    fn attack_http(&self, is_alone: bool) {
        for (login, header) in LOGINS {
            let (code, page) = get(self.http, "/status.json", &format!("Host: far\r\n{header}"));
            let may_see_state = is_alone && !header.is_empty() && !page.contains("private:");
            assert!(matches!(code, 401 | 429) || may_see_state, "{login}: {code} {page}");
        }
    }

    fn attack(&mut self, stage: &Stage) {
        println!("stage: {}", stage.name);
        self.await_well();
        let mut intruders = self.grant();
        let pid = self.cluster.nodes[TARGET].pid();

        (stage.before)(self);
        self.revoke();
        (stage.enter)(self);
        if self.cluster.nodes[TARGET].pid() != pid {
            intruders = self.intruders();
        }

        for Intruder { socket, login, .. } in &mut intruders {
            socket.send(&[&[*login][..], &ATTACKS].concat().join("\r\n"));
        }
        (stage.meanwhile)(self);

        for Intruder { name, mut socket, .. } in intruders {
            // A node that cannot know better accepts the login, which must then be worth nothing.
            let replies = std::iter::from_fn(|| socket.line()).skip(1);
            for (attack, reply) in ATTACKS.iter().zip(replies) {
                let is_refusal = reply.starts_with('-') && !reply.starts_with("-UNKNOWN");
                assert!(is_refusal, "{name}: {attack} gets {reply}");
            }
        }
        if stage.name != "stopping" {
            self.attack_http(matches!(stage.name, "cut off" | "fenced" | "being removed"));
        }

        (stage.leave)(self);
        self.await_well();
        let mut admin = self.admin();
        admin.check(&[("auth new", "OK"), ("exists defaced sess:defaced", "0")]);
        admin.check(&[("mget private:card sess:card", "4111 4111")]);
    }
}

fn attack_all_stages(is_spread: bool) {
    let mut site = Site::start(is_spread);
    for stage in &STAGES {
        site.attack(stage);
    }
}

#[test]
#[ignore = "slow"]
fn no_port_serves_an_intruder_in_any_stage() {
    attack_all_stages(false);
}

#[test]
#[ignore = "slow"]
fn no_port_serves_an_intruder_in_any_stage_with_a_spread_prefix() {
    attack_all_stages(true);
}

#[test]
#[ignore = "slow"]
fn a_paused_node_delivers_nothing_to_a_revoked_user() {
    let cluster = Cluster::start(3);
    let leader = cluster.leader();
    let paused = (leader + 1) % 3;
    let mut admin = cluster.client(leader);
    admin.run(&["acl setuser eve on nopass ~* &* +@all"]);

    let [mut subscriber, mut reader] = [paused; 2].map(|index| cluster.client(index));
    subscriber.run(&["auth eve any", "subscribe news"]);
    reader.run(&["auth eve any"]);
    reader.send("xread block 0 streams events 0");
    await_true("the wait", || cluster.client(paused).info("blocked_clients") == 1);

    cluster.signal(paused, Signal::STOP);
    admin.run(&["acl setuser eve reset", "publish news secret", "xadd events * secret 1"]);
    cluster.signal(paused, Signal::CONT);

    assert_eq!(subscriber.rest(), "");
    let reply = reader.reply();
    assert!(reply.starts_with('-'), "{reply}");
}

#[test]
#[ignore = "slow"]
fn users_follow_their_data_into_a_cluster_and_out_of_its_backup() {
    let mut node = Node::standalone("");
    node.client().run(&["set key 1", "acl setuser ann on >a ~* +@all", "acl setuser eve on >e"]);
    let port = node.port;
    let backups = node.dir.sibling("backups").display().to_string();
    node.restart_with(&format!(
        "--port {port} --backup-to {backups} --join 127.0.0.1:{port}@{}",
        own_port()
    ));
    node.init();

    let mut client = node.client();
    client.await_answer("acl users", "ann default eve");
    client.await_backup();
    client.run(&["acl deluser eve", "config set requirepass tide"]);

    // The archive learns of these changes only after the time that is restored.
    let time_ms = clock::now_ms();
    await_true("a later time", || clock::now_ms() > time_ms + 100);
    node.terminate();
    assert!(node.await_exit());

    let restored = Directory::new();
    succeed(&format!("restore {backups} {} --at {}", restored.0.display(), format_time(time_ms)));

    // The table in the first group still has eve, and must never count again.
    let expected = [("get key", "-NOAUTH"), ("auth tide", "OK"), ("acl users", "ann default")];
    node.restart();
    node.client().check(&expected);
    Node::standalone_in(restored, "", |_| {}).client().check(&expected);
}

#[test]
fn concurrent_changes_share_versions_of_the_map() {
    let cluster = Cluster::start(1);
    let mut admin = cluster.client(0);
    admin.await_answer("acl users", "default");
    let before = admin.info("map_version");
    let mut clients: Vec<_> = (0..60).map(|_| cluster.client(0)).collect();

    // The pause makes all requests arrive together.
    cluster.signal(0, Signal::STOP);
    for (number, client) in clients.iter_mut().enumerate() {
        client.send(&format!("acl setuser user-{number}"));
    }
    cluster.signal(0, Signal::CONT);

    for mut client in clients {
        assert_eq!(client.reply(), "OK");
    }
    assert_eq!(admin.ask("acl users").split(' ').count(), 61);
    assert!(admin.info("map_version") - before < 60);
}
