//! Accepts client connections, up to `maxclients`, and distributes them over the connection
//! threads.

use std::io::{self, ErrorKind, Write};
use std::net::SocketAddr;
use std::os::unix::fs::{FileTypeExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use rustix::io::Errno;
use socket2::{Domain, SockAddr, Socket, TcpKeepalive, Type};
use strandline_node::platform::net::{Port, TcpListener, TcpStream};
use tokio::net::UnixListener;

use super::event_loop::Inbox;
use crate::config::Config;
use crate::core::Core;
use crate::core::descriptors::clients_at_most;
use crate::error::{Error, Result};
use crate::net::addresses::{self, allows_open_access, is_reachable};
use crate::net::socket::{Accepted, Address};
use crate::net::tls::ClientTls;

/// The pause after a failed accept. The usual cause is a lack of file descriptors, which lasts
/// until connections close.
const ACCEPT_BACKOFF: Duration = Duration::from_millis(50);

/// How often `port 0` looks for a port that is free on all hosts of `bind`.
const FREE_PORT_ATTEMPTS: usize = 16;

/// A listening socket.
#[derive(Debug)]
pub enum Listener {
    /// A TCP port, with its TLS if it has any.
    Tcp(Port, Option<ClientTls>),
    /// The Unix socket, and its path.
    Unix(Socket, PathBuf),
}

impl Listener {
    /// Duplicates the socket, which keeps it open across a restart of the node.
    ///
    /// # Errors
    ///
    /// Fails if the process is out of file descriptors.
    pub fn try_clone(&self) -> io::Result<Self> {
        Ok(match self {
            Self::Tcp(port, tls) => Self::Tcp(port.try_clone()?, tls.clone()),
            Self::Unix(socket, path) => Self::Unix(socket.try_clone()?, path.clone()),
        })
    }

    /// Returns the TCP address.
    ///
    /// # Errors
    ///
    /// Fails for a Unix socket.
    pub fn local_addr(&self) -> io::Result<SocketAddr> {
        match self {
            Self::Tcp(port, _) => port.local_addr(),
            Self::Unix(..) => Err(ErrorKind::Unsupported.into()),
        }
    }
}

/// Checks the settings for client connections without binding anything. Returns their TLS.
pub(crate) fn check(config: &Config) -> Result<Option<ClientTls>> {
    config.validate()?;
    check_protection(config)?;
    ClientTls::load(config)
}

/// Fails if clients on other machines could connect without any credentials.
fn check_protection(config: &Config) -> Result<()> {
    let mut addresses = addresses::endpoints(config)?.into_iter().map(|endpoint| endpoint.address);
    let is_open = crate::core::auth::allows_anonymous(config)?;
    match addresses.find(|address| is_open && is_reachable(config, *address)) {
        Some(address) if !allows_open_access(config) => return Err(Error::Public(address)),
        Some(address) => {
            tracing::warn!("other machines can connect to {address} without a password")
        }
        None => {}
    }
    Ok(())
}

/// Binds every configured socket: plain TCP first, then TLS, then the Unix socket.
pub(crate) fn listen(config: &Config) -> Result<Vec<Listener>> {
    let tls = check(config)?;

    // The port that `port 0` has found on one host can be in use on the next.
    let mut bound = listen_on_tcp(config, tls.as_ref());
    for _ in 1..FREE_PORT_ATTEMPTS {
        match &bound {
            Err(Error::Listen { source, .. })
                if config.port == 0 && source.kind() == ErrorKind::AddrInUse => {}
            _ => break,
        }
        bound = listen_on_tcp(config, tls.as_ref());
    }

    let mut listeners = bound?;
    if let Some(path) = &config.unixsocket {
        let socket = bind_unix(path, config.unixsocketperm.0, config.tcp_backlog)
            .map_err(|error| config.invalid("unixsocket", format!("cannot listen: {error}")))?;
        listeners.push(Listener::Unix(socket, path.clone()));
    }
    if listeners.is_empty() {
        return Err(config.invalid("bind", "none of these addresses is available").into());
    }
    Ok(listeners)
}

/// Binds the TCP sockets. With `port 0`, all hosts get the free port that the first one finds.
fn listen_on_tcp(config: &Config, tls: Option<&ClientTls>) -> Result<Vec<Listener>> {
    let mut listeners: Vec<Listener> = Vec::new();
    let mut free_port = 0;
    for endpoint in addresses::endpoints(config)? {
        let mut address = endpoint.address;
        let is_any_port = endpoint.address.port() == 0;
        if is_any_port {
            address.set_port(free_port);
        }

        let port = match Port::bind_exactly(address, config.tcp_backlog) {
            Ok(port) => port,
            Err(error) if is_skipped(&error, endpoint.is_optional) => {
                tracing::warn!(%error, "not listening on {address}");
                continue;
            }
            Err(source) => return Err(Error::Listen { address, source }),
        };
        let mut tls = tls.filter(|_| endpoint.has_tls).cloned();
        if let Some(tls) = &mut tls {
            tls.is_optional = endpoint.has_plain;
        }
        let listener = Listener::Tcp(port, tls);
        if is_any_port {
            free_port = listener.local_addr().map_err(Error::System)?.port();
        }
        listeners.push(listener);
    }
    Ok(listeners)
}

/// Returns whether Redis would skip an address after this error. It skips an address family that
/// the kernel lacks, and an optional address that the machine does not have.
fn is_skipped(error: &io::Error, is_optional: bool) -> bool {
    match Errno::from_io_error(error) {
        Some(Errno::AFNOSUPPORT | Errno::PROTONOSUPPORT) => true,
        Some(Errno::ADDRNOTAVAIL) => is_optional,
        _ => false,
    }
}

#[allow(clippy::disallowed_methods, reason = "Unix sockets are not simulated")]
fn bind_unix(path: &Path, mode: u32, backlog: i32) -> io::Result<Socket> {
    // Replace the socket of a crashed server, but never that of a running one or another file.
    let is_socket = path.symlink_metadata().is_ok_and(|file| file.file_type().is_socket());
    let connect = || std::os::unix::net::UnixStream::connect(path);
    if is_socket && connect().is_err_and(|error| error.kind() == ErrorKind::ConnectionRefused) {
        std::fs::remove_file(path)?;
    }
    let socket = Socket::new(Domain::UNIX, Type::STREAM, None)?;
    socket.bind(&SockAddr::unix(path)?)?;
    // No client can connect before `listen`, so the permissions apply from the start.
    std::fs::set_permissions(path, std::fs::Permissions::from_mode(mode))?;
    socket.listen(backlog)?;
    socket.set_nonblocking(true)?;
    Ok(socket)
}

/// A listening socket that is registered with the current runtime.
enum Acceptor {
    Tcp(TcpListener, Option<ClientTls>),
    Unix(UnixListener, Address),
}

impl Acceptor {
    fn new(listener: Listener) -> io::Result<Self> {
        Ok(match listener {
            Listener::Tcp(port, tls) => Self::Tcp(port.attach()?, tls),
            Listener::Unix(socket, path) => {
                Self::Unix(UnixListener::from_std(socket.into())?, Address::Unix(path))
            }
        })
    }

    /// Returns the next connection with its remote and local address.
    async fn accept(&self, core: &Core) -> io::Result<(Accepted, Address, Address)> {
        match self {
            Self::Tcp(listener, tls) => {
                let (stream, remote) = listener.accept().await?;
                stream.set_nodelay(true)?;
                set_keepalive(&stream, core.config().tcp_keepalive);
                let local = Address::Tcp(stream.local_addr()?);
                Ok((Accepted::Tcp(stream.detach()?, tls.clone()), Address::Tcp(remote), local))
            }
            Self::Unix(listener, address) => {
                let stream = listener.accept().await?.0.into_std()?;
                Ok((Accepted::Unix(stream), address.clone(), address.clone()))
            }
        }
    }
}

/// Accepts connections until the server shuts down.
///
/// # Errors
///
/// Fails if the socket cannot be registered with the runtime.
pub async fn accept(core: &Core, listener: Listener, threads: Vec<Arc<Inbox>>) -> io::Result<()> {
    let acceptor = Acceptor::new(listener)?;
    let mut threads = threads.iter().cycle();

    loop {
        let accepted = tokio::select! {
            accepted = acceptor.accept(core) => accepted,
            () = core.shutdown.asked() => return Ok(()),
        };
        let (socket, remote, local) = match accepted {
            Ok(accepted) => accepted,
            Err(error) => {
                tracing::warn!(%error, "cannot accept a connection");
                tokio::time::sleep(ACCEPT_BACKOFF).await;
                continue;
            }
        };

        let clients_max = clients_at_most(core.config().maxclients);
        let is_known = !core.needs_password() && !matches!(socket, Accepted::Tcp(_, Some(_)));
        match core.clients.admit(remote, local, clients_max, is_known) {
            Some(client) => {
                core.stats.connections.fetch_add(1, Ordering::Relaxed);
                threads.next().expect("there is a connection thread").connect(socket, client);
            }
            None => {
                core.stats.rejected_connections.fetch_add(1, Ordering::Relaxed);
                reject(socket);
            }
        }
    }
}

/// Closes a connection that exceeds `maxclients`.
fn reject(socket: Accepted) {
    const REPLY: &[u8] = b"-ERR max number of clients reached\r\n";
    // The send buffer is empty, so the write fails only if the client has already gone.
    let _ = match socket {
        Accepted::Tcp(mut stream, None) => stream.try_write(REPLY),
        Accepted::Unix(mut stream) => stream.write(REPLY),
        // A TLS client could not read the reply without a handshake. No pipe is refused.
        Accepted::Tcp(_, Some(_)) | Accepted::Pipe(_) => Ok(0),
    };
}

/// Enables keepalive probes. The connection works without them, so a failure is only logged.
fn set_keepalive(stream: &TcpStream, seconds: u64) {
    if seconds == 0 {
        return;
    }
    let keepalive = TcpKeepalive::new()
        .with_time(Duration::from_secs(seconds))
        .with_interval(Duration::from_secs((seconds / 3).max(1)))
        .with_retries(3);
    if let Err(error) = stream.configure(|socket| socket.set_tcp_keepalive(&keepalive)) {
        tracing::debug!(%error, "cannot enable TCP keepalive");
    }
}
