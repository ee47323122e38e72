//! Runs test bodies on device topics. A mountpoint puts all topics of a body below one client id, and the first client of the
//! body is that owner. Each session group has one replica, so many clients are at a node without theirs.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, PoisonError};

use flotte_tests::cluster::steady;
use flotte_tests::{Broker, Cluster, Launch, Shared, Version, block_on};

use crate::target::Target;

/// Each owner has a listener, and serves one test at a time.
const OWNERS: usize = 8;

fn start() -> Cluster {
    Cluster::start_with(|launch| {
        let launch = steady(launch)
            .env("FLOTTE_CLUSTER__REPLICATION_FACTOR", 1)
            .device_topics("fleet/{client}/#");
        (0..OWNERS).fold(launch, |launch: Launch, number| {
            let key = |name| format!("FLOTTE_LISTENER__OWNER{number}__{name}");
            launch
                .env(&key("BIND"), "127.0.0.1:0")
                .env(&key("MOUNTPOINT"), format!("fleet/owner{number}"))
        })
    })
}

fn run(body: &dyn Fn(Target)) {
    static CLUSTER: Shared = Shared::new(start);
    CLUSTER.run_blocking(Box::new(|cluster| run_as_owner(&cluster.nodes, body)));
}

fn run_as_owner(nodes: &[Broker], body: &dyn Fn(Target)) {
    static TURNS: [Mutex<()>; OWNERS] = [const { Mutex::new(()) }; OWNERS];
    static NEXT: AtomicUsize = AtomicUsize::new(0);
    let number = NEXT.fetch_add(1, Ordering::Relaxed);
    let _turn = TURNS[number % OWNERS]
        .lock()
        .unwrap_or_else(PoisonError::into_inner);
    let owner = format!("owner{}", number % OWNERS);
    let target = Target {
        address: nodes[number % nodes.len()].listener(&owner),
        elsewhere: nodes[(number + 1) % nodes.len()].listener(&owner),
        ws: None,
        version: Version::V5,
        is_ours: true,
        owner: Arc::new(Mutex::new(Some(owner))),
        reads_late: true,
    };
    body(target);
}

macro_rules! bodies {
    ($($area:ident: $($name:ident),*;)*) => {
        $($(#[test] fn $name() {
            // Another broker has no device topics.
            if std::env::var_os("FLOTTE_TEST_ADDR").is_none() {
                run(&|target| block_on(crate::bodies::$area::$name(target)));
            }
        })*)*
    };
}

// A body must not expect a message before a PINGRESP: see `Target::reads_late`.
bodies! {
    retaining: retained_message_is_kept_with_its_qos, new_subscription_gets_the_latest_of_each_topic,
        qos0_evicts_the_older_message, replay_carries_retain, live_delivery_carries_no_retain,
        empty_payload_is_forwarded_and_erases, empty_payload_is_never_stored, message_without_retain_changes_nothing,
        retained_message_outlives_its_publisher, repeated_subscription_replays,
        retain_handling_0_replays_at_every_subscribe, retain_handling_1_replays_to_new_subscriptions,
        retain_handling_2_replays_nothing, retain_as_published_0_clears_the_flag, retain_as_published_1_keeps_the_flag,
        replay_has_the_properties_of_the_message, replacing_a_subscription_loses_nothing,
        resubscribe_replays_messages_delivered_live, retained_message_comes_live_or_replayed;
    sessions: messages_wait_for_an_offline_session, clean_start_throws_the_session_away,
        message_reaches_every_matching_session, subscriptions_are_session_state;
    subscribing: same_filter_replaces_the_subscription, same_filter_replaces_options_and_identifier,
        filters_of_a_packet_are_handled_in_sequence, delivery_is_at_the_lower_qos, filters_are_compared_literally,
        nothing_new_comes_after_unsubscribe, begun_deliveries_are_finished, no_local_hides_own_messages,
        replay_names_the_identifier, options_outlive_the_connection;
    wills: will_is_published_when_the_connection_is_lost, qos_and_retain_of_the_will_are_applied, will_fires_once,
        will_without_retain_is_not_kept, will_with_retain_is_kept, takeover_publishes_the_will,
        every_property_of_the_will_is_forwarded;
    ordering: messages_keep_their_order, every_topic_is_ordered, acknowledgements_come_in_order;
    properties: expired_message_is_not_delivered, waiting_time_is_taken_off_the_expiry,
        message_expires_behind_a_full_window, every_property_of_a_message_is_forwarded;
    publishing: qos0_is_never_a_duplicate, delivered_topic_matches_the_filter, qos0_is_sent_at_qos0,
        qos2_sender_runs_the_handshake, repeated_qos2_publish_is_delivered_once, ack_reports_no_matching_subscribers;
    shared: retained_messages_are_not_replayed_to_shares, delivery_is_at_the_members_qos, each_message_goes_to_one_member,
        half_delivered_message_is_finished_with_its_member, half_delivered_message_goes_to_no_other_member,
        rejected_message_is_not_tried_on_others;
    matching: multi_level_wildcard_is_last_and_alone, single_level_wildcard_fills_its_level, wildcards_belong_in_filters_only,
        nothing_is_normalised;
}
