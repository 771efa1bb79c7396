//! Backups and imports through the command line. The scripts in `fuzz/processes` go further.

use super::harness::{Server, strandline};
use crate::common::directory::Directory;
use crate::common::process::await_answer;

#[test]
fn a_backup_started_by_bgsave_restores_the_state_before_a_mistake() {
    let server = Server::start("--backup-to backups");
    let mut client = server.client();
    await_answer("lastsave", || Some(client.ask("lastsave")), |time| time != "0");
    assert_eq!(client.ask("hset user name ada"), "1");
    assert_eq!(client.ask("bgsave"), "Background saving started");
    let is_done = |info: &str| info.contains("rdb_bgsave_in_progress:0");
    await_answer("info", || Some(client.ask("info persistence")), is_done);
    let (_, listed) = strandline(&server.dir, "backup list backups --json");
    let listed: serde_json::Value = serde_json::from_str(&listed).unwrap();
    let index = &listed["archives"][0]["backups"][1]["index"];
    assert_eq!(client.ask("flushall"), "OK");
    assert_eq!(
        strandline(&server.dir, &format!("backup create --node 127.0.0.1:{}", server.port)).0,
        0
    );

    let (url, restored) = (server.dir.sibling("backups"), Directory::new());
    let (code, output) =
        strandline(&restored, &format!("restore {} data --at {index}", url.display()));
    assert_eq!(code, 0, "{output}");
    assert_eq!(Server::start_in(restored, "", |_| {}).client().ask("hget user name"), "ada");
}

#[test]
fn an_rdb_file_is_imported_whole_or_not_at_all() {
    let server = Server::start("");
    let import = |records: &[u8]| {
        std::fs::write(server.dir.sibling("in.rdb"), [b"REDIS0004\0\x01k\x01v", records].concat())
            .unwrap();
        strandline(&server.dir, &format!("import in.rdb --node 127.0.0.1:{}", server.port))
    };
    for (records, message) in [(&b"\x01\x01l"[..], "truncated"), (b"\x07\x01m\x01\0\xff", "module")]
    {
        let (code, output) = import(records);
        assert!(code == 3 && output.contains(message), "{output}");
    }
    let mut client = server.client();
    assert_eq!(client.ask("dbsize"), "0");
    let (code, output) = import(b"\xfd\xff\xff\xff\x7f\x01\x01l\x02\x01a\x01b\xff");
    assert!(code == 0 && output.contains("compared 2 keys"), "{output}");
    assert_eq!([client.ask("lrange l 0 -1"), client.ask("expiretime l")], ["a b", "2147483647"]);
}
