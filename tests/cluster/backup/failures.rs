//! Backups and restores that are refused or interrupted. None may change what the cluster holds, or leave it stuck.

use std::fs;
use std::io::Read as _;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use flotte_tests::broker::{binary, fresh_dir};
use flotte_tests::cluster::wait_node_ready;
use flotte_tests::run::until_blocking;
use flotte_tests::{
    Broker, Client, Launch, Version, Volume, admin, block_on, publish, skip, subscribe,
};

use super::load::with_large_queues;
use super::{
    FIXTURE, at_socket, backup, come, come_back, done, guest, holds_all, lasting, leave_session,
    restore, shaped, single,
};
use crate::common::{ctl, numbers, publish_numbers, take};
use crate::large::MIB;
use crate::membership::recovery::recover;

/// Expects exit code 1, and these words in the message.
fn is_refused(node: &Broker, arguments: &[&str], words: &[&str]) {
    let (text, code) = ctl(node.admin(), arguments);
    let says_all = words.iter().all(|word| text.contains(word));
    assert!(code == Some(1) && says_all, "{code:?}, {words:?}: {text}");
}

/// The number of sessions and of retained messages in the cluster.
fn held(node: &Broker) -> Option<(usize, usize)> {
    let count = |path| Some(admin::json(node.admin(), path)?["items"].as_array()?.len());
    Some((count("/api/v1/sessions")?, count("/api/v1/retained")?))
}

fn is_unfinished(node: &Broker) -> bool {
    let status = admin::json(node.admin(), "/api/v1/status").expect("a status");
    status["problems"].to_string().contains("restore --abort")
}

#[test]
fn a_bad_file_is_named_and_changes_nothing() {
    let node = single();
    let good = fs::read(FIXTURE).expect("the fixture");
    let changed = |at: usize, byte: u8| [&good[..at], &[byte], &good[at + 1..]].concat();
    let last = good.len() - 1;
    let file = fresh_dir("backup").join("bad.backup");
    let name = file.to_str().expect("text");
    for (bytes, why) in [
        (Vec::new(), "is empty"),
        (b"[node]\nname = 1\n".to_vec(), "not a Flotte backup"),
        (changed(14, 3), "format version 3"),
        (good[..last].to_vec(), "truncated"),
        (good[..last / 2].to_vec(), "truncated"),
        (changed(last, !good[last]), "damaged"),
        ([&good[..], b"\n"].concat(), "follows its end"),
    ] {
        fs::write(&file, &bytes).expect("disk space");
        is_refused(&node, &["restore", name], &[name, why]);
        is_refused(&node, &["restore", "--check", name], &[name, why]);
        // The node does not rely on the checks of its caller.
        let agent = ureq::config::Config::builder().http_status_as_error(false);
        let agent = agent.proxy(None).build().new_agent();
        let sent = agent.post(format!("http://{}/api/v1/restore", node.admin()));
        let mut answer = sent.send(&bytes).expect("an answer");
        let text = answer.body_mut().read_to_string().expect("text");
        assert!(answer.status() == 400 && text.contains(why), "{text}");
    }
    let missing = ctl(node.admin(), &["restore", &format!("{name}.gone")]);
    assert!(
        missing.1 == Some(2) && missing.0.contains(".gone"),
        "{missing:?}"
    );
    let checked = done(&node, &["restore", "--check"], Path::new(FIXTURE));
    assert_eq!(checked["sessions"], 4);
    assert!(held(&node) == Some((0, 0)) && !is_unfinished(&node));
}

#[test]
fn a_cluster_that_is_not_empty_is_refused_and_the_way_out_works() {
    block_on(async {
        let node = single();
        leave_session(&node, "own", "own", 1).await;
        let not_empty = |what| is_refused(&node, &["restore", FIXTURE], &["not empty", what]);
        not_empty("1 durable sessions");
        let own = publish("own").qos1(1).retain().payload("x");
        guest(&node).await.publish(own).await;
        assert_eq!(ctl(node.admin(), &["restore", "--abort"]).1, Some(0));
        come_back(&node, "own").await.take("x").await;
        assert_eq!(ctl(node.admin(), &["sessions", "purge", "own"]).1, Some(0));
        not_empty("1 retained messages");
        assert_eq!(ctl(node.admin(), &["retained", "delete", "own"]).1, Some(0));
        restore(&node, Path::new(FIXTURE));
        not_empty("already restored");
        holds_all(&node).await;
    });
}

#[test]
fn lower_limits_are_named_and_drop_nothing() {
    let narrow = shaped(1, 8, 1, |launch| {
        let launch = launch.env("FLOTTE_SESSION__QUEUE_MAX_MESSAGES", 2);
        launch.env("FLOTTE_RETAINED__MAX_PAYLOAD", 3)
    });
    let node = &narrow.nodes[0];
    let queue = "`session.queue_max_messages` is 2, and the backup needs 5";
    let words = [queue, "retained.max_payload", "--over-limits"];
    is_refused(node, &["restore", FIXTURE], &words);
    assert_eq!(held(node), Some((0, 0)));
    let restored = done(node, &["restore", "--over-limits"], Path::new(FIXTURE));
    assert_eq!(restored["over_limits"][1], queue);
    block_on(async {
        let mut away = come_back(node, "away").await;
        assert!(numbers(&take(&mut away, 5).await).into_iter().eq(0..5));
    });
}

/// Each group stores its own copy of a message, so eight groups need eight times the size of this file.
fn shared_queues() -> PathBuf {
    let source = shaped(1, 1, 1, |launch| launch);
    let source = &source.nodes[0];
    block_on(async {
        for number in 0..40 {
            leave_session(source, &format!("d{number}"), "#", 1).await;
        }
        publish_numbers(&mut guest(source).await, &"t".repeat(60_000), 0..330).await;
    });
    backup(source)
}

#[test]
fn queues_that_would_exhaust_the_memory_are_refused() {
    let file = shared_queues();
    let small = shaped(1, 8, 1, |launch| {
        launch.env("FLOTTE_LIMITS__MEMORY_HIGH_WATER", "128 MiB")
    });
    let words = ["134217728 bytes of memory", "sessions and queues need"];
    is_refused(
        &small.nodes[0],
        &["restore", file.to_str().expect("text")],
        &words,
    );
    assert_eq!(held(&small.nodes[0]), Some((0, 0)));
}

#[test]
fn queues_that_would_fill_the_disk_are_refused() {
    let Some(volume) = Volume::mount(200) else {
        skip!("nothing may be mounted here");
    };
    let small = Launch::new("small")
        .env("FLOTTE_CLUSTER__SESSION_GROUPS", 8)
        .data_dir(&volume.data())
        .start();
    is_refused(
        &small,
        &["restore", shared_queues().to_str().expect("text")],
        &["disk space for queues"],
    );
    assert_eq!(held(&small), Some((0, 0)));
}

const SESSIONS: usize = 12;
const LARGE: usize = 5 * MIB;

/// Stores what takes long to write and to restore: each queue has 0 to 9 and then a large message.
async fn fill_bulky(node: &Broker) {
    for number in 0..SESSIONS {
        leave_session(node, &format!("d{number}"), "t", 1).await;
    }
    let mut publisher = guest(node).await;
    publish_numbers(&mut publisher, "t", 0..10).await;
    let large = publish("t").qos1(1).payload(vec![b'x'; LARGE]);
    publisher.publish(large).await;
    let retained = publish("kept").qos1(2).retain().payload("x");
    publisher.publish(retained).await;
}

#[test]
fn a_backup_whose_replica_dies_fails_with_the_reason() {
    let mut source = shaped(3, 8, 1, with_large_queues);
    block_on(fill_bulky(&source.nodes[0]));
    let groups = admin::json(source.nodes[0].admin(), "/api/v1/groups").expect("groups");
    let holds_last = |node: &Broker| groups["items"][7]["replicas"][0] == node.name();
    let victim = source.nodes.iter().position(holds_last).expect("a replica");
    let mut ctl = at_socket(&source.nodes[(victim + 1) % 3], "backup");
    let ctl = ctl.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn();
    let mut ctl = ctl.expect("it runs");
    // The pipe is not read for now, so the download stops long before the last group.
    let begun = ctl.stdout.as_mut().expect("a pipe").read_exact(&mut [0]);
    begun.expect("the backup begins");
    source.nodes[victim].kill9();
    let ended = ctl.wait_with_output().expect("it ends");
    let says = String::from_utf8_lossy(&ended.stderr);
    let names_it = says.contains(&format!("node {}", source.nodes[victim].name()));
    assert!(ended.status.code() == Some(1) && names_it, "{says}");
}

/// Starts a restore through `node`, and returns once the node has logged its begin and `is_far` says so.
fn restore_until(node: &Broker, file: &Path, is_far: fn(&Broker) -> Option<bool>) -> Child {
    let begun = || node.whole_log().matches("restoring a backup").count();
    let earlier = begun();
    let mut ctl = Command::new(binary());
    ctl.args([
        "ctl",
        "--url",
        &format!("http://{}", node.admin()),
        "restore",
    ]);
    let ctl = ctl.arg(file).stdout(Stdio::null()).stderr(Stdio::piped());
    let ctl = ctl.spawn().expect("it runs");
    until_blocking(Duration::from_secs(60), "a restore under way", || {
        (begun() > earlier && is_far(node)?).then_some(())
    });
    ctl
}

/// Starts a restore, and returns once some sessions are loaded.
fn begin_restore(node: &Broker, file: &Path) -> Child {
    restore_until(node, file, |node| Some(held(node)?.0 > 1))
}

#[test]
fn an_interrupted_restore_keeps_clients_out_and_can_be_undone_or_repeated() {
    block_on(async {
        let source = shaped(1, 8, 1, with_large_queues);
        fill_bulky(&source.nodes[0]).await;
        let file = backup(&source.nodes[0]);
        drop(source);
        let mut target = shaped(3, 3, 3, with_large_queues);
        let mut early = guest(&target.nodes[2]).await;

        let mut killed = begin_restore(&target.nodes[0], &file);
        killed.kill().expect("it was running");
        killed.wait().expect("it ends");
        until_blocking(Duration::from_secs(15), "a line in the log", || {
            let line = "the caller of a restore went away";
            target.nodes[0].logged(line).then_some(())
        });
        let node = &target.nodes[1];
        assert!(is_unfinished(node));
        let mut late = Client::dial(node.mqtt(), Version::V5).await;
        late.send(lasting("d0")).await;
        assert_eq!(late.recv_kind(2).await.reason(), 0x88);
        let other = file.with_extension("other");
        let other = other.to_str().expect("text");
        is_refused(node, &["backup", other], &["restore --abort"]);
        let own = publish("own").qos1(1).retain().payload("x");
        early.publish(own).await;
        assert_eq!(ctl(node.admin(), &["restore", "--abort"]).1, Some(0));
        early.leave().await;
        until_blocking(Duration::from_secs(15), "only the own message", || {
            (held(node) == Some((0, 1)) && !is_unfinished(node)).then_some(())
        });
        assert_eq!(ctl(node.admin(), &["retained", "delete", "own"]).1, Some(0));

        // The node that runs the restore dies, and with it the leader of some groups.
        let leader = target.leader();
        let orphan = begin_restore(&target.nodes[leader], &file);
        target.nodes[leader].kill9();
        let ended = orphan.wait_with_output().expect("it ends");
        let says = String::from_utf8_lossy(&ended.stderr);
        assert!(
            ended.status.code() == Some(69) && says.contains("repeat"),
            "{says}"
        );
        target.nodes[leader].restart();
        target.nodes.iter().for_each(wait_node_ready);

        // Another node stops, leaders change, and the restore goes on.
        let leader = target.leader();
        let asked = (leader + 1) % 3;
        let last = begin_restore(&target.nodes[asked], &file);
        target.nodes[leader].ask_to_end();
        let ended = last.wait_with_output().expect("it ends");
        assert!(ended.status.success(), "{ended:?}");
        let node = &target.nodes[asked];
        publish_numbers(&mut guest(node).await, "t", 10..11).await;
        for number in 0..SESSIONS {
            let mut client = come_back(node, &format!("d{number}")).await;
            assert!(numbers(&take(&mut client, 10).await).into_iter().eq(0..10));
            assert_eq!(take(&mut client, 1).await[0].payload().len(), LARGE);
            client.take("10").await;
        }
    });
}

#[test]
fn a_recovery_ends_an_unfinished_restore_and_says_so() {
    block_on(async {
        let source = shaped(1, 8, 1, with_large_queues);
        fill_bulky(&source.nodes[0]).await;
        let file = backup(&source.nodes[0]);
        drop(source);
        let mut target = shaped(2, 3, 3, with_large_queues);
        let mut orphan = begin_restore(&target.nodes[0], &file);
        target.nodes[1].kill9();
        orphan.kill().expect("it was running");
        orphan.wait().expect("it ends");
        let node = &target.nodes[0];
        let (said, _) = ctl(node.admin(), &["recover", "--dry-run"]);
        assert!(said.contains("A restore is unfinished"), "{said}");
        assert_eq!(recover(node, &[])["unfinished_restore"], true);
        assert!(!is_unfinished(node));
        for number in 0..SESSIONS {
            come(node, lasting(&format!("d{number}"))).await;
        }
        let again = ["restore", file.to_str().expect("text")];
        is_refused(node, &again, &["not empty", "durable sessions"]);
    });
}

#[test]
fn a_restore_that_is_interrupted_among_the_routes_is_finished_by_the_next() {
    // These take several records in the file, and several commits for their routes.
    const FILTERS: u16 = 24_000;
    block_on(async {
        let (source, mut target) = (single(), single());
        let mut client = come(&source, lasting("wide")).await;
        for first in (0..FILTERS).step_by(1_000) {
            let filters = (first..first + 1_000).map(|number| format!("wide/{number:040}"));
            let packet = filters.fold(subscribe(1), |packet, filter| packet.to(filter, 1));
            client.send(packet).await;
            client.recv_kind(9).await;
        }
        let file = backup(&source);
        drop(source);
        let has_routes = |node: &Broker| {
            let routes = admin::json(
                node.admin(),
                &format!("/api/v1/routes?topic=wide/{:040}", 0),
            )?;
            Some(routes["groups"] != serde_json::json!([]))
        };
        assert_eq!(has_routes(&target), Some(false));
        let orphan = restore_until(&target, &file, has_routes);
        target.kill9();
        let ended = orphan.wait_with_output().expect("it ends");
        assert_eq!(ended.status.code(), Some(69), "{ended:?}");
        target.restart();
        wait_node_ready(&target);
        is_refused(&target, &["restore", "--abort"], &["has loaded all"]);
        is_refused(&target, &["restore", FIXTURE], &["has loaded all"]);
        assert_eq!(restore(&target, &file)["backup"]["subscriptions"], FILTERS);
        let last = format!("wide/{:040}", FILTERS - 1);
        publish_numbers(&mut guest(&target).await, &last, 0..1).await;
        come_back(&target, "wide").await.take("0").await;
    });
}
