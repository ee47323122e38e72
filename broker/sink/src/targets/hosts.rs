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

/// An attempt at one host. It counts as failed if it is dropped, so a connect that is cut off by a timeout does not begin with the
/// same host again.
pub(super) struct Trial<'a> {
    rotation: &'a Rotation,
    pub at: usize,
    next: usize,
    pub is_last: bool,
}

impl Rotation {
    /// Gives each of `count` hosts once.
    pub fn order(&self, count: usize) -> impl Iterator<Item = Trial<'_>> {
        let first = self.0.load(Ordering::Relaxed);
        (0..count).map(move |step| Trial {
            rotation: self,
            at: (first + step) % count,
            next: (first + step + 1) % count,
            is_last: step + 1 == count,
        })
    }

    /// The host at this place has turned out to be of no use.
    pub fn pass(&self, at: usize, count: usize) {
        self.0.store((at + 1) % count, Ordering::Relaxed);
    }
}

impl Trial<'_> {
    pub fn keep(mut self) {
        self.next = self.at;
    }
}

impl Drop for Trial<'_> {
    fn drop(&mut self) {
        self.rotation.0.store(self.next, Ordering::Relaxed);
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

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn only_a_failure_changes_the_first_host() {
        let rotation = Rotation::default();
        let first = || rotation.order(2).next().unwrap();
        let together = [first(), first()];
        assert_eq!(together.each_ref().map(|one| one.at), [0, 0]);
        together.into_iter().for_each(Trial::keep);
        drop(first());
        assert_eq!(first().at, 1);
    }
}
