//! Protects the admin API from web pages. Any page that an operator visits can send cross-site requests to the admin port. With
//! DNS rebinding it can also read the responses. So the API accepts only known host names and rejects foreign origins. A browser
//! reaches the unix socket only through a forwarded port, under any host name, so only the origin is checked there. The same holds
//! for a request with a valid token, because a page does not know the token.

use axum::extract::Request;
use axum::http::{HeaderMap, Method, StatusCode, Version, header};
use axum::response::{IntoResponse, Response};
use flotte_config::host::{Authority, Host, Origin};
use flotte_text::visible::cut;

use crate::context::Context;
use crate::problem::{ErrorKind, problem};

/// Maximum characters of a host or origin quoted in an error. No DNS name is longer.
const SHOWN_CHARS_MAX: usize = 253;

pub(crate) fn check_host_and_origin(context: &Context, request: &Request) -> Result<(), Refusal> {
    let listed = &context.shared.config.admin.hosts;
    check(request, listed, |host| is_of_a_node(context, host))
}

/// Checks the origin of a request, and accepts any host.
pub(crate) fn check_origin(context: &Context, request: &Request) -> Result<(), Refusal> {
    check(request, &context.shared.config.admin.hosts, |_| true)
}

/// Whether a member has this name, or advertises it.
fn is_of_a_node(context: &Context, host: &Host) -> bool {
    let cluster = context.shared.cluster();
    let own = [cluster.nodes().node_name(), cluster.advertise()];
    let members = cluster.status().nodes.into_iter();
    let mut names = members
        .flat_map(|node| [node.name, node.address])
        .chain(own);
    names.any(|name| Authority::parse(&name).is_some_and(|known| known.host == *host))
}

/// Why a request is rejected.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Refusal {
    Malformed(&'static str),
    /// The host is not a known name of this node.
    Host(String),
    /// The request comes from a foreign page. Holds the origin, if the browser sent it.
    Page(Option<String>),
}

/// Checks the host and origin of a request. `listed` is `admin.hosts`. `is_of_a_node` is slow, so it is the fallback.
fn check<B>(
    request: &axum::http::Request<B>,
    listed: &[Host],
    is_of_a_node: impl Fn(&Host) -> bool,
) -> Result<(), Refusal> {
    let headers = request.headers();
    let Some(asked) = asked_host(request)? else {
        return Ok(());
    };
    let host = &asked.host;
    let is_known = host.is_loopback() || host.is_address() || listed.contains(host);
    if !is_known && !is_of_a_node(host) {
        return Err(Refusal::Host(host.to_string()));
    }
    let mut is_listed_page = false;
    for origin in headers.get_all(header::ORIGIN) {
        let page = origin.to_str().ok().and_then(Origin::parse);
        // A proxy may have put another name into `Host`.
        is_listed_page = page
            .as_ref()
            .is_some_and(|page| listed.contains(&page.authority.host));
        if !is_listed_page && !page.is_some_and(|page| page.is_of(&asked)) {
            let shown = String::from_utf8_lossy(origin.as_bytes());
            return Err(Refusal::Page(Some(shown.into_owned())));
        }
    }
    match is_listed_page || !is_cross_site(request.method(), headers) {
        true => Ok(()),
        false => Err(Refusal::Page(None)),
    }
}

/// The requested host. Returns `None` if the request names no host, which is allowed only before HTTP/1.1.
fn asked_host<B>(request: &axum::http::Request<B>) -> Result<Option<Authority>, Refusal> {
    let mut hosts = request.headers().get_all(header::HOST).into_iter();
    let (first, more) = (hosts.next(), hosts.next());
    if more.is_some() {
        return Err(Refusal::Malformed("more than one `Host` header"));
    }
    // RFC 9112, 3.2.2: a host in the request target overrides the header.
    let target = request.uri().authority().map(|target| target.as_str());
    let text = match (target, first) {
        (Some(target), _) => Some(target),
        (None, Some(host)) => Some(host.to_str().unwrap_or_default()),
        (None, None) if request.version() < Version::HTTP_11 => None,
        (None, None) => return Err(Refusal::Malformed("no `Host` header")),
    };
    let read = text.map(|text| {
        let bad = Refusal::Malformed("`Host` is not a valid host name or address");
        Authority::parse(text.trim()).ok_or(bad)
    });
    read.transpose()
}

/// Whether the browser marks the request as cross-site. Links are allowed: the linking page cannot read the response.
fn is_cross_site(method: &Method, headers: &HeaderMap) -> bool {
    let value = |name: &str| headers.get(name).map(|value| value.as_bytes());
    let is_link = method.is_safe() && value("sec-fetch-mode") == Some(b"navigate");
    let is_own = matches!(
        value("sec-fetch-site"),
        None | Some(b"same-origin" | b"none")
    );
    !is_own && !is_link
}

impl IntoResponse for Refusal {
    fn into_response(self) -> Response {
        let detail = match self {
            Refusal::Malformed(why) => {
                let detail = format!("invalid HTTP request: {why}");
                return problem(StatusCode::BAD_REQUEST, ErrorKind::InvalidRequest, &detail);
            }
            Refusal::Host(host) => format!(
                "`{}` is not known as a name of this node. The API accepts localhost, IP addresses, the names of the nodes, and \
                 those in `admin.hosts`: add the name there if it points to this node",
                cut(&host, SHOWN_CHARS_MAX)
            ),
            Refusal::Page(origin) => {
                let shown_origin = origin.map(|origin| cut(&origin, SHOWN_CHARS_MAX));
                format!(
                    "a page from another origin ({}) may not use the API. If it is a proxy for this port, add its name to \
                     `admin.hosts`",
                    shown_origin.as_deref().unwrap_or("not sent by the browser")
                )
            }
        };
        problem(StatusCode::FORBIDDEN, ErrorKind::Forbidden, &detail)
    }
}

#[cfg(test)]
mod tests {
    use axum::http;

    use super::*;

    const HOST: (&str, &str) = ("host", "localhost:8080");

    fn checked(line: &str, headers: &[(&str, &str)]) -> Result<(), Refusal> {
        let (method, target) = line.split_once(' ').unwrap();
        let request = headers.iter().fold(
            http::Request::builder().method(method).uri(target),
            |request, (name, value)| request.header(*name, *value),
        );
        let listed = [Host::parse("flotte.example").unwrap()];
        let request = request.body(()).unwrap();
        check(&request, &listed, |host| host.to_string() == "node1")
    }

    #[test]
    fn own_host_names_are_accepted_in_any_spelling() {
        for host in [
            "localhost",
            "LOCALHOST.:8080",
            "a.localhost:1",
            "127.0.0.1:8080",
            "127.1:8080",
            "[::1]:8080",
            "10.0.0.1",
            "Node1:8080",
            "flotte.example.",
        ] {
            assert_eq!(checked("POST /", &[("host", host)]), Ok(()), "{host}");
        }
        for host in [
            "evil.example:8080",
            "localhost.evil.example",
            "flotte.example.evil.example",
            "node10",
        ] {
            let refused = checked("GET /", &[("host", host)]);
            assert!(matches!(refused, Err(Refusal::Host(_))), "{host}");
        }
        for host in ["", "a b", "user@localhost", "localhost:x", "[::1"] {
            let refused = checked("GET /", &[("host", host)]);
            assert!(matches!(refused, Err(Refusal::Malformed(_))), "{host}");
        }
    }

    #[test]
    fn one_host_is_required_and_the_target_overrides_the_header() {
        let evil = ("host", "evil.example");
        assert!(matches!(
            checked("GET /", &[HOST, HOST]),
            Err(Refusal::Malformed(_))
        ));
        assert!(matches!(checked("GET /", &[]), Err(Refusal::Malformed(_))));
        assert_eq!(checked("GET http://localhost:8080/", &[evil]), Ok(()));
        assert!(matches!(
            checked("GET http://evil.example/", &[HOST]),
            Err(Refusal::Host(_))
        ));
    }

    #[test]
    fn only_pages_of_this_node_use_the_api() {
        for (origin, is_allowed) in [
            ("http://localhost:8080", true),
            ("https://flotte.example:8443", true),
            ("http://localhost:3000", false),
            ("http://127.0.0.1:8080", false),
            ("https://evil.example", false),
            ("null", false),
            ("", false),
        ] {
            let checked = checked("POST /", &[HOST, ("origin", origin)]);
            assert_eq!(checked.is_ok(), is_allowed, "{origin}");
        }
        let both = [
            HOST,
            ("origin", "https://evil.example"),
            ("origin", "https://flotte.example"),
        ];
        assert!(checked("POST /", &both).is_err());
    }

    #[test]
    fn cross_site_requests_are_refused_even_without_an_origin() {
        for (line, site, mode, is_allowed) in [
            ("GET /", "none", "navigate", true),
            ("POST /", "same-origin", "cors", true),
            ("GET /", "cross-site", "navigate", true),
            ("GET /", "cross-site", "no-cors", false),
            ("POST /", "cross-site", "navigate", false),
            ("POST /", "same-site", "cors", false),
        ] {
            let headers = [HOST, ("sec-fetch-site", site), ("sec-fetch-mode", mode)];
            assert_eq!(checked(line, &headers).is_ok(), is_allowed, "{line} {site}");
        }
    }
}
