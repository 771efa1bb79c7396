//! A client that sends inline commands and shows their replies as text.

use std::io::{self, BufReader, Read, Write};
use std::net::TcpStream;

use super::process::{PATIENCE, await_answer};
use super::replies;

/// Encodes a command as an array of bulk strings, which can be longer than an inline command.
pub(crate) fn encode(line: &str) -> String {
    let bulk = |word: &str| format!("${}\r\n{word}\r\n", word.len());
    let words: Vec<_> = line.split(' ').map(bulk).collect();
    format!("*{}\r\n{}", words.len(), words.concat())
}

/// Returns a number from the text of `INFO`.
#[track_caller]
pub(crate) fn field(info: &str, name: &str) -> u64 {
    let value = info.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(':'));
    value.and_then(|value| value.parse().ok()).unwrap_or_else(|| panic!("no {name} in {info}"))
}

/// A connection. It is public so that a test can read bytes that are not a whole reply.
pub(crate) struct Client(pub(crate) BufReader<TcpStream>);

impl Client {
    /// Connects, or returns `None` if the server is down.
    pub(crate) fn connect(port: u16) -> Option<Self> {
        let stream = TcpStream::connect(("127.0.0.1", port)).ok()?;
        stream.set_read_timeout(Some(PATIENCE)).unwrap();
        stream.set_write_timeout(Some(PATIENCE)).unwrap();
        stream.set_nodelay(true).unwrap();
        Some(Self(BufReader::new(stream)))
    }

    /// Sends a command and returns the reply as [text](replies).
    pub(crate) fn ask(&mut self, line: &str) -> String {
        self.send(line);
        self.reply()
    }

    /// Reads the next reply, or describes why there is none.
    pub(crate) fn reply(&mut self) -> String {
        replies::describe(&mut self.0)
    }

    /// Sends a command without waiting for the reply.
    pub(crate) fn send(&mut self, line: &str) {
        replies::send(self.0.get_mut(), line);
    }

    /// Sends exactly these bytes, all of which the server must accept.
    pub(crate) fn send_raw(&mut self, bytes: impl AsRef<[u8]>) {
        self.0.get_mut().write_all(bytes.as_ref()).unwrap();
    }

    /// Reads the next reply.
    pub(crate) fn take(&mut self) -> io::Result<String> {
        replies::take(&mut self.0)
    }

    /// Reads until the server closes the connection.
    pub(crate) fn rest(&mut self) -> String {
        io::read_to_string(&mut self.0).unwrap()
    }

    /// Returns a number from `INFO`.
    #[track_caller]
    pub(crate) fn info(&mut self, name: &str) -> u64 {
        field(&self.ask("info everything"), name)
    }

    /// Sends each command and compares its reply. An expected error needs to match only the start.
    #[track_caller]
    pub(crate) fn check(&mut self, cases: &[(&str, &str)]) {
        for (line, expected) in cases {
            let reply = self.ask(line);
            let is_same_error = expected.starts_with('-') && reply.starts_with(expected);
            assert!(is_same_error || reply == *expected, "{line}: {reply:?} is not {expected:?}");
        }
    }

    /// Sends commands that must not fail.
    #[track_caller]
    pub(crate) fn run(&mut self, lines: &[&str]) {
        for line in lines {
            let reply = self.ask(line);
            assert!(!reply.starts_with('-') && !reply.starts_with("(no answer"), "{line}: {reply}");
        }
    }

    /// Sends all commands at once, and checks the start of each reply.
    #[track_caller]
    pub(crate) fn pipeline(&mut self, exchanges: &[(&str, &str)]) {
        self.send(&exchanges.iter().map(|(line, _)| *line).collect::<Vec<_>>().join("\r\n"));
        for (line, expected) in exchanges {
            let reply = self.take().unwrap();
            assert!(reply.starts_with(expected), "{line}: expected {expected}, got {reply:.200}");
        }
    }

    /// Reads the next replies or messages and compares them.
    #[track_caller]
    pub(crate) fn receives(&mut self, expected: &[&str]) {
        for expected in expected {
            assert_eq!(self.take().unwrap(), *expected);
        }
    }

    /// Reads as many bytes as `expected` has, and compares them.
    #[track_caller]
    pub(crate) fn receives_raw(&mut self, expected: &str) {
        let mut bytes = vec![0; expected.len()];
        self.0.read_exact(&mut bytes).unwrap();
        assert_eq!(String::from_utf8_lossy(&bytes), expected);
    }

    /// Runs commands in a transaction and returns the reply of `EXEC`.
    #[track_caller]
    pub(crate) fn transact(&mut self, lines: &[&str]) -> String {
        assert_eq!(self.ask("multi"), "OK");
        for line in lines {
            assert_eq!(self.ask(line), "QUEUED", "{line}");
        }
        self.ask("exec")
    }

    /// Returns all keys, in the order of small pages of `SCAN`.
    pub(crate) fn scan(&mut self) -> Vec<String> {
        let mut keys = Vec::new();
        let mut cursor = "0".to_owned();
        loop {
            let page = self.ask(&format!("scan {cursor} count 7"));
            let mut words = page.split_whitespace().map(str::to_owned);
            cursor = words.next().unwrap();
            keys.extend(words);
            if cursor == "0" {
                return keys;
            }
        }
    }

    /// Repeats a command until its reply satisfies `is_wanted`, and returns that reply.
    pub(crate) fn await_reply(&mut self, line: &str, is_wanted: impl Fn(&str) -> bool) -> String {
        await_answer(line, || Some(self.ask(line)), is_wanted)
    }

    /// Repeats a command until the reply equals `expected`.
    pub(crate) fn await_answer(&mut self, line: &str, expected: &str) {
        self.await_reply(line, |reply| reply == expected);
    }

    /// Repeats a command until the reply contains `word`.
    pub(crate) fn await_word(&mut self, line: &str, word: &str) {
        self.await_reply(line, |reply| reply.contains(word));
    }

    /// Waits until the server has made a backup.
    pub(crate) fn await_backup(&mut self) {
        self.await_reply("lastsave", |time| time != "0");
    }
}
