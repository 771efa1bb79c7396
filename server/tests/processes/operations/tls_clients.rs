//! The subcommands, `REPLICAOF` and `CLUSTER MEET` as clients of servers that have only a TLS port
//! and no user `default`.

use std::fs;
use std::io::{Read, Write};
use std::net::TcpStream;
use std::process::Stdio;

use strandline_client::{Connection, Login, NameCheck, Options, Reply, Tls, TlsFiles};

use crate::common::client::Client;
use crate::common::directory::Directory;
use crate::common::node::Node;
use crate::common::process::{
    assert_exit, assert_has, await_answer, await_file, binary, clean_command, is_available,
    own_port, run, strandline,
};

const FILES: &str = "--cacert tls/authority.pem --cert tls/node.pem --key tls/node.key";
const LOGIN: &str = "--user admin --password tide";

/// A directory with the users, the certificates in `tls/`, and unrelated ones in `other/`.
struct Site(Directory);

impl Site {
    fn new() -> Site {
        let dir = Directory::new();
        for name in ["tls", "other"] {
            let (code, _) = strandline(&dir, &format!("cluster certificates --dir {name}"));
            assert_eq!(code, 0);
        }
        let users = "user default off\nuser admin on >tide ~* &* +@all\n\
                     user replica on >ebb +follow +replicaof\n";
        fs::write(dir.sibling("users"), users).unwrap();
        Site(dir)
    }

    /// Like `new`, but the certificate in `tls/` names another host than this one.
    fn elsewhere() -> Site {
        let site = Site::new();
        assert_exit(strandline(&site.0, "cluster certificates --dir tls --host db.example"), 0, "");
        site
    }

    /// Returns the flags that give Strandline or Redis only this TLS port.
    fn flags(&self, port: u16) -> String {
        let dir = self.0.sibling("").display().to_string();
        format!(
            "--port 0 --tls-port {port} --tls-cert-file {dir}/tls/node.pem --tls-key-file \
             {dir}/tls/node.key --tls-ca-cert-file {dir}/tls/authority.pem"
        )
    }

    fn start(&self, flags: &str) -> Node {
        let (port, users) = (own_port(), self.0.sibling("users"));
        let mut server = Node::standalone(&format!(
            "{} --aclfile {} {flags}",
            self.flags(port),
            users.display()
        ));
        server.port = port;
        server
    }

    fn connect(&self, port: u16) -> Option<Connection> {
        let [authorities, certificate, key] =
            ["authority.pem", "node.pem", "node.key"].map(|name| self.0.sibling("tls").join(name));
        let files = TlsFiles {
            authorities: Some(&authorities),
            certificate: Some(&certificate),
            key: Some(&key),
        };
        let login = Some(Login { user: Some("admin".into()), password: "tide".into() });
        let tls = Some(Tls::load(files, NameCheck::Off).unwrap());
        let options = Options { tls, login, ..Options::default() };
        Connection::connect(&format!("127.0.0.1:{port}"), &options).ok()
    }

    fn try_ask(&self, port: u16, line: &str) -> Option<String> {
        let mut connection = self.connect(port)?;
        let words: Vec<&[u8]> = line.split(' ').map(str::as_bytes).collect();
        Some(match connection.ask(&words).ok()? {
            Reply::Status(text) | Reply::Error(text) => text,
            Reply::Bulk(bytes) => String::from_utf8(bytes).unwrap(),
            other => format!("{other:?}"),
        })
    }

    fn ask(&self, port: u16, line: &str) -> String {
        self.try_ask(port, line).unwrap()
    }

    fn await_word(&self, port: u16, line: &str, word: &str) {
        await_answer(line, || self.try_ask(port, line), |reply| reply.contains(word));
    }
}

#[test]
fn tls_protocols_selects_the_versions_that_clients_may_use() {
    if !is_available("openssl version") {
        return;
    }

    let site = Site::new();
    for (protocols, expected) in [("tlsv1.2", [true, false]), ("TLSv1.3", [false, true])] {
        let server = site.start(&format!("--tls-auth-clients no --tls-protocols {protocols}"));
        let connects = |flag| {
            let arguments = format!("s_client -connect 127.0.0.1:{} {flag}", server.port);
            run(&mut clean_command("openssl"), &arguments).0 == 0
        };
        assert_eq!(["-tls1_2", "-tls1_3"].map(connects), expected, "{protocols}");
    }
}

#[test]
fn connections_without_a_certificate_cannot_use_up_maxclients() {
    let (site, port) = (Site::new(), own_port());
    let _server = Node::standalone(&format!("{} --maxclients 4", site.flags(port)));
    let _silent = [(); 4].map(|()| TcpStream::connect(("127.0.0.1", port)).unwrap());
    let arguments = format!("cluster status --node 127.0.0.1:{port} --tls {FILES}");
    assert_exit(strandline(&site.0, &arguments), 0, "");
}

#[test]
fn every_subcommand_connects_with_tls_and_a_user() {
    let site = Site::new();
    let server = site.start("");
    let node = format!("127.0.0.1:{}", server.port);
    fs::write(site.0.sibling("a.rdb"), b"REDIS0003\0\x01k\x01v\xff").unwrap();
    for subcommand in [
        "import a.rdb --node",
        "cluster status --json --node",
        "cluster status --node",
        "backup create --to backups --node",
    ] {
        let (code, output) =
            strandline(&site.0, &format!("{subcommand} {node} --tls {FILES} {LOGIN}"));
        assert_eq!(code, 0, "{subcommand}: {output}");
    }
    assert_eq!(site.ask(server.port, "get k"), "v");

    for (flags, expected_code, expected) in [
        (format!("--tls {FILES} --user admin --password ebb"), 3, "WRONGPASS"),
        (format!("--tls --cacert other/authority.pem {LOGIN}"), 3, "invalid peer certificate"),
        (format!("--tls {LOGIN}"), 3, "invalid peer certificate"),
        (format!("--tls --cacert missing.pem {LOGIN}"), 2, "missing.pem"),
        (format!("{FILES} {LOGIN}"), 2, "need --tls"),
        (LOGIN.to_owned(), 3, "accepts only TLS"),
    ] {
        let (code, output) = strandline(&site.0, &format!("cluster status --node {node} {flags}"));
        assert!(code == expected_code && output.contains(expected), "{flags}: {code} {output}");
    }
}

#[test]
fn a_certificate_for_another_host_is_refused_unless_the_check_is_off() {
    const REFUSAL: &str = "not valid for name \"127.0.0.1\"";
    let site = Site::elsewhere();
    let (server, plain) = (site.start(""), Node::standalone(""));
    let address = format!("127.0.0.1:{}", server.port);

    let url = format!("rediss://admin:tide@{address}");
    for subcommand in [
        format!("cluster status --node {address} --tls {LOGIN}"),
        format!("import {url} --node 127.0.0.1:{}", plain.port),
        format!("export {url} --node 127.0.0.1:{}", plain.port),
    ] {
        let output = assert_exit(strandline(&site.0, &format!("{subcommand} {FILES}")), 3, REFUSAL);
        assert_has(output, "--insecure");
    }

    let status = format!("cluster status --node {address} --tls {LOGIN} --insecure");
    assert_exit(strandline(&site.0, &format!("{status} {FILES}")), 0, "");
    let untrusted = format!("{status} --cacert other/authority.pem");
    assert_exit(strandline(&site.0, &untrusted), 3, "invalid peer certificate");
    let query = "cacert=tls/authority.pem&cert=tls/node.pem&key=tls/node.key&insecure=yes";
    assert_exit(
        strandline(&site.0, &format!("import {url}?{query} --node 127.0.0.1:{}", plain.port)),
        0,
        "",
    );

    for (setting, expected) in [("", REFUSAL), ("--tls-verify-hostname no", "OK")] {
        let flags = "--tls-replication yes --masteruser replica --masterauth ebb";
        let replica = site.start(&format!("{flags} {setting}"));
        assert_has(site.ask(replica.port, &format!("replicaof {}", server.address())), expected);
    }

    // The HTTP clients trust the system's authorities, which this variable replaces.
    let over_https = |arguments: &str| {
        let mut command = binary();
        command.env("SSL_CERT_FILE", site.0.sibling("tls/authority.pem")).env("NO_PROXY", "*");
        command.envs([("AWS_ACCESS_KEY_ID", "id"), ("AWS_SECRET_ACCESS_KEY", "key")]);
        run(command.env("AWS_ENDPOINT_URL", format!("https://{address}")), arguments)
    };
    assert_exit(
        over_https(&format!("notify test --notify-webhook https://{address}/")),
        1,
        REFUSAL,
    );
    if cfg!(feature = "s3") {
        assert_exit(over_https("backup list s3://bucket"), 3, REFUSAL);
    }
}

#[test]
fn an_expiring_authority_of_the_webhook_is_reported_even_if_it_is_not_the_first() {
    if !is_available("openssl version") {
        return;
    }

    let site = Site::new();
    let create =
        "req -x509 -days 3 -subj /CN=soon -newkey ed25519 -nodes -keyout soon.key -out soon.pem";
    assert_exit(run(clean_command("openssl").current_dir(site.0.sibling("")), create), 0, "");
    let read = |name: &str| fs::read_to_string(site.0.sibling(name)).unwrap();
    let bundle = site.0.sibling("bundle.pem");
    fs::write(&bundle, read("tls/authority.pem") + &read("soon.pem")).unwrap();

    let (dir, mut command) = (Directory::new(), binary());
    command.args("serve --port 0 --logfile log --notify-webhook https://127.0.0.1:1/".split(' '));
    command.env("SSL_CERT_FILE", &bundle).env("NO_PROXY", "*").current_dir(dir.sibling(""));
    let server = Node::adopt(dir, &mut command);
    let warning = format!("certificate 2 in {} of this server expires", bundle.display());
    await_file(&server.dir.sibling("log"), &warning);
}

#[test]
fn a_client_certificate_of_another_authority_is_a_failed_login() {
    let site = Site::new();
    let server = site.start("--logfile log");
    let flags = "--tls --cacert tls/authority.pem --cert other/node.pem --key other/node.key";
    let status = format!("cluster status --node 127.0.0.1:{} {flags}", server.port);
    assert_exit(strandline(&site.0, &status), 3, "");
    await_file(&server.dir.sibling("log"), "port=\"tls\" client=127.0.0.1");
}

#[test]
fn a_replica_follows_and_takes_over_with_tls_and_a_user() {
    let site = Site::new();
    let flags = "--tls-replication yes --masteruser replica --masterauth ebb";
    let primary = site.start(flags);
    // With both ports, a replica must announce the one with TLS.
    let replica = site.start(&format!("{flags} --port {}", own_port()));
    site.ask(primary.port, "setrange large 2999999 x");
    site.ask(primary.port, "bitop not large large");

    assert_eq!(site.ask(replica.port, &format!("replicaof 127.0.0.1 {}", primary.port)), "OK");
    site.await_word(replica.port, "strlen large", "3000000");
    site.await_word(
        primary.port,
        "info replication",
        &format!("port={},state=online", replica.port),
    );

    assert_eq!(site.ask(primary.port, "failover timeout 60000"), "OK");
    site.await_word(replica.port, "set a 1", "OK");
    site.await_word(primary.port, "get a", "1");

    let plain = site.start("--masteruser replica --masterauth ebb");
    let reply = site.ask(plain.port, &format!("replicaof 127.0.0.1 {}", primary.port));
    assert!(reply.contains("accepts only TLS"), "{reply}");
}

#[test]
#[ignore = "slow"]
fn every_port_has_tls_and_redirections_fit_the_connection() {
    let site = Site::elsewhere();
    let [plain, forward, sentinel, http] = [(); 4].map(|()| own_port());
    let node = |peer_port: u16, flags: String| {
        let common = "--cluster-enabled yes --election-ms 1000 --stall-max-ms 0";
        site.start(&format!("{common} --cluster-port {peer_port} {flags}"))
    };
    // The first node announces its plain port. The second has none.
    let peer_port = own_port();
    let owner = node(peer_port, format!("--port {plain}"));
    let front = node(
        own_port(),
        format!("--forward-port {forward} --sentinel-port {sentinel} --http 127.0.0.1:{http}"),
    );
    assert_eq!(site.ask(owner.port, "cluster addslotsrange 0 16383"), "OK");
    let meet = format!("cluster meet 127.0.0.1 {} {peer_port}", owner.port);
    assert_eq!(site.ask(front.port, &meet), "OK");

    site.await_word(front.port, "get a", &format!("MOVED 15495 127.0.0.1:{}", owner.port));
    site.await_word(front.port, "cluster nodes", &format!("127.0.0.1:{}@", owner.port));
    let mut client = Client::connect(plain).unwrap();
    client.await_answer("auth admin tide", "OK");
    client.await_word("cluster nodes", &format!("127.0.0.1:{plain}@"));

    site.await_word(forward, "set a 1", "OK");
    site.await_word(forward, "get a", "1");
    let copies = site.ask(forward, "wait 0 0");
    assert!(copies.starts_with("Integer"), "{copies}");
    assert_eq!(site.ask(sentinel, "ping"), "PONG");
    for port in [forward, sentinel] {
        let (mut socket, mut reply) =
            (TcpStream::connect(("127.0.0.1", port)).unwrap(), Vec::new());
        socket.write_all(b"ping\r\n").unwrap();
        let _ = socket.read_to_end(&mut reply);
        assert!(!reply.starts_with(b"-"), "port {port} answers without TLS");
    }
    if is_available("curl --version") {
        let arguments = format!("-sk --noproxy * https://127.0.0.1:{http}/livez");
        assert_eq!(run(&mut clean_command("curl"), &arguments).1.trim(), "ok");
    }
}

#[test]
#[ignore = "slow"]
fn nodes_with_both_ports_keep_a_tls_client_on_tls() {
    let site = Site::new();
    let (plain, forward) = ([own_port(), own_port()], own_port());
    let sentinel = own_port();
    let entry = |id: usize| format!("127.0.0.1:{}@{}", plain[id - 1], own_port());
    let common = format!("--join {},{} --election-ms 1000 --stall-max-ms 0", entry(1), entry(2));
    let nodes = [
        site.start(&format!("{common} --port {} --forward-port {forward}", plain[0])),
        site.start(&format!("{common} --port {} --sentinel-port {sentinel}", plain[1])),
    ];
    site.await_word(forward, "set a 1", "OK");
    assert_eq!(site.ask(forward, "wait 1 0"), "Integer(1)");
    site.await_word(nodes[0].port, "status", "All is well");

    // Sentinel names the ports of the kind that the client uses.
    let tls = nodes.each_ref().map(|node| node.port);
    for (port, other) in [(tls[0], tls[1]), (tls[1], tls[0])] {
        site.await_word(port, "status", &format!("127.0.0.1:{other}"));
    }
    let members = site.connect(tls[0]).unwrap().ask(&[b"member", b"list"]).unwrap();
    let [_, Reply::Bulk(second)] = members.items() else { panic!("{members:?}") };
    let second = String::from_utf8_lossy(second);
    assert!(second.starts_with(&format!("id=2,address=127.0.0.1:{},", tls[1])), "{second}");
    let (mut secure, mut open) =
        (site.connect(tls[0]).unwrap(), Client::connect(plain[0]).unwrap());
    secure.ask(&[b"subscribe", b"+switch-master"]).unwrap();
    assert_eq!(open.ask("auth admin tide"), "OK");
    open.ask("subscribe +switch-master");
    site.await_word(tls[0], "sentinel failover mymaster", "OK");

    let names =
        |text: &str, port: u16| text.split([' ', ':', ',']).any(|it| it == port.to_string());
    let message = open.take().unwrap();
    assert!(plain.iter().all(|port| names(&message, *port)), "{message}");
    let message = secure.reply().unwrap();
    let [_, _, Reply::Bulk(message)] = message.items() else { panic!("{message:?}") };
    let message = String::from_utf8_lossy(message);
    assert!(tls.iter().all(|port| names(&message, *port)), "{message}");
    let info = || site.try_ask(sentinel, "info sentinel");
    await_answer("info sentinel", info, |info| tls.iter().any(|port| names(info, *port)));
}

#[test]
fn an_import_follows_redis_with_tls_and_a_user() {
    if !is_available("redis-cli --help 2>&1 | grep -e --tls && redis-server --version") {
        return;
    }
    let (site, port) = (Site::new(), own_port());
    let flags =
        format!("{} --repl-diskless-sync-delay 0 --user admin on >tide ~* +@all", site.flags(port));
    let mut redis = clean_command("redis-server");
    redis.args(flags.split_whitespace()).current_dir(site.0.sibling("")).stdout(Stdio::null());
    let _source = Node::adopt(Directory::new(), &mut redis);
    site.await_word(port, "setrange large 2999999 x", "3000000");

    // The files are for the source, because the destination has no TLS.
    let destination = Node::standalone("");
    let source = format!("rediss://admin:tide@localhost:{port}");
    let arguments =
        format!("import {source} {FILES} --follow --node 127.0.0.1:{}", destination.port);
    let log = site.0.sibling("import.log");
    let mut import = binary();
    import.args(arguments.split(' ')).current_dir(site.0.sibling("")).stdout(Stdio::null());
    let mut import = Node::adopt(Directory::new(), import.stderr(fs::File::create(&log).unwrap()));
    await_file(&log, "following");
    assert_eq!(site.ask(port, "set later 1"), "OK");
    destination.client().await_answer("get later", "1");
    import.terminate();
    assert!(import.await_exit(), "{:?}", fs::read_to_string(&log));

    // A URL can name its own files.
    let query = "cacert=tls/authority.pem&cert=tls/node.pem&key=tls/node.key";
    let arguments = format!(
        "import {source}?{query} --cacert other/authority.pem --merge --node 127.0.0.1:{}",
        destination.port
    );
    assert_exit(strandline(&site.0, &arguments), 0, "compared 2 keys");
}
