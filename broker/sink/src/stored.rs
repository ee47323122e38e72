//! The settings of a sink as the cluster stores them. They keep the meaning that they had at their feature level.

use flotte_api::sinks::SinkSettings;
use flotte_cluster::level::FeatureLevel;
use flotte_cluster::sinks::Sink;
use serde_json::{Map, Value, json};

use crate::template::is_template;

/// Marks settings that would mean something else in 0.5.0. A node of that version cannot read them.
const MARK: &str = "since_0_6_0";

/// `level` is that of the cluster.
pub fn stored_form(settings: &SinkSettings, level: FeatureLevel) -> String {
    let (mut fields, mut translated) = (json!(settings), settings.clone());
    translate(&mut translated);
    if level >= FeatureLevel::SINK_OPTIONS && translated != *settings {
        fields[MARK] = true.into();
    }
    fields.to_string()
}

/// Fails if a newer version has written the settings.
pub fn settings_of(sink: &Sink) -> Result<SinkSettings, String> {
    let settings = read(&sink.record.settings)
        .map_err(|error| format!("this version cannot read the sink's settings: {error}"))?;
    Ok(SinkSettings {
        paused: sink.record.paused,
        ..settings
    })
}

fn read(stored: &str) -> serde_json::Result<SinkSettings> {
    let mut fields: Map<String, Value> = serde_json::from_str(stored)?;
    let is_marked = fields.remove(MARK).is_some();
    let mut settings = serde_json::from_value(fields.into())?;
    if !is_marked {
        translate(&mut settings);
    }
    Ok(settings)
}

/// In 0.5.0, a URL was no template, and `verify-ca` checked the name of the server.
fn translate(settings: &mut SinkSettings) {
    if let Some(http) = &mut settings.http
        && is_template(&http.url)
    {
        http.url = http.url.replace('{', "%7B").replace('}', "%7D");
    }
    if let Some(postgres) = &mut settings.postgres
        && postgres.tls.as_ref().is_some_and(|tls| tls.ca.is_some())
    {
        postgres.url = postgres.url.replace("=verify-ca", "=verify-full");
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn addresses_of_0_5_0_keep_their_meaning() {
        let postgres = "postgres://u@h/d?sslmode=verify";
        for (kind, url, translated) in [
            ("http", "http://h/{{topic}}", "http://h/%7B%7Btopic%7D%7D"),
            ("http", "http://h/?f={%22a%22:1}", "http://h/?f={%22a%22:1}"),
            (
                "postgres",
                &format!("{postgres}-ca"),
                &format!("{postgres}-full"),
            ),
        ] {
            let settings = json!({ kind: { "url": url, "tls": { "ca": "ca.pem" } } });
            let settings = serde_json::from_value(settings).unwrap();
            for (level, expected) in [
                (FeatureLevel::SINKS, translated),
                (FeatureLevel::SINK_OPTIONS, url),
            ] {
                let found = json!(read(&stored_form(&settings, level)).unwrap());
                assert_eq!(found[kind]["url"], expected);
                assert_eq!(
                    stored_form(&settings, level).contains(MARK),
                    expected != translated
                );
            }
        }
    }
}
