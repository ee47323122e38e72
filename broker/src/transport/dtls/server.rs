//! The handshakes and associations of one UDP port, by the address of the client.
//!
//! Anybody can forge a plain datagram. So a handshake disturbs no other until its client has returned the cookie, and no
//! association until it has succeeded.

use std::collections::VecDeque;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use dimpl::PskResolver;
use foldhash::fast::RandomState;
use hashbrown::HashMap;

use super::handshakes::{Claim, Handshake, Handshakes};
use super::keys::{Key, Keys};
use super::record::{Record, records};
use super::{Association, DtlsError, MESSAGE_BYTES_MAX, Output};

/// With [`QUEUED_MAX`], these bound what a stranger can make a handshake hold. The library takes 6 KiB for a record.
const HANDSHAKE_DATAGRAM_BYTES_MAX: usize = 2 << 10;
const HANDSHAKE_RECORDS_MAX: usize = 4;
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
    /// The handshakes before and after the cookie, at most `pending_max` of each.
    unproven: Handshakes,
    proven: Handshakes,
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
struct Established {
    association: Association,
    key: Arc<Key>,
    /// The random of the handshake, until the first message shows that the client has finished it, too.
    finishing: Option<[u8; 32]>,
    since: Instant,
    /// Its latest entry in [`Server::unused`].
    released: Instant,
}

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
            unproven: Handshakes::new(pending_max),
            proven: Handshakes::new(pending_max),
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
        [
            self.unproven.len() + self.proven.len(),
            self.established.len(),
        ]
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
        let first = &records[0];
        let records_max = match first.is_of_client_hello() {
            true => 1,
            false => HANDSHAKE_RECORDS_MAX,
        };
        let is_large = datagram.len() > HANDSHAKE_DATAGRAM_BYTES_MAX || records.len() > records_max;
        if first.is_of_handshake() && is_large {
            return Some(Event::Dropped);
        }
        let hello = first.client_hello();
        let Some(mut handshake) = self.take_handshake(first, from, now) else {
            if hello.is_none() || self.established.contains_key(&from) {
                return self.decrypt((datagram, from), &records, now, output);
            }
            // The client can begin again at once.
            output.datagrams.push(first.refusal());
            let why = "its first hello is forgotten, or went to another node";
            return Some(Event::Refused(why.into()));
        };
        let stepped = handshake.handle_datagram((datagram, hello.as_ref()), now, output);
        handshake.claim = self.resolver.lock().1.take().or(handshake.claim);
        if let Err(error) = stepped {
            if first.is_of_client_hello() {
                output.datagrams = vec![first.refusal()];
            }
            return Some(Event::Refused(refusal(handshake.claim, &error)));
        }
        if output.is_established {
            return self.establish(handshake, from, now, output);
        }
        // A hello that the library ignores leaves no state.
        if handshake.is_unanswered() && hello.is_some_and(|hello| hello.is_whole) {
            output.datagrams.push(first.refusal());
            let why = "its hello is malformed, or does not offer TLS_PSK_WITH_AES_128_CCM_8";
            return Some(Event::Refused(why.into()));
        }
        match handshake.is_proven {
            true => self.proven.put(handshake, from),
            false => self.unproven.put(handshake, from),
        }
        None
    }

    /// Forgets the handshakes that have had their time.
    pub fn handle_time(&mut self, now: Instant) {
        self.unproven.expire(self.timeout * STEPS, now);
        self.proven.expire(self.timeout * STEPS, now);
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
            let Some(open) = open.filter(|open| open.released == since) else {
                continue;
            };
            // The client may still repeat its last flight.
            let is_awaited = open.finishing.is_some() && now < open.since + self.timeout * STEPS;
            if is_full || !is_awaited {
                return Some(address);
            }
            self.release(address, now);
        }
    }

    /// The handshake that a datagram with this first record begins or continues.
    fn take_handshake(
        &mut self,
        first: &Record<'_>,
        from: SocketAddr,
        now: Instant,
    ) -> Option<Handshake> {
        let Some(hello) = first.client_hello() else {
            let fragment = first.is_of_client_hello().then(|| self.unproven.take(from));
            let other = || first.is_of_handshake().then(|| self.proven.take(from))?;
            return fragment.flatten().or_else(other);
        };
        for handshakes in [&mut self.proven, &mut self.unproven] {
            if handshakes.random_at(from) == Some(hello.random) {
                return handshakes.take(from);
            }
        }
        let finishing = self.established.get(&from).and_then(|open| open.finishing);
        let is_new = hello.is_first && finishing != Some(hello.random);
        is_new.then(|| Handshake::new(Arc::clone(&self.config), hello.random, now))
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
            since: now,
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

/// Why a handshake has failed. A client that has named an identity is not told, so it cannot find out which ones exist.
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
