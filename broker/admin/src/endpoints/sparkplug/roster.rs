//! Lists edge nodes and devices, and works out their state from the stored births and deaths in this node's replica.

use std::collections::BTreeSet;

use flotte_api::page::Page;
use flotte_api::sparkplug::{SparkplugEntity, SparkplugState};
use flotte_cluster::handle::Cluster;
use flotte_cluster::meta::Retained;
use flotte_core::sparkplug::{matching, stored};
use flotte_core::state::Shared;
use flotte_mqtt::topic::TopicName;
use flotte_sparkplug::payload::{self, is_of_one_session};
use flotte_sparkplug::topic::{CERTIFICATES, Entity};

/// The last item of the previous page, as `GROUP/EDGE_NODE` or `GROUP/EDGE_NODE/DEVICE`. A mountpoint and `#` may come first.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Cursor<'a>(Entity<'a>);

impl<'a> Cursor<'a> {
    pub(crate) fn parse(text: &'a str) -> Option<Self> {
        let (root, text) = match text.split_once("/#") {
            Some((mountpoint, ids)) => (&text[..=mountpoint.len()], ids),
            None => ("", text),
        };
        TopicName::try_from(text).ok()?;
        let mut ids = text.split('/');
        let entity = Entity {
            root,
            group: ids.next()?,
            edge_node: ids.next()?,
            device: ids.next(),
        };
        ids.next().is_none().then_some(Self(entity))
    }
}

/// Lists up to `limit` items by mountpoint, group and edge node. Each edge node is followed by its devices. `group` may be `+`.
pub(crate) fn page(
    shared: &Shared,
    group: &str,
    cursor: Option<Cursor<'_>>,
    limit: usize,
) -> Page<SparkplugEntity> {
    let mut items = Vec::new();
    let roots = BTreeSet::from_iter(shared.config.sparkplug_roots());
    for root in roots.range(cursor.map_or("", |cursor| cursor.0.root)..) {
        let all = edge_node(root, group, "+");
        let cursor = cursor.filter(|cursor| cursor.0.root == *root);
        // One item more than the limit shows that another page follows.
        let left = (limit + 1).saturating_sub(items.len());
        items.extend(below(shared.cluster(), all, cursor, left));
    }
    let has_more = items.len() > limit;
    items.truncate(limit);
    let next = items.last().filter(|_| has_more).map(|last| {
        let ids = [&last.group, &last.edge_node].into_iter();
        let ids = Vec::from_iter(ids.chain(&last.device).map(String::as_str)).join("/");
        let root = last.mountpoint.iter().map(|root| format!("{root}#"));
        root.chain([ids]).collect()
    });
    Page::of_one_node(items, next)
}

/// Lists up to `limit` items of one root. `all` has wildcards for ids.
fn below(
    cluster: &Cluster,
    all: Entity<'_>,
    cursor: Option<Cursor<'_>>,
    limit: usize,
) -> Vec<SparkplugEntity> {
    let (mut items, mut after) = (Vec::new(), None);
    if let Some(Cursor(last)) = cursor {
        let topic = edge_node(last.root, last.group, last.edge_node).birth_topic();
        let birth = stored(cluster, &topic).filter(|_| ["+", last.group].contains(&all.group));
        if let Some(node) = birth.and_then(|birth| EdgeNode::of(cluster, all.root, &birth)) {
            let device = last.device.map(|_| last.birth_topic());
            items = node.devices(cluster, device, limit);
        }
        after = Some(topic);
    }
    for birth in matching(cluster, &all.birth_topic(), after, limit - items.len()) {
        if items.len() < limit
            && let Some(node) = EdgeNode::of(cluster, all.root, &birth)
        {
            items.push(node.item.clone());
            items.extend(node.devices(cluster, None, limit - items.len()));
        }
    }
    items
}

fn edge_node<'a>(root: &'a str, group: &'a str, edge_node: &'a str) -> Entity<'a> {
    Entity {
        root,
        group,
        edge_node,
        device: None,
    }
}

struct EdgeNode {
    item: SparkplugEntity,
    /// The meta index of its NBIRTH.
    index: u64,
}

impl EdgeNode {
    fn of(cluster: &Cluster, root: &str, birth: &Retained) -> Option<Self> {
        let (mut item, death) = born(cluster, root, birth)?;
        // Compare again: a newer birth may have been committed between the check of the death and its commit.
        let death = death.filter(|death| {
            let text = std::str::from_utf8(death.payload()).unwrap_or_default();
            is_of_one_session(item.bd_seq, text.parse().ok())
        });
        if let Some(death) = death {
            (item.state, item.died_at) = (SparkplugState::Offline, Some(time_of(cluster, &death)));
        }
        let index = birth.index();
        Some(Self { item, index })
    }

    fn devices(
        &self,
        cluster: &Cluster,
        after: Option<String>,
        limit: usize,
    ) -> Vec<SparkplugEntity> {
        let all = Entity {
            root: self.item.mountpoint.as_deref().unwrap_or_default(),
            group: &self.item.group,
            edge_node: &self.item.edge_node,
            device: Some("+"),
        };
        let device = |birth: &Retained| {
            let (mut item, death) = born(cluster, all.root, birth)?;
            // After an NBIRTH, each device has to be born again.
            let is_current = birth.index() >= self.index;
            let with_node = self.item.died_at.clone().filter(|_| is_current);
            item.died_at = death.map(|one| time_of(cluster, &one)).or(with_node);
            item.bd_seq = None;
            if !is_current || item.died_at.is_some() {
                item.state = SparkplugState::Offline;
            }
            Some(item)
        };
        let births = matching(cluster, &all.birth_topic(), after, limit);
        births.iter().filter_map(device).collect()
    }
}

/// Describes the owner of a certificate as online, and looks up its stored death.
fn born(
    cluster: &Cluster,
    root: &str,
    birth: &Retained,
) -> Option<(SparkplugEntity, Option<Retained>)> {
    let topic = std::str::from_utf8(birth.topic()).ok()?;
    let original = topic.strip_prefix(root)?.strip_prefix(CERTIFICATES)?;
    let (_, entity) = Entity::parse_below(root, original)?;
    let summary = payload::summary(birth.payload());
    let item = SparkplugEntity {
        mountpoint: (!root.is_empty()).then(|| root.to_owned()),
        group: entity.group.to_owned(),
        edge_node: entity.edge_node.to_owned(),
        device: entity.device.map(str::to_owned),
        state: SparkplugState::Online,
        born_at: time_of(cluster, birth),
        died_at: None,
        bd_seq: summary.and_then(|summary| summary.bd_seq),
        metrics: summary.map(|summary| summary.metrics),
        client_id: String::from_utf8_lossy(birth.publisher()).into_owned(),
    };
    Some((item, stored(cluster, &entity.death_topic())))
}

fn time_of(cluster: &Cluster, stored: &Retained) -> String {
    crate::time::rfc3339(cluster.retained().date_ms(stored))
}
