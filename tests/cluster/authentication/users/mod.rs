//! The users and roles that the cluster stores. No test waits after a change: its answer means that every node obeys it.

mod costs;
mod declared;
mod faults;
mod import;
mod logins;
mod provisioning;
mod rights;

use flotte_tests::cluster::steady;
use flotte_tests::{
    Broker, Client, Cluster, Connect, Launch, Shared, Version, admin, connect, fresh,
};
use serde_json::{Value, json};

use super::issuer::SECRET;
use super::{NOT_AUTHORIZED, file};

static SHARED: Shared = Shared::new(cluster);

fn cluster() -> Cluster {
    let secret = file(SECRET);
    Cluster::start_with(|launch| {
        with_users(steady(launch)).env("FLOTTE_AUTH__JWT__SECRET_FILE", &secret)
    })
}

fn with_users(launch: Launch) -> Launch {
    launch.env("FLOTTE_AUTH__CLUSTER", "{}")
}

fn post(node: &Broker, list: &str, body: Value) -> (u16, Value) {
    let (status, text) =
        admin::post(node.admin(), &format!("/api/v1/{list}"), &body).expect("an answer");
    (status, serde_json::from_str(&text).expect("JSON"))
}

fn set(node: &Broker, list: &str, body: Value) -> Value {
    let (status, answer) = post(node, list, body);
    assert!(matches!(status, 200 | 201), "{answer}");
    answer
}

fn get(node: &Broker, path: &str) -> Value {
    admin::json(node.admin(), &format!("/api/v1/{path}")).expect("an answer")
}

fn delete(node: &Broker, path: &str) -> u16 {
    admin::delete(node.admin(), &format!("/api/v1/{path}"))
        .expect("an answer")
        .0
}

fn allow(filter: &str) -> Value {
    json!([{ "effect": "allow", "topics": [filter] }])
}

/// A user with a generated secret.
struct Device {
    name: String,
    secret: String,
}

impl Device {
    fn add(node: &Broker, mut fields: Value) -> Self {
        let name = fresh("u");
        (fields["name"], fields["generate_secret"]) = (json!(name), json!(true));
        let (status, user) = post(node, "users", fields);
        assert_eq!(
            (status, &user["credential"]),
            (201, &json!("secret")),
            "{user}"
        );
        Self {
            name,
            secret: user["secret"].as_str().expect("a secret").into(),
        }
    }

    fn unlimited(node: &Broker) -> Self {
        Self::add(node, json!({ "rules": allow("#") }))
    }

    fn login(&self) -> Connect {
        super::login(&self.name, &self.secret)
    }

    async fn join(&self, node: &Broker, packet: Connect) -> Client {
        Client::connect(
            node.mqtt(),
            Version::V5,
            packet.username(&self.name).password(&self.secret),
        )
        .await
    }

    fn set_disabled(&self, node: &Broker, disabled: bool) {
        set(
            node,
            "users",
            json!({ "name": self.name, "disabled": disabled }),
        );
    }
}

async fn backend(node: &Broker) -> Client {
    Device::unlimited(node)
        .join(node, connect(fresh("c")))
        .await
}

async fn expect_revoked(client: &mut Client) {
    assert_eq!(client.recv_kind(14).await.reason(), NOT_AUTHORIZED);
    client.expect_closed().await;
}
