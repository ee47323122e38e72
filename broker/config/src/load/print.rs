//! The configuration as text: the commented default file, and the effective values with their origin.

use std::fmt::Write as _;

use super::section::Section as _;
use crate::{Effective, REPEATED, all_sections, bridge};

/// Renders every key with its description, allowed values and default. Parsing the result gives the default configuration.
pub fn default_file() -> String {
    let mut out = String::from(
        "# The configuration of a Flotte node, with every key and its default.\n\
         # Flags override environment variables, and both override this file.\n\
         # The variable of a key is FLOTTE_SECTION__KEY, such as FLOTTE_CLUSTER__BIND; lists are separated by commas.\n\
         # Relative paths start from the working directory of the process.\n",
    );
    for section in &all_sections() {
        let is_repeated = REPEATED.contains(&section.name);
        let (open, close) = if is_repeated {
            ("[[", "]]")
        } else {
            ("[", "]")
        };
        // By default there is no bridge.
        let off = if section.name == bridge::Config::NAME {
            "# "
        } else {
            ""
        };
        out.push('\n');
        push_comment(&mut out, section.about);
        push_line(&mut out, &format!("{off}{open}{}{close}", section.name));
        for key in &section.keys {
            out.push('\n');
            push_comment(&mut out, key.about);
            push_line(&mut out, &format!("# {}", capitalised(&key.allowed)));
            let name = key.name;
            match &key.default {
                Some(default) => push_line(&mut out, &format!("{off}{name} = {default}")),
                None => push_line(&mut out, &format!("# {name} =")),
            }
        }
    }
    out
}

/// Renders one line per value: `key = value  # origin`.
pub fn effective_values(values: &[Effective]) -> String {
    let line = |value: &Effective| match &value.value {
        Some(shown) => format!("{} = {shown}", value.key),
        None => format!("# {} is unset", value.key),
    };
    let width = values
        .iter()
        .map(|value| line(value).chars().count())
        .max()
        .unwrap_or_default()
        .min(60);
    let mut out = String::new();
    for value in values {
        // Writing to a string cannot fail.
        let _ = writeln!(out, "{:width$}  # {}", line(value), value.origin);
    }
    out
}

fn push_comment(out: &mut String, lines: &[&str]) {
    for line in lines {
        push_line(out, &format!("# {}", line.trim()));
    }
}

fn push_line(out: &mut String, line: &str) {
    out.push_str(line);
    out.push('\n');
}

fn capitalised(text: &str) -> String {
    let mut chars = text.chars();
    chars
        .next()
        .map(|first| first.to_uppercase().chain(chars).collect())
        .unwrap_or_default()
}
