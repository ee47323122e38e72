//! Renders a record by a Jinja template. Time and output are bounded, and no value can leave its place in the output.

mod comparisons;
mod filters;
mod tokens;
mod variables;

use std::io;
use std::ops::Range;

use flotte_text::visible::cut;
use minijinja::machinery::parse_expr;
use minijinja::value::{Serde, ValueKind};
use minijinja::{Captured, Environment, Error, ErrorKind, UndefinedBehavior, Value};
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};
use serde_json::json;

use crate::targets::shortened;
use comparisons::Edits;
use tokens::{Role, pieces};
pub(crate) use variables::Variables;

const NAME: &str = "template";
/// The most instructions for one record.
const FUEL: u64 = 100_000;
/// The limit for the payload of a record, and for its output.
pub(crate) const BYTES_MAX: usize = 1 << 20;
/// An expression runs as a template, between these two texts.
const AROUND: [&str; 2] = ["{% set value = ", " %}"];
const HAS_EMPTY_VALUE: &str = "has_empty_value";
const NESTING_MAX: usize = 4;
const QUOTED_CHARS_MAX: usize = 30;

/// All but the unreserved characters of RFC 3986.
const RESERVED: &AsciiSet = &NON_ALPHANUMERIC
    .remove(b'-')
    .remove(b'.')
    .remove(b'_')
    .remove(b'~');

pub(crate) struct Template {
    environment: Environment<'static>,
    /// The setting that holds it.
    setting: &'static str,
    /// The text before `edits`, and the part of it that the operator has written.
    source: String,
    written: Range<usize>,
    edits: Edits,
    escape: Escape,
    dialect: Dialect,
    reads_payload: bool,
    /// It writes InfluxDB's line protocol.
    writes_points: bool,
    /// A node of 0.5.0 cannot render it.
    pub is_new: bool,
}

/// It gives a value instead of a text. A missing value is an error, also before `and` or after `not`.
pub(crate) struct Expression(Template);

/// What a template may do.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Dialect {
    /// It compares any two values, as in 0.5.0.
    Lenient,
    /// To compare a text with a number is an error.
    Strict,
    /// The same, and it has the variable `item`.
    ForEach,
}

/// How a value is written.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Escape {
    Json,
    /// As text in one line.
    Line,
    /// As text in XML or HTML.
    Markup,
    /// Percent-encoded.
    Query,
    /// The same, and it must not be empty.
    Path,
    /// As it is.
    Name,
    /// A text as it is, and any other value as JSON.
    Text,
    /// The same, and it must be one level of a topic.
    Level,
}

struct Bounded(Vec<u8>);

/// Tells a template from a plain URL or name. `{%22` begins JSON in a query.
pub(crate) fn is_template(text: &str) -> bool {
    text.contains("{{") || text.contains("{%") && text.contains("%}")
}

impl Template {
    pub fn new(
        setting: &'static str,
        text: &str,
        escape: Escape,
        dialect: Dialect,
    ) -> Result<Self, String> {
        let source = text.replace("\r\n", "\n");
        Self::of_part(setting, 0..source.len(), source, escape, dialect)
    }

    fn of_part(
        setting: &'static str,
        written: Range<usize>,
        source: String,
        escape: Escape,
        dialect: Dialect,
    ) -> Result<Self, String> {
        let text = &source[written.clone()];
        let invalid = |error: Error| {
            let at = error
                .range()
                .map(|at| at.start.saturating_sub(written.start));
            refusal(setting, text, at, &said(&error))
        };
        let mut environment = Environment::new();
        environment.set_debug(false);
        environment.set_fuel(Some(FUEL));
        environment.set_undefined_behavior(UndefinedBehavior::Chainable);
        filters::add_to(&mut environment, dialect);
        environment
            .add_template_owned(NAME, source.clone())
            .map_err(invalid)?;
        let template = environment.get_template(NAME).map_err(invalid)?;
        let used = template.undeclared_variables(false);
        let is_known = |name: &str| {
            variables::NAMES.contains(&name)
                || name == variables::ITEM && dialect == Dialect::ForEach
                || environment.globals().any(|(global, _)| global == name)
        };
        if let Some(unknown) = used.iter().filter(|name| !is_known(name)).min() {
            let at = pieces(&source).find(|one| one.word(Role::Free) == Some(unknown));
            let why = format!("there is no variable `{unknown}`");
            let why = refusal(
                setting,
                text,
                at.map(|one| one.at.start.saturating_sub(written.start)),
                &why,
            );
            return Err(format!("{why}: use {}", variables::NAMES.join(", ")));
        }
        // The library finds an unknown filter only when it comes to it.
        if let Err(error) = template.render_captured_to(
            Serde(json!({ "timestamp": 0, "timestamp_us": 0, "qos": 1 })),
            Bounded(Vec::new()),
        ) && (is_unknown(&error) || error.kind() == ErrorKind::OutOfFuel)
        {
            return Err(invalid(error));
        }
        let mut edits = Edits::default();
        if dialect != Dialect::Lenient {
            if let Some((error, at)) = unknown_name(&template, &source) {
                return Err(refusal(
                    setting,
                    text,
                    Some(at - written.start),
                    &said(&error),
                ));
            }
            let paths = template.undeclared_variables(true);
            if let Some(field) = paths.iter().find_map(|path| path.strip_prefix("payload.")) {
                return Err(format!(
                    "`{setting}`: `payload` is a text and has no fields: use `json.{field}`"
                ));
            }
            edits = Edits::of(&source);
            comparisons::add_to(&mut environment);
            let edited = environment.add_template_owned(NAME, edits.apply(&source));
            edited.map_err(|error| refusal(setting, text, None, &said(&error)))?;
        }

        environment.set_undefined_behavior(UndefinedBehavior::SemiStrict);
        environment.set_formatter(move |out, state, value| {
            if dialect != Dialect::Lenient && has_missing_member(value, NESTING_MAX) {
                return Err(ErrorKind::UndefinedError.into());
            }
            if value.as_str() == Some("") {
                state.set_temp(HAS_EMPTY_VALUE, true.into());
            }
            Ok(out.write_str(&escape.apply(value)?)?)
        });
        let names_filter = |(at, _)| {
            let before = text[..at].trim_end_matches([' ', '\n', '\t', '"', '\'']);
            ["|", "filter", "map("]
                .iter()
                .any(|end| before.ends_with(end))
        };
        let has_filter = |name| text.match_indices(name).any(names_filter);
        let is_new = used.contains("timestamp_us") || has_filter("number");
        let has_tags = has_filter("tag");
        let template = Self {
            environment,
            setting,
            source,
            written,
            edits,
            escape,
            dialect,
            writes_points: false,
            reads_payload: variables::OF_PAYLOAD
                .iter()
                .any(|name| used.contains(*name)),
            is_new,
        };
        Ok(template.with_points(has_tags))
    }

    /// Says that its lines are InfluxDB's line protocol, if `is_so`. A value can then not turn a line into a comment.
    pub fn with_points(mut self, is_so: bool) -> Self {
        self.writes_points |= is_so && self.escape == Escape::Line;
        self
    }

    /// Tells whether InfluxDB would ignore a line that does not begin like one of the template's own comments.
    fn has_stray_comment(&self, output: &str) -> bool {
        let starts = comments(&self.source).filter_map(|line| line.split('{').next());
        comments(output).any(|line| !starts.clone().any(|start| line.starts_with(start)))
    }

    /// An error is the reason of a dead letter.
    pub fn render(&self, variables: &Variables) -> Result<String, String> {
        self.render_any(variables).map(Option::unwrap_or_default)
    }

    /// Returns `None` if the template writes nothing, not even an empty value.
    pub fn render_any(&self, variables: &Variables) -> Result<Option<String>, String> {
        let mut output = Bounded(Vec::new());
        let ran = self.run(variables, &mut output)?;
        if output.0.is_empty() && ran.state().get_temp(HAS_EMPTY_VALUE).is_none() {
            return Ok(None);
        }
        let text = match self.escape {
            Escape::Name | Escape::Text | Escape::Level => &output.0,
            _ => output.0.trim_ascii(),
        };
        if self.escape == Escape::Json && !text.is_empty() {
            serde_json::from_slice::<serde_json::Value>(text)
                .map_err(|error| {
                let output = cut(&String::from_utf8_lossy(text), QUOTED_CHARS_MAX);
                format!("the template does not write JSON: {error}. A text brings its own quotes. The output begins with {output}")
            })?;
        }
        let text = String::from_utf8_lossy(text);
        if self.writes_points && self.has_stray_comment(&text) {
            return Err(
                "a measurement begins with `#`, so InfluxDB would take it for a comment".into(),
            );
        }
        Ok(Some(text.into()))
    }

    fn run(&self, variables: &Variables, output: &mut Bounded) -> Result<Captured<'_>, String> {
        if self.reads_payload && variables.payload_bytes() > BYTES_MAX {
            return Err(format!(
                "a template takes payloads of at most {BYTES_MAX} bytes"
            ));
        }
        let template = self.environment.get_template(NAME);
        let scope = variables.scope(self.escape, self.dialect);
        let ran = template.and_then(|template| template.render_captured_to(scope, output));
        let ran = ran.map_err(|error| self.explain(&error, variables))?;
        let (used, _) = ran.state().fuel_levels().unwrap_or_default();
        variables.fuel_used.update(|before| before + used);
        Ok(ran)
    }

    fn explain(&self, error: &Error, variables: &Variables) -> String {
        if error.kind() == ErrorKind::WriteFailure {
            return format!("the template writes more than {BYTES_MAX} bytes");
        }
        let hint = variables.flaw_of_payload().filter(|_| self.reads_payload);
        let hint = hint.map(|why| format!("; {why}"));
        shortened(&format!(
            "the template failed{} in `{}`: {}{}",
            self.place_of(error).unwrap_or_default(),
            self.setting,
            said(error),
            hint.unwrap_or_default()
        ))
    }

    /// Quotes the expression that has failed.
    fn place_of(&self, error: &Error) -> Option<String> {
        let range = error.range()?;
        let [start, end] = [range.start, range.end].map(|at| self.edits.offset_in_source(at));
        let start = self.source.get(..=start)?.rfind('{').map_or(0, |at| at + 1);
        let quoted = start.max(self.written.start)..end.min(self.written.end);
        let quoted = self.source.get(quoted)?;
        Some(format!(
            " at `{}`",
            quoted.trim_matches([' ', '{', '}', '%'])
        ))
    }
}

impl Expression {
    pub fn new(setting: &'static str, text: &str) -> Result<Self, String> {
        if let Err(error) = parse_expr(text) {
            let mut why = said(&error);
            if text.trim_start().starts_with("{{") {
                why += "; write an expression without `{{` and `}}`";
            }
            let at = error.range().map(|at| at.start);
            return Err(refusal(setting, text, at, &why));
        }
        let [before, after] = AROUND;
        let (source, written) = ([before, text, after].concat(), before.len());
        let written = written..written + text.len();
        let mut template =
            Template::of_part(setting, written, source, Escape::Text, Dialect::Strict)?;
        (template.environment).set_undefined_behavior(UndefinedBehavior::Strict);
        Ok(Self(template))
    }

    pub fn reads_payload(&self) -> bool {
        self.0.reads_payload
    }

    /// An error is the reason of a dead letter.
    pub fn evaluate(&self, variables: &Variables) -> Result<Value, String> {
        let ran = self.0.run(variables, &mut Bounded(Vec::new()))?;
        let value = ran.state().lookup("value");
        let missing = || self.0.explain(&ErrorKind::UndefinedError.into(), variables);
        value.filter(|one| !one.is_undefined()).ok_or_else(missing)
    }
}

/// Fails once all templates of a record together have taken too many steps.
pub(crate) fn check_fuel(variables: &Variables) -> Result<(), String> {
    let has_fuel = variables.fuel_used.get() <= FUEL;
    let why = || format!("the templates ran out of fuel: a message may take {FUEL} steps");
    has_fuel.then_some(()).ok_or_else(why)
}

/// The words of an error, without the library's name for the template.
fn said(error: &Error) -> String {
    match error.detail() {
        Some(detail) => format!("{}: {detail}", error.kind()),
        None => error.kind().to_string(),
    }
}

/// Says why a text is refused, and at which place.
fn refusal(setting: &str, text: &str, offset: Option<usize>, why: &str) -> String {
    let Some((before, rest)) = offset.and_then(|at| text.split_at_checked(at)) else {
        return format!("`{setting}`: {why}");
    };
    let line = 1 + before.matches('\n').count();
    let column = 1 + before.chars().rev().take_while(|one| *one != '\n').count();
    let near = cut(rest.lines().next().unwrap_or_default(), QUOTED_CHARS_MAX);
    format!("`{setting}`: {why} (line {line}, column {column}, at `{near}`)")
}

/// Finds an unknown filter or test, also in a branch that only some messages take.
fn unknown_name(template: &minijinja::Template<'_, '_>, source: &str) -> Option<(Error, usize)> {
    pieces(source).find_map(|one| {
        let of_filter = |name| template.new_state().apply_filter(name, &[]).err();
        let of_test = |name| template.new_state().perform_test(name, &[]).err();
        let error = one.word(Role::Filter).and_then(of_filter);
        let error = error.or_else(|| one.word(Role::Test).and_then(of_test));
        Some((error.filter(is_unknown)?, one.at.start))
    })
}

fn is_unknown(error: &Error) -> bool {
    use ErrorKind::{UnknownFilter, UnknownFunction, UnknownTest};
    matches!(error.kind(), UnknownFilter | UnknownTest | UnknownFunction)
}

impl Escape {
    fn apply(self, value: &Value) -> Result<String, Error> {
        let invalid = |why| Err(Error::new(ErrorKind::InvalidOperation, why));
        if self == Self::Json && !value.is_safe() {
            return json_of(value);
        }
        let text = match (self, value.kind()) {
            // An `if` without an `else` gives this.
            (_, ValueKind::Undefined) => String::new(),
            (Self::Text | Self::Level, kind) if kind != ValueKind::String => json_of(value)?,
            _ => value.to_string(),
        };
        let is_level =
            || value.is_safe() || value.as_object().is_none() && !text.contains(['/', '+', '#']);
        Ok(match self {
            Self::Text => text,
            Self::Json | Self::Line => text.replace('\n', "\\n").replace('\r', "\\r"),
            _ if value.is_none() => return invalid("the value is null"),
            Self::Path if text.is_empty() => return invalid("a value in a path is empty"),
            Self::Path | Self::Query => utf8_percent_encode(&text, RESERVED).collect(),
            Self::Markup => minijinja::HtmlEscape(&text).to_string(),
            Self::Level if !is_level() => {
                let text = cut(&text, QUOTED_CHARS_MAX);
                let why = format!(
                    "a value in a topic must be one level, without `/`, `+` or `#`, but it is `{text}`: use `| replace` or `| safe`"
                );
                return Err(Error::new(ErrorKind::InvalidOperation, why));
            }
            Self::Name | Self::Level => text,
        })
    }
}

/// The keys of an object are sorted. Only the second way can write a number beyond 64 bits.
fn json_of(value: &Value) -> Result<String, Error> {
    let sorted = serde_json::to_value(value).map(|json| json.to_string());
    let text = sorted.or_else(|_| serde_json::to_string(value));
    text.map_err(|why| Error::new(ErrorKind::BadSerialization, why.to_string()))
}

/// JSON would write null for such a value. This looks only as deep as people nest in a template.
fn has_missing_member(value: &Value, depth: usize) -> bool {
    let is_map = value.kind() == ValueKind::Map;
    let members =
        (depth > 0 && (is_map || value.kind() == ValueKind::Seq)).then(|| value.try_iter().ok());
    members.flatten().into_iter().flatten().any(|member| {
        let member = if is_map {
            value.get_item(&member).unwrap_or_default()
        } else {
            member
        };
        member.is_undefined() || has_missing_member(&member, depth - 1)
    })
}

impl io::Write for Bounded {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.0
            .write(&bytes[..bytes.len().min(BYTES_MAX - self.0.len())])
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// The lines that InfluxDB ignores. It also skips null bytes at their start.
fn comments(text: &str) -> impl Iterator<Item = &str> + Clone {
    let lines = text.lines();
    let lines = lines.map(|line| line.trim_start_matches([' ', '\t', '\0']));
    lines.filter(|line| line.starts_with('#'))
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    fn variables(payload: &str) -> Variables {
        let record = flotte_api::sinks::SinkRecord {
            topic: "air/7".into(),
            clientid: "a b,c=d\ne".into(),
            timestamp: 5,
            payload: Some(payload.into()),
            ..Default::default()
        };
        Variables::new(record, payload.to_owned().into())
    }

    fn render(text: &str, escape: Escape, payload: &str) -> Result<String, String> {
        Template::new("http.template", text, escape, Dialect::Lenient)?.render(&variables(payload))
    }

    fn holds(when: &str, payload: &str) -> Result<bool, String> {
        let value = Expression::new("when", when)?.evaluate(&variables(payload))?;
        Ok(value.is_true())
    }

    #[test]
    fn a_condition_compares_values_of_one_kind() {
        for (when, payload, expected) in [
            ("json.t > 80", r#"{"t": 80.5}"#, true),
            ("json.t > 80", r#"{"t": 80}"#, false),
            ("0 <= json.t < 5 and levels[1] == '7'", r#"{"t": 0}"#, true),
            ("json.t | number >= 80", r#"{"t": "9"}"#, false),
            ("json.t is defined and json.t > 80", "{}", false),
            ("json is defined and json.t > 80", "hot", false),
            ("json.t != none and json.t > 80", r#"{"t": null}"#, false),
            ("json not in [1, '2'] and 'ai' in topic", "2", true),
            (
                "json.t != null and json.t > 80",
                r#"{"h": nan, "t": 91}"#,
                true,
            ),
            ("payload == 'ON'", "ON\0", true),
            ("levels[:1] < ['b']", "", true),
            (
                "json | leaves == [['a/b', 1], ['a/c', [2]], ['d', 3]]",
                r#"{"a": {"b": 1, "c": [2]}, "d": 3}"#,
                true,
            ),
            ("'t' in json", r#"{"t": 1}"#, true),
            ("json | select('gt', 1) | list", "[1, 2]", true),
            ("topic == 'air/7'", &"x".repeat(BYTES_MAX + 1), true),
        ] {
            assert_eq!(holds(when, payload), Ok(expected), "{when}");
        }
    }

    #[test]
    fn a_condition_fails_with_its_cause_and_place() {
        for (when, payload, cause) in [
            (
                "json.t > 80",
                r#"{"t": "9"}"#,
                "at `json.t > 80` in `when`: invalid operation: it compares the text \"9\" with the number 80",
            ),
            ("payload == 1", "1", "use `| number`"),
            (
                "levels[1] in [7, 8]",
                "",
                "the text \"7\" with the number 7",
            ),
            ("json | select('gt', 1) | list", r#"["0"]"#, "compares"),
            ("json.t < 80", r#"{"t": null}"#, "compares null"),
            ("json.t > 80", "{}", "undefined"),
            ("json.on", "{}", "undefined"),
            ("not json.on", "{}", "undefined"),
            ("json.t > 80", "hot", "not JSON"),
            ("payload == ''", &"x".repeat(BYTES_MAX + 1), "at most"),
            ("json.t >> 80", "", "(line 1, column 9, at `> 80`)"),
            (
                "qos > 0 and\n temp > 1",
                "",
                "no variable `temp` (line 2, column 2",
            ),
            (
                "qos > 5 and topic | nope",
                "",
                "unknown filter (line 1, column 21",
            ),
            ("item", "", "no variable `item`"),
            ("payload == ''", "\0", "undefined"),
            ("payload | float > 80", "nan", "compares"),
            ("'a' not in json", "null", "compares"),
            ("10 * json > 5", r#""21""#, "multiplies the text"),
            ("json is in [80]", r#""80""#, "compares"),
            ("json == true", r#""true""#, "compares"),
            ("payload.t > 80", "", "use `json.t`"),
            ("{{ qos }}", "", "without `{{`"),
            ("1 %}{{ 2", "", "syntax"),
        ] {
            let error = holds(when, payload).unwrap_err();
            assert!(error.contains(cause), "{when}: {error}");
        }
    }

    #[test]
    fn a_strict_template_writes_any_value_or_fails() {
        let render = |text, payload| {
            let template = Template::new("publish.payload", text, Escape::Json, Dialect::Strict);
            template.unwrap().render(&variables(payload))
        };
        assert_eq!(
            render("{{ json * -10 }}", "18446744073709551615").unwrap(),
            "-184467440737095516150"
        );
        assert_eq!(render("{{ json | number }}", r#""7""#).unwrap(), "7");
        assert!(render("{{ {json: 1} }}", "null").is_err());
        assert!(render("{{ {'a': [json.t]} }}", "{}").is_err());
        let lists = json!([vec![0; 1_000], [vec![0; 1_000]], [vec![0; 1_000]]]).to_string();
        let slow = render(
            "{% for _ in json[0] if json[1] != json[2] %}{% endfor %}",
            &lists,
        );
        assert!(slow.unwrap_err().contains("fuel"));
    }

    #[test]
    fn an_empty_value_is_not_nothing() {
        for (text, expected) in [
            ("{{ payload }}", Some("")),
            ("{{ 1 if payload }}", None),
            ("{% if payload %}1{% endif %}", None),
        ] {
            let template =
                Template::new("publish.payload", text, Escape::Text, Dialect::Strict).unwrap();
            assert_eq!(
                template.render_any(&variables("")).unwrap().as_deref(),
                expected,
                "{text}"
            );
        }
    }

    #[test]
    fn a_value_in_a_topic_is_one_level() {
        let topic = |text, payload| render(text, Escape::Level, payload);
        assert_eq!(
            topic("x/{{ topic }}/{{ json }}", "true").unwrap(),
            "x/air/7/true"
        );
        assert_eq!(topic("x/{{ payload | safe }}", "a/b").unwrap(), "x/a/b");
        for payload in [r#""a/b""#, r#""+""#, "\"#\"", "[1]", "null"] {
            assert!(topic("x/{{ json }}", payload).is_err(), "{payload}");
        }
    }

    #[test]
    fn a_template_for_influxdb_may_write_comments_of_its_own() {
        let text = "# from {{ topic }}\n{{ payload | tag }} t=1";
        let lines = render(text, Escape::Line, "air").unwrap();
        assert_eq!(lines, "# from air/7\nair t=1");
    }

    #[test]
    fn text_of_a_client_stays_in_its_place() {
        let line = "{{ levels[0] | tag }},id={{ clientid | tag }} t={{ json.t | field }},s={{ json.s | field }},on={{ json.on | field }} {{ timestamp }}\r\n";
        let rendered = render(
            line,
            Escape::Line,
            r#"{"t": 1.5, "s": "\\\" x=1\n", "on": true}"#,
        );
        assert_eq!(
            rendered.unwrap(),
            r#"air,id=a\ b\,c\=d\ne t=1.5,s="\\\" x=1\n",on=true 5"#
        );
        assert_eq!(
            render("{{ payload | safe }}", Escape::Line, "a\r\nb").unwrap(),
            r"a\r\nb"
        );
        assert_eq!(
            render("<a>{{ payload }}</a>", Escape::Markup, "<&").unwrap(),
            "<a>&lt;&amp;</a>"
        );
        let object = r#"{"a": {{ payload }}, "b": {{ qos | tojson }}}"#;
        assert_eq!(
            render(object, Escape::Json, r#"1, "c": 2"#).unwrap(),
            r#"{"a": "1, \"c\": 2", "b": 0}"#
        );
    }

    #[test]
    fn a_lenient_template_reads_json_as_0_5_0_does() {
        assert_eq!(
            render("{{ json / 1e19 }}", Escape::Line, "100000000000000000000").unwrap(),
            "10.0"
        );
        assert!(render("{{ json.t | int }}", Escape::Line, r#"{"t": nan}"#).is_err());
    }

    #[test]
    fn numbers_are_read_as_firmware_sends_them() {
        for payload in ["{\"t\": 1.5}\0\0", r#"{"t": " 1.5"}"#] {
            let rendered = render("{{ json.t | number }}", Escape::Line, payload);
            assert_eq!(rendered.unwrap(), "1.5");
        }
    }

    #[test]
    fn an_error_names_its_cause() {
        for (text, payload, cause) in [
            ("{{ topic", "", "`http.template`: syntax"),
            ("{{ client }}", "", "no variable `client`"),
            (
                "{{ json.a | field }} {{ clientid | tag }} {{ topic | nope }}",
                "",
                "`http.template`: unknown filter",
            ),
            (
                "{{ json.a | field }}",
                "{}",
                "at `json.a | field` in `http.template`: undefined",
            ),
            ("{{ json.a }}", "x", "not JSON"),
            ("{{ json | number }}", r#""NaN""#, "no number"),
            ("{{ json | number }}", "null", "no number"),
            ("{{ payload | tag }}", "a\\", "backslash"),
            ("{{ payload | tag }} t=1", "#a", "comment"),
            ("{{ payload | tag }} t=1", "\0#a", "comment"),
            ("# note\n{{ payload | tag }} t=1", "#a", "comment"),
            ("{# note\n#}{{ payload | tag }} t=1", "#a", "comment"),
            (
                "{% for _ in range(json) %}{% for _ in range(json) %}{% endfor %}{% endfor %}",
                "9999",
                "fuel",
            ),
            (
                "{{ payload }}{{ payload }}",
                &"x".repeat(600_000),
                "more than",
            ),
        ] {
            let error = render(text, Escape::Line, payload).unwrap_err();
            assert!(error.contains(cause), "{text}: {error}");
        }
    }
}
