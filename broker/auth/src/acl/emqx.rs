//! Translates the rights in a token or answer for EMQX into a client's own rules. What cannot be translated is an error, because a
//! rule that is left out could widen the rights. Errors quote no value.

use flotte_config::acl::Effect;
use flotte_mqtt::QoS;
use flotte_text::visible::cut;
use serde_json::{Map, Value, json};

use super::own_rules::{ITEMS_MAX, OwnRules};
use super::pattern::Pattern;
use super::rule::{Action, QosSet, Refusal, Rule};
use super::who::Who;

const KEYS: [&str; 6] = ["permission", "action", "topic", "topics", "qos", "retain"];

impl OwnRules {
    /// Reads `is_superuser`, and `acl` as a list of rules or as an object of topics. `None` if they say nothing.
    pub(crate) fn of_emqx(
        is_superuser: &Value,
        acl: &Value,
        place: fn(usize) -> Refusal,
    ) -> Result<Option<Self>, String> {
        let rules = match acl {
            _ if flag(is_superuser) == Some(true) => vec![for_everything(Effect::Allow, place(1))],
            Value::Null => return Ok(None),
            Value::Array(items) => list(items, place)?,
            Value::Object(lists) => {
                check_keys(lists, &["pub", "sub", "all"])?;
                let rule = |(action, topics)| json!({ "permission": "allow", "action": action, "topics": topics });
                let mut rules = list(&Vec::from_iter(lists.iter().map(rule)), place)?;
                rules.push(for_everything(Effect::Deny, Refusal::Default));
                rules
            }
            _ => return Err("`acl` must be a list or an object".into()),
        };
        Ok(Some(Self {
            rules: rules.into(),
            keeps_default: acl.is_array(),
        }))
    }
}

fn list(items: &[Value], place: fn(usize) -> Refusal) -> Result<Vec<Rule>, String> {
    let mut rules = Vec::new();
    for (at, item) in (1..).zip(items) {
        translate(item, place(at), &mut rules)
            .map_err(|why| format!("rule {at} of `acl`: {why}"))?;
        // A topic gives at most two rules.
        if rules.len() > 2 * ITEMS_MAX {
            return Err(format!("`acl` has more than {ITEMS_MAX} topics"));
        }
    }
    Ok(rules)
}

fn translate(item: &Value, refusal: Refusal, rules: &mut Vec<Rule>) -> Result<(), String> {
    check_keys(item.as_object().ok_or("expected an object")?, &KEYS)?;
    let effect = match item["permission"].as_str() {
        Some("allow") => Effect::Allow,
        Some("deny") => Effect::Deny,
        _ => return Err("`permission` must be \"allow\" or \"deny\"".into()),
    };
    let actions: &[Action] = match item["action"].as_str() {
        Some("publish" | "pub") => &[Action::Publish],
        Some("subscribe" | "sub") => &[Action::Subscribe],
        Some("all") => &[Action::Publish, Action::Subscribe],
        _ => return Err("`action` must be \"publish\", \"subscribe\" or \"all\"".into()),
    };
    let retain = Some(&item["retain"]).filter(|retain| !retain.is_null() && *retain != "all");
    let retain = retain
        .map(|retain| flag(retain).ok_or("`retain` must be true or false"))
        .transpose()?;
    let qos = qos(&item["qos"]).ok_or("`qos` must list 0, 1 or 2")?;
    let topics = match (&item["topic"], &item["topics"]) {
        (Value::Null, Value::Array(many)) => many.as_slice(),
        (one, Value::Null) => std::slice::from_ref(one),
        _ => return Err("expected `topic`, or a list `topics`".into()),
    };
    let common = for_everything(effect, refusal);
    for topic in topics {
        let topic = topic.as_str().ok_or("a topic must be a string")?;
        // Such a topic means one filter, and no topic name.
        let is_one_filter = topic.starts_with("eq ") && topic.contains(['+', '#']);
        for &action in actions
            .iter()
            .filter(|action| !is_one_filter || **action == Action::Subscribe)
        {
            if is_one_filter && effect == Effect::Deny {
                return Err(
                    "Flotte denies topics, so `eq` cannot deny a filter with wildcards".into(),
                );
            }
            let (topics, retain) = (
                Some([pattern(topic)?].into()),
                retain.filter(|_| action == Action::Publish),
            );
            rules.push(Rule {
                action,
                topics,
                qos,
                retain,
                ..common.clone()
            });
        }
    }
    Ok(())
}

fn pattern(topic: &str) -> Result<Pattern, String> {
    let ours = topic
        .replace("${username}", "%u")
        .replace("${clientid}", "%c");
    let pattern = match topic.strip_prefix("eq ") {
        Some(literal) => Pattern::literal(literal),
        None if ours.contains("${") => {
            return Err("the only placeholders are ${username} and ${clientid}".into());
        }
        None if ours == topic => Pattern::literal(topic),
        None if topic.contains("%u") || topic.contains("%c") => {
            return Err("a topic has both placeholders and %u or %c".into());
        }
        None => Pattern::parse(&ours),
    };
    pattern.map_err(|error| format!("a topic: {error}"))
}

fn for_everything(effect: Effect, refusal: Refusal) -> Rule {
    Rule {
        refusal,
        effect,
        who: Who::default(),
        action: Action::All,
        clients: None,
        topics: None,
        qos: QosSet::ALL,
        retain: None,
    }
}

fn check_keys(fields: &Map<String, Value>, known: &[&str]) -> Result<(), String> {
    let unknown = fields.keys().find(|key| !known.contains(&key.as_str()));
    unknown.map_or(Ok(()), |key| {
        Err(format!("the key `{}` is not supported", cut(key, 32)))
    })
}

/// Reads a number, a list, or a text like "0,1".
fn qos(value: &Value) -> Option<QosSet> {
    if value.is_null() {
        return Some(QosSet::ALL);
    }
    let level = |text: &str| {
        QoS::try_from(text.trim_matches(['[', ']', '"', ' ']).parse::<u8>().ok()?).ok()
    };
    value.to_string().split(',').map(level).collect()
}

fn flag(value: &Value) -> Option<bool> {
    match value.to_string().trim_matches('"') {
        "true" | "1" => Some(true),
        "false" | "0" => Some(false),
        _ => None,
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;
    use crate::acl::rules::Wide;
    use crate::acl::{Rules, Subject};

    /// What ann may do with a topic: publish, retain and subscribe, at QoS 1.
    fn rights(acl: &Value, default: Effect, topic: &str) -> [bool; 3] {
        let mut who = Subject::new(Some("ann".into()), "c1".try_into().unwrap(), None);
        who.own_rules = OwnRules::of_emqx(&json!(false), acl, Refusal::Token).unwrap();
        let rules = Rules::new(Vec::new(), default, Wide::Refused);
        let publishes =
            |retain| rules.may_publish(&who, &topic.try_into().unwrap(), QoS::AtLeastOnce, retain);
        [
            publishes(false),
            publishes(true),
            rules
                .granted(&who, &topic.try_into().unwrap(), QoS::AtLeastOnce)
                .is_some(),
        ]
    }

    #[test]
    fn a_list_leaves_the_rest_to_the_default() {
        let acl = json!([
            { "permission": "deny", "action": "all", "topic": "ann/kept", "retain": true },
            { "permission": "allow", "action": "all", "topics": ["${username}/#", "eq x/#", "%u"], "qos": "0, 1" },
            { "permission": "allow", "action": "pub", "topic": "low", "qos": [0] },
        ]);
        for (topic, expected) in [
            ("ann/kept", [true, false, false]),
            ("ann/x", [true; 3]),
            ("x/1", [false, false, true]),
            ("%u", [true; 3]),
            ("low", [false; 3]),
        ] {
            assert_eq!(rights(&acl, Effect::Deny, topic), expected, "{topic}");
        }
        assert_eq!(rights(&acl, Effect::Allow, "other"), [true; 3]);
    }

    #[test]
    fn an_object_denies_the_rest() {
        let acl = json!({ "pub": ["up/${clientid}"], "sub": ["eq ${username}"], "all": [] });
        for (topic, expected) in [
            ("up/c1", [true, true, false]),
            ("${username}", [false, false, true]),
            ("ann", [false; 3]),
        ] {
            assert_eq!(rights(&acl, Effect::Allow, topic), expected, "{topic}");
        }
    }

    #[test]
    fn a_rule_that_cannot_be_translated_is_an_error() {
        for (key, value) in [
            ("topic", "eq secret/#"),
            ("topic", "${secret}"),
            ("ipaddr", "secret"),
            ("qos", "3"),
            ("retain", "secret"),
        ] {
            let mut rule = json!({ "permission": "deny", "action": "all", "topic": "t" });
            rule[key] = json!(value);
            let error =
                OwnRules::of_emqx(&Value::Null, &json!([rule]), Refusal::Token).unwrap_err();
            assert!(
                error.starts_with("rule 1") && !error.contains("secret"),
                "{error}"
            );
        }
    }
}
