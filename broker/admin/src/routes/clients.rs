//! The routes for clients, subscriptions and traces.

use flotte_api::activity::{ClientEvent, NewTrace, Trace, TraceRecord, TraceRecordsQuery};
use flotte_api::clients::{Client, ClientsQuery, Top, TopQuery};
use flotte_api::page::{Page, PageQuery};
use flotte_api::retained::TopicQuery;
use flotte_api::sessions::{PurgeQuery, Session, SessionsQuery};
use flotte_api::subscriptions::{
    NewLanes, Receiver, ReceiversQuery, Routes, Share, Subscription, SubscriptionsQuery,
};
use flotte_api::why::{AclTest, AclTestQuery, Why, WhyQuery};

use crate::endpoints::activity::{events, traces};
use crate::endpoints::clients::{self, acl, lanes, sessions, shares, subscriptions, top};
use crate::endpoints::messages::topics;
use crate::endpoints::why;
use crate::server::route::{Access, Audit, Cost, Route, Subject, buffered};

pub(super) fn clients() -> Subject {
    let routes = vec![
        Route {
            request: "GET /clients",
            id: "listClients",
            summary: "Search clients",
            handler: buffered(clients::clients),
            access: Access::Viewer,
            schema: |it| it.query::<ClientsQuery>().ok::<Page<Client>>(),
        },
        Route {
            request: "GET /clients/{id}",
            id: "getClient",
            summary: "One client",
            handler: buffered(clients::client),
            access: Access::Viewer,
            schema: |it| it.ok::<Client>().errors(&[404, 504]),
        },
        Route {
            request: "DELETE /clients/{id}",
            id: "kickClient",
            summary: "Close a client's connection",
            handler: buffered(clients::kick),
            access: Access::Operator(
                Audit::Target,
                Cost::Has {
                    what: "A clean session loses its queue",
                    command: "clients kick",
                },
            ),
            schema: |it| it.done().errors(&[404, 409, 504]),
        },
        Route {
            request: "GET /clients/{id}/events",
            id: "listEvents",
            summary: "A client's recent events",
            handler: buffered(events::events),
            access: Access::Viewer,
            schema: |it| it.query::<PageQuery>().ok::<Page<ClientEvent>>(),
        },
        Route {
            request: "GET /top",
            id: "rankClients",
            summary: "The busiest or slowest clients",
            handler: buffered(top::top),
            access: Access::Viewer,
            schema: |it| it.query::<TopQuery>().ok::<Top>(),
        },
        Route {
            request: "GET /sessions",
            id: "listSessions",
            summary: "Sessions, also offline ones",
            handler: buffered(sessions::sessions),
            access: Access::Viewer,
            schema: |it| it.query::<SessionsQuery>().ok::<Page<Session>>(),
        },
        Route {
            request: "GET /sessions/{id}",
            id: "getSession",
            summary: "One session",
            handler: buffered(sessions::session),
            access: Access::Viewer,
            schema: |it| it.ok::<Session>().errors(&[404]),
        },
        Route {
            request: "DELETE /sessions/{id}",
            id: "purgeSession",
            summary: "End a session",
            handler: buffered(sessions::purge),
            access: Access::Operator(
                Audit::Target,
                Cost::Has {
                    what: "Queued messages and subscriptions are deleted",
                    command: "sessions purge",
                },
            ),
            schema: |it| {
                it.query::<PurgeQuery>()
                    .done()
                    .errors(&[404, 409, 503, 504])
            },
        },
    ];
    Subject {
        name: "clients",
        about: "Clients and their sessions.",
        routes,
    }
}

pub(super) fn subscriptions() -> Subject {
    let routes = vec![
        Route {
            request: "GET /subscriptions",
            id: "listSubscriptions",
            summary: "Subscriptions",
            handler: buffered(subscriptions::subscriptions),
            access: Access::Viewer,
            schema: |it| it.query::<SubscriptionsQuery>().ok::<Page<Subscription>>(),
        },
        Route {
            request: "GET /shares",
            id: "listShares",
            summary: "Shared groups and their lag",
            handler: buffered(shares::shares),
            access: Access::Viewer,
            schema: |it| it.query::<PageQuery>().ok::<Page<Share>>(),
        },
        Route {
            request: "POST /shares/lanes",
            id: "addLanes",
            summary: "Give a queue lanes",
            handler: buffered(lanes::add),
            access: Access::Operator(
                Audit::Body,
                Cost::Has {
                    what: "Lanes cannot be removed, and keep no order between publishers",
                    command: "shares lanes",
                },
            ),
            schema: |it| {
                it.body::<NewLanes>()
                    .answer::<Share>(200, "The queue had lanes")
                    .answer::<Share>(202, "The queue gets lanes")
                    .errors(&[404, 409, 503, 504])
            },
        },
        Route {
            request: "GET /receivers",
            id: "listReceivers",
            summary: "Who would get a topic",
            handler: buffered(subscriptions::receivers),
            access: Access::Viewer,
            schema: |it| it.query::<ReceiversQuery>().ok::<Page<Receiver>>(),
        },
        Route {
            request: "GET /routes",
            id: "getRoutes",
            summary: "The nodes that a topic goes to",
            handler: buffered(topics::destinations),
            access: Access::Viewer,
            schema: |it| it.query::<TopicQuery>().ok::<Routes>(),
        },
        Route {
            request: "GET /why",
            id: "explain",
            summary: "Why a client gets a topic or not",
            handler: buffered(why::why),
            access: Access::Viewer,
            schema: |it| it.query::<WhyQuery>().ok::<Why>().errors(&[404, 504]),
        },
        Route {
            request: "GET /acl/test",
            id: "testRules",
            summary: "What the access rules decide",
            handler: buffered(acl::test),
            access: Access::Viewer,
            schema: |it| it.query::<AclTestQuery>().ok::<AclTest>(),
        },
    ];
    Subject {
        name: "subscriptions",
        about: "Who gets which messages, and why.",
        routes,
    }
}

pub(super) fn traces() -> Subject {
    let routes = vec![
        Route {
            request: "GET /traces",
            id: "listTraces",
            summary: "Running and recent traces",
            handler: buffered(traces::list),
            access: Access::Viewer,
            schema: |it| it.query::<PageQuery>().ok::<Page<Trace>>(),
        },
        Route {
            request: "POST /traces",
            id: "startTrace",
            summary: "Start a trace",
            handler: buffered(traces::start),
            access: Access::Operator(Audit::Body, Cost::Free),
            schema: |it| {
                it.body::<NewTrace>()
                    .answer::<Trace>(201, "The trace records")
                    .errors(&[409])
            },
        },
        Route {
            request: "GET /traces/{id}",
            id: "getTrace",
            summary: "One trace",
            handler: buffered(traces::show),
            access: Access::Viewer,
            schema: |it| it.ok::<Trace>().errors(&[404]),
        },
        Route {
            request: "DELETE /traces/{id}",
            id: "deleteTrace",
            summary: "Stop and delete a trace",
            handler: buffered(traces::delete),
            access: Access::Operator(Audit::Target, Cost::Free),
            schema: |it| it.done().errors(&[404]),
        },
        Route {
            request: "GET /traces/{id}/records",
            id: "listRecords",
            summary: "The records of a trace",
            handler: buffered(traces::records),
            access: Access::Viewer,
            schema: |it| {
                it.query::<TraceRecordsQuery>()
                    .ok::<Page<TraceRecord>>()
                    .errors(&[404])
            },
        },
    ];
    Subject {
        name: "traces",
        about: "Recordings of a client or a topic filter.",
        routes,
    }
}
