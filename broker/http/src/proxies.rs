//! Reads the variables that name proxies. The library's own reader takes an empty variable for a set one, and applies `*` only to
//! host names.

use http::Uri;
use hyper_util::client::proxy::matcher::Matcher;
use tracing::warn;

/// The proxies with an `http` or `https` address.
pub struct Proxies {
    pub matcher: Matcher,
    /// One of them has an `https` address.
    pub has_tls: bool,
}

impl Proxies {
    /// `variable` looks a name up in the environment.
    pub fn read(variable: impl Fn(&str) -> Option<String>) -> Self {
        let value = |name: &str| {
            let both = [variable(name), variable(&name.to_lowercase())]
                .into_iter()
                .flatten();
            both.map(|text| text.trim().to_owned())
                .find(|text| !text.is_empty())
        };
        let exceptions = value("NO_PROXY").unwrap_or_default();
        let is_off = exceptions.split(',').any(|one| one.trim() == "*");
        let mut has_tls = false;
        let [https, http, all] = ["HTTPS_PROXY", "HTTP_PROXY", "ALL_PROXY"].map(|name| {
            let Some(address) = value(name).filter(|_| !is_off) else {
                return String::new();
            };
            let uri = address.parse::<Uri>().ok().filter(|uri| uri.host().is_some());
            match uri.as_ref().map(Uri::scheme_str) {
                Some(None | Some("http")) => {}
                Some(Some("https")) => has_tls = true,
                _ => {
                    // The address may hold a password.
                    warn!(variable = name, "a proxy is not used: its address must be http://HOST:PORT or https://HOST:PORT");
                    return String::new();
                }
            }
            address
        });
        let matcher = Matcher::builder()
            .https(https)
            .http(http)
            .all(all)
            .no(exceptions)
            .build_lossy();
        Proxies { matcher, has_tls }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_variables_choose_the_proxy() {
        for (variables, host, expected) in [
            ("HTTPS_PROXY=a:1 https_proxy=b:1", "x", Some("http://a:1/")),
            ("HTTPS_PROXY= https_proxy=b:1", "x", Some("http://b:1/")),
            (
                "HTTP_PROXY=a:1 all_proxy=https://b:1",
                "x",
                Some("https://b:1/"),
            ),
            ("HTTPS_PROXY=socks5://a:1", "x", None),
            ("HTTPS_PROXY=a:1 NO_PROXY=*", "192.0.2.1", None),
            ("HTTPS_PROXY=a:1 NO_PROXY= no_proxy=y,*", "[::1]", None),
            ("HTTPS_PROXY=a:1 NO_PROXY=192.0.2.0/24", "192.0.2.1", None),
            ("HTTPS_PROXY=a:1 NO_PROXY=y", "x", Some("http://a:1/")),
        ] {
            let variable = |name: &str| {
                variables
                    .split(' ')
                    .find_map(|one| one.strip_prefix(name)?.strip_prefix('=').map(Into::into))
            };
            let uri = format!("https://{host}/").parse().unwrap();
            let proxy = Proxies::read(variable).matcher.intercept(&uri);
            assert_eq!(
                proxy.map(|one| one.uri().to_string()).as_deref(),
                expected,
                "{variables}"
            );
        }
    }
}
