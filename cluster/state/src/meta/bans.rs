//! All bans of clients. A pure function of commands and state time. The next entry removes a ban that has ended, so readers pass
//! the current time.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::ops::Bound;

use bytes::Bytes;
use flotte_proto::{AddBan, BanRecord, BanReply, RemoveBan};
use prost::Message;

use super::ban::{Ban, BanTarget, IpNetwork};

/// The bans, in the order of their targets.
#[derive(Debug, Default)]
pub struct Bans {
    all: BTreeMap<BanTarget, Ban>,
    /// The bans that have an end, earliest first.
    ends: BTreeSet<(u64, BanTarget)>,
    /// The number of banned networks of each [`IpNetwork::shape`]. An address is looked up once for each shape.
    shapes: BTreeMap<(bool, u8), usize>,
    /// The total size of names and reasons.
    bytes: usize,
}

impl Bans {
    /// The most bans. All replicas must agree on both limits, so a change needs a new feature level.
    pub const COUNT_MAX: usize = 100_000;
    /// The limit for the names and reasons of all bans together.
    pub const BYTES_MAX: usize = 16 << 20;

    /// Tells whether there is no ban, not even one that has ended.
    pub fn is_empty(&self) -> bool {
        self.all.is_empty()
    }

    pub fn count(&self, now_ms: u64) -> usize {
        let ended = self.ends.iter().take_while(|(end, _)| *end <= now_ms);
        self.all.len() - ended.count()
    }

    /// The ban of exactly this target. It may have ended.
    pub fn of(&self, target: &BanTarget) -> Option<&Ban> {
        self.all.get(target)
    }

    /// Finds a ban in force for this client id, user or address.
    pub fn find(
        &self,
        client: &str,
        user: Option<&str>,
        address: Option<IpAddr>,
        now_ms: u64,
    ) -> Option<&Ban> {
        let in_force = |target| self.all.get(&target).filter(|ban| ban.is_in_force(now_ms));
        let of_address = || {
            let address = address?.to_canonical();
            let shapes = self.shapes.keys();
            shapes
                .filter(|(is_v4, _)| *is_v4 == address.is_ipv4())
                .map(|(_, prefix)| IpNetwork::new(address, *prefix))
                .find_map(|network| in_force(BanTarget::Network(network)))
        };
        in_force(BanTarget::Client(client.into()))
            .or_else(|| in_force(BanTarget::User(user?.into())))
            .or_else(of_address)
    }

    /// The bans in force whose targets follow `after`, in order.
    pub fn after(&self, after: Option<&BanTarget>, now_ms: u64) -> impl Iterator<Item = &Ban> {
        let start = after.map_or(Bound::Unbounded, Bound::Excluded);
        let rest = self.all.range::<BanTarget, _>((start, Bound::Unbounded));
        rest.map(|(_, ban)| ban)
            .filter(move |ban| ban.is_in_force(now_ms))
    }

    /// Tells whether all these bans can be added, in this order. Their targets must differ.
    pub fn has_space_for<'a>(&self, mut bans: impl Iterator<Item = &'a Ban>) -> bool {
        let (mut count, mut bytes) = (self.all.len(), self.bytes);
        bans.all(|ban| {
            let former = self.all.get(&ban.target);
            count += usize::from(former.is_none());
            bytes = bytes.saturating_sub(former.map_or(0, Ban::bytes)) + ban.bytes();
            count <= Self::COUNT_MAX && bytes <= Self::BYTES_MAX
        })
    }

    /// Adds or replaces a ban if there is capacity. Returns the encoded [`BanReply`].
    pub(super) fn handle_add(&mut self, add: AddBan, now_ms: u64) -> Result<Bytes, String> {
        let ban = Ban::starting(add, now_ms)?;
        if !self.has_space_for(std::iter::once(&ban)) {
            return Ok(reply(None));
        }
        let reply = reply(Some(&ban));
        self.insert(ban);
        Ok(reply)
    }

    /// Removes a ban. Returns the encoded [`BanReply`].
    pub(super) fn handle_remove(
        &mut self,
        remove: RemoveBan,
        now_ms: u64,
    ) -> Result<Bytes, String> {
        let removed = self.remove(&BanTarget::from_wire(remove.target)?);
        Ok(reply(
            removed.as_ref().filter(|ban| ban.is_in_force(now_ms)),
        ))
    }

    /// Removes at most `limit` bans that have ended, earliest first.
    pub(super) fn expire(&mut self, now_ms: u64, limit: usize) {
        let ended = self.ends.iter().take_while(|(end, _)| *end <= now_ms);
        let ended: Vec<_> = ended.take(limit).cloned().collect();
        for (_, target) in ended {
            self.remove(&target);
        }
    }

    pub(super) fn records(&self) -> impl Iterator<Item = BanRecord> {
        self.all.values().map(Ban::to_wire)
    }

    pub(super) fn restore(&mut self, record: BanRecord) -> Result<(), String> {
        Ban::from_wire(record).map(|ban| self.insert(ban))
    }

    fn insert(&mut self, ban: Ban) {
        self.remove(&ban.target);
        self.bytes += ban.bytes();
        if let Some(end) = ban.until_ms {
            self.ends.insert((end, ban.target.clone()));
        }
        if let BanTarget::Network(network) = ban.target {
            *self.shapes.entry(network.shape()).or_default() += 1;
        }
        self.all.insert(ban.target.clone(), ban);
    }

    fn remove(&mut self, target: &BanTarget) -> Option<Ban> {
        let (target, ban) = self.all.remove_entry(target)?;
        self.bytes -= ban.bytes();
        if let BanTarget::Network(network) = target {
            self.shapes.retain(|shape, count| {
                *count -= usize::from(*shape == network.shape());
                *count > 0
            });
        }
        if let Some(end) = ban.until_ms {
            self.ends.remove(&(end, target));
        }
        Some(ban)
    }
}

fn reply(ban: Option<&Ban>) -> Bytes {
    let ban = ban.map(Ban::to_wire);
    BanReply { ban }.encode_to_vec().into()
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    fn client(id: impl ToString) -> BanTarget {
        BanTarget::Client(id.to_string())
    }

    fn network(address: &str, prefix: u8) -> BanTarget {
        BanTarget::Network(IpNetwork::new(address.parse().unwrap(), prefix))
    }

    /// Adds a ban at the time 1,000. Returns whether there was capacity.
    fn add(bans: &mut Bans, target: &BanTarget, duration_s: u32) -> bool {
        let add = AddBan {
            target: Some(target.to_wire()),
            reason: String::new(),
            duration_s,
            ..Default::default()
        };
        !bans.handle_add(add, 1_000).unwrap().is_empty()
    }

    #[test]
    fn an_address_is_banned_by_any_network_that_holds_it() {
        let mut bans = Bans::default();
        for (address, prefix) in [
            ("10.0.0.0", 8),
            ("11.0.0.0", 8),
            ("fd00::", 8),
            ("::1", 128),
        ] {
            add(&mut bans, &network(address, prefix), 0);
        }
        bans.remove(&network("11.0.0.0", 8));
        let is_banned = |ip: &str| bans.find("c", None, ip.parse().ok(), 0).is_some();
        for ip in ["10.9.8.7", "::ffff:10.9.8.7", "fdff::1", "::1"] {
            assert!(is_banned(ip), "{ip}");
        }
        for ip in ["11.0.0.1", "253.0.0.1", "a00::1", "::2", "unix"] {
            assert!(!is_banned(ip), "{ip}");
        }
    }

    #[test]
    fn a_ban_ends_at_its_time_and_a_replaced_end_does_not_count() {
        let mut bans = Bans::default();
        for (id, duration_s) in [("short", 1), ("renewed", 1), ("renewed", 0)] {
            add(&mut bans, &client(id), duration_s);
        }
        assert!(bans.find("short", None, None, 1_999).is_some());
        assert!(bans.find("short", None, None, 2_000).is_none());
        assert!(bans.find("other", Some("renewed"), None, 0).is_none());
        assert_eq!((bans.count(1_999), bans.count(2_000)), (2, 1));
        assert_eq!(bans.after(None, 2_000).count(), 1);
        bans.expire(2_000, 10);
        assert_eq!((bans.count(0), bans.bytes), (1, "renewed".len()));
    }

    #[test]
    fn count_and_bytes_are_bounded_and_a_ban_can_still_be_replaced() {
        let long = Bans::BYTES_MAX / BanTarget::NAME_BYTES_MAX;
        for (count, width) in [(Bans::COUNT_MAX, 1), (long, BanTarget::NAME_BYTES_MAX)] {
            let mut bans = Bans::default();
            let mut add = |number: usize| add(&mut bans, &client(format!("{number:width$}")), 0);
            assert!((0..count).all(&mut add));
            assert!(!add(count) && add(0));
            let mut target = Bans::default();
            assert!(target.has_space_for(bans.all.values()));
            self::add(&mut target, &client("own"), 0);
            assert!(!target.has_space_for(bans.all.values()));
        }
    }
}
