//! How `flotte ctl status`, `ctl nodes` and /readyz report problems while nodes fail one after the other.

use std::process::Command;
use std::time::{Duration, Instant};

use flotte_tests::broker::{START_LIMIT, binary};
use flotte_tests::run::{patience, until_blocking};
use flotte_tests::{Broker, Cluster, admin};
use serde_json::{Value, json};

/// Returns the output of `flotte ctl`, and asserts that the command succeeds in time.
fn ctl(node: &Broker, what: &str) -> String {
    let url = format!("http://{}", node.admin());
    let asked = Instant::now();
    let run = Command::new(binary())
        .args(["ctl", "--url", &url, what])
        .output();
    let run = run.expect("it runs");
    assert_eq!(run.status.code(), Some(0));
    assert!(asked.elapsed() < patience(), "{:?}", asked.elapsed());
    String::from_utf8(run.stdout).expect("text")
}

/// Waits until the output of `ctl status` contains all of `words`, and returns that output.
fn wait_said(node: &Broker, words: &[&str]) -> String {
    let what = format!("{words:?} of {}", node.name());
    let mut last = String::new();
    let begin = Instant::now();
    until_blocking(START_LIMIT, &what, || {
        last = ctl(node, "status");
        if begin.elapsed() > START_LIMIT - Duration::from_secs(5) {
            eprintln!("{last}");
        }
        words.iter().all(|word| last.contains(word)).then_some(())
    });
    last
}

/// The row of a node in `ctl nodes`.
fn row(observer: &Broker, node: &Broker) -> String {
    let all = ctl(observer, "nodes");
    let rows: Vec<&str> = all
        .lines()
        .filter(|line| line.starts_with(node.name()))
        .collect();
    assert_eq!(rows.len(), 1, "{all}");
    rows[0].to_owned()
}

fn readiness(node: &Broker) -> (u16, Value) {
    let (code, body) = admin::get(node.admin(), "/readyz").expect("an answer");
    (code, serde_json::from_str(&body).expect("JSON"))
}

#[test]
fn status_and_readiness_explain_each_problem() {
    let mut cluster = Cluster::start();
    let whole = until_blocking(START_LIMIT, "a status without problems", || {
        let said = ctl(&cluster.nodes[0], "status");
        (!said.contains("problem")).then_some(said)
    });
    let meta = whole.lines().find(|line| line.starts_with("meta "));
    let voters = meta.unwrap_or_default();
    assert!(
        ["n1", "n2", "n3"].iter().all(|name| voters.contains(name)),
        "who votes: {whole}"
    );

    admin::post(cluster.nodes[2].admin(), "/api/v1/drain", &json!({})).expect("an answer");
    wait_said(&cluster.nodes[0], &["problem: node n3 is draining"]);
    assert!(row(&cluster.nodes[0], &cluster.nodes[2]).contains("up, draining"));
    let (code, said) = readiness(&cluster.nodes[2]);
    assert_eq!(code, 503);
    assert!(
        said["reasons"][0]
            .as_str()
            .is_some_and(|why| why.contains("is draining")),
        "{said}"
    );

    cluster.nodes[2].kill9();
    let address = cluster.nodes[2].cluster().to_string();
    let down = format!("problem: node n3 ({address}) is down since ");
    let said = wait_said(&cluster.nodes[0], &[&down]);
    assert!(!said.contains("no quorum"), "two nodes suffice: {said}");
    // The page shows these sentences. The node may just be restarting.
    let (found, _) = crate::common::ctl(cluster.nodes[0].admin(), &["doctor"]);
    let (_, overview) =
        admin::get(cluster.nodes[0].admin(), "/api/v1/overview").expect("an answer");
    for advice in [&said, &found, &overview] {
        assert!(
            advice.contains("start it again") && !advice.contains("leave --force"),
            "{advice}"
        );
    }
    assert!(
        row(&cluster.nodes[0], &cluster.nodes[2]).contains("s ago)"),
        "the row shows the downtime"
    );
    assert_eq!(
        readiness(&cluster.nodes[0]).0,
        200,
        "another node's failure does not affect readiness"
    );
    a_lost_quorum_is_explained_until_it_returns(&mut cluster, &down);
}

/// `down` is the sentence about the third node, which is down already.
fn a_lost_quorum_is_explained_until_it_returns(cluster: &mut Cluster, down: &str) {
    cluster.nodes[1].kill9();
    let said = wait_said(
        &cluster.nodes[0],
        &[
            "problem: this node has had no lease to serve for ",
            "may be old",
            "problem: no quorum of the meta group and groups 1-8 from here: of 3 voters 2 are missing: ",
            "n2 (not reached at ",
            "n3 (down since ",
        ],
    );
    assert!(
        said.starts_with("problem: this node has had no lease"),
        "the lease problem comes first: {said}"
    );
    let (code, said) = readiness(&cluster.nodes[0]);
    assert_eq!(code, 503);
    for line in [
        "lost the lease to serve",
        "no quorum of the meta group and groups 1-8 from here: of 3 voters 2 are missing",
    ] {
        let logged = || cluster.nodes[0].logged(line).then_some(());
        until_blocking(START_LIMIT, line, logged);
    }
    let reasons = said["reasons"].to_string();
    assert!(reasons.contains("no quorum of the meta group"), "{reasons}");

    // One restarted node restores the quorum, and the status is current again.
    cluster.nodes[1].restart();
    let said = wait_said(&cluster.nodes[1], &[down]);
    assert!(
        !said.contains("no quorum") && !said.contains("may be old"),
        "{said}"
    );
    for line in [
        "has the lease to serve again",
        "there is a quorum of the meta group and groups 1-8 again",
    ] {
        let logged = || cluster.nodes[0].logged(line).then_some(());
        until_blocking(START_LIMIT, line, logged);
    }
    let log = cluster.nodes[0].log();
    assert_eq!(log.matches("lost the lease to serve").count(), 1, "once");
}
