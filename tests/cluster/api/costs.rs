//! Commands say what they will cost. They ask at a terminal, go on in a script, and refuse with `--if-safe`.

use std::io::Write as _;
use std::process::{Command, Stdio};

use flotte_tests::broker::{START_LIMIT, binary};
use flotte_tests::run::until_blocking;
use flotte_tests::wire::prop;
use flotte_tests::{Broker, Cluster, Launch, admin, block_on, connect, props, publish, skip};

use crate::backup::{come, guest, leave_session};
use crate::common::{ctl, publish_numbers};

/// Returns the reason.
fn refused(node: &Broker, line: &str, words: &str) -> String {
    let (said, code) = ctl(
        node.admin(),
        &Vec::from_iter(line.split(' ').chain(["--if-safe"])),
    );
    assert!(
        code == Some(1) && said.contains("nothing was changed") && said.contains(words),
        "{line}: {said}"
    );
    said
}

fn done(node: &Broker, line: &str) -> String {
    let (said, code) = ctl(node.admin(), &Vec::from_iter(line.split(' ')));
    assert_eq!(code, Some(0), "{line}: {said}");
    said
}

#[test]
fn commands_name_the_data_that_they_delete() {
    let node = &Launch::new("n1").start();
    block_on(async {
        for (id, filter) in [
            ("w1", "$share/g/jobs"),
            ("w2", "$share/g/jobs"),
            ("d1", "fleet/d1/cmd"),
        ] {
            leave_session(node, id, filter, 1).await;
        }
        let mut slow = come(
            node,
            connect("slow").props(props().u16(prop::RECEIVE_MAXIMUM, 1)),
        )
        .await;
        slow.subscribe("jobs", 1).await;
        let mut backend = guest(node).await;
        publish_numbers(&mut backend, "jobs", 0..7).await;
        publish_numbers(&mut backend, "fleet/d1/cmd", 0..2).await;
        backend
            .publish(publish("kept").qos1(1).retain().payload("x"))
            .await;
        slow.recv_publish().await;

        let queue = "$share/g/jobs is left, so its shared queue is deleted with 7 messages";
        for (line, words) in [
            ("sessions purge d1", "deletes 2 queued messages"),
            ("sessions purge w1 w2", queue),
            ("sessions purge --user=", queue),
            ("retained delete kept", "the retained message of kept"),
            ("sessions purge slow", "6 unsent messages"),
            ("clients kick slow", "6 unsent messages"),
            ("bans add address 127.0.0.0/8", "6 unsent messages"),
            ("drain", "no node but n1 accepts clients"),
            (
                &format!("join {} --force", node.cluster()),
                "1 retained message, 3 durable sessions, 9 queued messages",
            ),
            (
                "device-topics add flet/{client}/cmd/#",
                "check its spelling",
            ),
            (
                "device-topics add fleet/{client}/cmd/#",
                "to which d1 subscribes",
            ),
        ] {
            refused(node, line, words);
        }
        assert!(!refused(node, "sessions purge w1", "1 subscription").contains("shared queue"));
        assert!(!done(node, "bans add client slo --if-safe").contains("warning"));
        assert!(done(node, "sessions purge w1 w2").contains(queue));
    });
}

#[test]
fn commands_name_the_majority_or_the_margin_that_they_take() {
    let mut cluster = Cluster::start_steady();
    let node = &cluster.nodes[0];
    refused(node, "leave n3", "with 2 nodes left");
    refused(node, "leave --force n3", "can never return");
    refused(
        node,
        "reshape --replication-factor 1",
        "1 replica instead of 3",
    );
    until_blocking(START_LIMIT, "a node to spare", || {
        let (_, code) = ctl(
            node.admin(),
            &["drain", "--stop", "--node", "n3", "--if-safe"],
        );
        (code == Some(0)).then_some(())
    });
    assert!(cluster.nodes[2].wait_end(START_LIMIT).success());
    cluster.wait_state(0, 2, "down");
    refused(
        &cluster.nodes[0],
        "drain --stop",
        "it stops, and disconnects all clients (down or not reached: n3)",
    );
}

#[test]
fn a_terminal_is_asked() {
    if Command::new("script").arg("--version").output().is_err() {
        skip!("there is no `script` here, which makes a terminal");
    }
    let node = Launch::new("n1").start();
    for (words, typed, patterns) in [
        ("a/{client}", "\n", 0),
        ("a/{client}", "y\n", 1),
        ("b/{client} --yes", "", 2),
    ] {
        let line = format!(
            "{:?} ctl --url http://{} device-topics add {words}",
            binary(),
            node.admin()
        );
        let mut script = Command::new("script");
        script
            .args(["--quiet", "--return", "--command", &line, "/dev/null"])
            .env("SHELL", "/bin/sh");
        let mut script = script
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .unwrap();
        script
            .stdin
            .as_mut()
            .unwrap()
            .write_all(typed.as_bytes())
            .unwrap();
        let ended = script.wait_with_output().unwrap();
        let said = String::from_utf8_lossy(&ended.stdout);
        assert_eq!(
            (said.contains("Go on?"), ended.status.success()),
            (!typed.is_empty(), patterns > 0),
            "{said}"
        );
        let known = admin::json(node.admin(), "/api/v1/device-topics").unwrap();
        assert_eq!(known["items"].as_array().unwrap().len(), patterns);
    }
}
