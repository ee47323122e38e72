//! Opens sockets, and tries the hosts of a target in turn.

use std::io;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use tokio::net::TcpStream;
use tokio::time::timeout;

/// The time for one host, with its handshakes, if another host can be tried.
pub(super) const HOST_WITHIN: Duration = Duration::from_secs(5);
/// The same for one of the addresses of a host.
const ADDRESS_WITHIN: Duration = Duration::from_secs(2);

/// Remembers the host to try first: the last one that has worked, or the one after a failure.
#[derive(Default)]
pub(super) struct Rotation(AtomicUsize);

impl Rotation {
    /// Gives the index of each host once, and whether it is the last. A host counts as failed until [`Rotation::keep`], so a
    /// connect that is cut off by a timeout does not begin with the same host again.
    pub fn order(&self, count: usize) -> impl Iterator<Item = (usize, bool)> {
        let first = self.0.load(Ordering::Relaxed);
        (0..count).map(move |step| {
            let at = (first + step) % count;
            self.keep((at + 1) % count);
            (at, step + 1 == count)
        })
    }

    pub fn keep(&self, at: usize) {
        self.0.store(at, Ordering::Relaxed);
    }
}

/// Sets no keepalive, because each request has a timeout, and idle connections are closed.
pub(super) async fn dial(host: &str, port: u16) -> io::Result<TcpStream> {
    let addresses = flotte_hosts::lookup(host, port).await?;
    let mut error = io::Error::other("the host has no address");
    for (at, address) in addresses.iter().enumerate() {
        let limit = (at + 1 < addresses.len()).then_some(ADDRESS_WITHIN);
        match limited(limit, TcpStream::connect(address)).await {
            Ok(stream) => return stream.set_nodelay(true).map(|()| stream),
            Err(this) => error = this,
        }
    }
    Err(error)
}

pub(super) async fn limited<T>(
    limit: Option<Duration>,
    step: impl Future<Output = io::Result<T>>,
) -> io::Result<T> {
    let Some(limit) = limit else {
        return step.await;
    };
    let why = || format!("no answer within {} ms", limit.as_millis());
    let result = timeout(limit, step).await;
    result.map_err(|_| io::Error::new(io::ErrorKind::TimedOut, why()))?
}
