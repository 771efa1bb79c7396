//! Connects a socket to `HOST:PORT`.
//!
//! A lookup takes 5 s for each name server that is down, which is longer than most calls between
//! nodes may take. So a lookup has its own thread and its own time limit, and all who ask for the
//! same name share it. While it is slow, they use the addresses of the previous one.
//!
//! The addresses are then tried side by side, as in RFC 8305, because one may drop all packets.

use std::collections::BTreeMap;
use std::io::{self, ErrorKind};
use std::net::{SocketAddr, ToSocketAddrs};
use std::sync::Mutex;
use std::time::Duration;

use strandline_disk::canary;
use strandline_disk::sync::lock;
use tokio::sync::watch;
use tokio::time::timeout;

use super::clock::Instant;
use super::simulation::installed;
use super::task::JoinSet;
use super::thread;

/// The resolver of glibc gives up after two rounds of 5 s for each of three name servers.
const LOOKUP_MAX: Duration = Duration::from_secs(30);
/// The wait for a lookup or an address, before the alternative is tried too.
const HEAD_START: Duration = Duration::from_millis(250);
/// The most addresses of one name that are tried.
const ADDRESSES_MAX: usize = 16;
/// The most names that are remembered.
const NAMES_MAX: usize = 4096;

static NAMES: Names = Names(Mutex::new(BTreeMap::new()));

/// Connects to `address`. Each of its IP addresses gets the time `within`, after the lookup.
pub(super) async fn connect<
    T: Send + 'static,
    F: Future<Output = io::Result<T>> + Send + 'static,
>(
    address: &str,
    within: Duration,
    connect: impl Fn(SocketAddr) -> F,
) -> io::Result<T> {
    let addresses = match (address.parse(), installed().map(|one| one.lookup_time())) {
        (Ok(numeric), Some(Some((process, time)))) => {
            let look_up = move |_: &str| {
                thread::sleep(time);
                Ok(vec![numeric])
            };
            NAMES.resolve(&format!("{address} in {process}"), look_up).await?
        }
        (Ok(numeric), _) => return timeout(within, connect(numeric)).await?,
        (Err(error), Some(_)) => return Err(io::Error::other(error)),
        (Err(_), None) => {
            NAMES.resolve(address, |name| Ok(name.to_socket_addrs()?.collect())).await?
        }
    };
    first_to_connect(addresses, within, connect).await
}

/// The last lookup of each name.
struct Names(Mutex<BTreeMap<String, Lookup>>);

#[derive(Clone)]
struct Lookup {
    started: Instant,
    /// It is `None` until the lookup has ended.
    result: watch::Receiver<Option<io::Result<Vec<SocketAddr>>>>,
    /// The addresses that the lookup before it has found.
    previous: Option<Vec<SocketAddr>>,
}

impl Names {
    async fn resolve(
        &self,
        name: &str,
        look_up: impl FnOnce(&str) -> io::Result<Vec<SocketAddr>> + Send + 'static,
    ) -> io::Result<Vec<SocketAddr>> {
        let Lookup { mut result, previous, .. } = self.join_or_start(name, look_up)?;
        let previous = previous.filter(|_| !canary!("node/previous-addresses-forgotten"));
        let is_hurried = previous.is_some() || canary!("node/first-lookup-not-awaited");
        let patience = if is_hurried { HEAD_START } else { LOOKUP_MAX };
        let _ = timeout(patience, result.wait_for(Option::is_some)).await;

        match &*result.borrow() {
            Some(Ok(addresses)) => Ok(addresses.clone()),
            Some(Err(error)) => Err(io::Error::new(error.kind(), error.to_string())),
            None => previous.ok_or_else(|| {
                let seconds = LOOKUP_MAX.as_secs();
                io::Error::other(format!("no name server has answered within {seconds} s"))
            }),
        }
    }

    fn join_or_start(
        &self,
        name: &str,
        look_up: impl FnOnce(&str) -> io::Result<Vec<SocketAddr>> + Send + 'static,
    ) -> io::Result<Lookup> {
        let mut names = lock(&self.0);
        let previous = match names.get(name) {
            Some(last) => match &*last.result.borrow() {
                None if last.started.elapsed() < LOOKUP_MAX => return Ok(last.clone()),
                None => last.previous.clone(),
                Some(result) => result.as_ref().ok().cloned(),
            },
            None => None,
        };

        // A blocking task would keep its runtime from shutting down.
        let (sender, result) = watch::channel(None);
        let owned = name.to_owned();
        thread::spawn("name-lookup", move || sender.send_replace(Some(look_up(&owned))))?;

        if names.len() >= NAMES_MAX {
            names.clear();
        }
        let lookup = Lookup { started: Instant::now(), result, previous };
        names.insert(name.to_owned(), lookup.clone());
        Ok(lookup)
    }
}

/// Starts on the next address whenever an attempt has failed or has had its head start. Returns the
/// first connection, or else the last error.
async fn first_to_connect<T: Send + 'static, F: Future<Output = io::Result<T>> + Send + 'static>(
    addresses: Vec<SocketAddr>,
    within: Duration,
    connect: impl Fn(SocketAddr) -> F,
) -> io::Result<T> {
    let mut untried = addresses.into_iter().take(ADDRESSES_MAX);
    let mut attempts = JoinSet::new();
    let mut failure = io::Error::new(ErrorKind::NotFound, "the name has no address");

    loop {
        if let Some(address) = untried.next() {
            attempts.spawn(timeout(within, connect(address)));
        }
        let Ok(ended) = timeout(HEAD_START, attempts.join_next()).await else { continue };
        let Some(ended) = ended else { return Err(failure) };

        match ended? {
            Ok(Ok(connection)) => return Ok(connection),
            Ok(Err(error)) => failure = error,
            Err(elapsed) => failure = elapsed.into(),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc;

    use super::*;

    fn address(port: u16) -> SocketAddr {
        ([127, 0, 0, 1], port).into()
    }

    /// Port 1 drops all packets, port 2 refuses, and each other one accepts.
    async fn connect_to(ports: &[u16], within: Duration) -> io::Result<u16> {
        let addresses = ports.iter().copied().map(address).collect();
        first_to_connect(addresses, within, |address| async move {
            match address.port() {
                1 => std::future::pending().await,
                2 => Err(ErrorKind::ConnectionRefused.into()),
                port => Ok(port),
            }
        })
        .await
    }

    #[tokio::test]
    async fn an_address_that_drops_packets_does_not_hide_the_others() {
        let hour = Duration::from_secs(3600);
        assert_eq!(connect_to(&[1, 2, 3], hour).await.unwrap(), 3);

        for (ports, expected) in [
            (&[2][..], ErrorKind::ConnectionRefused),
            (&[2, 1], ErrorKind::TimedOut),
            (&[], ErrorKind::NotFound),
        ] {
            assert_eq!(connect_to(ports, HEAD_START).await.unwrap_err().kind(), expected);
        }
    }

    #[tokio::test]
    async fn a_slow_lookup_is_shared_and_the_previous_addresses_serve_meanwhile() {
        let names = Names(Mutex::default());
        let finish = async || {
            let mut result = lock(&names.0)["peer"].result.clone();
            result.wait_for(Option::is_some).await.unwrap();
        };
        let resolve_slowly = async || {
            let (answer, answered) = mpsc::channel();
            (names.resolve("peer", move |_| answered.recv().unwrap()).await.unwrap(), answer)
        };
        assert_eq!(names.resolve("peer", |_| Ok(vec![address(1)])).await.unwrap(), [address(1)]);

        let (found, answer) = resolve_slowly().await;
        assert_eq!(found, [address(1)]);
        assert_eq!(names.resolve("peer", |_| Ok(vec![address(9)])).await.unwrap(), [address(1)]);
        answer.send(Ok(vec![address(2)])).unwrap();
        finish().await;

        let (found, answer) = resolve_slowly().await;
        assert_eq!(found, [address(2)]);
        answer.send(Err(ErrorKind::NotFound.into())).unwrap();
        finish().await;

        // A name that no longer exists has no previous addresses.
        assert_eq!(names.resolve("peer", |_| Ok(vec![address(3)])).await.unwrap(), [address(3)]);
    }
}
