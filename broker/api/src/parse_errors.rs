//! Rewords the errors of axum and serde for people who write JSON and know no Rust. Those libraries give them only as text.

use std::fmt::Display;

const WORDS: [(&str, &str); 25] = [
    (
        "Failed to deserialize the JSON body into the target type: ",
        "",
    ),
    (
        "Failed to parse the request body as JSON: ",
        "the body is not valid JSON: ",
    ),
    (
        "Failed to deserialize query string: ",
        "the query is invalid: ",
    ),
    (
        "Failed to buffer the request body: length limit exceeded",
        "the body is too large",
    ),
    (
        "Failed to buffer the request body: ",
        "the body did not arrive: ",
    ),
    ("EOF while parsing", "it ends inside"),
    (
        "invalid digit found in string",
        "expected a whole number from 0",
    ),
    (
        "cannot parse integer from empty string",
        "expected a whole number from 0",
    ),
    (
        "number too large to fit in target type",
        "the number is too large",
    ),
    (
        "provided string was not `true` or `false`",
        "expected `true` or `false`",
    ),
    ("invalid IP address syntax", "expected an IP address"),
    ("invalid type: sequence", "found a list"),
    ("invalid type: map", "found an object"),
    ("invalid type: unit value", "found null"),
    ("invalid type: ", "found "),
    ("invalid value: ", "found "),
    ("unknown variant", "unknown value"),
    ("expected a sequence", "expected a list"),
    ("expected a string", "expected a string in quotes"),
    ("expected a map", "expected an object"),
    ("expected u8", "expected a whole number from 0 to 255"),
    ("expected u16", "expected a whole number from 0 to 65535"),
    (
        "expected u32",
        "expected a whole number from 0 to 4294967295",
    ),
    ("expected u64", "expected a whole number from 0"),
    ("expected usize", "expected a whole number from 0"),
];
/// The name of a Rust type follows each of them.
const TYPES: [(&str, &str); 2] = [
    ("expected struct ", "expected an object"),
    ("expected enum ", "expected a string"),
];

pub fn plain(error: &dyn Display) -> String {
    let mut text = WORDS
        .iter()
        .fold(error.to_string(), |text, (theirs, ours)| {
            text.replacen(theirs, ours, 1)
        });
    for (theirs, ours) in TYPES {
        if let Some((before, after)) = text.rsplit_once(theirs) {
            text = format!(
                "{before}{ours}{}",
                after.trim_start_matches(char::is_alphanumeric)
            );
        }
    }
    text
}
