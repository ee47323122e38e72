//! Serves the web page, whose files in `broker/page` are part of the binary. The files hold no data of the cluster: the page
//! gets all of it from the API.

use std::sync::LazyLock;

use axum::extract::State;
use axum::http::{HeaderMap, HeaderName, Method, StatusCode, Uri, header};
use axum::response::{IntoResponse, Response};
use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use sha2::{Digest as _, Sha256};

use crate::context::Context;
use crate::problem;

/// The path below which the files are served. `/` serves index.html.
const FOLDER: &str = "/page/";

/// The page may load only its own files, talk only to its own node, and never turn a string into markup or code.
const POLICY: &str = "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; font-src 'self'; \
                      connect-src 'self'; base-uri 'none'; form-action 'none'; frame-ancestors 'none'; \
                      require-trusted-types-for 'script'; trusted-types 'none'";

const HEADERS: [(HeaderName, &str); 4] = [
    (header::CONTENT_SECURITY_POLICY, POLICY),
    (header::X_CONTENT_TYPE_OPTIONS, "nosniff"),
    (header::REFERRER_POLICY, "no-referrer"),
    // The browser checks each file by its ETag, so an upgrade shows at the next reload.
    (header::CACHE_CONTROL, "no-cache"),
];

struct File {
    name: &'static str,
    content: &'static [u8],
    etag: String,
}

macro_rules! files {
    ($($name:literal,)*) => {
        LazyLock::new(|| vec![$(File::new($name, include_bytes!(concat!("../../../page/", $name))),)*])
    };
}

/// A test compares this list with the folder.
static FILES: LazyLock<Vec<File>> = files![
    "api.js",
    "app.js",
    "chart.js",
    "dialog.js",
    "dom.js",
    "format.js",
    "frame.css",
    "frame.js",
    "history.js",
    "icon.svg",
    "icons.js",
    "index.html",
    "objects.js",
    "order.js",
    "pager.js",
    "payload.js",
    "poll.js",
    "route.js",
    "sections.js",
    "theme.js",
    "tree.js",
    "vendor/inter-5.3.2/LICENSE",
    "vendor/inter-5.3.2/inter-latin-wght-normal.woff2",
    "vendor/uplot-1.6.32/LICENSE",
    "vendor/uplot-1.6.32/uPlot.iife.min.js",
    "vendor/uplot-1.6.32/uPlot.min.css",
    "views.css",
    "views/ask.js",
    "views/bans.js",
    "views/bridges.js",
    "views/client.js",
    "views/clients.js",
    "views/counts.js",
    "views/listeners.js",
    "views/live.js",
    "views/nodes.js",
    "views/overview.js",
    "views/publish.js",
    "views/receivers.js",
    "views/retained.js",
    "views/roles.js",
    "views/shares.js",
    "views/sign-in.js",
    "views/sink-dialogs.js",
    "views/sink-trial.js",
    "views/sink.js",
    "views/sinks.js",
    "views/slow.js",
    "views/subscriptions.js",
    "views/trace.js",
    "views/user-dialogs.js",
    "views/users.js",
    "views/why.js",
    "widgets.css",
    "widgets.js",
];

/// Whether a request only reads a file of the page.
pub(crate) fn is_read(method: &Method, path: &str) -> bool {
    matches!(*method, Method::GET | Method::HEAD) && find(path).is_some()
}

/// Tells a person with a browser why there is no page. Some browsers would offer a problem document as a download.
pub(crate) fn absent(reason: &str) -> Response {
    let text = format!("Flotte's web page is not served here: {reason}.\n");
    (StatusCode::NOT_FOUND, HEADERS, text).into_response()
}

pub(crate) async fn serve(
    State(context): State<Context>,
    uri: Uri,
    headers: HeaderMap,
) -> Response {
    if !context.shared.config.admin.dashboard {
        return absent("`admin.dashboard` is false");
    }
    let Some(file) = find(uri.path()) else {
        return problem::not_found(uri).await;
    };
    let etag = [(header::ETAG, file.etag.as_str())];
    if file.is_cached(&headers) {
        return (StatusCode::NOT_MODIFIED, HEADERS, etag).into_response();
    }
    let media_type = [(header::CONTENT_TYPE, file.media_type())];
    (HEADERS, etag, media_type, file.content).into_response()
}

fn find(path: &str) -> Option<&'static File> {
    let name = match path {
        "/" => "index.html",
        _ => path.strip_prefix(FOLDER)?,
    };
    FILES.iter().find(|file| file.name == name)
}

impl File {
    fn new(name: &'static str, content: &'static [u8]) -> Self {
        let etag = format!("\"{}\"", URL_SAFE_NO_PAD.encode(Sha256::digest(content)));
        Self {
            name,
            content,
            etag,
        }
    }

    /// Whether `If-None-Match` names this version. A proxy that compresses the file makes the tag weak (RFC 9110, 13.1.2).
    fn is_cached(&self, headers: &HeaderMap) -> bool {
        let lists = headers.get_all(header::IF_NONE_MATCH).into_iter();
        let mut tags = lists.flat_map(|list| list.to_str().unwrap_or_default().split(','));
        tags.any(|tag| tag.trim().trim_start_matches("W/") == self.etag)
    }

    fn media_type(&self) -> &'static str {
        match self.name.rsplit('.').next() {
            Some("html") => "text/html; charset=utf-8",
            Some("js") => "text/javascript; charset=utf-8",
            Some("css") => "text/css; charset=utf-8",
            Some("svg") => "image/svg+xml",
            Some("woff2") => "font/woff2",
            _ => "text/plain; charset=utf-8",
        }
    }
}
