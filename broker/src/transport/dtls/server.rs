//! The handshakes and associations of one UDP port, by the address of the client.
//!
//! A handshake sends only in answer to a datagram, because the client repeats its flights anyway. Until the client has returned
//! the cookie, it gets no more bytes than it has sent.

use std::collections::{BTreeSet, VecDeque};
use std::net::SocketAddr;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use dimpl::{Dtls, PskResolver};
use foldhash::fast::RandomState;
use hashbrown::HashMap;

use super::keys::{Key, Keys};
use super::record::{Record, records};
use super::{Association, DtlsError, MESSAGE_BYTES_MAX, Output};

/// With [`QUEUED_MAX`], this bounds what a stranger can make a handshake hold.
const HANDSHAKE_DATAGRAM_BYTES_MAX: usize = 2 << 10;
/// How many datagrams of a handshake may wait for an earlier one.
const QUEUED_MAX: usize = 8;
/// A record with the largest message: its header, nonce and tag.
const DATAGRAM_BYTES_MAX: usize = MESSAGE_BYTES_MAX + 13 + 8 + 8;
/// The library does not answer a repeated flight for this long, and doubles it each time. Clients begin with a second.
const REPEAT_PAUSE: Duration = Duration::from_millis(100);
const REPEATS_MAX: usize = 10;
/// A handshake has three round trips.
const STEPS: u32 = 3;

/// - Getters: [`key_at`](Self::key_at), [`counts`](Self::counts).
/// - Input: `handle_*`.
/// - Commands: [`send`](Self::send), [`release`](Self::release), [`close`](Self::close).
/// - Output: returned by each of them, or by [`poll_unused`](Self::poll_unused).
#[derive(Debug)]
pub struct Server {
    config: Arc<dimpl::Config>,
    resolver: Arc<Resolver>,
    pending_max: usize,
    /// The time for each step of a handshake, and how long an association may be without a client.
    timeout: Duration,
    /// At most `pending_max`. A handshake does not disturb the association of its address until it has succeeded.
    handshakes: HashMap<SocketAddr, Handshake, RandomState>,
    /// The order in which handshakes make room: those without a proven address first, then by age.
    ranks: BTreeSet<(bool, Instant, SocketAddr)>,
    /// Bounded by the clients of the gateway, plus `unused`.
    established: HashMap<SocketAddr, Established, RandomState>,
    /// Since when an address may have been without a client. [`Server::poll_unused`] keeps it at `pending_max`.
    unused: VecDeque<(Instant, SocketAddr)>,
}

/// What a datagram has caused, besides its [`Output`].
#[derive(Debug, PartialEq, Eq)]
pub enum Event {
    /// It belongs to no handshake and no association.
    Dropped,
    /// The handshake has failed. The text is for the log.
    Refused(String),
    /// The association of this address has ended.
    Ended,
}

#[derive(Debug)]
struct Handshake {
    association: Association,
    random: [u8; 32],
    since: Instant,
    /// The client has returned the cookie, so it receives at its address.
    is_proven: bool,
    /// Bytes received minus bytes sent.
    credit: usize,
    claim: Option<Claim>,
}

#[derive(Debug)]
struct Established {
    association: Association,
    key: Arc<Key>,
    /// The random of the handshake, until the first message shows that the client has finished it, too.
    finishing: Option<[u8; 32]>,
    /// Its latest entry in [`Server::unused`].
    released: Instant,
}

/// The key of the identity that a client has named, or that identity if it is unknown.
type Claim = Result<Arc<Key>, String>;

/// The library asks for a key, and does not tell later which one it has used. So this keeps the last answer.
#[derive(Debug)]
struct Resolver(Mutex<(Arc<Keys>, Option<Claim>)>);

impl Server {
    pub fn new(keys: Arc<Keys>, pending_max: usize, timeout: Duration) -> Result<Self, DtlsError> {
        let resolver = Arc::new(Resolver(Mutex::new((keys, None))));
        let config = dimpl::Config::builder()
            .with_psk_server(None, Arc::clone(&resolver) as _)
            .max_queue_rx(QUEUED_MAX)
            .flight_start_rto(REPEAT_PAUSE)
            .flight_retries(REPEATS_MAX)
            .handshake_timeout(timeout * STEPS);
        Ok(Self {
            config: Arc::new(config.build()?),
            resolver,
            pending_max,
            timeout,
            handshakes: HashMap::default(),
            ranks: BTreeSet::new(),
            established: HashMap::default(),
            unused: VecDeque::new(),
        })
    }

    /// The key that the client at this address has proved.
    pub fn key_at(&self, address: SocketAddr) -> Option<&Arc<Key>> {
        Some(&self.established.get(&address)?.key)
    }

    /// How many handshakes and associations there are.
    pub fn counts(&self) -> [usize; 2] {
        [self.handshakes.len(), self.established.len()]
    }

    pub fn handle_datagram(
        &mut self,
        (datagram, from): (&[u8], SocketAddr),
        now: Instant,
        output: &mut Output,
    ) -> Option<Event> {
        let Some(records) = records(datagram).filter(|_| datagram.len() <= DATAGRAM_BYTES_MAX)
        else {
            return Some(Event::Dropped);
        };
        if records[0].is_of_handshake() && datagram.len() > HANDSHAKE_DATAGRAM_BYTES_MAX {
            return Some(Event::Dropped);
        }
        let hello = records[0].client_hello();
        let randoms = [
            self.handshakes.get(&from).map(|begun| begun.random),
            self.established.get(&from).and_then(|open| open.finishing),
        ];
        let hello = hello.filter(|hello| hello.is_first && !randoms.contains(&Some(hello.random)));
        let mut handshake = match &hello {
            Some(hello) => self.begin(hello.random, now),
            None if records[0].is_of_handshake() => match self.take_handshake(from) {
                Some(handshake) => handshake,
                None => return self.decrypt((datagram, from), &records, now, output),
            },
            None => return self.decrypt((datagram, from), &records, now, output),
        };
        let stepped = handshake.handle_datagram(datagram, now, output);
        handshake.claim = self.resolver.lock().1.take().or(handshake.claim);
        if let Err(error) = stepped {
            return Some(Event::Refused(refusal(handshake.claim, &error)));
        }
        if output.is_established {
            return self.establish(handshake, from, now, output);
        }
        // A hello that the library ignores leaves no state.
        if hello.is_some_and(|hello| hello.is_whole) && output.datagrams.is_empty() {
            let why = "its hello is malformed, or does not offer TLS_PSK_WITH_AES_128_CCM_8";
            return Some(Event::Refused(why.into()));
        }
        self.keep(handshake, from);
        None
    }

    /// Forgets the handshakes that have had their time.
    pub fn handle_time(&mut self, now: Instant) {
        let overdue = self.ranks.iter();
        let overdue = overdue.filter(|(_, since, _)| *since + self.timeout * STEPS <= now);
        for (_, _, address) in Vec::from_iter(overdue.copied()) {
            self.take_handshake(address);
        }
    }

    /// Takes the keys that are in force. Returns the addresses whose key is no longer among them, or `None` if nothing has changed.
    pub fn handle_keys(&mut self, keys: &Arc<Keys>) -> Option<Vec<SocketAddr>> {
        let former = std::mem::replace(&mut self.resolver.lock().0, Arc::clone(keys));
        (!Arc::ptr_eq(&former, keys)).then(|| {
            let revoked = self.established.iter();
            let revoked = revoked.filter(|(_, open)| !keys.has(&open.key));
            revoked.map(|(address, _)| *address).collect()
        })
    }

    /// Encrypts a message. The output is empty if the address has no association.
    pub fn send(&mut self, message: &[u8], to: SocketAddr) -> Output {
        let mut output = Output::default();
        if let Some(open) = self.established.get_mut(&to)
            && open.association.send(message, &mut output).is_err()
        {
            self.established.remove(&to);
        }
        output
    }

    /// The client at this address is gone. Its association stays for a while, because it may connect again.
    pub fn release(&mut self, address: SocketAddr, now: Instant) {
        if let Some(open) = self.established.get_mut(&address) {
            open.released = now;
            self.unused.push_back((now, address));
        }
    }

    pub fn close(&mut self, address: SocketAddr) -> Output {
        let mut output = Output::default();
        if let Some(open) = self.established.remove(&address) {
            open.association.close(&mut output);
        }
        output
    }

    /// An address whose association must be closed, unless it has a client by now.
    pub fn poll_unused(&mut self, now: Instant) -> Option<SocketAddr> {
        loop {
            let is_full = self.unused.len() > self.pending_max;
            let is_due = |(since, _): &mut (Instant, _)| is_full || *since + self.timeout <= now;
            let (since, address) = self.unused.pop_front_if(is_due)?;
            let open = self.established.get(&address);
            if open.is_some_and(|open| open.released == since) {
                return Some(address);
            }
        }
    }

    fn begin(&self, random: [u8; 32], now: Instant) -> Handshake {
        let mut dtls = Dtls::new_12_psk(Arc::clone(&self.config), now);
        // The library draws its random here. No timer runs yet, so it cannot fail.
        let _ = dtls.handle_timeout(now);
        Handshake {
            association: Association(Box::new(dtls)),
            random,
            since: now,
            is_proven: false,
            credit: 0,
            claim: None,
        }
    }

    fn keep(&mut self, handshake: Handshake, address: SocketAddr) {
        self.take_handshake(address);
        if self.handshakes.len() >= self.pending_max
            && let Some((_, _, first)) = self.ranks.first().copied()
        {
            self.take_handshake(first);
        }
        self.ranks
            .insert((handshake.is_proven, handshake.since, address));
        self.handshakes.insert(address, handshake);
    }

    fn take_handshake(&mut self, address: SocketAddr) -> Option<Handshake> {
        let handshake = self.handshakes.remove(&address)?;
        self.ranks
            .remove(&(handshake.is_proven, handshake.since, address));
        Some(handshake)
    }

    fn establish(
        &mut self,
        handshake: Handshake,
        address: SocketAddr,
        now: Instant,
        output: &mut Output,
    ) -> Option<Event> {
        let key = handshake.claim.and_then(Result::ok);
        let Some(key) = key.filter(|key| self.resolver.lock().0.has(key)) else {
            *output = Output::default();
            return Some(Event::Refused("its key was removed meanwhile".into()));
        };
        let established = Established {
            association: handshake.association,
            key,
            finishing: Some(handshake.random),
            released: now,
        };
        self.established.insert(address, established);
        self.release(address, now);
        None
    }

    fn decrypt(
        &mut self,
        (datagram, from): (&[u8], SocketAddr),
        records: &[Record<'_>],
        now: Instant,
        output: &mut Output,
    ) -> Option<Event> {
        // Anybody can forge a plain record. So after the handshake, the library sees none.
        let is_encrypted = records.iter().all(|record| record.is_encrypted);
        let open = self.established.get_mut(&from);
        let Some(open) = open.filter(|open| is_encrypted || open.finishing.is_some()) else {
            return Some(Event::Dropped);
        };
        let stepped = open.association.handle_time(now, output);
        let stepped = stepped.and_then(|()| open.association.handle_datagram(datagram, output));
        if stepped.is_err() || output.is_closed {
            self.established.remove(&from);
            return Some(Event::Ended);
        }
        if !output.messages.is_empty() {
            open.finishing = None;
        }
        (output.messages.is_empty() && output.datagrams.is_empty()).then_some(Event::Dropped)
    }
}

impl Handshake {
    fn handle_datagram(
        &mut self,
        datagram: &[u8],
        now: Instant,
        output: &mut Output,
    ) -> Result<(), DtlsError> {
        self.association.handle_datagram(datagram, output)?;
        // The time comes second. Otherwise the library would repeat the flight that this datagram answers.
        if output.datagrams.is_empty() {
            self.association.handle_time(now, output)?;
        }
        self.credit += datagram.len();
        output.datagrams.retain(|answer| {
            let records = records(answer).unwrap_or_default();
            self.is_proven |= records.iter().any(Record::is_server_hello);
            let left = self.credit.checked_sub(answer.len());
            self.credit = left.unwrap_or(self.credit);
            self.is_proven || left.is_some()
        });
        Ok(())
    }
}

impl Resolver {
    fn lock(&self) -> MutexGuard<'_, (Arc<Keys>, Option<Claim>)> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl PskResolver for Resolver {
    fn resolve(&self, identity: &[u8]) -> Option<Vec<u8>> {
        let (keys, claim) = &mut *self.lock();
        let key = str::from_utf8(identity)
            .ok()
            .and_then(|text| keys.find(text));
        let unknown = || {
            String::from_utf8_lossy(identity)
                .chars()
                .take(128)
                .collect()
        };
        *claim = Some(key.cloned().ok_or_else(unknown));
        key.map(|key| key.secret.to_vec())
    }
}

/// Why a handshake has failed. The client is not told, so it cannot find out which identities exist.
fn refusal(claim: Option<Claim>, error: &DtlsError) -> String {
    match claim {
        None => error.to_string(),
        Some(Ok(key)) => format!(
            "identity {:?} seems to have another key: {error}",
            key.identity
        ),
        Some(Err(identity)) => format!("identity {identity:?} is not in `sn.psk_file`"),
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests;
