//! The names of a client, and the conditions by which a rule selects clients.

use std::net::IpAddr;
use std::sync::Arc;

pub use flotte_cluster_types::glob::Glob;
use flotte_config::network::Network;
use flotte_mqtt::ClientId;
use parking_lot::Mutex;
use smallvec::SmallVec;

/// What rules can match about a client.
#[derive(Debug)]
pub struct Names {
    /// The authenticated user name. `None` for an anonymous client, even if its CONNECT has a name.
    pub username: Option<Arc<str>>,
    pub client: ClientId,
    /// The peer address. `None` on a unix socket.
    pub ip: Option<IpAddr>,
    user_traits: Traits,
    client_traits: Traits,
    /// Caches which rules apply to this client, because a client can choose a long name and cause many checks.
    cache: Mutex<RuleCache>,
}

/// The properties of a name that matter when it replaces `%u` or `%c`. Computed once.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Traits {
    /// The name contains `/`.
    pub slash: bool,
    /// The name contains `+` or `#`, so it cannot be part of a topic name.
    pub wildcard: bool,
}

/// The cached indices of the rules that apply to a client.
#[derive(Debug, Default)]
struct RuleCache {
    /// The generation of the cached rules, or 0 if nothing is cached.
    generation: u32,
    places: Option<Arc<[u32]>>,
}

/// The maximum number of cached rules per client. If more rules apply, every check searches for them again.
const CACHED_MAX: usize = 64;

/// Selects the clients of a rule. All given conditions must match.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Who {
    pub user: Option<User>,
    pub client: Option<Glob>,
    /// User names of a group.
    pub group: Option<Arc<[Glob]>>,
    pub ip: Option<Network>,
}

/// A rule's condition on the user name.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum User {
    /// Clients without a user name.
    Nobody,
    /// Clients with a matching user name.
    Named(Glob),
}

impl Names {
    pub fn new(username: Option<Arc<str>>, client: ClientId, ip: Option<IpAddr>) -> Self {
        let user_traits = username.as_deref().map(Traits::of).unwrap_or_default();
        Self {
            user_traits,
            client_traits: Traits::of(client.as_str()),
            username,
            client,
            ip,
            cache: Mutex::default(),
        }
    }

    /// The value for `%u`, if the client has a user name.
    pub(super) fn user_value(&self) -> Option<(&str, Traits)> {
        Some((self.username.as_deref()?, self.user_traits))
    }

    /// The value for `%c`.
    pub(super) fn client_value(&self) -> (&str, Traits) {
        (self.client.as_str(), self.client_traits)
    }

    /// The indices of the rules that apply to this client. Calls `find` unless they are cached for `generation`.
    pub(super) fn cached_rules(
        &self,
        generation: u32,
        find: impl FnOnce() -> SmallVec<[u32; 16]>,
    ) -> SmallVec<[u32; 16]> {
        let cache = self.cache.lock();
        if let Some(places) = &cache.places
            && cache.generation == generation
        {
            return SmallVec::from_slice(places);
        }
        drop(cache);
        let places = find();
        if generation != 0 && places.len() <= CACHED_MAX {
            *self.cache.lock() = RuleCache {
                generation,
                places: Some(places.as_slice().into()),
            };
        }
        places
    }
}

impl PartialEq for Names {
    fn eq(&self, other: &Self) -> bool {
        self.username == other.username && self.client == other.client && self.ip == other.ip
    }
}

impl Traits {
    fn of(name: &str) -> Self {
        Self {
            slash: name.contains('/'),
            wildcard: name.contains(['+', '#']),
        }
    }
}

impl Who {
    /// Whether the client matches all conditions.
    pub fn includes(&self, subject: &Names) -> bool {
        let name = subject.username.as_deref();
        let user = match &self.user {
            None => true,
            Some(User::Nobody) => name.is_none(),
            Some(User::Named(glob)) => name.is_some_and(|name| glob.matches(name)),
        };
        user && self
            .client
            .as_ref()
            .is_none_or(|glob| glob.matches(subject.client.as_str()))
            && self.group.as_ref().is_none_or(|group| {
                name.is_some_and(|name| group.iter().any(|glob| glob.matches(name)))
            })
            && self
                .ip
                .is_none_or(|network| subject.ip.is_some_and(|ip| network.contains(ip)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn all_given_conditions_must_match() {
        let subject = |username: Option<&str>, client: &str, ip: Option<&str>| {
            let ip = ip.map(|ip| ip.parse().unwrap());
            Names::new(username.map(Into::into), client.try_into().unwrap(), ip)
        };
        let who = Who {
            user: Some(User::Named(Glob::new("ann*"))),
            client: Some(Glob::new("c-?")),
            group: Some([Glob::new("bob"), Glob::new("ann")].into()),
            ip: Some("10.0.0.0/8".parse().unwrap()),
        };
        assert!(who.includes(&subject(Some("ann"), "c-1", Some("10.1.1.1"))));
        for other in [
            subject(None, "c-1", Some("10.1.1.1")),
            subject(Some("annie"), "c-1", Some("10.1.1.1")),
            subject(Some("bob"), "c-1", Some("10.1.1.1")),
            subject(Some("ann"), "c-12", Some("10.1.1.1")),
            subject(Some("ann"), "c-1", Some("11.1.1.1")),
            subject(Some("ann"), "c-1", None),
        ] {
            assert!(!who.includes(&other), "{other:?}");
        }
        assert!(Who::default().includes(&subject(None, "x", None)));
        let nobody = Who {
            user: Some(User::Nobody),
            ..Who::default()
        };
        assert!(nobody.includes(&subject(None, "x", None)));
        assert!(!nobody.includes(&subject(Some("ann"), "x", None)));
    }
}
