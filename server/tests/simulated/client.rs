//! A blocking client on the simulated network.

use std::io::{self, BufReader, ErrorKind, Read, Write};
use std::net::SocketAddr;
use std::pin::pin;
use std::task::{Context, Waker};
use std::time::Duration;

use strandline_node::platform::net::TcpStream;
use strandline_node::platform::thread::{block_on, sleep};
use tokio::io::{AsyncReadExt, AsyncWriteExt};

use crate::{replies, world};

/// The virtual time for which a test waits for a reply or a condition.
pub(crate) const PATIENCE: Duration = Duration::from_secs(30);
const POLL_INTERVAL: Duration = Duration::from_millis(50);

pub(crate) struct Socket {
    stream: TcpStream,
    timeout: Duration,
}

fn within<T>(timeout: Duration, call: impl Future<Output = io::Result<T>>) -> io::Result<T> {
    block_on(tokio::time::timeout(timeout, call)).map_err(|_| ErrorKind::TimedOut)?
}

impl Socket {
    pub(crate) fn connect(address: SocketAddr, timeout: Duration) -> io::Result<Socket> {
        let stream = within(timeout, TcpStream::connect(&address.to_string(), Duration::MAX))?;
        Ok(Socket { stream, timeout })
    }

    pub(crate) fn is_readable(&self) -> bool {
        pin!(self.stream.readable()).poll(&mut Context::from_waker(Waker::noop())).is_ready()
    }
}

impl Read for Socket {
    fn read(&mut self, into: &mut [u8]) -> io::Result<usize> {
        within(self.timeout, self.stream.read(into))
    }
}

impl Write for Socket {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        within(self.timeout, self.stream.write(bytes))
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Sends inline commands, and shows their replies as transcripts do.
pub(crate) struct Client(pub(crate) BufReader<Socket>);

impl Client {
    /// Connects, and sends `AUTH` with the words of `login` if there are any.
    pub(crate) fn connect(address: SocketAddr, timeout: Duration, login: &str) -> Option<Client> {
        let mut client = Client(BufReader::new(Socket::connect(address, timeout).ok()?));
        (login.is_empty() || client.ask(&format!("auth {login}")) == "OK").then_some(client)
    }

    pub(crate) fn send(&mut self, line: &str) {
        replies::send(self.0.get_mut(), line);
    }

    pub(crate) fn reply(&mut self) -> String {
        replies::describe(&mut self.0)
    }

    pub(crate) fn ask(&mut self, line: &str) -> String {
        self.send(line);
        self.reply()
    }
}

/// Repeats `ask` until its answer is wanted, and returns that.
#[track_caller]
pub(crate) fn await_answer(
    what: &str,
    mut ask: impl FnMut() -> Option<String>,
    is_wanted: impl Fn(&str) -> bool,
) -> String {
    let deadline = world::now() + PATIENCE;
    loop {
        match ask() {
            Some(answer) if is_wanted(&answer) => return answer,
            last => assert!(world::now() < deadline, "waited in vain for {what}; got {last:?}"),
        }
        sleep(POLL_INTERVAL);
    }
}
