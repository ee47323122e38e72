//! Tests with a whole in-process node. It has no broker, and its journal is limited to a few MiB.
#![allow(clippy::unwrap_used)]

use std::sync::Arc;
use std::time::{Duration, Instant};

use flotte_cluster_journal::{Journal, JournalConfig, Record};
use flotte_cluster_raft::NodeInfo;
use flotte_cluster_types::id::{GroupId, NodeId};
use flotte_cluster_types::level::FeatureLevel;
use flotte_proto::{
    ClientsRequest, ClientsResponse, Forward, OutboxKey, Retain, RetainedMessage, retain_reply,
};
use futures::future::BoxFuture;
use tokio_util::sync::CancellationToken;

use crate::config::{Config, DiskLimits, RetainedLimits, StorageLimits, Usage};
use crate::handle::{Cluster, OutboxEntry, Unsettled};
use crate::local::{AllEnqueued, Kick, Load, Local, Shed, Wanted};
use crate::runtime::members::catching_up::caught_up;
use crate::runtime::members::replicas::clear_leftovers;
use crate::runtime::{FarUsage, far_groups, limits_of};

const MB: u64 = 1 << 20;
const LIMIT: Duration = Duration::from_secs(30);

/// A fake broker without clients.
struct Nobody;

impl Local for Nobody {
    fn deliver(&self, _: Forward, _: Option<Unsettled>) -> crate::handle::Delivered {
        crate::handle::Delivered::Enqueued
    }
    fn flush(&self) {}
    fn kick(&self, _: Kick, done: Box<dyn FnOnce() + Send>) {
        done();
    }
    fn order_topic(&self, _: &flotte_proto::OrderTopic) -> bool {
        true
    }
    fn publish_outbox(
        &self,
        _: OutboxEntry,
        _: OutboxKey,
        _: Wanted,
    ) -> BoxFuture<'static, Option<AllEnqueued>> {
        Box::pin(async { None })
    }
    fn publish_presence(
        &self,
        _: crate::handle::PresenceRound,
    ) -> BoxFuture<'static, Option<crate::handle::RoutedRound>> {
        Box::pin(async { None })
    }
    fn reset(&self) -> BoxFuture<'static, ()> {
        Box::pin(async {})
    }
    fn clients(&self, _: ClientsRequest) -> BoxFuture<'static, ClientsResponse> {
        Box::pin(async { ClientsResponse::default() })
    }
    fn logins(&self, _: &flotte_proto::LoginsRequest) -> flotte_proto::LoginsResponse {
        flotte_proto::LoginsResponse::default()
    }
    fn memory(&self) -> Option<crate::clients::budget::Memory> {
        None
    }
    fn load(&self, _: Option<Shed>) -> Load {
        Load {
            clients: 0,
            closing: 0,
            sheds: false,
        }
    }
}

fn limits() -> DiskLimits {
    DiskLimits {
        journal: JournalConfig {
            segment_bytes: MB,
            ..JournalConfig::default()
        },
        journal_bytes: 8 * MB,
        reserve_bytes: MB,
    }
}

fn config(dir: &std::path::Path) -> Config {
    Config {
        node_name: "alone".to_owned(),
        zone: None,
        data_dir: dir.to_owned(),
        bind: ([127, 0, 0, 1], 0).into(),
        tls: None,
        advertise: None,
        endpoints: Vec::new(),
        join: Vec::new(),
        discover: None,
        dns_server: None,
        bootstrap_expect: None,
        voters: 3,
        session_groups: 4,
        device_topics: Vec::new(),
        replication_factor: 3,
        node_down_after: Duration::from_secs(10),
        replace_after: None,
        lanes_after: None,
        compare_every: None,
        forget_after: None,
        rejoin: false,
        accept_old_disk: false,
        retained: RetainedLimits {
            messages_max: 0,
            bytes_max: 0,
        },
        retained_payload_max: usize::MAX,
        retained_budget: 0,
        storage: StorageLimits {
            node_budget: Usage::MAX,
            node_budget_of_user: Usage::MAX,
            all: Usage::MAX,
            user: Usage::MAX,
        },
        queue_memory_bytes: u64::MAX,
        backlogs: crate::config::BacklogConfig {
            rules: Vec::new(),
            limits: crate::config::SetLimits::default(),
            spill_copies: 16_384,
        },
        disk: limits(),
        feature_level: FeatureLevel::KNOWN,
    }
}

async fn node(dir: &std::path::Path, shutdown: &CancellationToken) -> Cluster {
    node_with(config(dir), shutdown).await
}

async fn node_with(config: Config, shutdown: &CancellationToken) -> Cluster {
    let node = Cluster::start(config, Arc::new(Nobody), shutdown.clone());
    let node = node.await.unwrap();
    tokio::time::timeout(LIMIT, node.up()).await.unwrap();
    node
}

fn update(payload: usize) -> Retain {
    Retain {
        message: Some(RetainedMessage {
            topic: "device/state".into(),
            payload: vec![b'x'; payload].into(),
            ..RetainedMessage::default()
        }),
        ..Retain::default()
    }
}

/// The journal size at the last disk check, before that check shortened the journal.
fn journal(node: &Cluster) -> u64 {
    node.status().disk.journal
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_journal_stays_short_while_one_topic_is_updated_and_the_other_groups_are_quiet() {
    let dir = tempfile::tempdir().unwrap();
    let shutdown = CancellationToken::new();
    let alone = node(dir.path(), &shutdown).await;
    // 50 MB in all; the session groups write a few entries at the start only.
    let mut longest = 0;
    for _ in 0..100 {
        let updates = (0..25).map(|_| alone.retained().retain(update(20_000), None));
        for outcome in futures::future::join_all(updates).await {
            assert_eq!(outcome.unwrap().1, retain_reply::Result::Stored);
        }
        longest = longest.max(journal(&alone));
        // Write at most a few MB between two disk checks.
        tokio::time::sleep(Duration::from_millis(25)).await;
    }
    assert!(longest < 32 * MB, "{longest} bytes while the load goes on");
    let begin = Instant::now();
    while journal(&alone) > 8 * MB {
        assert!(begin.elapsed() < LIMIT, "{} bytes stay", journal(&alone));
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    assert_eq!(alone.status().retained.0, 1);
    alone.nodes().shutdown().await;
    // Check how much the next start has to read.
    let journal = Journal::open(&dir.path().join("journal"), limits().journal).unwrap();
    assert!(journal.stats().bytes < 12 * MB, "{journal:?}");
}

/// A starting node replays the meta log and sees outdated placements. The test uses one thread, so that no task restarts the
/// replica in the middle of the test.
#[tokio::test]
async fn a_placement_of_long_ago_removes_no_log() {
    let dir = tempfile::tempdir().unwrap();
    let alone = node(dir.path(), &CancellationToken::new()).await;
    let (node, id) = (alone.node(), GroupId(1));
    tokio::time::timeout(LIMIT, caught_up(node)).await.unwrap();
    let mut outdated = node.meta.read().placement().clone();
    outdated.get_mut(&id).unwrap().members.clear();
    let not_started = node.groups.write().remove(&id).unwrap();
    clear_leftovers(node, &outdated).await;
    assert!(
        node.host.journal.first_index(id).is_some(),
        "the log is gone"
    );
    node.groups.write().insert(id, not_started);
    alone.nodes().shutdown().await;
}

/// A node may be Up while its meta replica lags. The group may have come back meanwhile, so only the leader's word counts.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_placement_that_cannot_be_confirmed_removes_no_log() {
    let dir = tempfile::tempdir().unwrap();
    let start = async |name: &str, join: Vec<String>| {
        let config = Config {
            node_name: name.to_owned(),
            join,
            replication_factor: 1,
            node_down_after: Duration::from_secs(2),
            ..config(&dir.path().join(name))
        };
        node_with(config, &CancellationToken::new()).await
    };
    let first = start("first", Vec::new()).await;
    let second = start("second", vec![first.advertise()]).await;
    let (node, begin) = (first.node(), Instant::now());
    let has_log = |id: GroupId| node.host.journal.first_index(id).is_some();
    let (moved, placement) = loop {
        let placement = node.meta.read().placement().clone();
        let moved = placement.keys().copied().find(|id| !has_log(*id));
        let is_settled = placement.values().all(|one| !one.moving);
        let is_away = |id: &GroupId| !placement[id].members.contains(&node.id);
        if let Some(moved) = moved.filter(|id| is_settled && is_away(id) && node.lease.held()) {
            break (moved, placement);
        }
        assert!(begin.elapsed() < LIMIT, "no group has moved away");
        tokio::time::sleep(Duration::from_millis(20)).await;
    };

    // The replica that applies the placement lags from now on, and the other node no longer answers.
    node.meta_group.shutdown().await;
    second.nodes().shutdown().await;
    let entry = Record {
        index: 0,
        term: 1,
        data: "acknowledged".into(),
    };
    let journal = &node.host.journal;
    let (done, appended) = tokio::sync::oneshot::channel();
    journal.append(
        moved,
        vec![entry],
        Box::new(|result| drop(done.send(result))),
    );
    appended.await.unwrap().unwrap();
    clear_leftovers(node, &placement).await;
    assert!(has_log(moved), "the log is gone");
    first.nodes().shutdown().await;
}

/// The test uses one thread, so that no task marks the replica as caught up again.
#[tokio::test]
async fn quotas_do_not_trust_a_replica_that_waits_for_its_snapshot() {
    let dir = tempfile::tempdir().unwrap();
    let alone = node(dir.path(), &CancellationToken::new()).await;
    let (node, own, new) = (alone.node(), GroupId(1), GroupId(2));
    tokio::time::timeout(LIMIT, caught_up(node)).await.unwrap();
    let incarnation = node.incarnation().unwrap();
    let budget = || {
        let limits = limits_of(node, &incarnation, own, None, &FarUsage::new());
        Usage::from(limits.all.unwrap()).sessions
    };
    let before = budget();
    node.remote.of(new).known.lock().usage = Some(Usage {
        sessions: 7,
        bytes: 0,
    });
    assert_eq!(budget(), before, "a replica knows better than a report");
    incarnation
        .caught_up
        .send_if_modified(|all| all.remove(&new));
    assert_eq!(budget(), before - 7);
    assert_eq!(far_groups(&incarnation, own), [new]);
    alone.nodes().shutdown().await;
}

/// The founder may crash when it has sent only the list of voters. Its successor may not have it in `cluster.join`.
#[tokio::test]
async fn a_voter_calls_the_other_voters_before_the_founding_is_committed() {
    let dir = tempfile::tempdir().unwrap();
    let config = Config {
        bootstrap_expect: Some(2),
        ..config(dir.path())
    };
    let shutdown = CancellationToken::new();
    let waiting = Cluster::start(config, Arc::new(Nobody), shutdown.clone());
    let waiting = waiting.await.unwrap();
    let founder = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let info = NodeInfo {
        name: "founder".into(),
        advertise: founder.local_addr().unwrap().to_string(),
    };
    let node = waiting.node();
    node.identity.set_cluster_id(1);
    let voters = [(NodeId(1), info), (node.id, NodeInfo::default())];
    node.meta_group.initialize(voters.into()).await.unwrap();
    let called = tokio::time::timeout(LIMIT, founder.accept()).await;
    assert!(called.is_ok(), "nobody has called the founder");
    shutdown.cancel();
}
