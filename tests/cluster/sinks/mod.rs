//! Sinks with an HTTP target. The stage `sinks` has the other targets, and the fault run `fleet` breaks nodes under a sink.

mod delivery;
mod nodes;
mod republishing;
mod settings;
mod storage;

use std::collections::BTreeSet;
use std::sync::{Arc, Mutex};

use flotte_tests::broker::START_LIMIT;
use flotte_tests::run::until_blocking;
use flotte_tests::service::{Reply, Service};
use flotte_tests::{Broker, admin, fresh};
use serde_json::{Value, json};

/// A sink for the topics below its name, and its target.
pub(crate) struct Hook {
    name: String,
    service: Service,
    taken: Arc<Mutex<Vec<Value>>>,
}

impl Hook {
    pub(crate) fn add(node: &Broker, fields: Value) -> Self {
        Self::add_named(node, &fresh("s"), fields)
    }

    pub(crate) fn add_named(node: &Broker, name: &str, fields: Value) -> Self {
        let hook = Self::listen(name);
        let usual = json!({ "name": hook.name, "topics": [hook.topic("#")], "http": { "url": hook.service.url("/in") } });
        let (status, answer) = post(node, "", merged(usual, fields));
        assert_eq!(status, 201, "{answer}");
        hook
    }

    /// Gives an existing sink a new target, and resumes it.
    pub(crate) fn take_over(node: &Broker, name: &str) -> Self {
        let hook = Self::listen(name);
        hook.change(
            node,
            json!({ "paused": false, "http": { "url": hook.service.url("/in") } }),
        );
        hook
    }

    fn listen(name: &str) -> Self {
        let hook = Self {
            name: name.to_owned(),
            service: Service::start(None),
            taken: Arc::default(),
        };
        hook.answer(|_| 200);
        hook
    }

    pub(crate) fn topic(&self, level: &str) -> String {
        format!("{}/{level}", self.name)
    }

    fn change(&self, node: &Broker, fields: Value) {
        let (status, answer) = post(node, "", merged(json!({ "name": self.name }), fields));
        assert_eq!(status, 200, "{answer}");
    }

    /// A batch gets the highest status of its payloads.
    fn answer(&self, status_of: fn(&str) -> u16) {
        let taken = Arc::clone(&self.taken);
        self.service.answer(move |request| {
            let records = request.json.as_array().cloned().unwrap_or_default();
            let status = records
                .iter()
                .map(|one| status_of(one["payload"].as_str().unwrap_or_default()))
                .max()
                .unwrap_or(200);
            taken
                .lock()
                .expect("no panic")
                .extend(records.into_iter().filter(|_| status == 200));
            Reply::With(status, "as you wish".into())
        });
    }

    /// Waits for this many first arrivals.
    fn records(&self, count: usize) -> Vec<Value> {
        until_blocking(START_LIMIT, "the records", || {
            let (mut all, mut ids) = (
                self.taken.lock().expect("no panic").clone(),
                BTreeSet::new(),
            );
            all.retain(|one| ids.insert(one["id"].to_string()));
            (all.len() >= count).then_some(all)
        })
    }

    pub(crate) fn expect(&self, numbers: impl IntoIterator<Item = u64>) {
        let wanted = Vec::from_iter(numbers.into_iter().map(|number| number.to_string()));
        assert_eq!(column(&self.records(wanted.len()), "payload"), wanted);
    }

    /// Waits until a field of the sink has a value. Returns the sink.
    fn wait(&self, node: &Broker, pointer: &str, value: impl Into<Value>) -> Value {
        let value = value.into();
        until_blocking(START_LIMIT, &format!("{pointer} to be {value}"), || {
            Some(self.get(node, "")).filter(|sink| sink.pointer(pointer) == Some(&value))
        })
    }

    /// Waits until the error of the sink has these words. Returns the sink.
    fn names(&self, node: &Broker, words: &str) -> Value {
        until_blocking(START_LIMIT, words, || {
            Some(self.get(node, "")).filter(|sink| sink["error"].to_string().contains(words))
        })
    }

    pub(crate) fn get(&self, node: &Broker, rest: &str) -> Value {
        until_blocking(START_LIMIT, "an answer", || {
            admin::json(node.admin(), &format!("/api/v1/sinks/{}{rest}", self.name))
        })
    }
}

fn post(node: &Broker, rest: &str, body: Value) -> (u16, Value) {
    let (status, text) =
        admin::post(node.admin(), &format!("/api/v1/sinks{rest}"), &body).expect("an answer");
    (status, serde_json::from_str(&text).expect("JSON"))
}

fn merged(mut all: Value, fields: Value) -> Value {
    for (field, value) in fields.as_object().expect("an object") {
        all[field] = value.clone();
    }
    all
}

fn column(records: &[Value], field: &str) -> Vec<Value> {
    records.iter().map(|one| one[field].clone()).collect()
}

fn sinks(node: &Broker, arguments: &[&str]) -> String {
    let (output, code) = crate::common::ctl(node.admin(), &[&["sinks"], arguments].concat());
    assert_eq!(code, Some(0), "{output}");
    output
}
