//! TCP and UDP sockets. Their methods fail as the system's calls do.
//!
//! A real socket belongs to the runtime that waits for it. [`Port`], [`Detached`] and `UdpSocket`
//! belong to none, so they can move between threads.

use std::future::poll_fn;
use std::io::{self, ErrorKind, IoSlice, Write};
use std::net::{IpAddr, SocketAddr};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, Waker, ready};
use std::time::Duration;

use socket2::{Domain, SockRef, Socket, Type};
use strandline_disk::give_back_descriptors_after;
use strandline_disk::platform::fill_closed_streams;
use strandline_disk::platform::fork::NotInherited;
use tokio::io::{AsyncRead, AsyncWrite, Interest, ReadBuf, Ready};

use super::dial;
use super::simulation::{Datagrams, Listener, Stream, installed};

#[derive(Debug)]
enum Kind<R, S> {
    Real(NotInherited<R>),
    Simulated(S),
}

use Kind::{Real, Simulated};

/// Returns whether this machine has the address `ip`.
pub fn is_local(ip: IpAddr) -> bool {
    UdpSocket::bind((ip, 0).into()).is_ok()
}

/// A simulation has no names for its machines.
fn parse(address: &str) -> io::Result<SocketAddr> {
    address.parse().map_err(io::Error::other)
}

/// Returns another handle for a socket, which child processes do not inherit.
fn duplicate(socket: SockRef<'_>) -> io::Result<NotInherited<Socket>> {
    fill_closed_streams();
    let duplicate = NotInherited::open(|| socket.try_clone())?;
    // Windows ignores the flag for this when it duplicates a socket. A child would then keep the
    // port after the node has closed.
    #[cfg(windows)]
    duplicate.set_no_inherit(true)?;
    Ok(duplicate)
}

/// Binds `HOST:PORT`, and waits for about two seconds if it is in use.
///
/// A child that another thread is spawning shares all sockets until it calls `exec`. A port that
/// this process has just closed can therefore stay taken for a moment.
fn bind_when_free(address: &str) -> io::Result<NotInherited<std::net::TcpListener>> {
    const RETRIES_MAX: u32 = 200;
    const RETRY_PAUSE: Duration = Duration::from_millis(10);

    fill_closed_streams();
    let bind = || NotInherited::open(|| std::net::TcpListener::bind(address));
    for _ in 0..RETRIES_MAX {
        match bind() {
            Err(error) if error.kind() == ErrorKind::AddrInUse => super::thread::sleep(RETRY_PAUSE),
            bound => return bound,
        }
    }
    bind()
}

fn new_tcp_socket(address: SocketAddr) -> io::Result<NotInherited<Socket>> {
    fill_closed_streams();
    NotInherited::open(|| Socket::new(Domain::for_address(address), Type::STREAM, None))
}

/// Connects like Tokio, which has no way to register the socket before it waits.
async fn connect_to(address: SocketAddr) -> io::Result<NotInherited<tokio::net::TcpStream>> {
    let is_under_way = |error: &io::Error| {
        error.kind() == ErrorKind::WouldBlock
            || error.raw_os_error() == Some(rustix::io::Errno::INPROGRESS.raw_os_error())
    };
    let socket = new_tcp_socket(address)?;
    socket.set_nonblocking(true)?;
    socket
        .connect(&address.into())
        .or_else(|error| if is_under_way(&error) { Ok(()) } else { Err(error) })?;

    let stream = socket.convert(|socket| tokio::net::TcpStream::from_std(socket.into()))?;
    stream.writable().await?;
    stream.take_error()?.map_or(Ok(stream), Err)
}

/// A bound TCP port, at which connections queue up.
#[derive(Debug)]
pub struct Port(Kind<std::net::TcpListener, Arc<dyn Listener>>);

impl Port {
    /// Binds `HOST:PORT`. If the port is in use, this waits for about two seconds before it fails.
    pub fn bind(address: &str) -> io::Result<Port> {
        Ok(Port(match installed() {
            None => Real(bind_when_free(address)?),
            Some(simulation) => Simulated(simulation.listen(parse(address)?)?),
        }))
    }

    /// Binds `address` only in its own family, with room for `backlog` connections.
    pub fn bind_exactly(address: SocketAddr, backlog: i32) -> io::Result<Port> {
        if let Some(simulation) = installed() {
            return Ok(Port(Simulated(simulation.listen(address)?)));
        }

        let socket = new_tcp_socket(address)?;
        // On Windows, this option would let a second process take the port.
        socket.set_reuse_address(cfg!(unix))?;
        if address.is_ipv6() {
            // Otherwise `::` also claims the IPv4 port and conflicts with `0.0.0.0`.
            socket.set_only_v6(address.ip().to_canonical().is_ipv6())?;
        }
        socket.bind(&address.into())?;
        socket.listen(backlog)?;
        Ok(Port(Real(socket.convert(|socket| Ok(socket.into()))?)))
    }

    /// The bound address.
    pub fn local_addr(&self) -> io::Result<SocketAddr> {
        match &self.0 {
            Real(listener) => listener.local_addr(),
            Simulated(listener) => Ok(listener.address()),
        }
    }

    /// Returns another handle, which keeps the port bound.
    pub fn try_clone(&self) -> io::Result<Port> {
        Ok(Port(match &self.0 {
            Real(listener) => {
                Real(duplicate((&**listener).into())?.convert(|socket| Ok(socket.into()))?)
            }
            Simulated(listener) => Simulated(listener.clone()),
        }))
    }

    /// Registers the port with the caller's runtime.
    pub fn attach(self) -> io::Result<TcpListener> {
        Ok(TcpListener(match self.0 {
            Real(listener) => {
                listener.set_nonblocking(true)?;
                Real(listener.convert(tokio::net::TcpListener::from_std)?)
            }
            Simulated(listener) => Simulated(listener),
        }))
    }
}

impl From<std::net::TcpListener> for Port {
    fn from(listener: std::net::TcpListener) -> Port {
        Port(Real(NotInherited::open(|| Ok(listener)).expect("the socket is open already")))
    }
}

/// A [`Port`] on a runtime.
#[derive(Debug)]
pub struct TcpListener(Kind<tokio::net::TcpListener, Arc<dyn Listener>>);

impl TcpListener {
    /// The bound address.
    pub fn local_addr(&self) -> io::Result<SocketAddr> {
        match &self.0 {
            Real(listener) => listener.local_addr(),
            Simulated(listener) => Ok(listener.address()),
        }
    }

    /// Returns the next connection and its remote address.
    pub async fn accept(&self) -> io::Result<(TcpStream, SocketAddr)> {
        match &self.0 {
            Real(listener) => {
                let accepting = poll_fn(|context| poll_accept(listener, context));
                let (stream, remote) = accepting.await.inspect_err(give_back_descriptors_after)?;
                Ok((TcpStream(Real(stream)), remote))
            }
            Simulated(listener) => {
                let stream = poll_fn(|context| listener.poll_accept(context)).await;
                let (_, remote) = stream.addresses();
                Ok((TcpStream(Simulated(stream)), remote))
            }
        }
    }
}

fn poll_accept(
    listener: &tokio::net::TcpListener,
    context: &mut Context<'_>,
) -> Poll<io::Result<(NotInherited<tokio::net::TcpStream>, SocketAddr)>> {
    fill_closed_streams();
    let mut remote = None;
    let accepted = NotInherited::open(|| match listener.poll_accept(context)? {
        Poll::Ready((stream, address)) => {
            remote = Some(address);
            Ok(stream)
        }
        Poll::Pending => Err(ErrorKind::WouldBlock.into()),
    });
    match accepted {
        Err(error) if error.kind() == ErrorKind::WouldBlock => Poll::Pending,
        accepted => Poll::Ready(Ok((accepted?, remote.expect("a connection has an address")))),
    }
}

/// A connection on its way to another runtime.
#[derive(Debug)]
pub struct Detached(Kind<std::net::TcpStream, Box<dyn Stream>>);

impl Detached {
    /// Registers the connection with the caller's runtime.
    pub fn attach(self) -> io::Result<TcpStream> {
        Ok(TcpStream(match self.0 {
            Real(stream) => Real(stream.convert(tokio::net::TcpStream::from_std)?),
            Simulated(stream) => Simulated(stream),
        }))
    }

    /// Writes as much as possible without waiting.
    pub fn try_write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        match &mut self.0 {
            Real(stream) => stream.write(bytes),
            Simulated(stream) => try_write(&**stream, bytes),
        }
    }
}

fn try_write(stream: &dyn Stream, bytes: &[u8]) -> io::Result<usize> {
    match stream.poll_write(&mut Context::from_waker(Waker::noop()), bytes) {
        Poll::Ready(written) => written,
        Poll::Pending => Err(ErrorKind::WouldBlock.into()),
    }
}

/// A TCP connection on a runtime.
#[derive(Debug)]
pub struct TcpStream(Kind<tokio::net::TcpStream, Box<dyn Stream>>);

impl TcpStream {
    /// Connects to `HOST:PORT`, or fails with [`ErrorKind::TimedOut`] after `within`. The lookup of
    /// a name has a longer limit of its own.
    pub async fn connect(address: &str, within: Duration) -> io::Result<TcpStream> {
        let connect = |address: SocketAddr| async move {
            Ok(TcpStream(match installed() {
                None => Real(connect_to(address).await?),
                Some(simulation) => Simulated(simulation.connect(address).await?),
            }))
        };
        dial::connect(address, within, connect).await.inspect_err(give_back_descriptors_after)
    }

    /// The address of this end.
    pub fn local_addr(&self) -> io::Result<SocketAddr> {
        match &self.0 {
            Real(stream) => stream.local_addr(),
            Simulated(stream) => Ok(stream.addresses().0),
        }
    }

    /// The address of the other end.
    pub fn peer_addr(&self) -> io::Result<SocketAddr> {
        match &self.0 {
            Real(stream) => stream.peer_addr(),
            Simulated(stream) => Ok(stream.addresses().1),
        }
    }

    /// Sets options of the socket. A simulated one has none.
    pub fn configure(&self, set: impl FnOnce(SockRef<'_>) -> io::Result<()>) -> io::Result<()> {
        match &self.0 {
            Real(stream) => set(SockRef::from(&**stream)),
            Simulated(_) => Ok(()),
        }
    }

    /// Sets whether short writes are sent at once.
    pub fn set_nodelay(&self, is_on: bool) -> io::Result<()> {
        self.configure(|socket| socket.set_tcp_nodelay(is_on))
    }

    /// Limits the unsent bytes in the kernel's buffer, on the systems that can.
    pub(crate) fn limit_unsent(&self, len_max: u32) -> io::Result<()> {
        #[cfg(any(target_os = "linux", target_os = "android"))]
        return self.configure(|socket| socket.set_tcp_notsent_lowat(len_max));
        #[cfg(not(any(target_os = "linux", target_os = "android")))]
        {
            let _ = len_max;
            Err(ErrorKind::Unsupported.into())
        }
    }

    /// Removes the connection from its runtime.
    pub fn detach(self) -> io::Result<Detached> {
        Ok(Detached(match self.0 {
            Real(stream) => Real(stream.convert(tokio::net::TcpStream::into_std)?),
            Simulated(stream) => Simulated(stream),
        }))
    }

    /// Moves the connection to the caller's runtime, for an owner that cannot give it up.
    pub fn move_to_this_thread(&mut self) -> io::Result<()> {
        if let Real(stream) = &mut self.0 {
            let socket = duplicate((&**stream).into())?;
            *stream = socket.convert(|socket| tokio::net::TcpStream::from_std(socket.into()))?;
        }
        Ok(())
    }

    /// Waits for bytes, or until the other end has closed.
    pub async fn readable(&self) -> io::Result<Ready> {
        match &self.0 {
            Real(stream) => stream.ready(Interest::READABLE).await,
            Simulated(stream) => Ok(poll_fn(|context| stream.poll_readable(context)).await),
        }
    }

    /// Reads without consuming.
    pub async fn peek(&self, into: &mut [u8]) -> io::Result<usize> {
        match &self.0 {
            Real(stream) => stream.peek(into).await,
            Simulated(stream) => {
                self.readable().await?;
                let mut into = ReadBuf::new(into);
                stream.read(&mut into, true);
                Ok(into.filled().len())
            }
        }
    }

    /// Returns the number of bytes that have arrived and have not been read.
    pub fn unread_len(&self) -> u64 {
        match &self.0 {
            Real(stream) => rustix::io::ioctl_fionread(&**stream).unwrap_or(0),
            Simulated(stream) => stream.unread_len() as u64,
        }
    }

    /// Writes as much as possible without waiting, or fails with [`ErrorKind::WouldBlock`].
    #[inline]
    pub fn try_write(&self, bytes: &[u8]) -> io::Result<usize> {
        match &self.0 {
            Real(stream) => stream.try_write(bytes),
            Simulated(stream) => try_write(&**stream, bytes),
        }
    }
}

impl AsyncRead for TcpStream {
    #[inline]
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        into: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        match &mut self.0 {
            Real(stream) => Pin::new(&mut **stream).poll_read(context, into),
            Simulated(stream) => {
                ready!(stream.poll_readable(context));
                stream.read(into, false);
                Poll::Ready(Ok(()))
            }
        }
    }
}

/// Tokio would call `writev`, which raises `SIGPIPE` if the peer has gone. That ends a program that
/// does not ignore the signal. The sockets of Apple's systems have an option against it instead.
fn poll_send_vectored(
    stream: &tokio::net::TcpStream,
    context: &mut Context<'_>,
    slices: &[IoSlice<'_>],
) -> Poll<io::Result<usize>> {
    #[cfg(all(unix, not(target_vendor = "apple")))]
    const FLAGS: i32 = rustix::net::SendFlags::NOSIGNAL.bits().cast_signed();
    #[cfg(not(all(unix, not(target_vendor = "apple"))))]
    const FLAGS: i32 = 0;
    /// The most buffers that one call accepts.
    const IOV_MAX: usize = 1024;

    let slices = &slices[..slices.len().min(IOV_MAX)];
    let send = || SockRef::from(stream).send_vectored_with_flags(slices, FLAGS);
    loop {
        ready!(stream.poll_write_ready(context))?;
        match stream.try_io(Interest::WRITABLE, send) {
            Err(error) if error.kind() == ErrorKind::WouldBlock => {}
            sent => return Poll::Ready(sent),
        }
    }
}

impl AsyncWrite for TcpStream {
    #[inline]
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        match &mut self.0 {
            Real(stream) => Pin::new(&mut **stream).poll_write(context, bytes),
            Simulated(stream) => stream.poll_write(context, bytes),
        }
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        match &mut self.0 {
            Real(stream) => poll_send_vectored(stream, context, slices),
            Simulated(stream) => {
                let first = slices.iter().find(|slice| !slice.is_empty());
                stream.poll_write(context, first.map_or(&[], |slice| slice))
            }
        }
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        match &mut self.0 {
            Real(stream) => Pin::new(&mut **stream).poll_shutdown(context),
            Simulated(stream) => {
                stream.shut_down();
                Poll::Ready(Ok(()))
            }
        }
    }
}

/// A UDP socket, on which any thread sends without blocking.
#[derive(Debug)]
pub(crate) struct UdpSocket(Kind<std::net::UdpSocket, Arc<dyn Datagrams>>);

impl UdpSocket {
    pub(crate) fn bind(address: SocketAddr) -> io::Result<UdpSocket> {
        if let Some(simulation) = installed() {
            return Ok(UdpSocket(Simulated(simulation.bind(address)?)));
        }

        fill_closed_streams();
        let socket = NotInherited::open(|| std::net::UdpSocket::bind(address))?;
        socket.set_nonblocking(true)?;
        Ok(UdpSocket(Real(socket)))
    }

    pub(crate) fn send_to(&self, bytes: &[u8], to: SocketAddr) -> io::Result<()> {
        match &self.0 {
            Real(socket) => _ = socket.send_to(bytes, to)?,
            Simulated(socket) => socket.send(bytes, to),
        }
        Ok(())
    }

    /// Returns a handle that receives on the caller's runtime.
    pub(crate) fn receiver(&self) -> io::Result<UdpReceiver> {
        Ok(UdpReceiver(match &self.0 {
            Real(socket) => {
                let socket = duplicate((&**socket).into())?;
                Real(socket.convert(|socket| tokio::net::UdpSocket::from_std(socket.into()))?)
            }
            Simulated(socket) => Simulated(socket.clone()),
        }))
    }
}

/// A [`UdpSocket`] on a runtime.
pub(crate) struct UdpReceiver(Kind<tokio::net::UdpSocket, Arc<dyn Datagrams>>);

impl UdpReceiver {
    /// Receives one datagram, of which it discards what does not fit.
    pub(crate) async fn recv(&self, mut into: &mut [u8]) -> io::Result<usize> {
        /// Windows fills the buffer with the start of a longer datagram, and reports this error.
        const WSAEMSGSIZE: i32 = 10040;

        match &self.0 {
            Real(socket) => match socket.recv(into).await {
                Err(error) if cfg!(windows) && error.raw_os_error() == Some(WSAEMSGSIZE) => {
                    Ok(into.len())
                }
                received => received,
            },
            Simulated(socket) => into.write(&poll_fn(|context| socket.poll_receive(context)).await),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Regression test: a closed node could not be reopened while its process was spawning a child.
    #[test]
    fn a_port_that_a_child_holds_for_a_moment_can_be_bound_again() {
        let port = Port::bind("127.0.0.1:0").unwrap();
        let address = port.local_addr().unwrap().to_string();
        let inherited = port.try_clone().unwrap();
        drop(port);

        let child = std::thread::spawn(move || {
            std::thread::sleep(Duration::from_millis(50));
            drop(inherited);
        });
        Port::bind(&address).unwrap();
        child.join().unwrap();
    }

    #[test]
    fn a_running_child_does_not_keep_a_closed_port() {
        use std::process::{Command, Stdio};

        let port = Port::bind("127.0.0.1:0").unwrap();
        let address = port.local_addr().unwrap().to_string();
        let handles = [port.try_clone().unwrap(), port];

        // Both programs run until their input ends.
        let mut command = Command::new(if cfg!(windows) { "cmd" } else { "cat" });
        let mut child = command.stdin(Stdio::piped()).stdout(Stdio::null()).spawn().unwrap();
        drop(handles);
        let bound = Port::bind(&address);
        child.kill().unwrap();
        child.wait().unwrap();
        bound.unwrap();
    }

    #[test]
    fn a_port_that_stays_in_use_is_refused() {
        let port = Port::bind("127.0.0.1:0").unwrap();

        let error = Port::bind(&port.local_addr().unwrap().to_string()).unwrap_err();
        assert_eq!(error.kind(), ErrorKind::AddrInUse);
    }
}
