//! Changed rights reach publishes, subscriptions, queues, shared subscriptions and wills.

use flotte_tests::wire::prop;
use flotte_tests::{props, puback, publish, will};

use super::*;
use crate::authentication::issuer::token;
use crate::authentication::wait_for;
use crate::backup::until_offline;
use crate::common::durable;

/// Adds a device that may use everything below its name, by a role of the same name.
fn device_with_role(node: &Broker) -> Device {
    let device = Device::add(node, json!({}));
    set(
        node,
        "roles",
        json!({ "name": device.name, "rules": allow("%u/#") }),
    );
    set(
        node,
        "users",
        json!({ "name": device.name, "roles": [device.name] }),
    );
    device
}

/// Takes the topic `NAME/secret` away, by a change of the user or of its role.
fn withdraw(node: &Broker, list: &str, device: &Device) {
    let rules = json!([{ "effect": "deny", "topics": ["%u/secret"] }, allow("%u/#")[0]]);
    set(node, list, json!({ "name": device.name, "rules": rules }));
}

#[test]
fn a_withdrawn_right_stops_publishes_deliveries_and_queued_messages() {
    SHARED.run(async |cluster| {
        let [first, second, third] = [0, 1, 2].map(|at| &cluster.nodes[at]);
        let mut backend = backend(second).await;
        for (list, decider) in [
            ("users", "rule 1 of the user"),
            ("roles", "rule 1 of the role u"),
        ] {
            let (device, away_id) = (device_with_role(first), fresh("c"));
            let name = &device.name;
            let message = |leaf: &str| publish(format!("{name}/{leaf}")).qos1(1).payload(leaf);
            let mut away = device.join(third, durable(Version::V5, &away_id)).await;
            away.subscribe(format!("{name}/#"), 1).await;
            away.leave().await;
            until_offline(third, &away_id).await;
            let mut readers = Vec::new();
            for (share, is_durable) in [
                ("", false),
                ("", true),
                ("$share/a/", false),
                ("$share/b/", true),
            ] {
                let packet = if is_durable {
                    durable(Version::V5, &fresh("c"))
                } else {
                    connect(fresh("c"))
                };
                let mut reader = device.join(second, packet).await;
                reader.subscribe(format!("{share}{name}/#"), 1).await;
                readers.push(reader);
            }
            let mut writer = device.join(third, connect(fresh("c"))).await;
            for publisher in [&mut writer, &mut backend] {
                publisher.publish(message("secret")).await;
                for reader in &mut readers {
                    reader.take("secret").await;
                }
            }
            withdraw(first, list, &device);
            writer.send(message("secret")).await;
            writer.recv(puback(1).reason(NOT_AUTHORIZED)).await;
            backend.publish(message("secret")).await;
            backend.publish(message("open")).await;
            readers.push(device.join(first, durable(Version::V5, &away_id)).await);
            for reader in &mut readers {
                reader.take("open").await;
            }
            let tested = get(
                third,
                &format!("acl/test?client=x&user={name}&action=publish&topic={name}/secret"),
            );
            let why = get(third, &format!("why?client={away_id}&topic={name}/secret"));
            assert!(
                tested.to_string().contains(decider) && why.to_string().contains(decider),
                "{tested} {why}"
            );
            assert_eq!(delete(first, &format!("roles/{name}")), 409);
        }
    });
}

#[test]
fn a_will_is_judged_by_the_rights_of_the_moment_when_it_is_due() {
    SHARED.run(async |cluster| {
        let (first, second) = (&cluster.nodes[0], &cluster.nodes[1]);
        let device = device_with_role(first);
        let mut clients = Vec::new();
        for (leaf, said) in [("secret", "is not allowed"), ("open", "was published")] {
            let id = fresh("c");
            let packet = connect(&id).will(will(format!("{}/{leaf}", device.name), "gone"));
            clients.push((device.join(second, packet).await, id, said));
        }
        withdraw(first, "roles", &device);
        for (client, id, said) in clients {
            drop(client);
            wait_for(said, || {
                get(first, &format!("clients/{id}/events"))
                    .to_string()
                    .contains(said)
            });
        }
    });
}

#[test]
fn the_delayed_will_of_a_removed_user_is_dropped_although_its_token_allowed_it() {
    SHARED.run(async |cluster| {
        let (node, name) = (&cluster.nodes[0], fresh("u"));
        set(node, "users", json!({ "name": name }));
        let token = token(json!({ "sub": name, "rules": allow("#") }));
        let delayed = will(&name, "gone").props(props().u32(prop::WILL_DELAY, 3_600));
        let packet = durable(Version::V5, &name)
            .will(delayed)
            .username(&name)
            .password(&token);
        drop(Client::connect(node.mqtt(), Version::V5, packet).await);
        until_offline(node, &name).await;
        assert_eq!(delete(node, &format!("users/{name}")), 204);
        // A clean start ends the session, which makes its will due.
        let _back = Client::connect(
            node.mqtt(),
            Version::V5,
            connect(&name).username(&name).password(&token),
        )
        .await;
        wait_for("the dropped will", || {
            get(node, &format!("clients/{name}/events"))
                .to_string()
                .contains("disabled or removed")
        });
    });
}
