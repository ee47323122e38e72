//! Renders a record by a Jinja template. Time and output are bounded, and no value can begin a new line.

use std::io;

use bytes::Bytes;
use flotte_api::sinks::{HttpFormat, SinkRecord};
use flotte_cluster::level::FeatureLevel;
use minijinja::value::{Serde, ValueKind};
use minijinja::{Environment, Error, ErrorKind, UndefinedBehavior, Value};
use serde_json::json;

use crate::targets::shortened;

const NAME: &str = "template";
/// The most instructions for one record.
const FUEL: u64 = 100_000;
/// The limit for the payload of a record, and for its output.
const BYTES_MAX: usize = 1 << 20;
const VARIABLES: [&str; 13] = [
    "id",
    "topic",
    "levels",
    "clientid",
    "username",
    "qos",
    "retain",
    "timestamp",
    "timestamp_us",
    "payload",
    "payload_base64",
    "json",
    "properties",
];

pub(crate) struct Template {
    environment: Environment<'static>,
    format: HttpFormat,
    reads_json: bool,
    /// A node below this level cannot render it.
    pub level: FeatureLevel,
}

struct Bounded(Vec<u8>);

impl Template {
    pub fn new(text: &str, format: HttpFormat) -> Result<Self, String> {
        let invalid = |error: Error| format!("`http.template`: {error}");
        let mut environment = Environment::new();
        environment.set_debug(false);
        environment.set_fuel(Some(FUEL));
        environment.add_filter("tag", tag);
        environment.add_filter("field", field);
        environment.add_filter("number", number);
        environment
            .add_template_owned(NAME, text.replace("\r\n", "\n"))
            .map_err(invalid)?;
        environment.set_undefined_behavior(UndefinedBehavior::Chainable);

        let template = environment.get_template(NAME).map_err(invalid)?;
        let used = template.undeclared_variables(false);
        let is_known = |name: &str| {
            VARIABLES.contains(&name) || environment.globals().any(|(global, _)| global == name)
        };
        if let Some(unknown) = used.iter().filter(|name| !is_known(name)).min() {
            return Err(format!(
                "`http.template`: there is no variable `{unknown}`: use {}",
                VARIABLES.join(", ")
            ));
        }
        // The library finds an unknown filter only when it comes to it.
        if let Err(error) = template.render_captured_to(
            Serde(json!({ "timestamp": 0, "timestamp_us": 0, "qos": 1 })),
            Bounded(Vec::new()),
        ) && matches!(
            error.kind(),
            ErrorKind::UnknownFilter
                | ErrorKind::UnknownTest
                | ErrorKind::UnknownFunction
                | ErrorKind::OutOfFuel
        ) {
            return Err(invalid(error));
        }
        if text.trim().is_empty() {
            return Err("`http.template` is empty, so no message would be sent".into());
        }

        environment.set_undefined_behavior(UndefinedBehavior::SemiStrict);
        environment.set_formatter(move |out, _, value| {
            let text = match format {
                HttpFormat::Json if !value.is_safe() => json!(value).to_string(),
                _ => value.to_string().replace('\n', "\\n").replace('\r', "\\r"),
            };
            Ok(out.write_str(&text)?)
        });
        let is_new = used.contains("timestamp_us")
            || text
                .split('|')
                .skip(1)
                .any(|rest| rest.trim_start().starts_with("number"));
        Ok(Self {
            environment,
            level: if is_new {
                FeatureLevel::SINK_TIMES
            } else {
                FeatureLevel::SINKS
            },
            format,
            reads_json: used.contains("json"),
        })
    }

    /// An error is the reason of a dead letter.
    pub fn render(&self, record: &SinkRecord, payload: &[u8]) -> Result<Bytes, String> {
        if record
            .payload
            .iter()
            .chain(&record.payload_base64)
            .any(|text| text.len() > BYTES_MAX)
        {
            return Err(format!(
                "a template takes payloads of at most {BYTES_MAX} bytes"
            ));
        }
        let mut variables = json!(record);
        variables["levels"] = record.topic.split('/').collect();
        let mut hint = String::new();
        if self.reads_json {
            // Firmware in C often sends the null byte that ends its text.
            let end = payload
                .iter()
                .rposition(|byte| *byte != 0)
                .map_or(0, |last| last + 1);
            match serde_json::from_slice(&payload[..end]) {
                Ok(json) => variables["json"] = json,
                Err(error) => hint = format!("; the payload is not JSON: {error}"),
            }
        }
        let mut output = Bounded(Vec::new());
        let rendered = self
            .environment
            .get_template(NAME)
            .and_then(|template| template.render_captured_to(Serde(&variables), &mut output));
        rendered.map_err(|error| match error.kind() {
            ErrorKind::WriteFailure => format!("the template writes more than {BYTES_MAX} bytes"),
            _ => shortened(&format!(
                "the template failed{}: {error}{hint}",
                self.place_of(&error).unwrap_or_default()
            )),
        })?;
        let text = output.0.trim_ascii();
        if self.format == HttpFormat::Json && !text.is_empty() {
            serde_json::from_slice::<serde_json::Value>(text)
                .map_err(|error| format!("the template does not write JSON: {error}"))?;
        }
        Ok(Bytes::copy_from_slice(text))
    }

    /// Quotes the expression that has failed.
    fn place_of(&self, error: &Error) -> Option<String> {
        let (template, range) = (self.environment.get_template(NAME).ok()?, error.range()?);
        let start = template
            .source()
            .get(..range.start + 1)?
            .rfind('{')
            .map_or(0, |at| at + 1);
        Some(format!(
            " at `{}`",
            template
                .source()
                .get(start..range.end)?
                .trim_matches([' ', '{', '}', '%'])
        ))
    }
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

/// Escapes a measurement, a tag or a key of InfluxDB's line protocol.
fn tag(value: Value) -> Result<Value, Error> {
    let text = value.to_string();
    if value.is_undefined() {
        return Ok(value);
    }
    // The versions of InfluxDB disagree about such a backslash, so no way to write it is safe.
    let is_unclear = |rest: &str| rest.is_empty() || rest.starts_with([',', '=', ' ']);
    if value.is_none() || text.is_empty() || text.split('\\').skip(1).any(is_unclear) {
        return Err(Error::new(
            ErrorKind::InvalidOperation,
            "a tag is empty, or has a backslash that InfluxDB would misread",
        ));
    }
    Ok(escaped(&text, &[',', '=', ' ']).into())
}

/// Writes the value of a field in InfluxDB's line protocol.
fn field(value: Value) -> Result<Value, Error> {
    match value.kind() {
        ValueKind::Undefined | ValueKind::Number => Ok(value),
        ValueKind::Bool => Ok(value.is_true().to_string().into()),
        ValueKind::String => {
            Ok(format!("\"{}\"", escaped(&value.to_string(), &['"', '\\'])).into())
        }
        kind => Err(Error::new(
            ErrorKind::InvalidOperation,
            format!("a field must be a number, a text or a boolean, not {kind}"),
        )),
    }
}

/// Writes a number, also one in quotes. The first value of a field in InfluxDB fixes its type, so nothing else may pass.
fn number(value: Value) -> Result<Value, Error> {
    let quoted = value
        .as_str()
        .and_then(|text| text.trim().parse::<f64>().ok());
    match (value.kind(), quoted.filter(|number| number.is_finite())) {
        (ValueKind::Undefined | ValueKind::Number, _) => Ok(value),
        (_, Some(number)) => Ok(number.into()),
        _ => Err(Error::new(
            ErrorKind::InvalidOperation,
            "the value is no number",
        )),
    }
}

fn escaped(text: &str, special: &[char]) -> String {
    let pair = |one: char| [special.contains(&one).then_some('\\'), Some(one)];
    text.chars().flat_map(pair).flatten().collect()
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    fn render(text: &str, format: HttpFormat, payload: &str) -> Result<Bytes, String> {
        let record = SinkRecord {
            topic: "air/7".into(),
            clientid: "a b,c=d\ne".into(),
            timestamp: 5,
            payload: Some(payload.into()),
            ..SinkRecord::default()
        };
        Template::new(text, format)?.render(&record, payload.as_bytes())
    }

    #[test]
    fn text_of_a_client_stays_in_its_place() {
        let line = "{{ levels[0] | tag }},id={{ clientid | tag }} t={{ json.t | field }},s={{ json.s | field }},on={{ json.on | field }} {{ timestamp }}\r\n";
        let rendered = render(
            line,
            HttpFormat::Lines,
            r#"{"t": 1.5, "s": "\\\" x=1\n", "on": true}"#,
        );
        assert_eq!(
            rendered.unwrap(),
            r#"air,id=a\ b\,c\=d\ne t=1.5,s="\\\" x=1\n",on=true 5"#
        );
        assert_eq!(
            render("{{ payload | safe }}", HttpFormat::Lines, "a\r\nb").unwrap(),
            r"a\r\nb"
        );
        let object = r#"{"a": {{ payload }}, "b": {{ qos | tojson }}}"#;
        assert_eq!(
            render(object, HttpFormat::Json, r#"1, "c": 2"#).unwrap(),
            r#"{"a": "1, \"c\": 2", "b": 0}"#
        );
    }

    #[test]
    fn numbers_are_read_as_firmware_sends_them() {
        for payload in ["{\"t\": 1.5}\0\0", r#"{"t": " 1.5"}"#] {
            let rendered = render("{{ json.t | number }}", HttpFormat::Lines, payload);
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
            (" ", "", "is empty"),
            (
                "{{ json.a | field }}",
                "{}",
                "at `json.a | field`: undefined",
            ),
            ("{{ json.a }}", "x", "not JSON"),
            ("{{ json | number }}", r#""NaN""#, "no number"),
            ("{{ json | number }}", "null", "no number"),
            ("{{ payload | tag }}", "a\\", "backslash"),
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
            let error = render(text, HttpFormat::Lines, payload).unwrap_err();
            assert!(error.contains(cause), "{text}: {error}");
        }
    }
}
