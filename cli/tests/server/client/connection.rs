//! Tests of a standalone node on a real disk, through raw sockets.

use std::io::{Read, Write};
use std::net::TcpStream;
use std::path::Path;
use std::time::Duration;

use strandline_server::config::{Config, Origin};
use strandline_server::error::Error;
use strandline_server::runtime::start::{RunningServer, start};

use crate::common::directory::Directory;

fn config(dir: &Path, settings: &[(&str, &str)]) -> Config {
    let mut config = Config::default();
    // A long write timeout avoids `UNKNOWN` replies on a loaded machine.
    let common = [("port", "0"), ("dir", dir.to_str().unwrap()), ("write-timeout-ms", "60000")];
    for (name, value) in common.iter().chain(settings) {
        config.set(name, value, Origin::Command).unwrap();
    }
    config
}

struct Client(TcpStream);

impl Client {
    fn new(node: &RunningServer) -> Self {
        let stream = TcpStream::connect(node.addresses()[0]).unwrap();
        stream.set_read_timeout(Some(Duration::from_secs(60))).unwrap();
        stream.set_nodelay(true).unwrap();
        Self(stream)
    }

    fn send(&mut self, bytes: &[u8]) {
        self.0.write_all(bytes).unwrap();
    }

    /// Reads as many bytes as `expected` has, and compares them.
    fn expect(&mut self, expected: &str) {
        let mut bytes = vec![0; expected.len()];
        self.0.read_exact(&mut bytes).unwrap();
        assert_eq!(String::from_utf8_lossy(&bytes), expected);
    }

    fn ask(&mut self, line: &str, expected: &str) {
        self.send(format!("{line}\r\n").as_bytes());
        self.expect(expected);
    }

    /// Reads until the server closes the connection.
    fn rest(&mut self) -> String {
        let mut text = String::new();
        self.0.read_to_string(&mut text).unwrap();
        text
    }
}

#[test]
fn a_pipeline_is_answered_in_order_however_it_arrives() {
    let dir = Directory::new();
    let node = start(config(&dir.0, &[])).unwrap();
    let pipeline = b"set a 1\r\nincr a\r\nget a\r\n*3\r\n$3\r\nSET\r\n$1\r\nb\r\n$2\r\nx\r\n\r\n\
                     mget a b c\r\nbogus\r\ndel a b\r\nset a 1 xx\r\nset a\r\nincr a\r\ndbsize\r\ndel a\r\n";
    let expected = "+OK\r\n:2\r\n$1\r\n2\r\n+OK\r\n*3\r\n$1\r\n2\r\n$2\r\nx\r\n\r\n$-1\r\n\
                    -ERR unknown command 'bogus', with args beginning with: \r\n:2\r\n$-1\r\n\
                    -ERR wrong number of arguments for 'set' command\r\n:1\r\n:1\r\n:1\r\n";
    // A bulk string can contain a line ending, unlike an inline command.
    let pipeline =
        String::from_utf8(pipeline.to_vec()).unwrap().replace("$2\r\nx\r\n", "$3\r\nx\r\n");
    let expected = expected.replace("$2\r\nx\r\n\r\n", "$3\r\nx\r\n\r\n");
    let mut client = Client::new(&node);
    client.send(pipeline.as_bytes());
    client.expect(&expected);
    for piece in pipeline.as_bytes().chunks(7) {
        client.send(piece);
        std::thread::sleep(Duration::from_millis(1));
    }
    client.expect(&expected);
    node.finish().unwrap();
}

#[test]
fn acknowledged_writes_survive_a_restart() {
    let dir = Directory::new();
    let node = start(config(&dir.0, &[])).unwrap();
    let mut client = Client::new(&node);
    let mut pipeline = String::new();
    for number in 0..2000 {
        pipeline += &format!("set key:{number} {number}\r\n");
    }
    client.send(pipeline.as_bytes());
    client.expect(&"+OK\r\n".repeat(2000));
    client.ask("set gone 1 px 1", "+OK\r\n");
    client.ask("set later 1 ex 1000", "+OK\r\n");
    client.ask("select 3", "+OK\r\n");
    client.ask("set other 1", "+OK\r\n");
    client.ask("flushdb", "+OK\r\n");
    client.ask("set new 1", "+OK\r\n");
    client.ask("shutdown", "");
    assert_eq!(client.rest(), "");
    node.finish().unwrap();

    let node = start(config(&dir.0, &[])).unwrap();
    let mut client = Client::new(&node);
    client.ask("get key:1999", "$4\r\n1999\r\n");
    client.ask("get gone", "$-1\r\n");
    client.ask("persist later", ":1\r\n");
    client.ask("select 3", "+OK\r\n");
    client.ask("keys *", "*1\r\n$3\r\nnew\r\n");
    client.ask("dbsize", ":1\r\n");
    client.ask("select 0", "+OK\r\n");
    client.ask("del gone", ":0\r\n");
    client.ask("dbsize", ":2001\r\n");
    node.finish().unwrap();
}

#[test]
fn an_unauthenticated_client_can_only_authenticate() {
    let dir = Directory::new();
    let node = start(config(&dir.0, &[("requirepass", "tide")])).unwrap();
    let mut client = Client::new(&node);
    client.ask("get a", "-NOAUTH Authentication required.\r\n");
    client.ask("nonsense", "-NOAUTH Authentication required.\r\n");
    let wrong = "-WRONGPASS invalid username-password pair or user is disabled.\r\n";
    client.ask("auth low", wrong);
    client.ask("auth other tide", wrong);
    client.ask("hello 3 auth default low", wrong);
    client.ask("auth tide", "+OK\r\n");
    client.ask("get a", "$-1\r\n");
    client.ask("hello 3 auth default tide setname me", "%7\r\n");
    let mut anonymous = Client::new(&node);
    anonymous.send(b"*11\r\n");
    assert_eq!(anonymous.rest(), "-ERR Protocol error: unauthenticated multibulk length\r\n");
    let mut anonymous = Client::new(&node);
    anonymous.send(b"*2\r\n$3\r\nGET\r\n$16385\r\n");
    assert_eq!(anonymous.rest(), "-ERR Protocol error: unauthenticated bulk length\r\n");
    node.finish().unwrap();
}

#[test]
fn a_client_over_maxclients_gets_an_error() {
    let dir = Directory::new();
    let node = start(config(&dir.0, &[("maxclients", "2")])).unwrap();
    let mut clients = [Client::new(&node), Client::new(&node)];
    clients.iter_mut().for_each(|client| client.ask("ping", "+PONG\r\n"));
    assert_eq!(Client::new(&node).rest(), "-ERR max number of clients reached\r\n");
    let [mut first, second] = clients;
    drop(second);
    // The slot is free once the server has noticed the disconnect.
    let mut third = loop {
        let mut third = Client::new(&node);
        third.send(b"ping\r\n");
        let mut answer = [0; 7];
        if third.0.read_exact(&mut answer).is_ok() && answer == *b"+PONG\r\n" {
            break third;
        }
    };
    third.ask("client kill type normal skipme yes", ":1\r\n");
    assert_eq!(first.rest(), "");
    third.ask("client kill type normal skipme no", ":1\r\n");
    assert_eq!(third.rest(), "");
    node.finish().unwrap();
}

#[test]
fn a_blocked_client_that_disconnects_frees_its_slot() {
    let dir = Directory::new();
    let node = start(config(&dir.0, &[("maxclients", "1"), ("write-timeout-ms", "100")])).unwrap();
    let mut gone = Client::new(&node);
    // The server does not read past the `WAIT`, so unread data hides the end of the stream.
    gone.ask("ping", "+PONG\r\n");
    gone.send(b"wait 1 0\r\n");
    gone.send(b"ping\r\n");
    drop(gone);

    let deadline = std::time::Instant::now() + Duration::from_secs(60);
    loop {
        assert!(std::time::Instant::now() < deadline, "the slot was not freed");
        let mut next = Client::new(&node);
        next.send(b"ping\r\n");
        let mut answer = [0; 7];
        if next.0.read_exact(&mut answer).is_ok() && answer == *b"+PONG\r\n" {
            break;
        }
        std::thread::sleep(Duration::from_millis(5));
    }
    node.finish().unwrap();
}

/// A few kilobytes of requests must not make the server buffer gigabytes of replies.
#[test]
fn unread_replies_are_bounded() {
    const COUNT: usize = 256;
    let dir = Directory::new();
    let node = start(config(&dir.0, &[])).unwrap();
    let mut client = Client::new(&node);
    let value = vec![b'v'; 4 << 20];
    client.send(format!("*3\r\n$3\r\nSET\r\n$1\r\nk\r\n${}\r\n", value.len()).as_bytes());
    client.send(&value);
    client.send(b"\r\n");
    client.expect("+OK\r\n");
    // A single reply is limited.
    let refused = "-ERR the command is over the limit of 268435456 bytes in one reply; nothing was \
                   changed, so split it into smaller commands\r\n";
    client.ask(&format!("mget{}", " k".repeat(65)), refused);
    // The replies of one pipeline are limited too.
    client.send("getex k\r\nincr calls\r\n".repeat(COUNT).as_bytes());
    client.expect(&format!("${}\r\n", value.len()));
    let mut other = Client::new(&node);
    other.send(b"incrby calls 0\r\nquit\r\n");
    let calls: usize = other.rest().lines().next().unwrap()[1..].parse().unwrap();
    assert!(calls < COUNT / 4, "{calls} were executed while the first was being read");
    drop(client);
    node.finish().unwrap();
}

#[test]
fn large_values_pass_and_too_large_ones_are_refused() {
    let dir = Directory::new();
    let node = start(config(&dir.0, &[])).unwrap();
    let mut client = Client::new(&node);
    let value = vec![b'v'; 20 << 20];
    client.send(format!("*3\r\n$3\r\nSET\r\n$3\r\nbig\r\n${}\r\n", value.len()).as_bytes());
    client.send(&value);
    client.send(b"\r\n");
    client.expect("+OK\r\n");
    client.ask("strlen big", ":20971520\r\n");
    let too_long = "-ERR string exceeds maximum allowed size (proto-max-bulk-len)\r\n";
    client.ask("setrange big 536870911 xx", too_long);
    client.ask("setrange big 99999999999 xx", too_long);
    client.send(b"get big\r\n");
    client.expect(&format!("${}\r\n", value.len()));
    let mut back = vec![0; value.len() + 2];
    client.0.read_exact(&mut back).unwrap();
    assert!(back.starts_with(&value));
    client.send(b"*3\r\n$3\r\nSET\r\n$1\r\na\r\n$33554433\r\n");
    let refused = "-ERR Protocol error: an argument of 33554433 bytes is over the limit of \
                   33554432 bytes\r\n";
    // Clients write a whole request before reading, so resetting the connection early would hide
    // the error.
    client.send(&vec![b'x'; 33_554_433 + 2]);
    assert_eq!(client.rest(), refused);
    node.finish().unwrap();
}

/// Tools write back the settings that they read and use old names such as `slaveof`. Changing a
/// start-up setting must be refused, not ignored.
#[test]
fn settings_are_shown_and_refused_as_tools_expect() {
    let dir = Directory::new();
    let node = start(config(&dir.0, &[])).unwrap();
    let mut client = Client::new(&node);
    client.ask("config set bind 127.0.0.1 daemonize no", "+OK\r\n");
    let fixed = |name: &str| {
        format!(
            "-ERR CONFIG SET failed (possibly related to argument '{name}') - can't set immutable \
             config\r\n"
        )
    };
    client.ask("config set daemonize yes", &fixed("daemonize"));
    client.ask("config set maxclients 9 bind 127.0.0.2", &fixed("bind"));
    client.ask("config get maxclients", "*2\r\n$10\r\nmaxclients\r\n$5\r\n10000\r\n");
    client.ask("config get slave*f", "*2\r\n$7\r\nslaveof\r\n$0\r\n\r\n");
    client.ask("config get key-load-*", "*0\r\n");
    client.ask("config get key-load-delay", "*2\r\n$14\r\nkey-load-delay\r\n$1\r\n0\r\n");
    client.send(b"*2\r\n$6\r\nclient\r\n$4\r\ninfo\r\n");
    let mut line = vec![0; 60];
    client.0.read_exact(&mut line).unwrap();
    while !line.ends_with(b"\r\n") || line.len() < 100 {
        let mut byte = [0];
        client.0.read_exact(&mut byte).unwrap();
        line.extend(byte);
    }
    let line = String::from_utf8(line).unwrap();
    assert!(line.contains(" qbuf=26 ") && line.contains(" cmd=client|info "), "{line}");
    node.finish().unwrap();
}

#[test]
fn replies_can_be_switched_off() {
    let dir = Directory::new();
    let node = start(config(&dir.0, &[])).unwrap();
    let mut client = Client::new(&node);
    client.send(b"client reply off\r\nset a 1\r\nget a\r\nbogus\r\nclient reply on\r\n");
    client.expect("+OK\r\n");
    client.send(b"client reply off\r\nsave\r\nwait 0 0\r\nclient reply on\r\n");
    client.expect("+OK\r\n");
    client.send(b"client reply skip\r\nsave\r\nclient reply skip\r\nwait 0 0\r\nget a\r\n");
    client.expect("$1\r\n1\r\n");
    client.send(b"client reply skip\r\nset a 2\r\nget a\r\nclient reply skip\r\nget a\r\nping\r\n");
    client.expect("$1\r\n2\r\n+PONG\r\n");
    node.finish().unwrap();
}

#[test]
fn memory_acknowledges_at_once_and_reads_its_own_writes() {
    let dir = Directory::new();
    let node = start(config(&dir.0, &[("durability", "memory")])).unwrap();
    let mut client = Client::new(&node);
    for number in 0..100 {
        client.send(format!("set a {number}\r\nget a\r\n").as_bytes());
        let text = number.to_string();
        client.expect(&format!("+OK\r\n${}\r\n{text}\r\n", text.len()));
    }
    client.ask("config set durability disk", "+OK\r\n");
    client.ask("incr a", ":100\r\n");
    client.ask("waitaof 1 0 0", "*2\r\n:1\r\n:0\r\n");
    node.finish().unwrap();
}

#[test]
fn expired_and_flushed_keys_are_deleted_in_the_background() {
    let dir = Directory::new();
    let node = start(config(&dir.0, &[])).unwrap();
    let mut client = Client::new(&node);
    for number in 0..1500 {
        client.send(format!("set key:{number} v px 1\r\n").as_bytes());
    }
    client.expect(&"+OK\r\n".repeat(1500));
    client.ask("set stays v", "+OK\r\n");
    loop {
        client.send(b"dbsize\r\n");
        let mut answer = Vec::new();
        while !answer.ends_with(b"\n") {
            let mut byte = [0];
            client.0.read_exact(&mut byte).unwrap();
            answer.push(byte[0]);
        }
        if answer == b":1\r\n" {
            break;
        }
    }
    node.finish().unwrap();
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
    let dir = Directory::new();
    let node = start(config(&dir.0, &[])).unwrap();
    let mut client = Client::new(&node);
    // There is no replica, so the `WAIT` blocks until the client disconnects.
    client.send(b"PING\r\nSET a 1\r\nGET a\r\nWAIT 1 0\r\n");
    client.expect("+PONG\r\n+OK\r\n$1\r\n1\r\n");
}

/// Many clients write a whole pipeline before reading any reply, which must not deadlock.
#[test]
fn a_pipeline_of_any_length_is_answered() {
    let dir = Directory::new();
    let node = start(config(&dir.0, &[])).unwrap();
    let mut client = Client::new(&node);
    client.0.set_write_timeout(Some(Duration::from_secs(60))).unwrap();
    let text = "x".repeat(1000);
    let (request, reply) = (format!("echo {text}\r\n"), format!("$1000\r\n{text}\r\n"));
    for _ in 0..400 {
        client.send(request.repeat(100).as_bytes());
    }
    client.send(b"set a 1\r\nget a\r\n");
    for _ in 0..400 {
        client.expect(&reply.repeat(100));
    }
    client.expect("+OK\r\n$1\r\n1\r\n");
    client.ask("ping", "+PONG\r\n");
    node.finish().unwrap();
}

/// A web page can make a browser post commands to a server on the loopback interface.
#[test]
fn commands_inside_an_http_request_are_not_executed() {
    let dir = Directory::new();
    let node = start(config(&dir.0, &[])).unwrap();
    for head in ["POST / HTTP/1.1\r\n", "GET / HTTP/1.1\r\nHost: 127.0.0.1:6379\r\n"] {
        let mut client = Client::new(&node);
        client.send(format!("{head}\r\nset stolen 1\r\n").as_bytes());
        // Closing with unread input resets the connection.
        let mut answer = Vec::new();
        let _ = client.0.read_to_end(&mut answer);
        assert!(!String::from_utf8_lossy(&answer).contains("+OK"), "{answer:?}");
    }
    let mut client = Client::new(&node);
    client.ask("exists stolen", ":0\r\n");
    client.ask("get stolen", "$-1\r\n");
    client.send(b"info stats\r\n");
    let mut info = vec![0; 4096];
    let len = client.0.read(&mut info).unwrap();
    assert!(String::from_utf8_lossy(&info[..len]).contains("keyspace_misses:2"));
    node.finish().unwrap();
}

/// A reply that timed out halfway must not be sent again from its beginning.
#[test]
fn a_stalled_client_gets_no_reply_twice() {
    let dir = Directory::new();
    let node = start(config(&dir.0, &[("stall-timeout-ms", "600")])).unwrap();
    let mut client = Client::new(&node);
    // This is more than the socket buffers hold.
    let value: String = (1_000_000..5_000_000).map(|number| number.to_string()).collect();
    client
        .send(format!("*3\r\n$3\r\nset\r\n$1\r\na\r\n${}\r\n{value}\r\n", value.len()).as_bytes());
    client.expect("+OK\r\n");
    client.send(b"get a\r\n");
    std::thread::sleep(Duration::from_millis(100));
    let mut taken = vec![0; 8 << 20];
    client.0.read_exact(&mut taken).unwrap();
    // Sleep for between one and two stall timeouts.
    std::thread::sleep(Duration::from_millis(900));
    // The connection may have been reset.
    let _ = client.0.read_to_end(&mut taken);
    assert!(format!("${}\r\n{value}\r\n", value.len()).as_bytes().starts_with(&taken));
    node.finish().unwrap();
}

/// Clients that do not read their replies must not exhaust the server's memory.
#[test]
fn a_slow_reader_is_evicted_at_maxmemory_clients() {
    let dir = Directory::new();
    let node = start(config(&dir.0, &[("maxmemory-clients", "20mb")])).unwrap();
    let mut client = Client::new(&node);
    let value = "x".repeat(28 << 20);
    client
        .send(format!("*3\r\n$3\r\nset\r\n$1\r\na\r\n${}\r\n{value}\r\n", value.len()).as_bytes());
    client.expect("+OK\r\n");
    let mut slow = Client::new(&node);
    slow.send(b"get a\r\n");
    let mut others = Client::new(&node);
    let began = std::time::Instant::now();
    loop {
        others.send(b"info stats\r\n");
        let mut info = vec![0; 4096];
        let len = others.0.read(&mut info).unwrap();
        if String::from_utf8_lossy(&info[..len]).contains("evicted_clients:1\r") {
            break;
        }
        assert!(began.elapsed() < Duration::from_secs(60), "no client was evicted");
        std::thread::sleep(Duration::from_millis(20));
    }
    let mut taken = Vec::new();
    let _ = slow.0.read_to_end(&mut taken);
    assert!(taken.len() < value.len());
    others.ask("strlen a", ":29360128\r\n");
    node.finish().unwrap();
}

#[test]
fn info_reports_value_files() {
    let dir = Directory::new();
    let node = start(config(&dir.0, &[])).unwrap();
    let mut client = Client::new(&node);
    client.ask(&format!("set large {}", "x".repeat(20_000)), "+OK\r\n");
    node.server().main_store().unwrap().db().flush().unwrap();
    client.send(b"info strandline\r\nquit\r\n");
    let info = client.rest();
    for line in ["value_files:1\r", "value_live_bytes:200", "value_garbage_bytes:0\r"] {
        assert!(info.contains(line), "{line} is not in {info}");
    }
    node.finish().unwrap();
}
