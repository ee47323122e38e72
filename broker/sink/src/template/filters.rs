//! The filters that Flotte adds to Jinja.

use minijinja::value::ValueKind;
use minijinja::{Environment, Error, ErrorKind, State, Value};

use super::Dialect;

pub(super) fn add_to(environment: &mut Environment<'_>, dialect: Dialect) {
    if dialect != Dialect::Lenient {
        environment.add_filter("leaves", leaves);
        environment.add_global("null", ());
    }
    environment.add_filter("tag", tag);
    environment.add_filter("field", field);
    environment.add_filter("number", number);
}

/// Like `items`, but it descends into objects. The name of a value is its path, such as `bme280/t`, and is safe in a topic.
fn leaves(state: &State<'_, '_>, object: Value) -> Result<Value, Error> {
    if object.kind() != ValueKind::Map {
        let why = format!("`leaves` needs an object, not {}", object.kind());
        return Err(Error::new(ErrorKind::InvalidOperation, why));
    }
    let (mut found, mut open) = (Vec::new(), vec![(None, object)]);
    while let Some((path, value)) = open.pop() {
        if value.kind() != ValueKind::Map {
            found.push(Value::from_iter([
                Value::from_safe_string(path.unwrap_or_default()),
                value,
            ]));
            continue;
        }
        for key in Vec::from_iter(value.try_iter()?).into_iter().rev() {
            let below = path
                .as_ref()
                .map_or(key.to_string(), |path: &String| format!("{path}/{key}"));
            state.consume_fuel(1 + below.len() as u64 / 64)?;
            open.push((Some(below), value.get_item(&key)?));
        }
    }
    Ok(found.into())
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
    if let Some(whole) = value
        .as_str()
        .and_then(|text| text.trim().parse::<i64>().ok())
    {
        return Ok(whole.into());
    }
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
