//! What operators hear of a shared queue that ends with messages.

use super::*;

#[test]
fn operators_hear_of_a_queue_before_it_expires_and_when_its_last_member_leaves() {
    const FILTER: &str = "$share/g/jobs";
    block_on(async {
        let cluster = cluster_of(4, laned);
        let (node, admin) = (cluster.mqtt(0), cluster.nodes[0].admin());
        let brief = connect("member").props(props().u32(prop::SESSION_EXPIRY, 40));
        let mut member = reconnect(node, Version::V5, brief).await;
        member.subscribe(FILTER, 1).await;
        member.leave().await;
        report(&[node], "jobs", 1, 0..2).await;
        let says = async |command: &[&str], text: &str, times: usize| {
            let is_said = || {
                ctl(admin, command)
                    .0
                    .split_whitespace()
                    .collect::<Vec<_>>()
                    .join(" ")
                    .matches(text)
                    .count()
                    == times
            };
            until(2 * RECOVERY, text, async || is_said().then_some(())).await;
        };
        says(
            &["why", "member", "jobs"],
            "48, of which 48 wait for a member",
            1,
        )
        .await;
        says(&["doctor"], "the session of its last member expires", 1).await;
        let mut member = worker(node, "member", 1).await;
        says(&["doctor"], "the session of its last member expires", 0).await;
        member.send(unsubscribe(1).from(FILTER)).await;
        let is_logged = || {
            cluster
                .nodes
                .iter()
                .any(|node| node.logged("the last member has left"))
        };
        until(RECOVERY, "a log line", async || is_logged().then_some(())).await;
    });
}
