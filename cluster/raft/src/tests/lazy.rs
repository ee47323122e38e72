//! Lazy entries commit before their sync, but only while the group has one member.

use bytes::Bytes;
use flotte_cluster_journal::{Durability, Journal, JournalConfig, Record};
use flotte_cluster_types::id::NodeId;

use super::nodes::{Cluster, GROUP, Node, quick, steady, until};
use crate::codec::log_id;
use crate::log::LogStore;
use crate::types::{Command, Entry, Membership, Payload};

const ENTRIES: u64 = 200;

/// Commits lazy entries one after the other, and counts the syncs meanwhile.
async fn syncs_for_lazy_entries(leader: &Node) -> u64 {
    let before = leader.journal.stats().fsyncs;
    for _ in 0..ENTRIES {
        let pending = leader.group.submit_lazily(Bytes::new()).await;
        pending.unwrap().await.unwrap();
    }
    leader.journal.stats().fsyncs - before
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn lazy_entries_share_syncs_until_a_second_member_comes() {
    let cluster = Cluster::start(2, steady()).await;
    cluster.found(&[1]).await;
    let leader = cluster.leader().await;
    assert!(syncs_for_lazy_entries(leader).await < ENTRIES / 4);
    let added = leader.group.add_learner(NodeId(2), cluster.info(2));
    added.await.unwrap();
    until(leader, "a learner", |status| !status.learners.is_empty()).await;
    assert!(syncs_for_lazy_entries(leader).await >= ENTRIES);
    cluster.agree(2 * ENTRIES as usize).await;
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_replica_goes_on_from_a_snapshot_that_is_ahead_of_its_log() {
    let mut cluster = Cluster::start(1, quick()).await;
    cluster.found(&[1]).await;
    let leader = cluster.leader().await;
    syncs_for_lazy_entries(leader).await;
    let last = leader.group.applied();
    leader.group.snapshot().await.unwrap();
    until(leader, "a snapshot", |status| status.snapshot == last).await;
    // As a power cut would, or more.
    leader.group.shutdown().await;
    leader.journal.reset_durably(GROUP).await.unwrap();
    cluster.kill(1).await;
    cluster.run(1).await;
    assert_eq!(cluster.nodes[&1].group.last_log_at_start(), last);
    cluster.propose("later").await;
    cluster.agree(ENTRIES as usize + 1).await;
    cluster.stop().await;
}

#[tokio::test]
async fn a_new_membership_syncs_the_lazy_entries_and_outdates_those_under_way() {
    let dir = tempfile::tempdir().unwrap();
    let config = JournalConfig {
        segment_bytes: 64 << 10,
        ..JournalConfig::default()
    };
    let journal = Journal::open(dir.path(), config).unwrap();
    let mut log = LogStore::new(GROUP, journal.clone());
    let entry = |index, payload| {
        [Entry {
            log_id: log_id(1, index),
            payload,
        }]
    };
    let lazy = |index, membership| {
        let (data, lazy_in) = (Bytes::new(), Some(membership));
        entry(
            index,
            Payload::Normal(Command {
                lazy_in,
                ..Command::from(data)
            }),
        )
    };

    assert_eq!(log.prepare(&lazy(1, 0)).await.unwrap(), Durability::Lazy);
    let records = vec![Record {
        index: 1,
        term: 1,
        data: Bytes::new(),
    }];
    let done = Box::new(|_| ());
    journal
        .append_when_ready(GROUP, records, Durability::Lazy, done)
        .await;
    let change = entry(2, Payload::Membership(Membership::default()));
    assert_eq!(log.prepare(&change).await.unwrap(), Durability::Synced);
    assert_eq!(journal.stats().fsyncs, 1);

    assert_eq!(log.prepare(&lazy(3, 0)).await.unwrap(), Durability::Synced);
    assert_eq!(log.prepare(&lazy(4, 2)).await.unwrap(), Durability::Lazy);
}
