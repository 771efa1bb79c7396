//! Backups and imports through the command line. The scripts in `server/tests/system/end_to_end` go further.

use std::io::{BufRead, BufReader, Write};
use std::net::TcpListener;

use crate::common::client::encode;
use crate::common::directory::Directory;
use crate::common::node::Node;
use crate::common::process::{assert_exit, binary, run, shell, strandline};

#[test]
fn a_backup_started_by_bgsave_restores_the_state_before_a_mistake() {
    let server = Node::standalone("--backup-to backups");
    let mut client = server.client();
    client.await_backup();
    assert_eq!(client.ask("hset user name ada"), "1");
    assert_eq!(client.ask("bgsave"), "Background saving started");
    client.await_word("info persistence", "rdb_bgsave_in_progress:0");
    let (_, listed) = strandline(&server.dir, "backup list backups --json");
    let listed: serde_json::Value = serde_json::from_str(&listed).unwrap();
    let index = &listed["archives"][0]["backups"][1]["index"];
    assert_eq!(client.ask("flushall"), "OK");
    assert_eq!(server.admin("backup create").0, 0);

    let (url, restored) = (server.dir.sibling("backups"), Directory::new());
    assert_exit(
        strandline(&restored, &format!("restore {} data --at {index}", url.display())),
        0,
        "",
    );
    assert_eq!(Node::standalone_in(restored, "", |_| {}).client().ask("hget user name"), "ada");
}

/// Regression: the backup never ended, and all later ones were refused.
#[test]
#[ignore = "slow"]
fn a_backup_whose_target_hangs_fails_and_blocks_no_later_one() {
    let server = Node::standalone("--backup-to backups");
    let mut client = server.client();
    client.await_backup();

    // Opening a pipe that has no writer hangs, as on a file system whose server is gone.
    let target = server.dir.sibling("backups");
    let make_pipe = "cd */group-*/backups && mkfifo 9999999999999-1.json";
    assert_exit(shell(&target, make_pipe), 0, "");
    assert_exit(server.admin("backup create"), 3, "has not answered for 30 seconds");
    client.await_word("status", "backup-failed");

    assert_exit(shell(&target, "rm */group-*/backups/9999999999999-1.json"), 0, "");
    assert_exit(server.admin("backup create"), 0, "");
    client.await_word("info persistence", "rdb_last_bgsave_status:ok");
}

/// Regression: the client did not start without them, and encoded the prefix twice.
#[test]
fn a_bucket_over_plain_http_needs_no_root_certificates_and_gets_the_prefix_as_typed() {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let endpoint = format!("http://{}", listener.local_addr().unwrap());
    let (sender, requests) = std::sync::mpsc::channel();
    std::thread::spawn(move || {
        for mut stream in listener.incoming().map(Result::unwrap) {
            let lines = BufReader::new(&stream).lines().map(Result::unwrap);
            let head: Vec<_> = lines.take_while(|line| !line.is_empty()).collect();
            sender.send(head[0].clone()).unwrap();
            stream.write_all(b"HTTP/1.0 200 OK\r\n\r\n<ListBucketResult/>").unwrap();
        }
    });

    let dir = Directory::new();
    let no_roots = dir.sibling("no-roots");
    std::fs::create_dir(&no_roots).unwrap();
    let mut command = binary();
    command.env("SSL_CERT_FILE", "/dev/null").env("SSL_CERT_DIR", no_roots);
    command.env("AWS_ACCESS_KEY_ID", "test").env("AWS_SECRET_ACCESS_KEY", "test");
    command.env("AWS_ENDPOINT_URL_S3", endpoint).env("NO_PROXY", "127.0.0.1");

    let (_, output) = run(&mut command, "backup list s3://bucket/crème");
    assert!(output.contains("holds no backups"), "{output}");
    assert!(requests.try_iter().any(|request| request.contains("prefix=cr%C3%A8me")));
}

#[test]
fn an_rdb_file_is_imported_whole_or_not_at_all() {
    let server = Node::standalone("");
    let import = |records: &[u8]| {
        std::fs::write(server.dir.sibling("in.rdb"), [b"REDIS0004\0\x01k\x01v", records].concat())
            .unwrap();
        server.admin("import in.rdb")
    };
    for (records, message) in [(&b"\x01\x01l"[..], "truncated"), (b"\x07\x01m\x01\0\xff", "module")]
    {
        assert_exit(import(records), 3, message);
    }
    let mut client = server.client();
    assert_eq!(client.ask("dbsize"), "0");
    assert_exit(import(b"\xfd\xff\xff\xff\x7f\x01\x01l\x02\x01a\x01b\xff"), 0, "compared 2 keys");
    assert_eq!([client.ask("lrange l 0 -1"), client.ask("expiretime l")], ["a b", "2147483647"]);
}

/// Encodes commands, which are separated by semicolons.
fn resp(lines: &str) -> String {
    lines.split(';').map(encode).collect()
}

/// Regression: the backup succeeded without the new group, and could not be restored.
#[test]
#[ignore = "slow"]
fn a_backup_during_which_a_group_is_created_can_be_restored() {
    let server = Node::sole_master("");
    let (mut client, backups) = (server.client(), server.dir.sibling("backups"));
    client.await_answer("set key value", "OK");

    client.send(&format!("backup create {}\r\ndatabase create late", backups.display()));
    let status = format!("backup status {}", client.take().unwrap());
    assert_eq!(client.take().unwrap(), "OK");
    let parse = |text: &str| serde_json::from_str::<serde_json::Value>(text).unwrap();
    let is_finished = |text: &str| parse(text)["is_finished"] == true;
    let job = parse(&client.await_reply(&status, is_finished));

    assert!(job["error"].is_null(), "{job}");
    assert_exit(strandline(&server.dir, &format!("backup drill {}", backups.display())), 0, "");
}

#[test]
fn append_only_files_are_checked_first_and_lose_only_an_incomplete_tail() {
    let server = Node::standalone("");
    let write = |name: &str, bytes: &[u8]| std::fs::write(server.dir.sibling(name), bytes).unwrap();

    write("a.manifest", b"file b seq 1 type b\nfile \"i 1\" seq 1 type i\nfile j seq 2 type i\n");
    // The base has a key that has long expired, but that a later command has saved.
    write("b", b"REDIS0004\xfd\x01\0\0\0\0\x01k\x01v\xff");
    let first = resp("PERSIST k;SELECT 2;SET gone 1 PXAT 5;SET doc 1;JSON.SET doc $ 1;INCR n");
    write("j", format!("#TS:1\r\n{}", resp("MULTI;INCR m;EXEC;MULTI;INCR m")).as_bytes());

    let mut client = server.client();
    for (len, message) in
        [(first.len() - 1, "truncated"), (first.len(), "'doc' is written by JSON.SET")]
    {
        write("i 1", &first.as_bytes()[..len]);
        assert_exit(server.admin("import a.manifest"), 3, message);
        assert_eq!(client.ask("dbsize"), "0");
    }
    assert_exit(server.admin("import a.manifest --skip-unsupported"), 0, "incomplete write");
    assert_eq!([client.ask("mget k m"), client.ask("ttl k")], ["v 1", "-1"]);
    assert_eq!([client.ask("select 2"), client.ask("keys *")], ["OK", "n"]);

    write("one.aof", &[b"REDIS0004\0\x01x\x011\xff", resp("INCR x").as_bytes()].concat());
    assert_eq!(server.admin("import one.aof --merge").0, 0);
    assert_eq!([client.ask("select 0"), client.ask("get x")], ["OK", "2"]);
}

/// Regression: these times were changed without a word.
#[test]
fn times_that_an_append_only_file_cannot_carry_are_refused_before_any_write() {
    let server = Node::standalone("");
    let mut client = server.client();

    for write in ["SET k v PXAT 7654300000000000001", "HSETEX k PXAT 70000000000000 FIELDS 1 f v"] {
        assert!(!client.ask(write).starts_with('-'));
        assert_eq!(server.admin("export base.rdb").0, 0);
        assert_eq!(client.ask("flushall"), "OK");

        // The time is either in the snapshot or in a command.
        let base = std::fs::read(server.dir.sibling("base.rdb")).unwrap();
        let in_base = [base, resp("SET a 1").into()].concat();
        for file in [in_base, resp(&format!("SET a 1;SELECT 1;{write}")).into()] {
            std::fs::write(server.dir.sibling("in.aof"), file).unwrap();
            assert_exit(server.admin("import in.aof"), 3, "cannot import key 'k'");
            assert_eq!(client.ask("dbsize"), "0");
        }

        assert_eq!(server.admin("import base.rdb").0, 0);
        assert_eq!(client.ask("del k"), "1");
    }
}

/// Regression: the switch took these times for postponed ones, and shortened them.
#[test]
fn a_merge_that_would_shorten_a_time_in_the_destination_is_refused_before_any_write() {
    let server = Node::standalone("");
    let mut client = server.client();
    std::fs::write(server.dir.sibling("in.aof"), resp("HSETEX a PXAT 4102444800000 FIELDS 1 f v"))
        .unwrap();
    let merge = || server.admin("import in.aof --merge");

    for write in ["SET k v PXAT 7654300000000000001", "HSETEX k PXAT 70000000000000 FIELDS 1 f v"] {
        assert_eq!(client.ask("select 1"), "OK");
        assert!(!client.ask(write).starts_with('-'));
        assert_exit(merge(), 3, "the destination has the key 'k'");
        assert_eq!(["del k", "select 0", "dbsize"].map(|it| client.ask(it)), ["1", "OK", "0"]);
    }

    assert!(!client.ask("HSETEX k PXAT 30000000000000 FIELDS 1 f v").starts_with('-'));
    assert_eq!(merge().0, 0);
    assert_eq!(client.ask("hpexpiretime k fields 1 f"), "30000000000000");
    assert_eq!(client.ask("hpexpiretime a fields 1 f"), "4102444800000");
}
