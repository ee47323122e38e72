//! Turns the facts of all nodes into the five steps of a message. The code is pure.

use std::cmp::Reverse;

use flotte_api::clients::WaitsFor;
use flotte_api::subscriptions::Share;
use flotte_api::why::{Stage, Step, Verdict};
use flotte_cluster::handle::NodeStatus;
use flotte_config::Config;
use flotte_mqtt::topic::TopicName;

use super::facts::{Facts, Interest, LocalSession, Publishing, QueuePolicy, StoredSession};
use super::history::ClientHistory;
use crate::erased;
use crate::queries::Answers;
use crate::time::rfc3339;

/// All that is known about one client and one topic.
pub(super) struct Case<'a> {
    answers: &'a Answers<Facts>,
    history: &'a ClientHistory,
    members: &'a [NodeStatus],
    config: &'a Config,
    topic: &'a TopicName,
    /// The session on the client's node.
    held: Option<&'a LocalSession>,
    stored: Option<&'a StoredSession>,
    /// The queues of the matching shared subscriptions.
    pub(super) queues: Vec<Share>,
}

/// The findings of one stage.
#[derive(Default)]
struct Findings(Vec<(Verdict, String)>);

impl<'a> Case<'a> {
    pub(super) fn new(
        answers: &'a Answers<Facts>,
        history: &'a ClientHistory,
        members: &'a [NodeStatus],
        config: &'a Config,
        topic: &'a TopicName,
    ) -> Self {
        let facts = || answers.given.iter().map(|(_, facts)| facts);
        let held = facts().filter_map(|facts| facts.held.as_ref());
        let stored = facts().filter_map(|facts| facts.stored.as_ref());
        let drops = |one: &&StoredSession| one.queue.as_ref().map(|queue| queue.overflowed);
        Self {
            answers,
            history,
            members,
            config,
            topic,
            held: held.max_by_key(|held| held.client.connected),
            stored: stored.max_by_key(drops),
            queues: Vec::new(),
        }
    }

    /// Tells whether no node knows anything about the client.
    pub(super) fn is_unknown(&self) -> bool {
        self.held.is_none() && self.stored.is_none() && self.history.is_empty()
    }

    /// Tells whether the client is known to have a matching subscription.
    pub(super) fn is_subscribed(&self) -> bool {
        self.qos().is_some()
    }

    pub(super) fn shared_filters(&self) -> Vec<&'a str> {
        let matching = self.interest().into_iter().flat_map(|all| &all.matching);
        matching
            .filter(|one| one.is_shared)
            .map(|one| &*one.filter)
            .collect()
    }

    pub(super) fn steps(&self) -> Vec<Step> {
        let stages = [
            (Stage::Rule, Self::rule as fn(&Self, &mut Findings)),
            (Stage::Subscription, Self::subscription),
            (Stage::Node, Self::node),
            (Stage::Queue, Self::queue),
            (Stage::Delivery, Self::delivery),
        ];
        let steps = stages.map(|(stage, check)| {
            let mut found = Findings::default();
            check(self, &mut found);
            found.into_step(stage)
        });
        steps.into()
    }

    /// `None` if no node that has answered knows the subscriptions.
    fn interest(&self) -> Option<&'a Interest> {
        let stored = self.stored.filter(|stored| stored.queue.is_some());
        let held = self.held.map(|held| &held.interest);
        held.or(stored.map(|stored| &stored.interest))
    }

    fn connection(&self) -> Option<&'a LocalSession> {
        self.held.filter(|held| held.client.connected)
    }

    /// The highest QoS of the matching subscriptions.
    fn qos(&self) -> Option<u8> {
        Some(self.interest()?.matching.first()?.qos)
    }

    fn rule(&self, found: &mut Findings) {
        if let Some(ban) = self.history.ban().filter(|_| self.connection().is_none()) {
            found.stop(ban);
        }
        if !self.is_sys() && !self.config.sparkplug.reserves(self.topic) {
            self.publishers(found);
        }
        let Some(interest) = self
            .interest()
            .or(self.stored.map(|stored| &stored.interest))
        else {
            return found.warn("the rules cannot be checked without a session");
        };
        let Some(access) = &interest.access else {
            return found.ok("there are no access rules, so the client may receive every topic");
        };
        let is_guess = self.held.is_none() && self.config.auth.gives_rules();
        let denial = if is_guess {
            Verdict::Warn
        } else {
            Verdict::Stop
        };
        let rule = &access.rule;
        match access.qos {
            None => found.add(denial, format!("the access rules deny this topic: {rule}")),
            Some(qos) if self.qos().is_some_and(|wanted| qos < wanted) => {
                found.warn(format!(
                    "the access rules allow this topic only with QoS {qos}: {rule}"
                ));
            }
            Some(_) => found.ok(format!("the access rules allow this topic: {rule}")),
        }
        if access.refuses_subscribe && interest.matching.is_empty() {
            found.add(denial, "a SUBSCRIBE to this topic is refused");
        }
        if let Some(rule) = &access.refuses_connect {
            found.add(denial, format!("{rule} does not let this client connect"));
        }
        if is_guess {
            found.warn("the client's own rules from its login are unknown while it is away");
        } else if self.held.is_none() {
            found.ok(
                "rules for addresses were not applied, because the client's address is unknown",
            );
        }
    }

    /// Checks that clients may publish to the topic. The question names no publisher.
    fn publishers(&self, found: &mut Findings) {
        if self.config.mqtt.refuses_topic(self.topic) {
            return found.stop("clients may not publish to this topic, because it begins with `$` (`mqtt.dollar_topics`)");
        }
        let nodes = || self.answers.given.iter().map(|(_, one)| &one.publishing);
        let is_closed = nodes().all(|one| matches!(one, Publishing::Closed(_)));
        if let Some(Publishing::Closed(rule)) = nodes().next().filter(|_| is_closed) {
            let (verdict, others) = match self.config.bridges.is_empty() {
                true => (Verdict::Stop, "the admin API"),
                false => (Verdict::Warn, "bridges and the admin API"),
            };
            found.add(verdict, format!("the access rules let no client publish to this topic, so only {others} can: {rule}"));
        } else if nodes().any(|one| *one != Publishing::Open) {
            found.warn("the access rules may drop the messages of some publishers: test one with `flotte ctl acl test CLIENT USER publish TOPIC`");
        }
    }

    fn subscription(&self, found: &mut Findings) {
        let Some(interest) = self.interest() else {
            return found.warn(match self.answers.missing.is_empty() {
                true => "the client has no session, and so no subscriptions",
                false => "its subscriptions are unknown",
            });
        };
        for one in &interest.matching {
            found.ok(format!(
                "`{}` matches, with QoS {} at most",
                one.filter, one.qos
            ));
        }
        let mut matching = interest.matching.iter();
        if interest.subscriptions == 0 {
            found.stop("the client has no subscriptions: it has sent no SUBSCRIBE in this session, or that was refused");
        } else if interest.matching.is_empty() {
            found.stop(format!(
                "none of its {} subscriptions matches",
                interest.subscriptions
            ));
            interest.nearest.iter().for_each(|near| found.stop(near));
        } else if matching.clone().all(|one| one.is_shared) {
            found.warn("each message goes to one member of the shared subscription only");
        } else if matching.all(|one| one.no_local || one.is_shared) {
            found.warn(
                "No Local is set, so the client does not get the messages that it publishes itself",
            );
        }
        if interest.matching.is_empty() {
            self.history
                .lost_subscriptions()
                .into_iter()
                .for_each(|lost| found.stop(lost));
        }
        let mountpoint = self.held.and_then(|held| held.mountpoint.as_ref());
        if let Some(mountpoint) = mountpoint.filter(|at| !self.topic.as_str().starts_with(*at)) {
            found.stop(format!(
                "its listener has the mountpoint `{mountpoint}`, so the client gets only topics that begin with it"
            ));
        }
    }

    fn node(&self, found: &mut Findings) {
        let mut members = self.members.iter();
        let home = match (self.held, self.stored) {
            (Some(held), _) => members.find(|one| one.name == held.client.node),
            (None, Some(stored)) => members.find(|one| one.id.0 == stored.last_node),
            (None, None) => None,
        };
        let name = home.map_or("a former member", |home| &home.name);
        let facts = self.answers.given.iter().find(|(node, _)| node == name);
        let since_ms = self.stored.and_then(|stored| stored.offline_since_ms);
        if self.connection().is_some() {
            found.ok(format!("the client is connected to {name}"));
            if facts.is_some_and(|(_, facts)| !facts.has_lease) {
                found.stop(format!("node {name} has lost touch with the majority and sends nothing: see `flotte ctl status`"));
            }
            if home.is_some_and(|home| home.draining) {
                found.warn(format!(
                    "node {name} is draining, so the client will have to connect to another node"
                ));
            }
            self.history
                .rivalry()
                .into_iter()
                .for_each(|rivalry| found.warn(rivalry));
        } else if self.held.is_none() && self.stored.is_none() {
            match self.answers.missing.is_empty() {
                true => found.stop("the client is not connected"),
                false => found.stop("the client is not connected to a node that answers"),
            }
        } else if let Some(since) = since_ms.map(rfc3339) {
            found.warn(format!(
                "the client has been offline since {since}, and was last connected to {name}"
            ));
        } else if facts.is_some() {
            found.warn(format!(
                "the client is just connecting to {name}, or leaving it"
            ));
        } else {
            found.warn(format!(
                "the client was last connected to {name}, which does not answer"
            ));
        }
        if let Some((verdict, end)) = self
            .history
            .last_end()
            .filter(|_| self.connection().is_none())
        {
            // A durable session goes on queueing while its client is refused.
            let is_queued = self.stored.is_some_and(|stored| stored.queue.is_some());
            found.add(if is_queued { Verdict::Warn } else { verdict }, end);
        }
        if let Some(home) = home.filter(|home| !home.up) {
            let since = rfc3339(home.since_ms);
            found.warn(format!("node {name} has been down since {since}, and the client has not connected to another node"));
        }
        self.routes(home, found);
        self.answers
            .missing
            .iter()
            .for_each(|node| found.warn(node));
    }

    /// Checks that each node sends the topic to the client's session group or node.
    fn routes(&self, home: Option<&NodeStatus>, found: &mut Findings) {
        let mut matching = self.interest().into_iter().flat_map(|all| &all.matching);
        let Some(own) = matching
            .find(|one| !one.is_shared)
            .filter(|_| !self.is_sys())
        else {
            return;
        };
        // On its own device topics, a durable session gets QoS 0 from its group too.
        let is_queued = own.qos > 0 || self.answers.given.iter().any(|(_, one)| one.is_own_topic);
        let group = self
            .stored
            .filter(|stored| stored.queue.is_some() && is_queued);
        let lacks = |(name, facts): &&(String, Facts)| match (group, self.held.and(home)) {
            (Some(stored), _) => !facts.routed_groups.contains(&stored.group),
            (None, Some(home)) => *name != home.name && !facts.routed_nodes.contains(&home.id.0),
            (None, None) => false,
        };
        for (name, _) in self.answers.given.iter().filter(lacks) {
            found.warn(format!(
                "node {name} has no route for this subscription, so messages published there miss the client; if this lasts, see `flotte ctl status` at {name}"
            ));
        }
    }

    fn queue(&self, found: &mut Findings) {
        found
            .0
            .extend(self.queues.iter().flat_map(super::shared_queue::findings));
        let stored = self.stored.and_then(|stored| stored.queue.as_ref());
        let (messages, bytes, limits) = match (stored, self.held) {
            // QoS 0 for a connected client waits only on its node.
            (Some(queue), Some(held)) => (
                queue.messages.max(held.client.queued),
                queue.bytes.max(held.bytes),
                queue.limits,
            ),
            (Some(queue), None) => (queue.messages, queue.bytes, queue.limits),
            (None, Some(held)) => (held.client.queued, held.bytes, held.limits),
            (None, None)
                if self
                    .stored
                    .is_some_and(|one| one.offline_since_ms.is_none()) =>
            {
                return found.warn("its queue is unknown");
            }
            (None, None) => {
                return found.stop(
                    "nothing is queued while the client is away, because it has no durable session",
                );
            }
        };
        if self.is_offline() {
            match (self.qos(), limits.queues_qos0) {
                (_, true) => found.ok("its messages are queued while it is offline"),
                (Some(0), false) => found.stop(
                    "it has subscribed with QoS 0, and QoS 0 messages are queued only with `session.queue_qos0`",
                ),
                (_, false) => found.ok(
                    "its messages are queued while it is offline, but QoS 0 messages only with `session.queue_qos0`",
                ),
            }
        }
        let oldest = stored.filter(|queue| queue.oldest_ms > 0);
        let oldest = oldest.map(|queue| format!(", the oldest since {}", rfc3339(queue.oldest_ms)));
        match messages {
            0 if !self.queues.is_empty() => {}
            0 => found.ok("the queue is empty"),
            _ => found.ok(format!(
                "queued messages: {messages}, with {bytes} bytes{}",
                oldest.unwrap_or_default()
            )),
        }
        self.overflow(messages, bytes, limits, found);
        let here = self.held.map(|held| held.client.dropped);
        let dropped = here
            .max(stored.map(|queue| queue.overflowed))
            .unwrap_or_default();
        if dropped > 0 {
            let why = drop_cause(self.held.and_then(|held| held.last_drop.as_deref()));
            found.warn(format!(
                "dropped messages so far: {dropped}, the latest because {why}"
            ));
        }
    }

    fn overflow(&self, messages: u64, bytes: u64, limits: QueuePolicy, found: &mut Findings) {
        let average = bytes.checked_div(messages).unwrap_or_default();
        let limit = if messages >= limits.messages {
            format!("`session.queue_max_messages` is {}", limits.messages)
        } else if messages > 1 && bytes + average > limits.bytes {
            format!("`session.queue_max_bytes` is {}", limits.bytes)
        } else {
            return;
        };
        let policy = match (limits.drops_old, limits.refuses) {
            (true, _) => "drops the oldest message for each new one",
            (false, false) => "drops new messages",
            (false, true) => "refuses new messages",
        };
        // A connected client may free capacity at any moment.
        let passes = limits.drops_old || !self.is_offline();
        let verdict = if passes { Verdict::Warn } else { Verdict::Stop };
        found.add(
            verdict,
            format!("the queue is full ({limit}), and {policy} (`session.overflow`)"),
        );
    }

    fn delivery(&self, found: &mut Findings) {
        let Some(held) = self.connection() else {
            return found.warn("nothing is sent until the client connects");
        };
        let (client, window) = (&held.client, held.client.inflight);
        match (client.waits_for, held.is_stuck) {
            (Some(WaitsFor::Socket), true) => found.stop(
                "the client does not read, reads very slowly, or has lost its network: its socket has been full for a second or more",
            ),
            (Some(WaitsFor::Socket), false) => {
                found.warn("its socket is full: the client reads more slowly than messages arrive");
            }
            (Some(WaitsFor::Ack), true) => found.add(
                if self.qos() == Some(0) { Verdict::Warn } else { Verdict::Stop },
                format!("the client does not acknowledge: its window of {window} messages has been full for a second or more, so only QoS 0 is sent"),
            ),
            (Some(WaitsFor::Ack), false) => found.warn(format!(
                "its window of {window} messages is full: the client acknowledges more slowly than messages arrive"
            )),
            (None, true) => found.warn("the oldest message has been unacknowledged for a second or more; delivery stops when its window is full"),
            (None, false) => found.ok("the connection has room for more messages"),
        }
        if client.inflight > 0 {
            found.ok(format!(
                "messages sent but not acknowledged: {}",
                client.inflight
            ));
        }
        if let Some(max) = held.packet_bytes_max {
            found.warn(format!(
                "its Maximum Packet Size is {max} bytes, so larger messages are dropped"
            ));
        }
        found.ok(format!(
            "messages sent so far, of all topics: {}",
            client.sent
        ));
    }

    /// A client whose node does not answer may still be connected.
    fn is_offline(&self) -> bool {
        match self.held {
            Some(_) => self.connection().is_none(),
            None => self
                .stored
                .is_some_and(|one| one.offline_since_ms.is_some()),
        }
    }

    /// Each node publishes `$SYS` topics to its own clients.
    fn is_sys(&self) -> bool {
        self.topic.levels().next() == Some("$SYS")
    }
}

/// Explains the label of a drop. A drop without a label happened in the queue of a session group.
fn drop_cause(label: Option<&str>) -> &str {
    match label {
        None | Some("queue_full") => "the queue was full",
        Some("too_large") => "it exceeded the client's Maximum Packet Size",
        Some("qos0_offline") => "it had QoS 0 and the client was offline",
        Some("unmounted") => "its topic was outside the mountpoint",
        Some("denied") => "the access rules denied it",
        Some(_) => "it could not be sent",
    }
}

impl Findings {
    fn add(&mut self, verdict: Verdict, finding: impl Into<String>) {
        self.0.push((verdict, finding.into()));
    }

    fn ok(&mut self, finding: impl Into<String>) {
        self.add(Verdict::Ok, finding);
    }

    fn warn(&mut self, finding: impl Into<String>) {
        self.add(Verdict::Warn, finding);
    }

    fn stop(&mut self, finding: impl Into<String>) {
        self.add(Verdict::Stop, finding);
    }

    fn into_step(mut self, stage: Stage) -> Step {
        erased::sort_by_key(&mut self.0, |(verdict, _)| Reverse(*verdict));
        let verdict = self.0.first().map_or(Verdict::Ok, |(verdict, _)| *verdict);
        let findings: Vec<String> = self.0.into_iter().map(|(_, finding)| finding).collect();
        let sentences = findings.iter().map(|finding| {
            let mut sentence = format!("{finding}.");
            sentence
                .get_mut(..1)
                .into_iter()
                .for_each(str::make_ascii_uppercase);
            sentence
        });
        Step {
            stage,
            verdict,
            text: sentences.collect::<Vec<_>>().join(" "),
            findings,
        }
    }
}

#[cfg(test)]
mod tests {
    use flotte_cluster::id::NodeId;
    use flotte_cluster::level::FeatureLevel;

    use super::super::facts::Matching;
    use super::*;

    fn member(id: u64) -> NodeStatus {
        NodeStatus {
            id: NodeId(id),
            name: format!("n{id}"),
            address: String::new(),
            zone: None,
            incarnation: 1,
            up: true,
            since_ms: 0,
            leaving: false,
            draining: false,
            leader: false,
            voter: true,
            connected: true,
            feature_level: FeatureLevel::OWNED_CLIENTS,
            down_after_ms: 0,
        }
    }

    /// The node step of a subscriber at n1, in a cluster of two that `change` may damage.
    fn node_step(change: impl FnOnce(&mut [Facts; 2], &mut NodeStatus)) -> (Verdict, String) {
        let mut held = LocalSession::default();
        (held.client.node, held.client.connected) = ("n1".into(), true);
        held.interest.matching.push(Matching {
            filter: "t".into(),
            qos: 1,
            no_local: false,
            is_shared: false,
        });
        let mut facts = [Facts::default(), Facts::default()];
        (facts[0].held, facts[0].has_lease, facts[1].routed_nodes) = (Some(held), true, vec![1]);
        let mut members = [member(1), member(2)];
        change(&mut facts, &mut members[0]);
        let answers = Answers {
            given: ["n1".into(), "n2".into()].into_iter().zip(facts).collect(),
            missing: Vec::new(),
        };
        let (history, config, topic) = (
            ClientHistory::default(),
            Config::default(),
            "t".try_into().unwrap(),
        );
        let mut step = Case::new(&answers, &history, &members, &config, &topic)
            .steps()
            .remove(2);
        (step.verdict, step.findings.remove(0))
    }

    #[test]
    fn trouble_between_the_nodes_is_named() {
        for ((verdict, finding), expected, words) in [
            (node_step(|_, _| {}), Verdict::Ok, "connected to n1"),
            (
                node_step(|facts, _| facts[1].routed_nodes.clear()),
                Verdict::Warn,
                "n2 has no route",
            ),
            (
                node_step(|_, home| home.draining = true),
                Verdict::Warn,
                "n1 is draining",
            ),
            (
                node_step(|facts, _| facts[0].has_lease = false),
                Verdict::Stop,
                "n1 has lost touch",
            ),
        ] {
            assert!(
                verdict == expected && finding.contains(words),
                "{verdict:?}: {finding}"
            );
        }
    }
}
