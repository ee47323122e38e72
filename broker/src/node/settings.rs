//! Converts the configuration into the settings for the cluster.

use std::net::SocketAddr;
use std::time::Duration;

use flotte_cluster::config::{Discover, DiskLimits, RetainedLimits, StorageLimits, Usage};
use flotte_cluster::handle;
use flotte_cluster::level::FeatureLevel;
use flotte_config::{self as config, Config, DiscoverDns, Size};
use flotte_core::admission::retained_room;
use flotte_core::listener::{Listener, endpoints};
use flotte_core::session::backlog_config;
use flotte_transport::NodeTls;

/// The part of the memory mark for each durable session. One takes about 1 KiB, so a third of the mark stays free. Above the mark
/// a node would refuse all clients, also those that it knows.
const MARK_BYTES_PER_SESSION: u64 = 1_536;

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
        voters: u32::from(cluster.voters),
        session_groups: u32::from(cluster.session_groups_of_a_new_cluster()),
        replication_factor: u32::from(cluster.replication_factor),
        device_topics: config.unfinished.device_topics.clone(),
        node_down_after: Duration::from_millis(u64::from(cluster.node_down_after_ms)),
        replace_after: Duration::from_secs(cluster.replace_after_s),
        forget_after: cluster.forget_after_s.map(Duration::from_secs),
        retained: RetainedLimits {
            messages_max: config.retained.max_messages,
            bytes_max: config.retained.max_bytes.map_or(0, |size| size.value()),
        },
        retained_payload_max: config
            .retained
            .max_payload
            .map_or(usize::MAX, |size| size.as_usize()),
        retained_room: retained_room(&config.limits, &config.retained),
        storage: storage_limits(&config.session, config.limits.memory_mark()),
        queue_memory_bytes: config
            .session
            .payload_memory_bytes(config.limits.memory_mark()),
        backlogs: backlog_config(config),
        disk: DiskLimits::default(),
        feature_level: if config.unfinished.enabled {
            FeatureLevel::KNOWN
        } else {
            FeatureLevel::FINISHED
        },
    }
}

/// The memory bounds only those limits that have their default values.
fn storage_limits(session: &config::session::Config, mark: Option<u64>) -> StorageLimits {
    let (all, user) = set_limits(session);
    let (usual_all, usual_user) = set_limits(&config::session::Config::default());
    let sessions = mark.map(|mark| mark / MARK_BYTES_PER_SESSION);
    let sessions = sessions.filter(|_| all.sessions == usual_all.sessions);
    let bytes = mark.map(|mark| mark / 8);
    let bytes = bytes.filter(|_| all.bytes == usual_all.bytes);
    // One user must not lock out all others.
    let of_user = |room: Option<u64>| room.map_or(u64::MAX, |room| room / 4 * 3);
    StorageLimits {
        all,
        user,
        node_room: Usage {
            sessions: sessions.unwrap_or(u64::MAX),
            bytes: bytes.unwrap_or(u64::MAX),
        },
        node_room_of_user: Usage {
            sessions: of_user(sessions.filter(|_| user.sessions == usual_user.sessions)),
            bytes: of_user(bytes.filter(|_| user.bytes == usual_user.bytes)),
        },
    }
}

/// The limits for all clients and for one user, as the keys give them.
fn set_limits(session: &config::session::Config) -> (Usage, Usage) {
    let usage = |sessions: u32, bytes: Size| Usage {
        sessions: sessions.into(),
        bytes: bytes.value(),
    };
    let (sessions, bytes) = (
        session.durable_max_per_user,
        session.wills_max_bytes_per_user,
    );
    (
        usage(session.durable_max, session.wills_max_bytes),
        usage(sessions, bytes),
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The limits if the busiest node holds `held` of 12 groups.
    fn limits(session: &config::session::Config, mark_mib: u64, held: u64) -> (u64, u64) {
        let limits = storage_limits(session, Some(mark_mib << 20)).within(12, held);
        (limits.all.sessions, limits.user.sessions)
    }

    #[test]
    fn room_for_sessions_grows_with_the_nodes_that_have_replicas() {
        let usual = config::session::Config::default();
        assert_eq!(limits(&usual, 192, 12), (131_072, 98_304));
        assert_eq!(limits(&usual, 192, 4), (393_216, 294_912));
        assert_eq!(limits(&usual, 65_536, 12), (10_000_000, 5_000_000));
    }

    #[test]
    fn a_set_limit_counts_whatever_the_memory() {
        let mut session = config::session::Config {
            durable_max_per_user: 120_000,
            ..Default::default()
        };
        assert_eq!(limits(&session, 192, 12), (131_072, 120_000));
        session.durable_max = 200_000;
        assert_eq!(limits(&session, 192, 12), (200_000, 120_000));
    }

    /// The pods of the chart have 4 GiB, so their mark is 3 GiB.
    #[test]
    fn a_million_devices_of_one_user_fit_the_defaults_of_4_gib() {
        const DEVICES: u64 = 1_000_000;
        // A UUID as client id and in the topic, 100 bytes of payload, and the user name and address of the author.
        const WILL_BYTES: u64 = 60 + 36 + 50 + 100 + 30;
        // The status with its overhead, as the page on limits gives it.
        const STATUS_BYTES: u64 = (50 + 100) * 9 / 8 + 170;
        let mut config = Config::default();
        config.limits.memory_high_water = Some(Size::mib(3_072));
        let storage = storage_limits(&config.session, config.limits.memory_mark());
        for held in [8, 3] {
            let limits = storage.within(8, held);
            for limit in [limits.all, limits.user] {
                let fits = limit.sessions > DEVICES && limit.bytes > DEVICES * WILL_BYTES;
                assert!(fits, "{held} groups on a node: {limit:?}");
            }
        }
        assert!(config.retained.max_messages > DEVICES);
        assert!(retained_room(&config.limits, &config.retained) > DEVICES * STATUS_BYTES);
        let limits = &config.limits;
        assert_eq!((limits.max_connections, limits.connect_rate), (None, None));
    }
}
