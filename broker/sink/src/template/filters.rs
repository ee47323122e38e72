//! The filters that Flotte adds to Jinja.

use minijinja::value::ValueKind;
use minijinja::{Environment, Error, ErrorKind, Value};

pub(super) fn add_to(environment: &mut Environment<'_>) {
    environment.add_filter("tag", tag);
    environment.add_filter("field", field);
    environment.add_filter("number", number);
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
