//! Reserves file descriptors for the node itself. The kernel always assigns the lowest free number. Client sockets are moved to
//! numbers above a threshold, so the journal, snapshots and links always find a number below it. This needs no counting, and
//! still works if an operator lowers the limit of the running process.

use std::os::fd::{AsFd, AsRawFd, OwnedFd, RawFd};
use std::sync::OnceLock;
use std::sync::atomic::{AtomicUsize, Ordering};

use flotte_cluster::descriptors::{limit, reserve};
use flotte_transport::Accepted;
use rustix::io::fcntl_dupfd_cloexec;
use tracing::warn;

/// The assumed number of open files if `/proc` cannot be read.
const OPEN_USUALLY: usize = 64;
/// Maximum number of descriptors freed before they are needed.
const AHEAD_MAX: usize = 64;

/// The range of descriptor numbers for clients.
#[derive(Debug, Default)]
pub struct Descriptors {
    /// The lowest number of the range. Set once the node has opened its own files.
    first: OnceLock<RawFd>,
    /// The clients that need no descriptor: those of MQTT-SN.
    pub exempt: AtomicUsize,
}

impl Descriptors {
    /// Starts the client range above the open files and the reserve. Call it once the node has opened its own files. `wanted` is
    /// `limits.max_connections`.
    pub fn begin(&self, wanted: Option<u32>) {
        let open = std::fs::read_dir("/proc/self/fd").map_or(OPEN_USUALLY, Iterator::count);
        let first = open.saturating_add(usize::try_from(reserve()).unwrap_or(usize::MAX));
        // A second call changes nothing.
        let _ = self.first.set(RawFd::try_from(first).unwrap_or(RawFd::MAX));
        let (fit, limit) = (self.clients_max(), limit());
        if let Some(wanted) = wanted.filter(|wanted| *wanted as usize > fit) {
            warn!(
                "limits.max_connections is {wanted}, but this process may have only {limit} open files, enough for {fit} clients: raise \
                 that limit (LimitNOFILE of the service, `ulimit -n`)"
            );
        }
    }

    fn first(&self) -> RawFd {
        self.first.get().copied().unwrap_or(0)
    }

    /// How many clients fit under the current limit of open files.
    pub fn clients_max(&self) -> usize {
        let first = u64::try_from(self.first()).unwrap_or(0);
        usize::try_from(limit().saturating_sub(first)).unwrap_or(usize::MAX)
    }

    /// Whether this many clients exhaust the range.
    pub fn are_spent(&self, clients: usize) -> bool {
        clients.saturating_sub(self.exempt.load(Ordering::Relaxed)) >= self.clients_max()
    }

    /// Whether this many clients nearly exhaust the range.
    pub fn are_short(&self, clients: usize) -> bool {
        let max = self.clients_max();
        let clients = clients.saturating_sub(self.exempt.load(Ordering::Relaxed));
        clients + (max / 16).clamp(1, AHEAD_MAX) >= max
    }

    /// Moves a client socket into the client range. If the range is full, `Err` returns it with its reserved number.
    pub fn set_apart(&self, socket: Accepted) -> Result<Accepted, Accepted> {
        let (is_apart, moved) = match &socket {
            Accepted::Tcp(stream) => self.above(stream),
            Accepted::Unix(stream) => self.above(stream),
            Accepted::Pipe(_) => return Ok(socket),
        };
        match (moved, &socket) {
            (Some(moved), Accepted::Tcp(_)) => Ok(Accepted::Tcp(moved.into())),
            (Some(moved), _) => Ok(Accepted::Unix(moved.into())),
            (None, _) if is_apart => Ok(socket),
            (None, _) => Err(socket),
        }
    }

    /// Returns whether the socket is already in the client range and, if not, a duplicate in that range.
    fn above(&self, socket: &(impl AsFd + AsRawFd)) -> (bool, Option<OwnedFd>) {
        let is_apart = socket.as_raw_fd() >= self.first();
        let moved = (!is_apart).then(|| fcntl_dupfd_cloexec(socket, self.first()).ok());
        (is_apart, moved.flatten())
    }
}

#[cfg(test)]
mod tests {
    use std::io::{Read as _, Write as _};
    use std::os::unix::net::UnixStream;

    use super::*;

    fn number(socket: &Accepted) -> RawFd {
        match socket {
            Accepted::Tcp(stream) => stream.as_raw_fd(),
            Accepted::Unix(stream) => stream.as_raw_fd(),
            Accepted::Pipe(_) => panic!("a pipe has no descriptor"),
        }
    }

    #[test]
    fn exempt_clients_cause_no_shortage() {
        let descriptors = Descriptors::default();
        let max = descriptors.clients_max();
        assert!(descriptors.are_short(max));
        descriptors.exempt.store(max, Ordering::Relaxed);
        assert!(!descriptors.are_short(max));
    }

    #[test]
    fn client_sockets_move_to_high_descriptors_and_still_work() {
        let descriptors = Descriptors::default();
        descriptors.begin(None);
        let first = descriptors.first();
        assert!(i64::from(first) > i64::try_from(reserve()).unwrap());
        let (mut client, accepted) = UnixStream::pair().unwrap();
        let apart = descriptors.set_apart(Accepted::Unix(accepted)).unwrap();
        let had = number(&apart);
        assert!(had >= first);
        let apart = descriptors.set_apart(apart).unwrap();
        assert_eq!(number(&apart), had, "it has one already");
        client.write_all(b"x").unwrap();
        let Accepted::Unix(mut stream) = apart else {
            panic!("it is a unix socket");
        };
        stream.read_exact(&mut [0]).unwrap();
        drop(stream);
        assert_eq!(client.read(&mut [0]).unwrap(), 0, "it was the only one");
    }

    #[test]
    fn a_socket_is_returned_unchanged_if_the_client_range_is_full() {
        let descriptors = Descriptors::default();
        descriptors.first.set(RawFd::MAX).unwrap();
        let (_client, accepted) = UnixStream::pair().unwrap();
        let had = accepted.as_raw_fd();
        let refused = descriptors.set_apart(Accepted::Unix(accepted)).unwrap_err();
        assert_eq!(number(&refused), had);
        assert!(descriptors.clients_max() == 0 && descriptors.are_short(0));
    }
}
