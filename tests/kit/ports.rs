//! Ports for nodes. They are known before the start, and stay free while a node is stopped.

use std::net::SocketAddr;
use std::ops::Range;
use std::os::linux::net::SocketAddrExt as _;
use std::os::unix::net::{self, UnixDatagram};
use std::sync::{Mutex, PoisonError};

use socket2::{Domain, Socket, Type};

/// Below the kernel's ephemeral port range, so a client cannot take the port of a node that is restarting. The tests in other
/// languages use the ports from 28,000 on.
const CANDIDATES: Range<u16> = 12_000..28_000;
/// A process claims this many ports at a time, so that test processes can run side by side.
const BLOCK: u16 = 100;

/// The claims of this process, and the unused ports of the latest one.
static BLOCKS: Mutex<(Vec<UnixDatagram>, Range<u16>)> = Mutex::new((Vec::new(), 0..0));

/// A loopback address whose port is free now and given to no other test.
pub fn free_address() -> SocketAddr {
    let (claims, unused) = &mut *BLOCKS.lock().unwrap_or_else(PoisonError::into_inner);
    loop {
        if let Some(port) = unused.find(|port| probe(*port).is_some()) {
            return loopback(port);
        }
        let (start, socket) = unclaimed_blocks().next().expect("a free block of ports");
        claims.push(socket);
        *unused = start..start + BLOCK;
    }
}

/// The first of 100 consecutive ports that are free now and given to no other test.
pub fn free_block() -> u16 {
    let is_free = |port: u16| probe(port).is_some();
    let block = unclaimed_blocks().find(|(start, _)| (*start..start + BLOCK).all(is_free));
    let (start, socket) = block.expect("a free block of ports");
    BLOCKS
        .lock()
        .unwrap_or_else(PoisonError::into_inner)
        .0
        .push(socket);
    start
}

fn loopback(port: u16) -> SocketAddr {
    SocketAddr::from(([127, 0, 0, 1], port))
}

/// Binds the port if it is free. The socket does not listen, so it cannot block a node: if another test forks, the child has a copy
/// of it until its `exec`.
fn probe(port: u16) -> Option<Socket> {
    let socket = Socket::new(Domain::IPV4, Type::STREAM, None).ok()?;
    socket.set_reuse_address(true).ok()?;
    socket.bind(&loopback(port).into()).ok()?;
    Some(socket)
}

/// Claims one block after the other, and gives its first port with the claim.
fn unclaimed_blocks() -> impl Iterator<Item = (u16, UnixDatagram)> {
    let starts = CANDIDATES.step_by(BLOCK.into());
    starts.filter_map(|start| Some((start, claim(&format!("ports-{start}"))?)))
}

/// Takes a lock for the whole machine. It is an abstract socket name, which the kernel frees even if the process crashes.
pub(crate) fn claim(name: &str) -> Option<UnixDatagram> {
    let address = net::SocketAddr::from_abstract_name(format!("flotte-tests-{name}"));
    UnixDatagram::bind_addr(&address.ok()?).ok()
}

#[cfg(test)]
mod tests {
    use std::net::TcpListener;

    use super::*;

    #[test]
    fn a_probe_finds_a_listener_and_blocks_none() {
        let address = free_address();
        let _copy_in_a_child = probe(address.port()).expect("the port is free");
        let _node = TcpListener::bind(address).expect("the port is still free");
        assert!(probe(address.port()).is_none());
    }
}
