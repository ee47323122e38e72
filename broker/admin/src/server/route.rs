//! What a route declares. No field has a default, so whoever adds a route decides each of them.

use std::sync::{Arc, OnceLock};

use axum::body::{Body, to_bytes};
use axum::extract::Request;
use axum::handler::Handler;
use axum::http::{Method, StatusCode};
use axum::response::Response;
use flotte_auth::admin::tokens::Role;
use futures::future::BoxFuture;

use super::openapi::{self, Operation};
use crate::context::Context;
use crate::problem::{ErrorKind, problem};

/// The paths of the API begin with this.
pub(crate) const BASE: &str = "/api/v1";
const EMPTY_BODY_BYTES_MAX: usize = 64;

/// Routes that belong together. The OpenAPI document calls this a tag.
pub(crate) struct Subject {
    pub name: &'static str,
    pub about: &'static str,
    pub routes: Vec<Route>,
}

pub(crate) struct Route {
    /// A method and a path below [`BASE`], such as `GET /clients/{id}`.
    pub request: &'static str,
    /// The name of the operation in generated clients.
    pub id: &'static str,
    pub summary: &'static str,
    pub handler: Endpoint,
    pub access: Access,
    /// Describes the request and the answers.
    pub schema: fn(Operation<'_>) -> Operation<'_>,
}

/// Who may send a request.
#[derive(Clone, Copy)]
pub(crate) enum Access {
    /// Without a token, and under any host name: load balancers and Prometheus.
    Anybody,
    /// With a token of any role.
    AnyRole,
    Viewer,
    /// The audit log gets a [`Summary`](super::audit::Summary) of the request.
    Publisher,
    /// The request leaves a line in the audit log.
    Operator(Audit, Cost),
}

/// What the audit line shows of a request, beside its method, path and query.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Audit {
    /// Nothing more. The request has no body, or a file.
    Target,
    Body,
    /// The body may hold a secret or a message, so the handler gives a [`Summary`](super::audit::Summary).
    Summary,
}

/// Whether a request may delete data, weaken the cluster, let somebody in, or be impossible to undo.
#[derive(Clone, Copy)]
pub(crate) enum Cost {
    Free,
    Has {
        /// A sentence without its full stop.
        what: &'static str,
        /// The command of `flotte ctl` that names the figures, and asks before it sends the request.
        command: &'static str,
    },
}

/// How the server passes on the body of a request and of its answer.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Transfer {
    /// The server reads the whole request first.
    Buffered,
    /// The handler reads a large request itself, after the gate.
    Uploaded,
    /// The request or the answer is a stream of any size.
    Streamed,
}

/// A handler with its type erased. Otherwise axum's stack of services is compiled once for each handler.
#[derive(Clone)]
pub(crate) struct Endpoint {
    pub transfer: Transfer,
    call: Arc<dyn Fn(Request, Context) -> BoxFuture<'static, Response> + Send + Sync>,
}

impl Route {
    /// The path begins with [`BASE`].
    pub(crate) fn method_and_path(&self) -> (Method, String) {
        let (method, path) = self.request.split_once(' ').expect("a method and a path");
        (method.parse().expect("a method"), format!("{BASE}{path}"))
    }

    /// A request with a cost is refused if it has input that its route does not declare. That may be meant to narrow it.
    pub(crate) fn into_endpoint(self) -> Endpoint {
        let (
            Route {
                handler, schema, ..
            },
            Access::Operator(_, Cost::Has { .. }),
        ) = (&self, self.access)
        else {
            return self.handler;
        };
        let (call, schema, declared) = (Arc::clone(&handler.call), *schema, OnceLock::new());
        let call = move |mut request: Request, context: Context| -> BoxFuture<'static, Response> {
            let (takes_query, takes_body) = *declared.get_or_init(|| openapi::inputs(schema));
            let call = Arc::clone(&call);
            Box::pin(async move {
                let refuse =
                    |detail| problem(StatusCode::BAD_REQUEST, ErrorKind::InvalidRequest, detail);
                if !takes_query && request.uri().query().is_some_and(|query| !query.is_empty()) {
                    return refuse("this request takes no parameters, so nothing was changed");
                }
                if !takes_body && !is_empty(std::mem::take(request.body_mut())).await {
                    return refuse("this request takes no body, so nothing was changed");
                }
                call(request, context).await
            })
        };
        Endpoint {
            call: Arc::new(call),
            ..self.handler
        }
    }
}

/// Some clients send `{}` or `null` for no body.
async fn is_empty(body: Body) -> bool {
    let bytes = to_bytes(body, EMPTY_BODY_BYTES_MAX).await;
    bytes.is_ok_and(|bytes| matches!(bytes.trim_ascii(), b"" | b"{}" | b"null"))
}

impl Access {
    /// The least role that may send the request. `None` if it needs no certain one.
    pub(crate) fn role(self) -> Option<Role> {
        match self {
            Access::Anybody | Access::AnyRole => None,
            Access::Viewer => Some(Role::Viewer),
            Access::Publisher => Some(Role::Publisher),
            Access::Operator(..) => Some(Role::Operator),
        }
    }

    pub(crate) fn admits(self, role: Role) -> bool {
        role == Role::Operator || self.role().is_none_or(|needed| needed == role)
    }
}

pub(crate) fn buffered<T: 'static>(handler: impl Handler<T, Context>) -> Endpoint {
    Endpoint::new(Transfer::Buffered, handler)
}

pub(crate) fn uploaded<T: 'static>(handler: impl Handler<T, Context>) -> Endpoint {
    Endpoint::new(Transfer::Uploaded, handler)
}

pub(crate) fn streamed<T: 'static>(handler: impl Handler<T, Context>) -> Endpoint {
    Endpoint::new(Transfer::Streamed, handler)
}

impl Endpoint {
    fn new<T: 'static>(transfer: Transfer, handler: impl Handler<T, Context>) -> Self {
        Self {
            transfer,
            call: Arc::new(move |request, context| {
                Box::pin(handler.clone().call(request, context))
            }),
        }
    }
}

impl Handler<(), Context> for Endpoint {
    type Future = BoxFuture<'static, Response>;

    fn call(self, request: Request, context: Context) -> Self::Future {
        (self.call)(request, context)
    }
}
