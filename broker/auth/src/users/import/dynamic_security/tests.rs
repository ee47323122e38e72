//! The rights that the translation gives are those that Mosquitto gives.
#![allow(clippy::unwrap_used)]

use flotte_mqtt::QoS;

use super::*;
use crate::acl::{Acl, Subject};

const REAL: &str = include_str!("written-by-2.0.11.json");

/// Whether a user may publish a topic, and whether it may receive it.
fn rights(import: &Import, user: &str, topic: &str) -> (bool, bool) {
    let row = import.rows.iter().find(|row| row.name == user).unwrap();
    let rules_of = |name: &String| {
        import
            .roles
            .iter()
            .find(|(own, _)| own == name)
            .unwrap()
            .1
            .clone()
    };
    let rules = Value::from_iter(row.roles.iter().flatten().flat_map(rules_of));
    let mut who = Subject::new(Some(user.into()), "id".try_into().unwrap(), None);
    who.own_rules = Some(OwnRules::parse(&rules, Refusal::User).unwrap());
    let all = Acl::always_on(&Default::default())
        .unwrap()
        .rules()
        .unwrap();
    let topic = topic.try_into().unwrap();
    (
        all.may_publish(&who, &topic, QoS::AtMostOnce, false),
        all.may_receive(&who, &topic, QoS::AtMostOnce),
    )
}

#[test]
fn a_real_file_keeps_its_passwords_and_rights_and_names_what_is_left_out() {
    assert!(is_meant(REAL) && !is_meant("{6f9619ff}:$6$a$b"));
    let import = parse(REAL).unwrap();
    for row in &import.rows {
        let fits = row.hash.as_ref().is_some_and(|hash| {
            Hash::parse(hash)
                .unwrap()
                .verify(format!("{}-pw", row.name).as_bytes())
        });
        assert_eq!(fits, row.name != "nopass");
        assert_eq!(row.disabled.is_some(), row.name == "carol");
        assert_eq!(row.rules.is_some(), row.name == "sensor1");
    }
    for (user, topic, expected) in [
        ("alice", "plant/pump", (true, true)),
        ("alice", "plant/safety/door", (false, true)),
        ("alice", "plant/secret/recipe", (true, false)),
        ("bob", "plant/pump", (false, true)),
        ("bob", "plant/secret/recipe", (false, false)),
        ("sensor2", "sensors/sensor2/heat", (true, false)),
        ("sensor2", "sensors/sensor2/config", (false, false)),
        ("sensor2", "cmd/sensor1/stop", (false, false)),
        ("sensor2", "cmd/all", (false, true)),
        ("bob", "$SYS/broker/uptime", (false, false)),
        ("admin", "$SYS/broker/uptime", (false, true)),
    ] {
        assert_eq!(rights(&import, user, topic), expected, "{user} {topic}");
    }
    let warnings = import.warnings.join("\n");
    for part in [
        "called no-secrets",
        "anonymous group \"Guests\"",
        "deny unsubscribeLiteral \"plant/alarms\"",
        "deny subscribeLiteral \"plant/#\"",
        "$CONTROL",
        "`%u`",
    ] {
        assert!(warnings.contains(part), "{part}: {warnings}");
    }
}

#[test]
fn a_delivery_needs_the_right_to_subscribe_and_the_right_to_receive() {
    let acl = |kind: &str, topic: &str, allow: bool| json!({ "acltype": kind, "topic": topic, "allow": allow });
    for receives in [true, false] {
        let file = json!({
            "defaultACLAccess": { "publishClientReceive": receives },
            "clients": [{ "username": "ann", "roles": [{ "rolename": "A b" }, { "rolename": "a-b", "priority": 1 }] }],
            "roles": [
                { "rolename": "A b", "acls": [acl("publishClientReceive", "+/+/%u", true), acl("publishClientReceive", "+/in/#", false)] },
                { "rolename": "a-b", "acls": [acl("subscribePattern", "a/#", true)] },
            ],
        });
        let import = parse(&file.to_string()).unwrap();
        assert_eq!(
            import.rows[0].roles.as_ref().unwrap(),
            &["deliveries", "a-b", "a-b-2"]
        );
        for (topic, expected) in [
            ("a/in/ann", true),
            ("a/in/bob", false),
            ("b/in/ann", false),
            ("a/out", receives),
            ("b", false),
            ("$SYS/in/ann", false),
        ] {
            assert_eq!(
                rights(&import, "ann", topic).1,
                expected,
                "{topic}, default {receives}"
            );
        }
    }
}

#[test]
fn an_error_names_its_place_and_quotes_no_hash() {
    let error = parse("{\n\"clients\": [\"$7$secret\"]}").err().unwrap();
    assert!(
        error.starts_with("line 2, ") && !error.contains("$7$"),
        "{error}"
    );
}
