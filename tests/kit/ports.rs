//! Ports for nodes whose addresses must be known before they start.

use std::net::{SocketAddr, TcpListener};
use std::ops::Range;
use std::os::linux::net::SocketAddrExt as _;
use std::os::unix::net::{self, UnixDatagram};
use std::sync::{Mutex, PoisonError};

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
        let mut addresses = unused.map(|port| SocketAddr::from(([127, 0, 0, 1], port)));
        if let Some(address) = addresses.find(|address| TcpListener::bind(address).is_ok()) {
            return address;
        }
        let (start, socket) = unclaimed_blocks().next().expect("a free block of ports");
        claims.push(socket);
        *unused = start..start + BLOCK;
    }
}

/// The first of 100 consecutive ports that are free now and given to no other test.
pub fn free_block() -> u16 {
    let is_free = |port: u16| TcpListener::bind(("127.0.0.1", port)).is_ok();
    let block = unclaimed_blocks().find(|(start, _)| (*start..start + BLOCK).all(is_free));
    let (start, socket) = block.expect("a free block of ports");
    BLOCKS
        .lock()
        .unwrap_or_else(PoisonError::into_inner)
        .0
        .push(socket);
    start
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
