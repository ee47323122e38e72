//! The table of all routes. The router, the gate, the audit log and the OpenAPI document follow from it.

mod access;
mod clients;
mod cluster;
mod messages;

use std::sync::LazyLock;

use axum::http::header;
use axum::response::IntoResponse;

use crate::endpoints::monitoring;
use crate::server::route::{Access, Subject, buffered};
use crate::server::routing::Table;
use crate::server::{openapi, page};

/// The API, and the paths beside it.
pub(crate) fn all() -> Table {
    Table::of(subjects())
        .beside("/healthz", buffered(monitoring::healthz), Access::Anybody)
        .beside("/readyz", buffered(monitoring::readyz), Access::Anybody)
        .beside("/metrics", buffered(monitoring::metrics), Access::Anybody)
        .beside("/", buffered(page::serve), Access::Viewer)
        .beside("/page/{*name}", buffered(page::serve), Access::Viewer)
}

fn subjects() -> Vec<Subject> {
    vec![
        cluster::cluster(),
        cluster::operations(),
        clients::clients(),
        clients::subscriptions(),
        messages::messages(),
        messages::device_topics(),
        access::bans(),
        access::users(),
        messages::sinks(),
        clients::traces(),
        cluster::backups(),
    ]
}

async fn serve_document() -> impl IntoResponse {
    static TEXT: LazyLock<String> =
        LazyLock::new(|| format!("{:#}\n", openapi::document(&subjects())));
    ([(header::CONTENT_TYPE, "application/json")], TEXT.as_str())
}

#[cfg(test)]
mod tests {
    use flotte_auth::admin::tokens::Role;

    use super::*;
    use crate::server::route::Audit;

    #[test]
    fn only_reading_is_open_to_viewers_and_only_monitoring_to_anybody() {
        let (_, rules) = all().finish();
        for (line, role) in [
            ("GET /metrics", None),
            ("HEAD /readyz", None),
            ("GET /metrics/", Some(Role::Viewer)),
            ("GET /api/v1/clients/a", Some(Role::Viewer)),
            ("HEAD /api/v1/anything", Some(Role::Viewer)),
            ("DELETE /api/v1/clients/a", Some(Role::Operator)),
            ("POST /healthz", Some(Role::Operator)),
            ("OPTIONS /api/v1/status", Some(Role::Operator)),
            ("PURGE /api/v1/anything", Some(Role::Operator)),
            ("GET /api/v1/backup", Some(Role::Operator)),
            ("HEAD /api/v1/restore/state", Some(Role::Operator)),
            ("GET /api/v1/recover", Some(Role::Operator)),
        ] {
            let (method, path) = line.split_once(' ').unwrap();
            let access = rules.access(&method.parse().unwrap(), path);
            assert_eq!(access.role(), role, "{line}");
        }
    }

    #[test]
    fn a_publisher_may_only_publish_and_ask() {
        let routes = subjects().into_iter().flat_map(|subject| subject.routes);
        let open = routes.filter(|route| route.access.admits(Role::Publisher));
        let open = Vec::from_iter(open.map(|route| route.request));
        assert_eq!(open, ["GET /me", "POST /publish", "POST /requests"]);
    }

    #[test]
    fn each_change_needs_an_operator_and_the_audit_line_has_its_body_or_a_summary() {
        let subjects = subjects();
        let document = openapi::document(&subjects);
        for route in subjects.iter().flat_map(|subject| &subject.routes) {
            let (method, path) = route.method_and_path();
            let operation = &document["paths"][path][method.as_str().to_lowercase()];
            let has_json = !operation["requestBody"]["content"]["application/json"].is_null();
            let is_right = match route.access {
                Access::Operator(audit, _) => has_json != (audit == Audit::Target),
                Access::Publisher => has_json,
                Access::AnyRole | Access::Viewer => method == "GET",
                Access::Anybody => false,
            };
            assert!(is_right, "{}", route.request);
        }
    }
}
