//! Converts the configuration into the settings for the cluster.

use std::net::SocketAddr;
use std::time::Duration;

use flotte_cluster::config::{Discover, DiskLimits, RetainedLimits, StorageLimits, Usage};
use flotte_cluster::handle;
use flotte_cluster::level::FeatureLevel;
use flotte_config::{self as config, Config, DiscoverDns, Size};
use flotte_core::admission::retained_budget;
use flotte_core::listener::{Listener, endpoints};
use flotte_core::session::backlog_config;
use flotte_transport::NodeTls;

/// The part of the high-water mark for each durable session. One takes about 1 KiB, so a third of the mark stays free. Above it
/// a node would refuse all clients, also those that it knows.
const HIGH_WATER_BYTES_PER_SESSION: u64 = 1_536;
/// The limits of `[session]` whose keys are unset, if the memory has room for them.
const UNSET: Usage = Usage {
    sessions: 10_000_000,
    bytes: 4 << 30,
};
const UNSET_OF_USER: Usage = Usage {
    sessions: 5_000_000,
    bytes: 2 << 30,
};
/// 0.3.0 allows this much with any memory, and an upgraded node must not refuse it.
const SESSIONS_BUDGET_MIN: u64 = 1_000_000;
const USER_BYTES_BUDGET_MIN: u64 = 128 << 20;

fn discover(name: &DiscoverDns) -> Discover {
    match name {
        DiscoverDns::Hosts(host) => Discover::Hosts {
            name: host.host().to_owned(),
            port: host.port(),
        },
        DiscoverDns::Services(name) => Discover::Services { name: name.clone() },
    }
}

/// Builds the configuration for the cluster side of the node.
pub(super) fn cluster_config(
    config: &Config,
    bind: SocketAddr,
    listeners: &[Listener],
    tls: Option<&NodeTls>,
) -> handle::Config {
    let cluster = &config.cluster;
    handle::Config {
        node_name: config.node.effective_name().to_string(),
        zone: config.node.zone_name().map(str::to_owned),
        data_dir: config.node.data_dir.clone(),
        bind,
        tls: tls.map(NodeTls::for_cluster),
        advertise: cluster.advertise.as_ref().map(ToString::to_string),
        endpoints: endpoints(config, bind, listeners),
        join: cluster.join.iter().map(ToString::to_string).collect(),
        discover: cluster.discover_dns.as_ref().map(discover),
        dns_server: cluster.discover_dns_server,
        bootstrap_expect: cluster
            .first_cluster_nodes()
            .filter(|_| cluster.may_found(&config.node.effective_name()))
            .map(u32::from),
        rejoin: cluster.rejoin,
        accept_old_disk: cluster.accept_old_disk,
        voters: u32::from(cluster.voters),
        session_groups: u32::from(cluster.session_groups_of_a_new_cluster()),
        replication_factor: u32::from(cluster.replication_factor),
        device_topics: cluster.device_topics.clone(),
        node_down_after: Duration::from_millis(u64::from(cluster.node_down_after_ms)),
        compare_every: (cluster.compare_every_s > 0)
            .then(|| Duration::from_secs(cluster.compare_every_s)),
        replace_after: (cluster.replace_after_s > 0)
            .then(|| Duration::from_secs(cluster.replace_after_s)),
        lanes_after: (config.shared.lanes_after_s > 0)
            .then(|| Duration::from_secs(config.shared.lanes_after_s)),
        forget_after: cluster.forget_after_s.map(Duration::from_secs),
        retained: RetainedLimits {
            messages_max: config.retained.max_messages,
            bytes_max: config.retained.max_bytes.map_or(0, |size| size.value()),
        },
        retained_payload_max: config
            .retained
            .max_payload
            .map_or(usize::MAX, |size| size.as_usize()),
        retained_budget: retained_budget(&config.limits, &config.retained),
        storage: storage_limits(&config.session, config.limits.high_water()),
        queue_memory_bytes: config
            .session
            .payload_memory_bytes(config.limits.high_water()),
        backlogs: backlog_config(config),
        disk: DiskLimits::default(),
        feature_level: FeatureLevel::KNOWN,
    }
}

/// The memory bounds only those limits whose keys are unset.
fn storage_limits(session: &config::session::Config, high_water: Option<u64>) -> StorageLimits {
    let limit = |sessions: Option<u32>, bytes: Option<Size>, unset: Usage| Usage {
        sessions: sessions.map_or(unset.sessions, u64::from),
        bytes: bytes.map_or(unset.bytes, Size::value),
    };
    let budget = |sessions: Option<u64>, bytes: Option<u64>| Usage {
        sessions: sessions.unwrap_or(u64::MAX),
        bytes: bytes.unwrap_or(u64::MAX),
    };
    let sessions = high_water.filter(|_| session.durable_max.is_none());
    let sessions = sessions
        .map(|high_water| (high_water / HIGH_WATER_BYTES_PER_SESSION).max(SESSIONS_BUDGET_MIN));
    let bytes = high_water.filter(|_| session.wills_max_bytes.is_none());
    let bytes = bytes.map(|high_water| high_water / 8);
    // One user must not lock out all others.
    let user_sessions = sessions.filter(|_| session.durable_max_per_user.is_none());
    let user_bytes = bytes.filter(|_| session.wills_max_bytes_per_user.is_none());
    StorageLimits {
        all: limit(session.durable_max, session.wills_max_bytes, UNSET),
        user: limit(
            session.durable_max_per_user,
            session.wills_max_bytes_per_user,
            UNSET_OF_USER,
        ),
        node_budget: budget(sessions, bytes),
        node_budget_of_user: budget(
            user_sessions.map(|all| all / 4 * 3),
            user_bytes.map(|all| (all / 4 * 3).max(USER_BYTES_BUDGET_MIN)),
        ),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The limits if the busiest node holds `held` of 12 groups.
    fn limits(session: &config::session::Config, high_water_mib: u64, held: u64) -> (u64, u64) {
        let limits = storage_limits(session, Some(high_water_mib << 20)).within(12, held);
        (limits.all.sessions, limits.user.sessions)
    }

    #[test]
    fn room_for_sessions_grows_with_the_nodes_that_have_replicas() {
        let usual = config::session::Config::default();
        assert_eq!(limits(&usual, 3_072, 12), (2_097_152, 1_572_864));
        assert_eq!(limits(&usual, 3_072, 4), (6_291_456, 4_718_592));
        assert_eq!(limits(&usual, 65_536, 12), (10_000_000, 5_000_000));
    }

    #[test]
    fn no_node_allows_less_than_0_3_0() {
        let usual = config::session::Config::default();
        for high_water in [64 << 20, 192 << 20, 1 << 30, 64 << 30] {
            let limits = storage_limits(&usual, Some(high_water)).within(8, 8);
            let (all, user) = (limits.all, limits.user);
            assert!(all.sessions >= 1_000_000 && user.sessions >= 250_000);
            assert!(all.bytes >= (high_water / 8).min(512 << 20) && user.bytes >= 128 << 20);
        }
    }

    #[test]
    fn a_set_limit_counts_whatever_the_memory() {
        let mut session = config::session::Config {
            durable_max_per_user: Some(5_000_000),
            ..Default::default()
        };
        assert_eq!(limits(&session, 192, 12), (1_000_000, 5_000_000));
        session.durable_max = Some(10_000_000);
        assert_eq!(limits(&session, 192, 12), (10_000_000, 5_000_000));
    }

    /// The pods of the chart have 4 GiB, so their high-water mark is 3 GiB.
    #[test]
    fn a_million_devices_of_one_user_fit_the_defaults_of_4_gib() {
        const DEVICES: u64 = 1_000_000;
        // A UUID as client id and in the topic, 100 bytes of payload, and the user name and address of the author.
        const WILL_BYTES: u64 = 60 + 36 + 50 + 100 + 30;
        // The status with its overhead, as the page on limits gives it.
        const STATUS_BYTES: u64 = (50 + 100) * 9 / 8 + 170;
        let mut config = Config::default();
        config.limits.memory_high_water = Some(Size::mib(3_072));
        let storage = storage_limits(&config.session, config.limits.high_water());
        for held in [8, 3] {
            let limits = storage.within(8, held);
            for limit in [limits.all, limits.user] {
                let fits = limit.sessions > DEVICES && limit.bytes > DEVICES * WILL_BYTES;
                assert!(fits, "{held} groups on a node: {limit:?}");
            }
        }
        assert!(config.retained.max_messages > DEVICES);
        assert!(retained_budget(&config.limits, &config.retained) > DEVICES * STATUS_BYTES);
        let limits = &config.limits;
        assert_eq!((limits.max_connections, limits.connect_rate), (None, None));
    }
}
