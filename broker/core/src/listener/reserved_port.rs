//! A TCP port that is reserved before the node joins its cluster, and opened only when the node serves.

use std::io;
use std::net::{Shutdown, SocketAddr};

use socket2::{Domain, Protocol, Socket, Type};

/// The IP versions that an IPv6 socket accepts.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Family {
    /// `[::]` also accepts IPv4 clients.
    DualStack,
    /// IPv6 only, because another socket has the port for IPv4.
    V6Only,
}

/// A reserved port that accepts no connections until it is opened.
#[derive(Debug)]
pub struct ReservedPort {
    socket: Socket,
    address: SocketAddr,
    family: Family,
}

impl ReservedPort {
    /// Reserves a port. Connections are refused, and no other process can bind it.
    pub fn take(address: SocketAddr, family: Family) -> io::Result<ReservedPort> {
        let socket = bind(address, family)?;
        if address.port() != 0 {
            hold(&socket)?;
        }
        let address = socket.local_addr()?.as_socket().unwrap_or(address);
        Ok(ReservedPort {
            socket,
            address,
            family,
        })
    }

    /// The bound address, with the actual port if port 0 was requested.
    pub fn address(&self) -> SocketAddr {
        self.address
    }

    /// Starts listening. The kernel queues up to `backlog` connections.
    pub fn open(&mut self, backlog: i32) -> io::Result<()> {
        // Connections of the previous process may still be in TIME_WAIT.
        self.socket.set_reuse_address(true)?;
        match self.socket.listen(backlog) {
            // Kernels other than Linux may reject `listen` on a socket that has listened before.
            Err(error) if error.kind() == io::ErrorKind::InvalidInput => {
                self.socket = bind(self.address, self.family)?;
                self.socket.listen(backlog)
            }
            opened => opened,
        }
    }

    /// The socket, while the port stays reserved.
    pub fn socket(&self) -> &Socket {
        &self.socket
    }

    pub fn into_socket(self) -> Socket {
        self.socket
    }
}

fn bind(address: SocketAddr, family: Family) -> io::Result<Socket> {
    let domain = Domain::for_address(address);
    let socket = Socket::new(domain, Type::STREAM, Some(Protocol::TCP))?;
    if address.is_ipv6() && family == Family::V6Only {
        socket.set_only_v6(true)?;
    }
    // A port that the kernel selects has no old connections. Without the option, its bind is exclusive at once.
    socket.set_reuse_address(address.port() != 0)?;
    socket.set_nonblocking(true)?;
    flotte_transport::limit_unsent(&socket, Some(crate::admission::UNSENT_BYTES));
    socket.bind(&address.into())?;
    Ok(socket)
}

/// Makes the bind exclusive. A restart needs SO_REUSEADDR, but with it two processes can bind one port, and only the second
/// `listen` fails. So listen briefly to detect another listener, then clear the option.
fn hold(socket: &Socket) -> io::Result<()> {
    socket.listen(1)?;
    socket.shutdown(Shutdown::Both)?;
    socket.set_reuse_address(false)
}

#[cfg(test)]
mod tests {
    use std::io::Read as _;
    use std::net::{TcpListener, TcpStream};

    use super::*;

    /// A port that was free a moment ago.
    fn free(ip: &str) -> SocketAddr {
        let any = SocketAddr::new(ip.parse().unwrap(), 0);
        TcpListener::bind(any).unwrap().local_addr().unwrap()
    }

    fn is_busy(taken: io::Result<ReservedPort>) -> bool {
        taken.is_err_and(|error| error.kind() == io::ErrorKind::AddrInUse)
    }

    #[test]
    fn a_port_is_bound_once_and_refuses_connections_until_opened() {
        let address = free("127.0.0.1");
        let mut port = ReservedPort::take(address, Family::DualStack).unwrap();
        assert!(is_busy(ReservedPort::take(address, Family::DualStack)));
        let everywhere = SocketAddr::new([0, 0, 0, 0].into(), address.port());
        assert!(is_busy(ReservedPort::take(everywhere, Family::DualStack)));
        let refused = TcpStream::connect(address).unwrap_err();
        assert_eq!(refused.kind(), io::ErrorKind::ConnectionRefused);
        port.open(8).unwrap();
        TcpStream::connect(address).unwrap();
        assert!(is_busy(ReservedPort::take(address, Family::DualStack)));
    }

    #[test]
    fn a_port_that_the_kernel_selects_is_reserved_too() {
        let any = SocketAddr::from(([127, 0, 0, 1], 0));
        let mut port = ReservedPort::take(any, Family::DualStack).unwrap();
        let address = port.address();
        let other = TcpListener::bind(address).unwrap_err();
        assert_eq!(other.kind(), io::ErrorKind::AddrInUse);
        port.open(8).unwrap();
        TcpStream::connect(address).unwrap();
    }

    #[test]
    fn a_port_can_be_rebound_while_old_connections_linger() {
        let address = free("127.0.0.1");
        for _ in 0..2 {
            let mut port = ReservedPort::take(address, Family::DualStack).unwrap();
            port.open(8).unwrap();
            let mut client = TcpStream::connect(address).unwrap();
            // The side that closes first keeps the port in TIME_WAIT.
            let socket = port.into_socket();
            socket.set_nonblocking(false).unwrap();
            drop(socket.accept().unwrap());
            assert_eq!(client.read(&mut [0]).unwrap(), 0);
        }
    }

    #[test]
    fn ipv4_and_ipv6_wildcard_addresses_share_one_port() {
        let ipv4 = free("0.0.0.0");
        let ipv6 = SocketAddr::new("::".parse().unwrap(), ipv4.port());
        let mut first = ReservedPort::take(ipv4, Family::DualStack).unwrap();
        let Ok(mut second) = ReservedPort::take(ipv6, Family::V6Only) else {
            // Skip the test on a machine without IPv6.
            assert!(TcpListener::bind("[::1]:0").is_err());
            return;
        };
        first.open(8).unwrap();
        second.open(8).unwrap();
        TcpStream::connect(("127.0.0.1", ipv4.port())).unwrap();
        TcpStream::connect(("::1", ipv4.port())).unwrap();
    }
}
