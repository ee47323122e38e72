//! The socket of `--sn`, with DTLS if there is a key.

use std::io;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};
use std::time::{Duration, Instant};

use flotte_transport::dtls::{Association, Key, MESSAGE_BYTES_MAX, Output};
use tokio::net::UdpSocket;
use tokio::time::timeout;

/// Less than `pub` and `sub` wait for a connection, so that the user gets the better explanation.
const HANDSHAKE_MAX: Duration = Duration::from_secs(8);
/// How often a handshake looks whether it must repeat its flight.
const CHECK_EVERY: Duration = Duration::from_millis(100);

pub(super) struct GatewaySocket {
    pub(super) gateway: SocketAddr,
    udp: UdpSocket,
    dtls: Option<Association>,
    /// What is not yet sent, and not yet returned by [`GatewaySocket::recv`].
    output: Output,
    buffer: Vec<u8>,
}

impl GatewaySocket {
    pub(super) async fn open(host: &str, port: u16, key: Option<Key>) -> io::Result<Self> {
        // UDP cannot try one address after the other, and a listener has IPv4 unless it is configured otherwise.
        let addresses = flotte_hosts::lookup(host, port).await?.into_iter();
        let gateway = addresses.min_by_key(SocketAddr::is_ipv6);
        let gateway = gateway.ok_or(io::ErrorKind::AddrNotAvailable)?;
        let udp = match gateway {
            SocketAddr::V4(_) => UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0)).await?,
            SocketAddr::V6(_) => UdpSocket::bind((Ipv6Addr::UNSPECIFIED, 0)).await?,
        };
        udp.connect(gateway).await?;
        let dtls = key.map(|key| Association::client(key, Instant::now()));
        let mut socket = Self {
            gateway,
            udp,
            dtls: dtls.transpose().map_err(io::Error::other)?,
            output: Output::default(),
            buffer: vec![0; 1 << 16],
        };
        let why = "no DTLS handshake: the identity or the key is wrong, or this port has no DTLS";
        let shaken = timeout(HANDSHAKE_MAX, socket.shake_hands()).await;
        shaken.map_err(|_| io::Error::other(why))??;
        Ok(socket)
    }

    pub(super) async fn send(&mut self, message: &[u8]) -> io::Result<()> {
        match &mut self.dtls {
            None => self.output.datagrams.push(message.to_vec()),
            Some(_) if message.len() > MESSAGE_BYTES_MAX => {
                return Err(io::Error::other("with DTLS, a message has at most 16 KiB"));
            }
            Some(dtls) => dtls
                .send(message, &mut self.output)
                .map_err(io::Error::other)?,
        }
        self.flush().await
    }

    /// The next message. It is safe to cancel.
    pub(super) async fn recv(&mut self) -> io::Result<Vec<u8>> {
        while self.output.messages.is_empty() {
            if self.output.is_closed {
                return Err(io::Error::other("the gateway has closed DTLS"));
            }
            self.read().await?;
        }
        Ok(self.output.messages.remove(0))
    }

    async fn shake_hands(&mut self) -> io::Result<()> {
        while let Some(dtls) = self.dtls.as_mut().filter(|_| !self.output.is_established) {
            let stepped = dtls.handle_time(Instant::now(), &mut self.output);
            stepped.map_err(io::Error::other)?;
            self.flush().await?;
            timeout(CHECK_EVERY, self.read()).await.unwrap_or(Ok(()))?;
        }
        Ok(())
    }

    async fn read(&mut self) -> io::Result<()> {
        let bytes = self.udp.recv(&mut self.buffer).await?;
        let datagram = &self.buffer[..bytes];
        let Some(dtls) = &mut self.dtls else {
            self.output.messages.push(datagram.to_vec());
            return Ok(());
        };
        let stepped = dtls.handle_datagram(datagram, &mut self.output);
        stepped.map_err(io::Error::other)
    }

    async fn flush(&mut self) -> io::Result<()> {
        for datagram in std::mem::take(&mut self.output.datagrams) {
            self.udp.send(&datagram).await?;
        }
        Ok(())
    }
}
