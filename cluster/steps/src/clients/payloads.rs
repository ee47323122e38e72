//! Keeps equal payloads in one allocation. A node without a replica fetches a broadcast once for each of its clients, and would
//! otherwise hold it that often.

use std::hash::{BuildHasher as _, Hasher as _};
use std::sync::{Arc, OnceLock, Weak};

use bytes::Bytes;
use foldhash::fast::RandomState;
use hashbrown::HashMap;
use parking_lot::Mutex;

/// The payloads that are in use, by their hash. An entry ends with the last user of its payload.
#[derive(Debug, Default)]
pub struct Payloads {
    all: Mutex<HashMap<u64, Weak<Entry>, RandomState>>,
    hashes: RandomState,
}

#[derive(Debug)]
struct Entry {
    hash: u64,
    /// The first user fills it, outside the lock of the map.
    bytes: OnceLock<Vec<u8>>,
    payloads: Arc<Payloads>,
}

struct Owner(Arc<Entry>);

impl Payloads {
    /// Returns the pieces as one payload, which does not refer to their memory.
    pub fn share(self: &Arc<Self>, pieces: &[Bytes]) -> Bytes {
        let mut hasher = self.hashes.build_hasher();
        pieces.iter().for_each(|piece| hasher.write(piece));
        self.share_by(hasher.finish(), pieces)
    }

    fn share_by(self: &Arc<Self>, hash: u64, pieces: &[Bytes]) -> Bytes {
        let mut all = self.all.lock();
        let entry = all.get(&hash).and_then(Weak::upgrade).unwrap_or_else(|| {
            let (bytes, payloads) = (OnceLock::new(), Arc::clone(self));
            let entry = Arc::new(Entry {
                hash,
                bytes,
                payloads,
            });
            all.insert(hash, Arc::downgrade(&entry));
            entry
        });
        drop(all);
        let held = &entry.bytes.get_or_init(|| pieces.concat())[..];
        match pieces
            .iter()
            .try_fold(held, |rest, piece| rest.strip_prefix(&piece[..]))
        {
            Some([]) => Bytes::from_owner(Owner(entry)),
            // Another payload has this hash.
            _ => pieces.concat().into(),
        }
    }
}

impl AsRef<[u8]> for Owner {
    fn as_ref(&self) -> &[u8] {
        self.0
            .bytes
            .get()
            .expect("an entry is filled before it gets an owner")
    }
}

impl Drop for Entry {
    fn drop(&mut self) {
        let mut all = self.payloads.all.lock();
        // A new entry may have taken the place already.
        if all
            .get(&self.hash)
            .is_some_and(|one| one.strong_count() == 0)
        {
            all.remove(&self.hash);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn equal_payloads_share_their_memory_until_the_last_one_is_dropped() {
        let payloads = Arc::<Payloads>::default();
        let [first, second] = [(); 2].map(|()| payloads.share(&["firm".into(), "ware".into()]));
        assert_eq!(
            (&first[..], first.as_ptr()),
            (&b"firmware"[..], second.as_ptr())
        );
        drop(first);
        assert_eq!(payloads.all.lock().len(), 1);
        drop(second);
        assert_eq!(payloads.all.lock().len(), 0);
    }

    #[test]
    fn payloads_with_one_hash_stay_apart() {
        let (payloads, all) = (Arc::<Payloads>::default(), ["ab", "a", "abc", "ax"]);
        assert_eq!(all.map(|text| payloads.share_by(7, &[text.into()])), all);
    }
}
