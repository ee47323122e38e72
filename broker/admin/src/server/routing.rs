//! Turns declared routes into a router, and into the rules that the server and the gate need before a request is routed.

use std::sync::Arc;

use axum::Router;
use axum::http::Method;
use axum::middleware::map_response;
use axum::routing::{MethodFilter, on};

use super::escape;
use super::route::{Access, Audit, Cost, Endpoint, Subject, Transfer};
use crate::context::Context;
use crate::problem;

/// A router under construction.
pub(crate) struct Table {
    router: Router<Context>,
    rules: Vec<Rule>,
}

/// The rules of all routes. Cheap to clone.
#[derive(Clone, Default)]
pub(crate) struct Rules(Arc<[Rule]>);

struct Rule {
    method: Method,
    /// A level in braces stands for any text.
    path: String,
    access: Access,
    transfer: Transfer,
    /// Its subject has nothing for viewers, so every request below its path needs an operator.
    is_closed: bool,
}

/// What a connection is served.
#[derive(Clone)]
pub(crate) struct Routes {
    pub(crate) router: Router,
    pub(crate) rules: Rules,
}

impl Table {
    pub(crate) fn of(subjects: Vec<Subject>) -> Self {
        let (mut whole, mut streams, mut rules) = (Router::new(), Router::new(), Vec::new());
        let routes = subjects.into_iter().flat_map(|Subject { routes, .. }| {
            let is_closed = routes
                .iter()
                .all(|route| matches!(route.access, Access::Operator(..)));
            routes.into_iter().map(move |route| (route, is_closed))
        });
        for (route, is_closed) in routes {
            let mut rule = Rule::new(route.method_and_path(), &route.handler, route.access);
            rule.is_closed = is_closed;
            match rule.transfer {
                Transfer::Buffered | Transfer::Uploaded => {
                    whole = rule.add(whole, route.into_endpoint())
                }
                Transfer::Streamed => streams = rule.add(streams, route.into_endpoint()),
            }
            rules.push(rule);
        }
        // Escaping needs the whole answer.
        let api = whole.layer(map_response(escape::shown)).merge(streams);
        let router = api.layer(map_response(problem::from_rejection));
        Self { router, rules }
    }

    /// Adds a path for GET that is no part of the API.
    pub(crate) fn beside(mut self, path: &str, handler: Endpoint, access: Access) -> Self {
        let rule = Rule::new((Method::GET, path.to_owned()), &handler, access);
        self.router = rule.add(self.router, handler);
        self.rules.push(rule);
        self
    }

    pub(crate) fn finish(self) -> (Router<Context>, Rules) {
        let router = self.router.fallback(problem::not_found);
        (router, Rules(self.rules.into()))
    }
}

impl Rules {
    /// A request without a route is guarded too: reading needs a viewer, and all else an operator.
    pub(crate) fn access(&self, method: &Method, path: &str) -> Access {
        let is_closed = || {
            self.0
                .iter()
                .any(|rule| rule.is_closed && path.starts_with(&rule.path))
        };
        match self.find(method, path) {
            Some(rule) => rule.access,
            None if matches!(*method, Method::GET | Method::HEAD) && !is_closed() => Access::Viewer,
            None => Access::Operator(Audit::Target, Cost::Free),
        }
    }

    pub(crate) fn transfer(&self, method: &Method, path: &str) -> Transfer {
        let rule = self.find(method, path);
        rule.map_or(Transfer::Buffered, |rule| rule.transfer)
    }

    /// As in the router, a fixed level goes before one in braces, and GET answers HEAD.
    fn find(&self, method: &Method, path: &str) -> Option<&Rule> {
        let method = if method == Method::HEAD {
            &Method::GET
        } else {
            method
        };
        let fitting = self
            .0
            .iter()
            .filter(|rule| rule.method == method && rule.fits(path));
        fitting.min_by_key(|rule| rule.path.matches('{').count())
    }
}

impl Rule {
    fn new((method, path): (Method, String), handler: &Endpoint, access: Access) -> Self {
        Self {
            method,
            path,
            access,
            transfer: handler.transfer,
            is_closed: false,
        }
    }

    fn add(&self, router: Router<Context>, handler: Endpoint) -> Router<Context> {
        let method = MethodFilter::try_from(self.method.clone()).expect("a standard method");
        router.route(&self.path, on::<_, (), _>(method, handler))
    }

    fn fits(&self, path: &str) -> bool {
        let mut asked = path.split('/');
        let fits = |level: &str| {
            asked
                .next()
                .is_some_and(|one| level == one || level.starts_with('{'))
        };
        self.path.split('/').all(fits) && asked.next().is_none()
    }
}

impl From<Router> for Routes {
    /// For a router without a gate and without streams.
    fn from(router: Router) -> Self {
        Self {
            router,
            rules: Rules::default(),
        }
    }
}
