//! The template of a URL. Only its path and query can change, and each value in them is percent-encoded.

use http::uri::PathAndQuery;

use crate::template::{Dialect, Escape, Template, Variables};

const FIELD: &str = "http.url";

pub(super) struct PathTemplate {
    path: Template,
    query: Option<Template>,
}

impl PathTemplate {
    /// Returns the start of the URL, up to its first slash, and the template of the rest.
    pub fn split(url: &str) -> Result<(&str, Self), String> {
        let host_at = url.find("://").map_or(0, |at| at + 3);
        let end = url[host_at..].find(['/', '?', '{']).map(|at| host_at + at);
        let Some(end) = end.filter(|end| url[*end..].starts_with('/')) else {
            return Err(format!(
                "`{FIELD}`: only the path and the query can be a template, so a `/` must follow the host"
            ));
        };
        let rest = &url[end..];
        let (path, query) = rest
            .split_once('?')
            .map_or((rest, None), |(path, query)| (path, Some(query)));
        let template = Self {
            path: Template::new(FIELD, path, Escape::Path, Dialect::Lenient)?,
            query: (query.map(|text| Template::new(FIELD, text, Escape::Query, Dialect::Lenient)))
                .transpose()?,
        };
        Ok((&url[..=end], template))
    }

    pub fn render(&self, variables: &Variables) -> Result<String, String> {
        let mut all = self.path.render(variables)?;
        // Some proxies decode a slash before they follow `..`.
        let decoded = all.replace("%2F", "/").replace("%5C", "/");
        if decoded.split('/').any(|part| part == "." || part == "..") {
            return Err(format!("`{FIELD}`: the path would have a part `.` or `..`"));
        }
        if let Some(query) = &self.query {
            all = format!("{all}?{}", query.render(variables)?);
        }
        match PathAndQuery::try_from(&all) {
            Ok(_) => Ok(all),
            Err(error) => Err(format!("`{FIELD}` gives no valid address: {error}")),
        }
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use flotte_api::sinks::SinkRecord;

    use super::*;

    fn render(url: &str, client: &str) -> Result<String, String> {
        let record = SinkRecord {
            clientid: client.into(),
            ..SinkRecord::default()
        };
        let (start, template) = PathTemplate::split(url)?;
        assert_eq!(start, "http://h:1/");
        template.render(&Variables::new(record, Default::default()))
    }

    #[test]
    fn text_of_a_client_is_one_value_and_never_the_host() {
        let url = "http://h:1/{{ clientid | safe }}/in?id={{ clientid }}&a=b";
        let encoded = "%2Fx%3F%26%23%40%20%25%C3%BC%0D%0A";
        assert_eq!(
            render(url, "/x?&#@ %ü\r\n").unwrap(),
            format!("/{encoded}/in?id={encoded}&a=b")
        );
        for client in ["", ".", "..", "a/../b", "..\\b"] {
            assert!(render(url, client).is_err(), "{client}");
        }
        assert!(render("http://h:1/{{ username }}", "a").is_err());
        for url in ["http://{{ clientid }}/", "http://h:1{{ clientid }}/"] {
            assert!(PathTemplate::split(url).is_err(), "{url}");
        }
    }
}
