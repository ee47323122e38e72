//! Reads the rules that one client brings from its token or from the HTTP service: a JSON list of rules with the keys of the
//! file. The reader is strict, because a key that is ignored could widen a rule. Errors quote no value.

use flotte_config::acl::Effect;
use flotte_mqtt::QoS;
use flotte_mqtt::topic::TopicName;
use flotte_text::visible::cut;
use serde_json::Value;

use super::identifiers::Identifier;
use super::pattern::Pattern;
use super::rule::{Action, QosSet, Refusal, Rule};
use super::who::{Names, Who};

/// The maximum number of rules, and of filters in all of them. A check may search them all.
pub(super) const ITEMS_MAX: usize = 1_000;
const KEYS: [&str; 6] = ["effect", "action", "topics", "qos", "retain", "clients"];

/// The rules of one client, in their order.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct OwnRules {
    pub(super) rules: Box<[Rule]>,
    /// `acl.default` decides what no rule matches. Otherwise that is denied.
    pub(super) keeps_default: bool,
}

impl OwnRules {
    /// Reads a list of rules. `place` names the rule at a position, such as [`Refusal::Token`]. The error is for the log.
    pub fn parse(list: &Value, place: impl Fn(usize) -> Refusal) -> Result<Self, String> {
        let items = list.as_array().ok_or("the rules must be a list")?;
        let filters = items
            .iter()
            .filter_map(|item| item["topics"].as_array().or(item["clients"].as_array()));
        if items.len().max(filters.map(Vec::len).sum()) > ITEMS_MAX {
            return Err(format!("more than {ITEMS_MAX} rules or topic filters"));
        }
        let rules = (1..)
            .zip(items)
            .map(|(at, item)| rule(item, place(at)).map_err(|why| format!("rule {at}: {why}")));
        Ok(Self {
            rules: rules.collect::<Result<_, _>>()?,
            keeps_default: false,
        })
    }

    /// The rules of a bridge, and of a client to which the file of rules does not apply.
    pub fn allowing_all() -> Self {
        let all = serde_json::json!([{ "effect": "allow" }]);
        Self::parse(&all, Refusal::Service).expect("the rule is valid")
    }

    /// Reads the rules that the cluster stores. If this version cannot read them, they deny everything.
    pub(crate) fn stored(text: &str, place: impl Fn(usize) -> Refusal) -> Self {
        if text.is_empty() {
            return Self::default();
        }
        let list = serde_json::from_str(text).unwrap_or_default();
        Self::parse(&list, &place)
            .or_else(|_| Self::parse(&serde_json::json!([{ "effect": "deny" }]), &place))
            .expect("the last rule is valid")
    }

    /// Whether the first of these rules that matches the publish allows it.
    pub fn allow_publish(&self, who: &Names, topic: &TopicName, qos: QoS, retain: bool) -> bool {
        let mut rules = self.rules.iter();
        let decides = rules.find(|rule| rule.decides_publish(who, topic, qos, retain));
        decides.is_some_and(|rule| rule.effect == Effect::Allow)
    }

    pub(super) fn as_slice(&self) -> &[Rule] {
        &self.rules
    }
}

fn rule(item: &Value, refusal: Refusal) -> Result<Rule, String> {
    let fields = item.as_object().ok_or("expected an object")?;
    if let Some(key) = fields.keys().find(|key| !KEYS.contains(&key.as_str())) {
        let (key, known) = (cut(key, 32), KEYS.join("`, `"));
        return Err(format!("unknown key `{key}`: the keys are `{known}`"));
    }
    let effect = match item["effect"].as_str() {
        Some("allow") => Effect::Allow,
        Some("deny") => Effect::Deny,
        // A list of client ids can only narrow what the client may do.
        None if fields.contains_key("clients") && !fields.contains_key("effect") => Effect::Allow,
        _ => return Err("`effect` must be \"allow\" or \"deny\"".into()),
    };
    let action = match fields.get("action").map(Value::as_str) {
        None | Some(Some("all")) => Action::All,
        Some(Some("publish")) => Action::Publish,
        Some(Some("subscribe")) => Action::Subscribe,
        Some(Some("connect")) => Action::Connect,
        _ => {
            return Err(
                "`action` must be \"publish\", \"subscribe\", \"all\" or \"connect\"".into(),
            );
        }
    };
    let (foreign, why): (&[&str], _) = match action {
        Action::Connect => (
            &["topics", "qos", "retain"],
            "applies only to messages, but this is a `connect` rule",
        ),
        _ => (&["clients"], "needs the action \"connect\""),
    };
    if let Some(key) = foreign.iter().find(|key| fields.contains_key(**key)) {
        return Err(format!("`{key}` {why}"));
    }
    let retain = match fields.get("retain") {
        None => None,
        Some(Value::Bool(retain)) if action != Action::Subscribe => Some(*retain),
        Some(_) => return Err("`retain` must be true or false, in a rule for publishes".into()),
    };
    Ok(Rule {
        refusal,
        effect,
        who: Who::default(),
        action,
        clients: fields.get("clients").map(clients).transpose()?,
        topics: fields.get("topics").map(topics).transpose()?,
        qos: fields.get("qos").map_or(Ok(QosSet::ALL), qos)?,
        retain,
    })
}

fn clients(value: &Value) -> Result<Box<[Identifier]>, &'static str> {
    let all = items(value).and_then(|items| {
        items
            .map(|item| item.as_str().map(Identifier::new))
            .collect()
    });
    all.ok_or("`clients` must be a list of client ids, at least one")
}

fn topics(value: &Value) -> Result<Box<[Pattern]>, String> {
    const EXPECTED: &str = "`topics` must be a list of topic filters, at least one";
    let pattern = |item: &Value| {
        let text = item.as_str().ok_or(EXPECTED)?;
        Pattern::parse(text).map_err(|error| format!("a filter in `topics`: {error}"))
    };
    items(value).ok_or(EXPECTED)?.map(pattern).collect()
}

fn qos(value: &Value) -> Result<QosSet, &'static str> {
    let level = |item: &Value| QoS::try_from(u8::try_from(item.as_u64()?).ok()?).ok();
    let set = items(value).and_then(|items| items.map(level).collect());
    set.ok_or("`qos` must be a list of 0, 1 and 2, at least one")
}

fn items(value: &Value) -> Option<impl Iterator<Item = &Value>> {
    let items = value.as_array().filter(|items| !items.is_empty())?;
    Some(items.iter())
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::super::flotte;
    use super::super::rules::{Rules, Wide};
    use super::super::subject::Subject;
    use super::*;

    #[test]
    fn a_rule_means_the_same_as_in_the_file() {
        let file = "[[rule]]\neffect = 'deny'\naction = 'publish'\ntopics = ['a/%u/#']\nqos = [0, 2]\nretain = true\n\
                    [[rule]]\neffect = 'allow'\n";
        let list = json!([
            {"effect": "deny", "action": "publish", "topics": ["a/%u/#"], "qos": [0, 2], "retain": true},
            {"effect": "allow"},
        ]);
        let own = OwnRules::parse(&list, Refusal::Rule).unwrap();
        assert_eq!(own.as_slice(), flotte::parse(file).unwrap());
    }

    #[test]
    fn malformed_rules_are_errors_that_name_rule_and_key() {
        let second =
            |key: &str, value: Value| json!([{"effect": "deny"}, {"effect": "allow", key: value}]);
        for (list, expected) in [
            (json!(null), "must be a list"),
            (json!({"publish": ["#"]}), "must be a list"),
            (json!(["#"]), "rule 1: expected an object"),
            (json!([{"topics": ["#"]}]), "rule 1: `effect`"),
            (second("topic", json!("a")), "rule 2: unknown key `topic`"),
            (second("topics", json!(null)), "rule 2: `topics`"),
            (second("topics", json!([])), "rule 2: `topics`"),
            (second("topics", json!(["a", 1])), "rule 2: `topics`"),
            (second("topics", json!(["a/#/b"])), "rule 2: a filter"),
            (second("topics", json!(["$share/g/a"])), "rule 2: a filter"),
            (second("topics", json!(vec!["a"; 1_001])), "more than 1000"),
            (second("action", json!("login")), "rule 2: `action`"),
            (second("clients", json!(["%u"])), "rule 2: `clients` needs"),
            (
                json!([{"action": "connect", "clients": []}]),
                "rule 1: `clients` must",
            ),
            (json!([{"action": "connect"}]), "rule 1: `effect`"),
            (
                json!([{"effect": "deny", "action": "connect", "qos": [0]}]),
                "rule 1: `qos` applies",
            ),
            (second("action", json!(null)), "rule 2: `action`"),
            (second("qos", json!([3])), "rule 2: `qos`"),
            (second("retain", json!("no")), "rule 2: `retain`"),
        ] {
            let error = OwnRules::parse(&list, Refusal::Token).unwrap_err();
            assert!(error.contains(expected), "{list}: {error}");
        }
    }

    #[test]
    fn own_rules_bind_client_ids_and_never_lift_a_limit_of_the_file() {
        let file = "[[rule]]\neffect = 'deny'\naction = 'connect'\nclients = ['ann-x']\n";
        let rules = Rules::new(flotte::parse(file).unwrap(), Effect::Allow, Wide::Refused);
        let allowed = |list: Value| {
            ["ann", "ann-1", "ann-x", "bob"].map(|id| {
                let mut who = Subject::new(Some("ann".into()), id.try_into().unwrap(), None);
                who.own_rules = Some(OwnRules::parse(&list, Refusal::Token).unwrap());
                rules.may_connect(&who)
            })
        };
        assert_eq!(
            allowed(json!([{"effect": "deny"}])),
            [true, true, false, true]
        );
        assert_eq!(
            allowed(json!([{"action": "connect", "clients": ["%u", "%u-*"]}])),
            [true, true, false, false]
        );
        assert_eq!(
            allowed(json!([{"effect": "deny", "action": "connect", "clients": ["%u"]}])),
            [false, true, false, true]
        );
    }

    #[test]
    fn a_change_that_counts_as_safe_takes_no_topic_away() {
        let rules = Rules::new(Vec::new(), Effect::Deny, Wide::Narrowed);
        let all = ["allow", "deny"].map(|effect| {
            ["x/#", "x/a", "x/b", "+/a"].map(|topic| json!({"effect": effect, "topics": [topic]}))
        });
        let all = all.as_flattened();
        let pairs = all
            .iter()
            .flat_map(|one| all.iter().map(move |other| json!([one, other])));
        let subjects = Vec::from_iter(pairs.map(|list| {
            let mut who = Subject::new(None, "c".try_into().unwrap(), None);
            who.own_rules = Some(OwnRules::parse(&list, Refusal::Token).unwrap());
            who
        }));
        let (filter, qos) = ("x/#".try_into().unwrap(), QoS::AtLeastOnce);
        for before in &subjects {
            assert!(rules.keeps_topics(before, before, &filter, qos));
            for after in subjects
                .iter()
                .filter(|after| rules.keeps_topics(before, after, &filter, qos))
            {
                for topic in ["x/a", "x/b", "x/c"].map(|text| text.try_into().unwrap()) {
                    assert!(
                        rules.may_receive(after, &topic, qos)
                            || !rules.may_receive(before, &topic, qos),
                        "{before:?} {after:?}"
                    );
                }
            }
        }
    }

    #[test]
    fn own_rules_come_before_the_file_and_the_default_never_adds_to_them() {
        let file = "[[rule]]\neffect = 'deny'\ntopics = ['a']\n[[rule]]\neffect = 'allow'\ntopics = ['b', 'c']\n";
        let rules = Rules::new(flotte::parse(file).unwrap(), Effect::Allow, Wide::Refused);
        let list =
            json!([{"effect": "allow", "topics": ["a"]}, {"effect": "deny", "topics": ["b"]}]);
        let mut who = Subject::new(None, "c".try_into().unwrap(), None);
        let allowed = |who: &Subject| {
            ["a", "b", "c", "d"].map(|text| {
                let (topic, qos) = (text.try_into().unwrap(), QoS::AtMostOnce);
                let publishes = rules.may_publish(who, &topic, qos, false);
                let granted = rules.granted(who, &text.try_into().unwrap(), qos);
                assert_eq!(publishes, rules.may_receive(who, &topic, qos));
                assert_eq!(publishes, granted.is_some());
                publishes
            })
        };
        assert_eq!(allowed(&who), [false, true, true, true]);
        who.own_rules = Some(OwnRules::parse(&list, Refusal::Token).unwrap());
        assert_eq!(allowed(&who), [true, false, true, false]);
    }
}
