//! The guarantees of a group, tested with real nodes.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use bytes::Bytes;
use flotte_cluster_net::Priority;
use flotte_cluster_process::fatal::FatalError;
use flotte_cluster_types::id::NodeId;
use flotte_cluster_types::replica::{ProposeError, Role};
use flotte_proto as proto;

use super::nodes::{
    AWAITS_A_TURN, Cluster, GROUP, HEAVY, LIMIT, Node, POISON, is_follower, propose_at, quick,
    steady, until,
};
use crate::log::LogStore;
use crate::{GroupConfig, InitializeError, ReadError, SubmitError, TransferError};

/// Submits `count` entries without waiting, then checks that they were applied in order. The leader must not change.
async fn fill(cluster: &Cluster, from: usize, count: usize) {
    let leader = cluster.leader().await;
    let mut waiting = Vec::new();
    for number in from..from + count {
        let entry = Bytes::from(format!("entry {number}"));
        waiting.push(leader.group.submit(entry).await.unwrap());
    }
    for (offset, pending) in waiting.into_iter().enumerate() {
        let reply = pending.await.unwrap();
        assert_eq!(reply, (from + offset + 1).to_string(), "in order");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_thousand_entries_reach_all_in_the_order_of_submission() {
    let cluster = Cluster::led(steady()).await;
    fill(&cluster, 0, 1_000).await;
    cluster.agree(1_000).await;
    let entries = cluster.nodes[&2].machine.entries();
    for (number, entry) in entries.iter().enumerate() {
        assert_eq!(*entry, format!("entry {number}"));
    }
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_lost_leader_is_replaced_and_catches_up_from_its_disk() {
    let mut cluster = Cluster::founded(quick()).await;
    for number in 0..50 {
        cluster.propose(&number.to_string()).await;
    }
    let old = cluster.leader().await.id.0;
    cluster.kill(old).await;
    cluster.propose("after").await;
    cluster.agree(51).await;
    cluster.run(old).await;
    cluster.agree(51).await;
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn committed_entries_survive_a_restart_of_all_nodes() {
    let config = GroupConfig {
        snapshot_entries: 40,
        snapshot_bytes: 1 << 30,
        log_tail_entries: 10,
        ..steady()
    };
    let mut cluster = Cluster::led(config).await;
    fill(&cluster, 0, 100).await;
    for id in 1..=3 {
        until(&cluster.nodes[&id], "snapshot", |s| s.snapshot > 0).await;
    }
    for id in 1..=3 {
        cluster.kill(id).await;
    }
    // The restarted nodes need an election.
    cluster.config.election_min_ms = quick().election_min_ms;
    cluster.config.election_max_ms = quick().election_max_ms;
    for id in 1..=3 {
        cluster.run(id).await;
        assert!(cluster.nodes[&id].group.is_initialized().await.unwrap());
    }
    cluster.propose("after").await;
    cluster.agree(101).await;
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_empty_node_gets_a_snapshot_and_the_rest_of_the_log() {
    let config = GroupConfig {
        snapshot_entries: 20,
        log_tail_entries: 5,
        ..steady()
    };
    let mut cluster = Cluster::led(config).await;
    // Large enough for a snapshot of several chunks.
    let large = "x".repeat(200_000);
    for _ in 0..20 {
        cluster.propose(&large).await;
    }
    let leader = cluster.leader().await;
    until(leader, "snapshot", |s| s.snapshot > 0).await;
    leader.group.compact().await.unwrap();
    cluster.add(4).await;
    let leader = cluster.leader().await;
    let info = cluster.info(4);
    leader.group.add_learner(NodeId(4), info).await.unwrap();
    cluster.propose("after").await;
    cluster.agree(21).await;
    until(&cluster.nodes[&4], "a learner with the snapshot", |s| {
        s.role == Role::Learner && s.snapshot >= 20
    })
    .await;
    // The new node becomes a voter in place of another one.
    let leader = cluster.leader().await;
    let others: Vec<NodeId> = [1, 2, 3]
        .map(NodeId)
        .into_iter()
        .filter(|id| *id != leader.id)
        .collect();
    let voters = BTreeSet::from([leader.id, others[0], NodeId(4)]);
    leader.group.change_voters(voters.clone()).await.unwrap();
    until(leader, "the new voters", |s| {
        s.voters.iter().eq(&voters) && *s.learners == [others[1]]
    })
    .await;
    leader
        .group
        .remove_learners(BTreeSet::from([others[1]]))
        .await
        .unwrap();
    until(leader, "no learner", |s| s.learners.is_empty()).await;
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_learner_that_lacks_a_few_large_entries_has_not_caught_up() {
    let mut cluster = Cluster::start(2, steady()).await;
    cluster.found(&[1]).await;
    let leader = cluster.leader().await;
    until(leader, "founded", |status| !status.is_changing).await;
    let group = leader.group.clone();
    let becomes = async |wanted: bool| {
        let start = Instant::now();
        while group.caught_up(1_000).contains(&NodeId(2)) != wanted {
            assert!(start.elapsed() < LIMIT, "caught up is not {wanted}");
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    };
    group.add_learner(NodeId(2), cluster.info(2)).await.unwrap();
    becomes(true).await;
    cluster.kill(2).await;
    for _ in 0..4 {
        cluster.propose(&"x".repeat(256 << 10)).await;
    }
    becomes(false).await;
    cluster.run(2).await;
    becomes(true).await;
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_read_index_covers_all_that_was_committed_before() {
    let cluster = Cluster::led(steady()).await;
    for number in 1..=20 {
        cluster.propose("entry").await;
        let (_, index) = cluster.read().await;
        for node in cluster.nodes.values() {
            node.group.wait_applied(index).await.unwrap();
            assert_eq!(node.machine.len(), number);
        }
    }
    let leader = cluster.leader().await.id;
    for node in cluster.nodes.values().filter(|node| node.id != leader) {
        assert_eq!(
            node.group.read_index(Priority::Now).await,
            Err(ReadError::NotLeader(Some(leader)))
        );
        assert!(matches!(
            node.group.submit(Bytes::new()).await,
            Err(SubmitError::NotLeader(Some(to))) if to == leader
        ));
    }
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn leadership_is_transferred_to_the_chosen_node() {
    // No election timeout ends within `LIMIT`, so only a transfer can change the leader.
    let config = GroupConfig {
        election_min_ms: 4 * LIMIT.as_millis() as u64,
        election_max_ms: 5 * LIMIT.as_millis() as u64,
        ..steady()
    };
    let cluster = Cluster::led(config).await;
    fill(&cluster, 0, 10).await;
    let old = cluster.leader().await;
    let to = [1, 2, 3].map(NodeId).into_iter().find(|id| *id != old.id);
    until(&cluster.nodes[&to.unwrap().0], "follower", is_follower).await;
    let term = old.group.status().term;
    let new = tokio::time::timeout(LIMIT, old.group.transfer_leader(to)).await;
    assert_eq!(new.unwrap().ok(), to);
    assert_eq!(old.group.status().term, term + 1, "one election");
    assert_eq!(
        old.group.transfer_leader(None).await,
        Err(TransferError::NotLeader)
    );
    cluster.propose("after").await;
    cluster.agree(11).await;
    // Without a named successor, the leader chooses one.
    let leader = cluster.leader().await;
    let chosen = tokio::time::timeout(LIMIT, leader.group.transfer_leader(None)).await;
    assert!(chosen.unwrap().is_ok());
    assert_eq!(
        cluster
            .leader()
            .await
            .group
            .transfer_leader(Some(NodeId(9)))
            .await,
        Err(TransferError::NobodyThere)
    );
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_minority_commits_nothing_and_answers_no_read() {
    let mut cluster = Cluster::founded(quick()).await;
    for number in 0..10 {
        cluster.propose(&number.to_string()).await;
    }
    cluster.agree(10).await;
    let alone = cluster.leader().await.id.0;
    for id in [1, 2, 3].into_iter().filter(|id| *id != alone) {
        cluster.kill(id).await;
    }
    let node = &cluster.nodes[&alone];
    let mut refused = None;
    let start = Instant::now();
    while refused.is_none() {
        assert!(start.elapsed() < LIMIT);
        match node.group.submit(Bytes::from_static(b"lost")).await {
            Ok(pending) => match tokio::time::timeout(Duration::from_millis(200), pending).await {
                Err(_) => {}
                Ok(Err(error)) => refused = Some(error),
                Ok(Ok(_)) => panic!("committed without a quorum"),
            },
            Err(SubmitError::NotLeader(_)) => refused = Some(ProposeError::NotLeader(None)),
            Err(error) => panic!("{error}"),
        }
    }
    assert!(
        matches!(refused, Some(ProposeError::NotLeader(_))),
        "{refused:?}"
    );
    assert!(node.group.read_index(Priority::Now).await.is_err());
    assert_eq!(node.machine.len(), 10);
    // With one of the others back there is a quorum again.
    let other = [1, 2, 3].into_iter().find(|id| *id != alone).unwrap();
    cluster.run(other).await;
    cluster.propose("after").await;
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_of_another_cluster_gets_nothing() {
    let cluster = Cluster::led(steady()).await;
    cluster.propose("entry").await;
    let dir = tempfile::tempdir().unwrap();
    let stranger = Node::start_in(4, dir.path(), quick(), 0, 8).await;
    for node in cluster.nodes.values() {
        node.knows(stranger.id, stranger.address);
        stranger.knows(node.id, node.address);
    }
    let leader = cluster.leader().await;
    let info = crate::NodeInfo::default();
    leader.group.add_learner(stranger.id, info).await.unwrap();
    cluster.propose("another").await;
    cluster.agree(2).await;
    let start = Instant::now();
    while start.elapsed() < Duration::from_millis(500) {
        assert_eq!(stranger.machine.len(), 0);
        assert!(!stranger.network.connected(leader.id));
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    stranger.kill().await;
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_single_node_is_a_group_of_one() {
    let mut cluster = Cluster::start(1, steady()).await;
    assert!(!cluster.nodes[&1].group.is_initialized().await.unwrap());
    cluster.found(&[1]).await;
    fill(&cluster, 0, 100).await;
    assert_eq!(
        cluster.nodes[&1].group.initialize([].into()).await,
        Err(InitializeError::NotEmpty)
    );
    let before = cluster.leader().await.group.status().term;
    cluster.kill(1).await;
    cluster.run(1).await;
    // The node must lead in a new term, because it has forgotten the uncommitted decisions of its previous term.
    assert!(cluster.leader().await.group.status().term > before);
    cluster.propose("after").await;
    cluster.agree(101).await;
    let node = &cluster.nodes[&1];
    node.group.compact().await.unwrap();
    until(node, "snapshot", |s| s.snapshot == s.applied).await;
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_unknown_command_stops_the_node_with_a_reason() {
    let cluster = Cluster::start(1, steady()).await;
    cluster.found(&[1]).await;
    let node = cluster.leader().await;
    let pending = node.group.submit(Bytes::from_static(POISON)).await.unwrap();
    assert_eq!(pending.await, Err(ProposeError::Fatal));
    let reason = tokio::time::timeout(LIMIT, node.fatal.raised())
        .await
        .unwrap();
    assert!(matches!(reason, FatalError::State(_)), "{reason:?}");
    assert!(
        reason.to_string().contains("an unknown command"),
        "{reason}"
    );
    until(node, "stopped", |s| s.role == Role::Stopped).await;
    assert!(node.group.wait_applied(1_000).await.is_err());
    assert!(matches!(
        node.group.submit(Bytes::new()).await,
        Err(SubmitError::Stopped)
    ));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_entry_over_the_limit_is_refused_and_one_at_it_passes() {
    let config = GroupConfig {
        entry_bytes_max: 500_000,
        ..steady()
    };
    let cluster = Cluster::led(config).await;
    let leader = cluster.leader().await;
    let large = Bytes::from(vec![0; 500_001]);
    assert!(matches!(
        leader.group.submit(large.clone()).await,
        Err(SubmitError::TooLarge { max: 500_000, .. })
    ));
    let fits = leader.group.submit(large.slice(1..)).await.unwrap();
    assert!(fits.await.is_ok());
    cluster.agree(1).await;
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_the_newest_snapshot_stays_on_disk() {
    let config = GroupConfig {
        snapshot_entries: 10,
        log_tail_entries: 5,
        ..steady()
    };
    let cluster = Cluster::led(config).await;
    for number in 0..10 {
        fill(&cluster, number * 30, 30).await;
    }
    cluster.agree(300).await;
    for node in cluster.nodes.values() {
        node.group.compact().await.unwrap();
        let files = std::fs::read_dir(cluster.dir(node.id.0).join("snapshots")).unwrap();
        let names = files.map(|file| file.unwrap().file_name().into_string().unwrap());
        // Ignore the temporary file of a snapshot in progress.
        let names: Vec<_> = names.filter(|name| name.ends_with(".snap")).collect();
        assert_eq!(names.len(), 1, "{names:?}");
    }
    let leader = cluster.leader().await;
    assert!(propose_at(leader, "after").await.is_ok());
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_log_tail_covered_by_a_snapshot_is_limited_in_bytes() {
    let config = GroupConfig {
        snapshot_bytes: 200_000,
        log_tail_bytes: 100_000,
        ..steady()
    };
    let cluster = Cluster::led(config).await;
    let leader = cluster.leader().await;
    for number in 0..60 {
        let entry = Bytes::from(vec![number; 20_000]);
        leader.group.submit(entry).await.unwrap().await.unwrap();
    }
    cluster.agree(60).await;
    for node in cluster.nodes.values() {
        // Snapshots happen at 0.2, 0.4 and 0.8 MB. The limit on the entry count alone would keep all entries.
        let cut = async {
            while node.journal.index_before_last(GROUP, 700_000).is_some() {
                tokio::time::sleep(Duration::from_millis(5)).await;
            }
        };
        tokio::time::timeout(LIMIT, cut).await.unwrap();
    }
    assert!(propose_at(leader, "after").await.is_ok());
    cluster.agree(61).await;
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_failed_log_stops_the_node_with_a_reason() {
    let cluster = Cluster::led(steady()).await;
    let node = cluster.leader().await;
    node.break_journal();
    let pending = node
        .group
        .submit(Bytes::from_static(b"entry"))
        .await
        .unwrap();
    let reason = tokio::time::timeout(LIMIT, node.fatal.raised())
        .await
        .unwrap();
    assert!(matches!(reason, FatalError::Disk(_)), "{reason:?}");
    let group = node.group.id().to_string();
    assert!(reason.to_string().contains(&group), "{reason}");
    assert!(pending.await.is_err());
    until(node, "stopped", |s| s.role == Role::Stopped).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_removed_replica_loses_its_log_and_can_return() {
    remove_and_return(async |node| node.host.clear(GROUP).await.unwrap()).await;
}

/// The leader still has its whole log, so the replica gets entries from before its former purge mark.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_erased_replica_keeps_only_its_vote_and_can_return() {
    remove_and_return(async |node| {
        assert!(node.host.snapshots.has(GROUP));
        node.host.erase(GROUP).await.unwrap();
        assert_eq!(node.host.snapshots.bytes_of(|_| true), 0);
        assert!(!node.host.snapshots.has(GROUP));
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_replica_returns_after_a_crash_between_its_log_and_its_snapshot() {
    remove_and_return(async |node| {
        let log = LogStore::new(GROUP, node.journal.clone());
        log.note_seen().await.unwrap();
        node.journal.reset_durably(GROUP).await.unwrap();
    })
    .await;
}

async fn remove_and_return(remove: impl AsyncFnOnce(&Node)) {
    let mut cluster = Cluster::led(steady()).await;
    for number in 0..30 {
        cluster.propose(&number.to_string()).await;
    }
    cluster.agree(30).await;
    let leader = cluster.leader().await;
    let former = *[1, 2, 3]
        .iter()
        .find(|id| NodeId(**id) != leader.id)
        .unwrap();
    let others = [1, 2, 3].map(NodeId).into_iter();
    let others: BTreeSet<NodeId> = others.filter(|id| *id != NodeId(former)).collect();
    let node = &cluster.nodes[&former];
    node.group.compact().await.unwrap();
    // No snapshot covers these entries, but `clear` must remove them too.
    for number in 30..40 {
        cluster.propose(&number.to_string()).await;
    }
    cluster.agree(40).await;
    leader.group.change_voters(others).await.unwrap();
    let gone = BTreeSet::from([NodeId(former)]);
    leader.group.remove_learners(gone).await.unwrap();
    let node = &cluster.nodes[&former];
    node.group.shutdown().await;
    assert!(
        node.journal.first_index(GROUP).is_some(),
        "nobody purged it"
    );
    let (last, term) = node.journal.last(GROUP).unwrap();
    remove(node).await;
    assert_eq!(node.journal.first_index(GROUP), None);
    cluster.kill(former).await;
    cluster.run(former).await;
    let grants = async |index| {
        let ask = proto::VoteRequest {
            vote: Some(proto::RaftVote {
                term: 1_000,
                node_id: 9,
                committed: false,
            }),
            last: Some(proto::LogId { term, index }),
            ..proto::VoteRequest::default()
        };
        let request = proto::RaftRequest {
            group: GROUP.0,
            request: Some(proto::raft_request::Request::PreVote(ask)),
        };
        let answer = cluster.nodes[&former]
            .group
            .handle(NodeId(9), request)
            .await;
        matches!(answer.response, Some(proto::raft_response::Response::Vote(voted)) if voted.granted)
    };
    // After a start, a replica grants no vote for the time of a lease.
    let began = Instant::now();
    while !grants(last).await {
        assert!(began.elapsed() < LIMIT, "no vote for the whole log");
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    // The replica may have acknowledged committed entries, so it must not vote for a candidate that lacks them.
    assert!(!grants(last - 1).await);
    let info = cluster.info(former);
    let leader = cluster.leader().await;
    leader
        .group
        .add_learner(NodeId(former), info)
        .await
        .unwrap();
    cluster.propose("after").await;
    cluster.agree(41).await;
    cluster.stop().await;
}

/// The replica's snapshot dates from a time when it was the only voter.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_removed_replica_cannot_lead_with_an_outdated_voter_set() {
    let mut cluster = Cluster::start(1, quick()).await;
    cluster.found(&[1]).await;
    for number in 0..10 {
        cluster.propose(&number.to_string()).await;
    }
    let node = &cluster.nodes[&1];
    node.group.compact().await.unwrap();
    node.group.shutdown().await;
    node.host.clear(GROUP).await.unwrap();
    cluster.kill(1).await;
    cluster.run(1).await;
    let mut status = cluster.nodes[&1].group.watch();
    let leads = status.wait_for(|status| status.role == Role::Leader);
    let long = Duration::from_millis(5 * cluster.config.election_max_ms);
    assert!(tokio::time::timeout(long, leads).await.is_err(), "it leads");
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_log_is_released_up_to_an_entry_though_a_member_is_offline() {
    let mut cluster = Cluster::led(steady()).await;
    cluster.propose("before").await;
    let leader = cluster.leader().await.id.0;
    let away = [1, 2, 3].into_iter().find(|id| *id != leader).unwrap();
    cluster.kill(away).await;
    for number in 0..50 {
        cluster.propose(&number.to_string()).await;
    }
    cluster.agree(51).await;
    for node in cluster.nodes.values() {
        let upto = node.group.applied() - 5;
        let released = async {
            while node
                .journal
                .first_index(GROUP)
                .is_none_or(|first| first <= upto)
            {
                node.group.release(upto).await.unwrap();
                tokio::time::sleep(Duration::from_millis(5)).await;
            }
        };
        tokio::time::timeout(LIMIT, released).await.unwrap();
        assert_eq!(node.journal.first_index(GROUP), Some(upto + 1));
    }
    cluster.run(away).await;
    cluster.agree(51).await;
    cluster.stop().await;
}

#[tokio::test]
async fn a_busy_group_leaves_the_thread_to_other_tasks() {
    const ENTRIES: usize = 6;
    let cluster = Cluster::start(1, steady()).await;
    cluster.found(&[1]).await;
    let node = cluster.leader().await;
    // This task shares the only thread of the runtime with the group.
    let machine = Arc::clone(&node.machine);
    let other = tokio::spawn(async move {
        loop {
            machine.turns.fetch_add(1, Ordering::Relaxed);
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
    });
    let mut waiting = Vec::new();
    for number in 0..ENTRIES {
        // The first entry shows the group that it is busy.
        let entry = if number == 0 { HEAVY } else { AWAITS_A_TURN };
        waiting.push(node.group.submit(Bytes::from_static(entry)).await.unwrap());
    }
    for pending in waiting {
        assert!(pending.await.is_ok(), "the other task got no turn");
    }
    other.abort();
    cluster.stop().await;
}

/// The log of a stopped replica may be removed at once. Applying what is left of it would skip entries.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_stopped_replica_leaves_its_backlog_unapplied() {
    const ENTRIES: usize = 1_000;
    let cluster = Cluster::start(1, steady()).await;
    cluster.found(&[1]).await;
    let node = cluster.leader().await;
    let last = node.group.status().committed + ENTRIES as u64;
    for _ in 0..ENTRIES {
        drop(node.group.submit(Bytes::from_static(HEAVY)).await.unwrap());
    }
    until(node, "all is committed", |status| status.committed >= last).await;

    node.group.shutdown().await;
    let machine = Arc::clone(&node.machine);
    let at_stop = machine.len();
    assert!(at_stop < ENTRIES - 1, "there is no backlog");
    node.host.erase(GROUP).await.unwrap();
    cluster.stop().await;
    let start = Instant::now();
    while Arc::strong_count(&machine) > 1 {
        assert!(start.elapsed() < LIMIT, "a task still has the machine");
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
    // One entry may have been under way.
    assert!(machine.len() <= at_stop + 1, "{} applied", machine.len());
}
