//! The socket of a gateway. Sending never waits: a datagram that the kernel does not take is lost, as it could be on the way.

use std::io;
use std::net::{IpAddr, Ipv4Addr, SocketAddr, UdpSocket};

use flotte_sn::Message;
use metrics::{Counter, counter};
use socket2::{Domain, Socket, Type};
use tracing::debug;

use crate::listener::port::Family;

/// The wanted size of the kernel's buffers. `net.core.rmem_max` and `wmem_max` may allow less.
const BUFFER_BYTES: usize = 4 << 20;

#[derive(Debug)]
pub(in crate::listener) struct Udp {
    socket: UdpSocket,
    received: Counter,
    sent: Counter,
}

impl Udp {
    /// Binds the port. If `broadcast` is a multicast address, the socket joins its group.
    pub(in crate::listener) fn bind(
        address: SocketAddr,
        family: Family,
        broadcast: Option<SocketAddr>,
    ) -> io::Result<Self> {
        let socket = Socket::new(Domain::for_address(address), Type::DGRAM, None)?;
        if address.is_ipv6() && family == Family::Alone {
            socket.set_only_v6(true)?;
        }
        socket.set_nonblocking(true)?;
        socket.set_recv_buffer_size(BUFFER_BYTES)?;
        socket.set_send_buffer_size(BUFFER_BYTES)?;
        socket.bind(&address.into())?;
        match broadcast {
            Some(SocketAddr::V6(group)) if group.ip().is_multicast() => {
                socket.join_multicast_v6(group.ip(), group.scope_id())?;
            }
            Some(SocketAddr::V4(group)) if group.ip().is_multicast() => {
                socket.join_multicast_v4(group.ip(), &Ipv4Addr::UNSPECIFIED)?;
            }
            _ => {}
        }
        Ok(Self {
            socket: socket.into(),
            received: counter!("flotte_sn_datagrams_total", "direction" => "in"),
            sent: counter!("flotte_sn_datagrams_total", "direction" => "out"),
        })
    }

    pub(in crate::listener) fn address(&self) -> io::Result<SocketAddr> {
        self.socket.local_addr()
    }

    /// The same socket, for receiving on this thread's runtime.
    pub(super) fn register(&self) -> io::Result<tokio::net::UdpSocket> {
        tokio::net::UdpSocket::from_std(self.socket.try_clone()?)
    }

    pub(super) fn count_received(&self) {
        self.received.increment(1);
    }

    pub(super) fn send(&self, datagram: &[u8], to: SocketAddr) {
        match self.socket.send_to(datagram, to) {
            Ok(_) => self.sent.increment(1),
            Err(error) => {
                debug!(%to, %error, "datagram not sent");
                count_dropped("unsent");
            }
        }
    }

    pub(super) fn send_message(&self, message: Message<'_>, to: SocketAddr) {
        if let Ok(datagram) = message.encode() {
            self.send(&datagram, to);
        }
    }

    /// The socket may broadcast only for this moment. Otherwise a forged source address could turn any answer into a broadcast.
    pub(super) fn broadcast(&self, message: Message<'_>, to: SocketAddr) {
        let is_allowed =
            matches!(to.ip(), IpAddr::V4(_)) && self.socket.set_broadcast(true).is_ok();
        self.send_message(message, to);
        if is_allowed && let Err(error) = self.socket.set_broadcast(false) {
            debug!(%error, "broadcasts stay allowed");
        }
    }
}

/// Counts a datagram that was not handled or not sent.
pub(super) fn count_dropped(reason: &'static str) {
    counter!("flotte_sn_datagrams_dropped_total", "reason" => reason).increment(1);
}
