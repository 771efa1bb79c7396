//! Tests of a standalone node on a real disk, through raw sockets.

use std::io::Read;
use std::time::Duration;

use strandline_server::error::Error;
use strandline_server::runtime::start::{RunningServer, start};

use crate::common::client::{Client, encode};
use crate::common::directory::Directory;
use crate::common::in_process::{config, connect, with_client, with_server};
use crate::common::process::await_true;

impl Client {
    /// Sends a command, and compares the exact bytes of its reply.
    #[track_caller]
    fn exchange(&mut self, line: &str, expected: &str) {
        self.send(line);
        self.receives_raw(expected);
    }

    /// Sets a key to a value that may be too long for an inline command.
    fn set_large(&mut self, key: &str, value: &str) {
        self.send_raw(encode(&format!("set {key} {value}")));
        self.receives_raw("+OK\r\n");
    }
}

/// Connects until the server has a free slot.
fn await_slot(node: &RunningServer) -> Client {
    let mut client = None;
    await_true("a free slot", || client.insert(connect(node)).ask("ping") == "PONG");
    client.unwrap()
}

#[test]
fn a_pipeline_is_answered_in_order_however_it_arrives() {
    with_server(&[], |node| {
        // A bulk string can contain a line ending, unlike an inline command.
        let pipeline = "set a 1\r\nincr a\r\nget a\r\n*3\r\n$3\r\nSET\r\n$1\r\nb\r\n$3\r\nx\r\n\r\n\
            mget a b c\r\nbogus\r\ndel a b\r\nset a 1 xx\r\nset a\r\nincr a\r\ndbsize\r\ndel a\r\n";
        let expected = "+OK\r\n:2\r\n$1\r\n2\r\n+OK\r\n*3\r\n$1\r\n2\r\n$3\r\nx\r\n\r\n$-1\r\n\
            -ERR unknown command 'bogus', with args beginning with: \r\n:2\r\n$-1\r\n\
            -ERR wrong number of arguments for 'set' command\r\n:1\r\n:1\r\n:1\r\n";
        let mut client = connect(node);
        client.send_raw(pipeline);
        client.receives_raw(expected);
        for piece in pipeline.as_bytes().chunks(7) {
            client.send_raw(piece);
            std::thread::sleep(Duration::from_millis(1));
        }
        client.receives_raw(expected);
    });
}

#[test]
fn acknowledged_writes_survive_a_restart() {
    let dir = Directory::new();
    let node = start(config(&dir.0, &[])).unwrap();
    let mut client = connect(&node);
    client.send_raw((0..2000).map(|n| format!("set key:{n} {n}\r\n")).collect::<String>());
    client.receives_raw(&"+OK\r\n".repeat(2000));
    client.exchange("set gone 1 px 1", "+OK\r\n");
    client.exchange("set later 1 ex 1000", "+OK\r\n");
    client.exchange("select 3", "+OK\r\n");
    client.exchange("set other 1", "+OK\r\n");
    client.exchange("flushdb", "+OK\r\n");
    client.exchange("set new 1", "+OK\r\n");
    client.send("shutdown");
    assert_eq!(client.rest(), "");
    node.finish().unwrap();

    let node = start(config(&dir.0, &[])).unwrap();
    let mut client = connect(&node);
    client.exchange("get key:1999", "$4\r\n1999\r\n");
    client.exchange("get gone", "$-1\r\n");
    client.exchange("persist later", ":1\r\n");
    client.exchange("select 3", "+OK\r\n");
    client.exchange("keys *", "*1\r\n$3\r\nnew\r\n");
    client.exchange("dbsize", ":1\r\n");
    client.exchange("select 0", "+OK\r\n");
    client.exchange("del gone", ":0\r\n");
    client.exchange("dbsize", ":2001\r\n");
    node.finish().unwrap();
}

#[test]
fn an_unauthenticated_client_can_only_authenticate() {
    with_client(&[("requirepass", "tide")], |client, node| {
        client.exchange("get a", "-NOAUTH Authentication required.\r\n");
        client.exchange("nonsense", "-NOAUTH Authentication required.\r\n");
        let wrong = "-WRONGPASS invalid username-password pair or user is disabled.\r\n";
        client.exchange("auth low", wrong);
        client.exchange("auth other tide", wrong);
        client.exchange("hello 3 auth default low", wrong);
        client.exchange("auth tide", "+OK\r\n");
        client.exchange("get a", "$-1\r\n");
        client.exchange("hello 3 auth default tide setname me", "%7\r\n");
        let mut anonymous = connect(node);
        anonymous.send_raw("*11\r\n");
        assert_eq!(anonymous.rest(), "-ERR Protocol error: unauthenticated multibulk length\r\n");
        let mut anonymous = connect(node);
        anonymous.send_raw("*2\r\n$3\r\nGET\r\n$16385\r\n");
        assert_eq!(anonymous.rest(), "-ERR Protocol error: unauthenticated bulk length\r\n");
    });
}

#[test]
fn a_client_over_maxclients_gets_an_error() {
    with_server(&[("maxclients", "2")], |node| {
        let mut clients = [connect(node), connect(node)];
        for client in &mut clients {
            client.exchange("ping", "+PONG\r\n");
        }
        assert_eq!(connect(node).rest(), "-ERR max number of clients reached\r\n");
        let [mut first, second] = clients;
        drop(second);
        // The slot is free once the server has noticed the disconnect.
        let mut third = await_slot(node);
        third.exchange("client kill type normal skipme yes", ":1\r\n");
        assert_eq!(first.rest(), "");
        third.exchange("client kill type normal skipme no", ":1\r\n");
        assert_eq!(third.rest(), "");
    });
}

#[test]
fn a_blocked_client_that_disconnects_frees_its_slot() {
    with_server(&[("maxclients", "1"), ("write-timeout-ms", "100")], |node| {
        let mut gone = connect(node);
        // The server does not read past the `WAIT`, so unread data hides the end of the stream.
        gone.exchange("ping", "+PONG\r\n");
        gone.send_raw("wait 1 0\r\n");
        gone.send_raw("ping\r\n");
        drop(gone);

        await_slot(node);
    });
}

/// A few kilobytes of requests must not make the server buffer gigabytes of replies.
#[test]
fn unread_replies_are_bounded() {
    const COUNT: usize = 256;
    with_server(&[], |node| {
        let mut client = connect(node);
        let value = "v".repeat(4 << 20);
        client.set_large("k", &value);
        // A single reply is limited.
        let refused = "-ERR the command is over the limit of 268435456 bytes in one reply; nothing was \
                   changed, so split it into smaller commands\r\n";
        client.exchange(&format!("mget{}", " k".repeat(65)), refused);
        // The replies of one pipeline are limited too.
        client.send_raw("getex k\r\nincr calls\r\n".repeat(COUNT));
        client.receives_raw(&format!("${}\r\n", value.len()));
        let mut other = connect(node);
        let calls: usize = other.ask("incrby calls 0").parse().unwrap();
        assert!(calls < COUNT / 4, "{calls} were executed while the first was being read");
    });
}

#[test]
#[ignore = "slow"]
fn large_values_pass_and_too_large_ones_are_refused() {
    with_client(&[], |client, _| {
        let value = "v".repeat(20 << 20);
        client.set_large("big", &value);
        client.exchange("strlen big", ":20971520\r\n");
        let too_long = "-ERR string exceeds maximum allowed size (proto-max-bulk-len)\r\n";
        client.exchange("setrange big 536870911 xx", too_long);
        client.exchange("setrange big 99999999999 xx", too_long);
        assert!(client.ask("get big") == value);
        client.send_raw("*3\r\n$3\r\nSET\r\n$1\r\na\r\n$33554433\r\n");
        let refused = "-ERR Protocol error: an argument of 33554433 bytes is over the limit of \
                   33554432 bytes\r\n";
        // Clients write a whole request before reading, so resetting the connection early would hide
        // the error.
        client.send_raw(vec![b'x'; 33_554_433 + 2]);
        assert_eq!(client.rest(), refused);
    });
}

/// Tools write back the settings that they read and use old names such as `slaveof`. Changing a
/// start-up setting must be refused, not ignored.
#[test]
fn settings_are_shown_and_refused_as_tools_expect() {
    with_client(&[], |client, _| {
        client.exchange("config set bind 127.0.0.1 daemonize no", "+OK\r\n");
        let fixed = |name: &str| {
            format!(
                "-ERR CONFIG SET failed (possibly related to argument '{name}') - can't set immutable \
             config\r\n"
            )
        };
        client.exchange("config set daemonize yes", &fixed("daemonize"));
        client.exchange("config set maxclients 9 bind 127.0.0.2", &fixed("bind"));
        client.exchange("config get maxclients", "*2\r\n$10\r\nmaxclients\r\n$5\r\n10000\r\n");
        client.exchange("config get slave*f", "*2\r\n$7\r\nslaveof\r\n$0\r\n\r\n");
        client.exchange("config get key-load-*", "*0\r\n");
        client.exchange("config get key-load-delay", "*2\r\n$14\r\nkey-load-delay\r\n$1\r\n0\r\n");
        client.send_raw("*2\r\n$6\r\nclient\r\n$4\r\ninfo\r\n");
        let line = client.take().unwrap();
        assert!(line.contains(" qbuf=26 ") && line.contains(" cmd=client|info "), "{line}");
    });
}

#[test]
fn replies_can_be_switched_off() {
    with_client(&[], |client, _| {
        client.send_raw("client reply off\r\nset a 1\r\nget a\r\nbogus\r\nclient reply on\r\n");
        client.receives_raw("+OK\r\n");
        client.send_raw("client reply off\r\nsave\r\nwait 0 0\r\nclient reply on\r\n");
        client.receives_raw("+OK\r\n");
        client.send_raw("client reply skip\r\nsave\r\nclient reply skip\r\nwait 0 0\r\nget a\r\n");
        client.receives_raw("$1\r\n1\r\n");
        client.send_raw(
            "client reply skip\r\nset a 2\r\nget a\r\nclient reply skip\r\nget a\r\nping\r\n",
        );
        client.receives_raw("$1\r\n2\r\n+PONG\r\n");
    });
}

#[test]
fn memory_acknowledges_at_once_and_reads_its_own_writes() {
    with_client(&[("durability", "memory")], |client, _| {
        for number in 0..100 {
            client.send_raw(format!("set a {number}\r\nget a\r\n"));
            let text = number.to_string();
            client.receives_raw(&format!("+OK\r\n${}\r\n{text}\r\n", text.len()));
        }
        client.exchange("config set durability disk", "+OK\r\n");
        client.exchange("incr a", ":100\r\n");
        client.exchange("waitaof 1 0 0", "*2\r\n:1\r\n:0\r\n");
    });
}

#[test]
fn expired_and_flushed_keys_are_deleted_in_the_background() {
    with_client(&[], |client, _| {
        for number in 0..1500 {
            client.send_raw(format!("set key:{number} v px 1\r\n"));
        }
        client.receives_raw(&"+OK\r\n".repeat(1500));
        client.exchange("set stays v", "+OK\r\n");
        client.await_answer("dbsize", "1");
    });
}

#[test]
fn common_mistakes_are_reported_at_start_up() {
    let dir = Directory::new();
    let public = start(config(&dir.0, &[("bind", "0.0.0.0")]));
    assert!(matches!(public, Err(Error::Public(_))));
    let node = start(config(&dir.0, &[])).unwrap();
    let port = node.addresses()[0].port().to_string();
    let other = Directory::new();
    let taken = start(config(&other.0, &[("port", &port)]));
    assert!(matches!(taken, Err(Error::Listen { .. })));
    let locked = start(config(&dir.0, &[]));
    let text = locked.map(|_| ()).unwrap_err().to_string();
    assert!(text.contains("is locked"), "{text}");
    node.finish().unwrap();
    let insecure = start(config(&dir.0, &[("bind", "0.0.0.0"), ("insecure", "yes")])).unwrap();
    insecure.finish().unwrap();
}

/// Completed replies must be sent before a later request blocks. Otherwise the client times out and
/// repeats finished work.
#[test]
fn replies_are_sent_before_the_next_request_blocks() {
    with_server(&[], |node| {
        let mut client = connect(node);
        // There is no replica, so the `WAIT` blocks until the client disconnects.
        client.send_raw("PING\r\nSET a 1\r\nGET a\r\nWAIT 1 0\r\n");
        client.receives_raw("+PONG\r\n+OK\r\n$1\r\n1\r\n");
    });
}

/// Many clients write a whole pipeline before reading any reply, which must not deadlock.
#[test]
#[ignore = "slow"]
fn a_pipeline_of_any_length_is_answered() {
    with_client(&[], |client, _| {
        let text = "x".repeat(1000);
        let (request, reply) = (format!("echo {text}\r\n"), format!("$1000\r\n{text}\r\n"));
        for _ in 0..400 {
            client.send_raw(request.repeat(100));
        }
        client.send_raw("set a 1\r\nget a\r\n");
        for _ in 0..400 {
            client.receives_raw(&reply.repeat(100));
        }
        client.receives_raw("+OK\r\n$1\r\n1\r\n");
        client.exchange("ping", "+PONG\r\n");
    });
}

/// A web page can make a browser post commands to a server on the loopback interface.
#[test]
fn commands_inside_an_http_request_are_not_executed() {
    with_server(&[], |node| {
        for head in ["POST / HTTP/1.1\r\n", "GET / HTTP/1.1\r\nHost: 127.0.0.1:6379\r\n"] {
            let mut client = connect(node);
            client.send_raw(format!("{head}\r\nset stolen 1\r\n"));
            // Closing with unread input resets the connection.
            let mut answer = Vec::new();
            let _ = client.0.read_to_end(&mut answer);
            assert!(!String::from_utf8_lossy(&answer).contains("+OK"), "{answer:?}");
        }
        let mut client = connect(node);
        client.exchange("exists stolen", ":0\r\n");
        client.exchange("get stolen", "$-1\r\n");
        assert_eq!(client.info("keyspace_misses"), 2);
    });
}

/// A reply that timed out halfway must not be sent again from its beginning.
#[test]
#[ignore = "slow"]
fn a_stalled_client_gets_no_reply_twice() {
    with_client(&[("stall-timeout-ms", "600")], |client, _| {
        // This is more than the socket buffers hold.
        let value: String = (1_000_000..5_000_000).map(|number| number.to_string()).collect();
        client.set_large("a", &value);
        client.send_raw("get a\r\n");
        std::thread::sleep(Duration::from_millis(100));
        let mut taken = vec![0; 8 << 20];
        client.0.read_exact(&mut taken).unwrap();
        // Sleep for between one and two stall timeouts.
        std::thread::sleep(Duration::from_millis(900));
        // The connection may have been reset.
        let _ = client.0.read_to_end(&mut taken);
        assert!(format!("${}\r\n{value}\r\n", value.len()).as_bytes().starts_with(&taken));
    });
}

/// Clients that do not read their replies must not exhaust the server's memory.
#[test]
#[ignore = "slow"]
fn a_slow_reader_is_evicted_at_maxmemory_clients() {
    with_client(&[("maxmemory-clients", "20mb")], |client, node| {
        let value = "x".repeat(28 << 20);
        client.set_large("a", &value);
        let mut slow = connect(node);
        slow.send_raw("get a\r\n");
        let mut others = connect(node);
        others.await_word("info stats", "evicted_clients:1\r");
        let mut taken = Vec::new();
        let _ = slow.0.read_to_end(&mut taken);
        assert!(taken.len() < value.len());
        others.exchange("strlen a", ":29360128\r\n");
    });
}

#[test]
fn info_reports_value_files() {
    with_client(&[], |client, node| {
        client.exchange(&format!("set large {}", "x".repeat(20_000)), "+OK\r\n");
        node.server().main_store().unwrap().engine().flush().unwrap();
        let info = client.ask("info strandline");
        for line in ["value_files:1\r", "value_live_bytes:200", "value_garbage_bytes:0\r"] {
            assert!(info.contains(line), "{line} is not in {info}");
        }
    });
}
