//! One ban of clients, and its form in the log and in snapshots. The rules here decide which commands are void, so a change needs
//! a new feature level.

use std::fmt;
use std::net::IpAddr;

use flotte_proto::ban_target::Kind;
use flotte_proto::{AddBan, BanNetwork, BanRecord};
use ipnet::IpNet;

/// A ban. Its times are state time, in ms since the Unix epoch.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Ban {
    /// Who may not connect.
    pub target: BanTarget,
    /// The operator's note. Never empty.
    pub reason: Option<String>,
    /// When the ban was added or last replaced.
    pub since_ms: u64,
    /// When it ends, if it does.
    pub until_ms: Option<u64>,
}

/// Who is banned.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum BanTarget {
    Client(String),
    User(String),
    /// An address, or a range of addresses.
    Network(IpNetwork),
}

/// An IP network in its only form: host bits are zero, and an IPv4-mapped IPv6 network is an IPv4 network.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct IpNetwork {
    address: IpAddr,
    prefix: u8,
}

impl Ban {
    pub const REASON_BYTES_MAX: usize = 1_024;

    /// Tells whether the ban has not ended at the state time `now_ms`.
    pub fn is_in_force(&self, now_ms: u64) -> bool {
        self.until_ms.is_none_or(|until| until > now_ms)
    }

    /// The ban that a command adds at the state time `now_ms`.
    pub(super) fn starting(add: AddBan, now_ms: u64) -> Result<Ban, String> {
        let until_ms = match (add.until_ms, u64::from(add.duration_s)) {
            (0, seconds @ 1..) => now_ms.saturating_add(seconds * 1_000),
            (until_ms, _) => until_ms,
        };
        Ban::from_wire(BanRecord {
            target: add.target,
            reason: add.reason,
            since_ms: if add.since_ms == 0 {
                now_ms
            } else {
                add.since_ms
            },
            until_ms,
        })
    }

    pub fn from_wire(record: BanRecord) -> Result<Ban, String> {
        if record.reason.len() > Self::REASON_BYTES_MAX {
            return Err("the reason of a ban is too long".into());
        }
        Ok(Ban {
            target: BanTarget::from_wire(record.target)?,
            reason: Some(record.reason).filter(|reason| !reason.is_empty()),
            since_ms: record.since_ms,
            until_ms: Some(record.until_ms).filter(|until| *until != 0),
        })
    }

    pub fn to_wire(&self) -> BanRecord {
        BanRecord {
            target: Some(self.target.to_wire()),
            reason: self.reason.clone().unwrap_or_default(),
            since_ms: self.since_ms,
            until_ms: self.until_ms.unwrap_or(0),
        }
    }

    /// The size of the name and the reason.
    pub(super) fn bytes(&self) -> usize {
        let name = match &self.target {
            BanTarget::Client(name) | BanTarget::User(name) => name.len(),
            BanTarget::Network(_) => 0,
        };
        name + self.reason.as_ref().map_or(0, String::len)
    }
}

impl BanTarget {
    /// The longest client id or user name that can be banned.
    pub const NAME_BYTES_MAX: usize = 4_096;

    pub(super) fn from_wire(target: Option<flotte_proto::BanTarget>) -> Result<BanTarget, String> {
        let fits = |name: &str| (1..=Self::NAME_BYTES_MAX).contains(&name.len());
        let target = match target.and_then(|target| target.kind) {
            Some(Kind::Client(id)) if fits(&id) => Some(BanTarget::Client(id)),
            Some(Kind::User(name)) if fits(&name) => Some(BanTarget::User(name)),
            Some(Kind::Network(network)) => IpNetwork::from_wire(&network).map(BanTarget::Network),
            _ => None,
        };
        target.ok_or_else(|| "a ban has no valid target".into())
    }

    pub fn to_wire(&self) -> flotte_proto::BanTarget {
        let kind = match self {
            BanTarget::Client(id) => Kind::Client(id.clone()),
            BanTarget::User(name) => Kind::User(name.clone()),
            BanTarget::Network(network) => Kind::Network(network.to_wire()),
        };
        flotte_proto::BanTarget { kind: Some(kind) }
    }
}

/// Names the target in a sentence.
impl fmt::Display for BanTarget {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            BanTarget::Client(id) => write!(out, "client `{id}`"),
            BanTarget::User(name) => write!(out, "user `{name}`"),
            BanTarget::Network(network) => write!(out, "address {network}"),
        }
    }
}

impl IpNetwork {
    /// The network of the first `prefix` bits of an address. A prefix that is too long means the whole address.
    pub fn new(address: IpAddr, prefix: u8) -> IpNetwork {
        let prefix = prefix.min(bits_of(address));
        let address = IpNet::new_assert(address, prefix).network();
        // A masked address is IPv4-mapped only if the prefix covers the first 96 bits.
        let canonical = address.to_canonical();
        IpNetwork {
            address: canonical,
            prefix: prefix - (bits_of(address) - bits_of(canonical)),
        }
    }

    /// Whether it is an IPv4 network, and the length of its prefix.
    pub(super) fn shape(self) -> (bool, u8) {
        (self.address.is_ipv4(), self.prefix)
    }

    fn from_wire(network: &BanNetwork) -> Option<IpNetwork> {
        let bytes: &[u8] = &network.address;
        let v4 = <[u8; 4]>::try_from(bytes).map(IpAddr::from);
        let address = v4.or_else(|_| <[u8; 16]>::try_from(bytes).map(IpAddr::from));
        let prefix = u8::try_from(network.prefix).ok()?;
        Some(IpNetwork::new(address.ok()?, prefix))
    }

    fn to_wire(self) -> BanNetwork {
        let address = match self.address {
            IpAddr::V4(v4) => v4.octets().to_vec(),
            IpAddr::V6(v6) => v6.octets().to_vec(),
        };
        BanNetwork {
            address: address.into(),
            prefix: self.prefix.into(),
        }
    }
}

/// CIDR notation, without the prefix for a single address.
impl fmt::Display for IpNetwork {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.prefix == bits_of(self.address) {
            true => write!(out, "{}", self.address),
            false => write!(out, "{}/{}", self.address, self.prefix),
        }
    }
}

fn bits_of(address: IpAddr) -> u8 {
    if address.is_ipv4() { 32 } else { 128 }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn a_network_has_one_form() {
        for (address, prefix, form) in [
            ("10.1.2.3", 32, "10.1.2.3"),
            ("10.1.2.3", 200, "10.1.2.3"),
            ("10.1.2.3", 8, "10.0.0.0/8"),
            ("10.1.2.3", 0, "0.0.0.0/0"),
            ("::ffff:10.1.2.3", 128, "10.1.2.3"),
            ("::ffff:10.1.2.3", 96, "0.0.0.0/0"),
            ("::ffff:10.1.2.3", 95, "::fffe:0:0/95"),
            ("2001:DB8::1", 32, "2001:db8::/32"),
            ("2001:db8::1", 0, "::/0"),
        ] {
            let network = IpNetwork::new(address.parse().unwrap(), prefix);
            assert_eq!(network.to_string(), form);
            assert_eq!(IpNetwork::from_wire(&network.to_wire()), Some(network));
        }
    }

    #[test]
    fn names_and_reasons_are_bounded() {
        let is_valid = |name_bytes, reason_bytes| {
            let add = AddBan {
                target: Some(BanTarget::Client("c".repeat(name_bytes)).to_wire()),
                reason: "r".repeat(reason_bytes),
                duration_s: 0,
                ..Default::default()
            };
            Ban::starting(add, 0).is_ok()
        };
        assert!(is_valid(1, 0) && is_valid(4_096, 1_024));
        assert!(!is_valid(0, 0) && !is_valid(4_097, 0) && !is_valid(1, 1_025));
    }
}
