//! The manual page of the configuration, made from the same declarations as the reader and the default file.

use std::fmt::Write as _;

use super::environment::variable_of_key;
use super::section::{Key, Reload, Section as _};
use super::{Availability, SectionKeys, all_sections, listener};

/// The introduction of the page.
const HEAD: &str = "\
# Configuration

This page is made from the code, by `flotte config reference`. Do not edit it; change the comments in `broker/src/config`.

A node is configured by a TOML file (`flotte serve --config FILE`), environment variables and flags. A flag is stronger than a
variable, a variable is stronger than the file, and what is not given has its default.

- `flotte config default FILE` makes a file with every key, its comment and its default.
- `flotte config check FILE` tells everything that is wrong. `flotte serve` ends with 64 for the same reasons.
- `flotte config show FILE` prints every value in force and where it comes from.

An unknown key is an error that names the nearest known one. The variable of a key is `FLOTTE_SECTION__KEY`, with two underscores
between section and key; lists are separated by commas. In the variables of a listener `NAME` stands for its name. Relative paths
start from the working directory of the process.

A reload (SIGHUP, or `flotte ctl reload`) puts some keys in force without a restart, and reads some files again; each key says so. What else
changes needs a restart.
";

/// Every key with its type, default, allowed values, environment variable, and what a reload does with it, in Markdown.
pub fn reference() -> String {
    let sections = all_sections();
    let mut out = String::from(HEAD);
    out.push_str("\nSections:");
    for (at, section) in sections.iter().enumerate() {
        let name = section.name;
        let before = if at == 0 { " " } else { ", " };
        push(&mut out, format_args!("{before}[{name}](#{name})"));
    }
    out.push_str(".\n");
    for section in &sections {
        push_section(&mut out, section);
    }
    out
}

fn push_section(out: &mut String, section: &SectionKeys) {
    let name = section.name;
    let title = match name == listener::Config::NAME {
        true => format!("[[{name}]]"),
        false => format!("[{name}]"),
    };
    push(
        out,
        format_args!("\n## `{title}`\n\n{}\n", paragraph(section.about)),
    );
    for key in &section.keys {
        let full = format!("{name}.{}", key.name);
        push(
            out,
            format_args!("\n### `{full}`\n\n{}\n\n", paragraph(key.about)),
        );
        match key.availability {
            Availability::Now => push_facts(out, &full, key),
            Availability::Later => out.push_str("Not available in this version.\n"),
        }
    }
}

fn push_facts(out: &mut String, full: &str, key: &Key) {
    let allowed = key.allowed.strip_prefix("allowed is ");
    let default = match &key.default {
        Some(default) => format!("`{default}`"),
        None => "unset".to_owned(),
    };
    let reload = match key.reload {
        Reload::Nothing => "no",
        Reload::Value => "yes",
        Reload::Content => "the file is read again; another path needs a restart",
    };
    push(
        out,
        format_args!(
            "- Type: {}; {}\n- Default: {default}\n- Variable: `{}`\n- Reload: {reload}\n",
            key.kind,
            allowed.unwrap_or(&key.allowed),
            variable_of_key(full),
        ),
    );
}

fn paragraph(lines: &[&str]) -> String {
    let lines: Vec<&str> = lines.iter().map(|line| line.trim()).collect();
    lines.join("\n")
}

fn push(out: &mut String, text: std::fmt::Arguments<'_>) {
    // Writing to a string cannot fail.
    let _ = out.write_fmt(text);
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::super::known_keys;
    use super::*;

    #[test]
    fn the_page_of_the_manual_is_what_the_command_prints() {
        let page = concat!(
            env!("CARGO_MANIFEST_DIR"),
            "/../deploy/docs/configuration.md"
        );
        let committed = std::fs::read_to_string(page).unwrap_or_default();
        assert!(
            committed == reference(),
            "deploy/docs/configuration.md is not that of this code; make it anew from the root of the repository:\n\
             cargo run -p flotte -- config reference > deploy/docs/configuration.md"
        );
    }

    #[test]
    fn every_known_key_has_its_facts() {
        let page = reference();
        for known in known_keys() {
            let heading = format!("\n### `{known}`\n");
            assert_eq!(page.matches(&heading).count(), 1, "{known}");
        }
        let about = "\n### `limits.connect_rate`\n\n";
        let facts = page.split(about).nth(1).unwrap().split("\n\n").nth(1);
        assert_eq!(
            facts.unwrap(),
            "- Type: integer; a whole number, from 1 to 1000000\n- Default: unset\n\
             - Variable: `FLOTTE_LIMITS__CONNECT_RATE`\n- Reload: yes"
        );
    }
}
