//! The API for the subscriptions of the whole cluster, and for those that match a topic. A node reports its own sessions and the
//! offline sessions in its replicas.

use std::ops::ControlFlow;
use std::sync::Arc;

use axum::Json;
use axum::extract::{Query, State};
use axum::http::StatusCode;
use axum::response::{IntoResponse, Response};
use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use flotte_api::page::Page;
use flotte_api::subscriptions::{Receiver, ReceiversQuery, Subscription, SubscriptionsQuery};
use flotte_cluster::handle::StoredClient;
use flotte_cluster::sinks::PREFIX;
use flotte_core::session::Session;
use flotte_core::state::Shared;
use flotte_mqtt::QoS;
use flotte_mqtt::packet::SubscribeOptions;
use flotte_mqtt::topic::{SubscriptionFilter, TopicName};
use serde::{Deserialize, Serialize};

use crate::context::Context;
use crate::endpoints::sinks::is_local;
use crate::problem::{ErrorKind, problem};
use crate::queries::paging::{self, First, Listed, Part, Window};
use crate::{erased, queries};

/// Separates the client id from the filter in a key. Neither may contain it, and it sorts first.
const SEPARATOR: char = '\0';

pub(crate) async fn subscriptions(
    State(context): State<Context>,
    Query(query): Query<SubscriptionsQuery>,
) -> Json<Page<Subscription>> {
    let find = |window| FindSubscriptions {
        window,
        client: query.client.clone(),
        contains: query.filter.clone().unwrap_or_default(),
        topic: None,
        skips_stored: query.node.is_some(),
    };
    let window = window(query.cursor.as_deref(), query.limit);
    let page = paging::page(&context.shared, query.node.as_deref(), window, find).await;
    Json(shown(page, |row| row.subscription))
}

pub(crate) async fn receivers(
    State(context): State<Context>,
    Query(query): Query<ReceiversQuery>,
) -> Response {
    if let Err(error) = TopicName::try_from(query.topic.as_str()) {
        return problem(
            StatusCode::BAD_REQUEST,
            ErrorKind::InvalidTopic,
            &error.to_string(),
        );
    }
    let find = |window| FindSubscriptions {
        window,
        topic: Some(query.topic.clone()),
        ..FindSubscriptions::default()
    };
    let window = window(query.cursor.as_deref(), query.limit);
    let page = paging::page(&context.shared, None, window, find).await;
    let receiver = |row: Row| Receiver {
        shared: row.subscription.filter.starts_with("$share/"),
        sink: row.sink,
        client_id: row.subscription.client_id,
        node: row.subscription.node,
        filter: row.subscription.filter,
        qos: row.subscription.qos,
        connected: row.connected,
        allowed: row.allowed,
    };
    Json(shown(page, receiver)).into_response()
}

/// A cursor is an encoded key. Any other text is a client id, as in 0.1.0, and the page begins after that client.
fn window(cursor: Option<&str>, limit: Option<usize>) -> Window {
    let key = cursor.map(|cursor| {
        let decoded = cursor
            .strip_prefix('~')
            .and_then(|rest| URL_SAFE_NO_PAD.decode(rest).ok());
        let key = decoded.and_then(|bytes| String::from_utf8(bytes).ok());
        let key = key.filter(|key| key.contains(SEPARATOR) || paging::beginning_of(key).is_some());
        key.unwrap_or_else(|| format!("{cursor}\u{1}"))
    });
    Window::after(key.as_deref(), limit)
}

fn shown<T>(page: Page<Row>, item: impl Fn(Row) -> T) -> Page<T> {
    Page {
        items: page.items.into_iter().map(item).collect(),
        next: page
            .next
            .map(|key| format!("~{}", URL_SAFE_NO_PAD.encode(key))),
        missing: page.missing,
    }
}

/// Asks a node for the subscriptions that pass all filters.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(crate) struct FindSubscriptions {
    window: Window,
    client: Option<String>,
    /// The filter contains this text.
    contains: String,
    /// The filter matches this topic.
    topic: Option<String>,
    /// Leave out the offline sessions of the session groups, which belong to no node.
    skips_stored: bool,
}

/// A subscription, with what is known about its client.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Row {
    subscription: Subscription,
    connected: bool,
    /// Whether the client may receive the topic of the query.
    allowed: Option<bool>,
    #[serde(default)]
    sink: Option<String>,
}

impl Listed for Row {
    fn key(&self) -> String {
        key_of(&self.subscription.client_id, &self.subscription.filter)
    }

    /// A replica may not know yet that the client is back.
    fn merge(&mut self, other: Self) {
        if other.connected {
            *self = other;
        }
    }
}

fn key_of(client: &str, filter: &str) -> String {
    format!("{client}{SEPARATOR}{filter}")
}

impl queries::Query for FindSubscriptions {
    const NAME: &'static str = "subscriptions";
    type Answer = Part<Row>;

    async fn answer(self, context: Context) -> Part<Row> {
        let find = move || Search::new(&context.shared, &self).run();
        erased::spawn_blocking(find).await.unwrap_or_default()
    }
}

/// The state of a node while it answers.
struct Search<'a> {
    shared: &'a Shared,
    query: &'a FindSubscriptions,
    topic: Option<TopicName>,
    node: String,
    first: First<Row>,
}

impl<'a> Search<'a> {
    fn new(shared: &'a Shared, query: &'a FindSubscriptions) -> Self {
        Self {
            shared,
            query,
            topic: query
                .topic
                .as_deref()
                .and_then(|topic| topic.try_into().ok()),
            node: shared.cluster().nodes().node_name(),
            first: First::new(&query.window),
        }
    }

    fn run(mut self) -> Part<Row> {
        let (shared, query) = (self.shared, self.query);
        let from = match &query.client {
            Some(client) => client,
            None => query
                .window
                .from
                .split(SEPARATOR)
                .next()
                .unwrap_or_default(),
        };
        shared
            .registry
            .visit(from, &mut |session| self.add_local(session));
        if !query.skips_stored {
            shared
                .cluster()
                .queues()
                .visit_offline(from, |stored| self.add_stored(stored));
        }
        self.add_sinks();
        let (rows, end) = self.first.finish();
        Part::new(rows.into_iter(), end)
    }

    fn add_local(&mut self, session: &Arc<Session>) -> ControlFlow<()> {
        self.check_client(&session.client)?;
        let matching: Vec<_> = {
            let held = session.subscriptions().lock();
            held.iter()
                .filter(|(filter, _)| self.matches(filter))
                .collect()
        };
        for (filter, options) in matching {
            if let Some(mut row) = self.row(&session.client, &filter.to_string(), options) {
                row.subscription.node = Some(self.node.clone());
                row.connected = session.is_connected();
                let rules = self.shared.router.acl().rules().zip(session.subject());
                if let Some(((rules, who), topic)) = rules.zip(self.topic.as_ref()) {
                    row.allowed = Some(rules.received_qos(&who, topic, options.qos).is_some());
                }
                self.first.insert(row.key(), row);
            }
        }
        ControlFlow::Continue(())
    }

    fn add_stored(&mut self, stored: &StoredClient<'_>) -> ControlFlow<()> {
        self.check_client(stored.id())?;
        for (text, options) in stored.filters() {
            let matches = || SubscriptionFilter::try_from(text).is_ok_and(|one| self.matches(&one));
            if (self.topic.is_none() || matches())
                && let Ok(options) = SubscribeOptions::from_byte(options)
                && let Some(row) = self.row(stored.id(), text, options)
            {
                self.first.insert(row.key(), row);
            }
        }
        ControlFlow::Continue(())
    }

    /// Sinks are receivers of a topic, but have no subscriptions.
    fn add_sinks(&mut self) {
        let Some(topic) = self
            .topic
            .as_ref()
            .filter(|topic| !is_local(topic.as_str()))
        else {
            return;
        };
        for sink in self.shared.cluster().sinks().all() {
            let (name, options) = (
                &sink.record.name,
                SubscribeOptions::with_qos(QoS::AtLeastOnce),
            );
            let row = sink
                .filter_of(topic)
                .and_then(|filter| self.row(&format!("{PREFIX}{name}"), filter.as_str(), options));
            if let Some(row) = row {
                let row = Row {
                    connected: !sink.record.paused,
                    allowed: Some(true),
                    sink: Some(name.clone()),
                    ..row
                };
                self.first.insert(row.key(), row);
            }
        }
    }

    /// Breaks if neither this client nor a later one can be on the page.
    fn check_client(&self, id: &str) -> ControlFlow<()> {
        let is_asked = self.query.client.as_ref().is_none_or(|client| client == id);
        match is_asked && self.first.wants(id) {
            true => ControlFlow::Continue(()),
            false => ControlFlow::Break(()),
        }
    }

    fn matches(&self, filter: &SubscriptionFilter) -> bool {
        self.topic
            .as_ref()
            .is_none_or(|topic| filter.filter.matches(topic))
    }

    /// The row as for an offline session, if it may be on the page.
    fn row(&self, client: &str, filter: &str, options: SubscribeOptions) -> Option<Row> {
        let key = filter
            .contains(&self.query.contains)
            .then(|| key_of(client, filter))?;
        (key >= self.query.window.from && self.first.wants(&key)).then(|| Row {
            subscription: Subscription {
                client_id: client.to_owned(),
                filter: filter.to_owned(),
                qos: options.qos as u8,
                no_local: options.no_local,
                retain_as_published: options.retain_as_published,
                node: None,
            },
            connected: false,
            sink: None,
            allowed: self.shared.router.acl().rules().is_none().then_some(true),
        })
    }
}
