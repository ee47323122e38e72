//! The routes for nodes, the membership and backups.

use flotte_api::backup::{RestoreLine, RestoreQuery, RestoreState};
use flotte_api::bridges::Bridge;
use flotte_api::me::Me;
use flotte_api::nodes::{Certificate, Finding, Listener, Member, Overview, OverviewQuery};
use flotte_api::operations::{
    Drain, Join, Joining, Leave, LogLevel, Rebalance, Reload, Reshape, Shape,
};
use flotte_api::page::{Page, PageQuery};
use flotte_api::recovery::{Plan, Recover};
use flotte_api::status::{SessionGroup, Status};
use serde_json::{Map, Value};

use crate::endpoints::backup::{self, restore};
use crate::endpoints::cluster::{
    bridges, doctor, groups, membership, nodes, orders, overview, recover, reload, shape, status,
};
use crate::endpoints::me;
use crate::server::route::{Access, Audit, Cost, Route, Subject, buffered, streamed};

pub(super) fn cluster() -> Subject {
    let routes = vec![
        Route {
            request: "GET /status",
            id: "getStatus",
            summary: "The cluster as this node sees it",
            handler: buffered(status::status),
            access: Access::Viewer,
            schema: |it| it.ok::<Status>(),
        },
        Route {
            request: "GET /nodes",
            id: "listNodes",
            summary: "The members of the cluster",
            handler: buffered(nodes::members),
            access: Access::Viewer,
            schema: |it| it.ok::<Page<Member>>(),
        },
        Route {
            request: "GET /groups",
            id: "listGroups",
            summary: "The session groups",
            handler: buffered(groups::groups),
            access: Access::Viewer,
            schema: |it| it.ok::<Page<SessionGroup>>(),
        },
        Route {
            request: "GET /overview",
            id: "getOverview",
            summary: "Recent load and problems",
            handler: buffered(overview::overview),
            access: Access::Viewer,
            schema: |it| it.query::<OverviewQuery>().ok::<Overview>(),
        },
        Route {
            request: "GET /listeners",
            id: "listListeners",
            summary: "The listeners of all nodes",
            handler: buffered(nodes::listeners),
            access: Access::Viewer,
            schema: |it| it.query::<PageQuery>().ok::<Page<Listener>>(),
        },
        Route {
            request: "GET /bridges",
            id: "listBridges",
            summary: "The bridges to other brokers",
            handler: buffered(bridges::bridges),
            access: Access::Viewer,
            schema: |it| it.query::<PageQuery>().ok::<Page<Bridge>>(),
        },
        Route {
            request: "GET /certificates",
            id: "listCertificates",
            summary: "Certificates in use",
            handler: buffered(nodes::certificates),
            access: Access::Viewer,
            schema: |it| it.query::<PageQuery>().ok::<Page<Certificate>>(),
        },
        Route {
            request: "GET /doctor",
            id: "listFindings",
            summary: "Check all nodes",
            handler: buffered(doctor::doctor),
            access: Access::Viewer,
            schema: |it| it.query::<PageQuery>().ok::<Page<Finding>>(),
        },
        Route {
            request: "GET /me",
            id: "getCaller",
            summary: "The caller and its role",
            handler: buffered(me::me),
            access: Access::AnyRole,
            schema: |it| it.ok::<Me>(),
        },
        Route {
            request: "GET /openapi.json",
            id: "getOpenApi",
            summary: "This document",
            handler: buffered(super::serve_document),
            access: Access::Viewer,
            schema: |it| it.ok::<Map<String, Value>>(),
        },
    ];
    Subject {
        name: "cluster",
        about: "Nodes, groups and listeners.",
        routes,
    }
}

pub(super) fn operations() -> Subject {
    let routes = vec![
        Route {
            request: "POST /drain",
            id: "drain",
            summary: "Drain a node, or undo a drain",
            handler: buffered(orders::drain),
            access: Access::Operator(
                Audit::Body,
                Cost::Has {
                    what: "Clean sessions lose their queues, and a stop may take a majority",
                    command: "drain",
                },
            ),
            schema: |it| {
                it.body::<Drain>()
                    .answer::<Drain>(200, "The node accepts clients again")
                    .answer::<Drain>(202, "The node moves its clients to other nodes")
                    .errors(&[404, 409, 503])
            },
        },
        Route {
            request: "GET /cluster/shape",
            id: "getShape",
            summary: "Where the replicas are",
            handler: buffered(shape::shape),
            access: Access::Viewer,
            schema: |it| it.ok::<Shape>(),
        },
        Route {
            request: "POST /cluster/shape",
            id: "reshape",
            summary: "Change voters or replicas",
            handler: buffered(membership::reshape),
            access: Access::Operator(
                Audit::Body,
                Cost::Has {
                    what: "With fewer replicas, the cluster survives fewer failures",
                    command: "reshape",
                },
            ),
            schema: |it| {
                it.body::<Reshape>()
                    .answer::<Shape>(202, "The replicas are being moved")
                    .errors(&[409, 503])
            },
        },
        Route {
            request: "GET /rebalance",
            id: "getRebalance",
            summary: "How clients are spread",
            handler: buffered(membership::rebalanced),
            access: Access::Viewer,
            schema: |it| it.ok::<Rebalance>(),
        },
        Route {
            request: "POST /rebalance",
            id: "rebalance",
            summary: "Spread clients evenly",
            handler: buffered(membership::begin_rebalance),
            access: Access::Operator(Audit::Target, Cost::Free),
            schema: |it| {
                it.answer::<Rebalance>(202, "Clients are being moved")
                    .errors(&[409, 503])
            },
        },
        Route {
            request: "POST /cluster/join",
            id: "join",
            summary: "Make this node join a cluster",
            handler: buffered(membership::join),
            access: Access::Operator(
                Audit::Body,
                Cost::Has {
                    what: "With `force`, the node gives up its data",
                    command: "join",
                },
            ),
            schema: |it| {
                it.body::<Join>()
                    .answer::<Joining>(202, "The node restarts and joins")
                    .errors(&[409, 500, 502, 503])
            },
        },
        Route {
            request: "POST /cluster/leave",
            id: "leave",
            summary: "Make a member leave",
            handler: buffered(membership::leave),
            access: Access::Operator(
                Audit::Body,
                Cost::Has {
                    what: "The cluster may survive fewer failures, and a removed node can never return",
                    command: "leave",
                },
            ),
            schema: |it| {
                it.body::<Leave>()
                    .answer::<Leave>(200, "The member was removed by force, or it stays")
                    .answer::<Leave>(202, "The member leaves after its replicas have moved")
                    .errors(&[404, 409, 503])
            },
        },
        Route {
            request: "POST /reload",
            id: "reload",
            summary: "Make this node read its files again",
            handler: buffered(reload::reload),
            access: Access::Operator(Audit::Target, Cost::Free),
            schema: |it| it.ok::<Reload>().errors(&[422]),
        },
        Route {
            request: "POST /log",
            id: "setLogLevel",
            summary: "Set the log level of a node",
            handler: buffered(orders::log),
            access: Access::Operator(Audit::Body, Cost::Free),
            schema: |it| it.body::<LogLevel>().ok::<LogLevel>().errors(&[404, 503]),
        },
    ];
    Subject {
        name: "operations",
        about: "Changes to nodes and to the membership.",
        routes,
    }
}

pub(super) fn backups() -> Subject {
    let routes = vec![
        Route {
            request: "GET /backup",
            id: "backup",
            summary: "Download a backup",
            handler: streamed(backup::backup),
            access: Access::Operator(Audit::Target, Cost::Free),
            schema: |it| {
                it.answer_file("The file. After a failure the body breaks off")
                    .errors(&[409, 503, 507])
            },
        },
        Route {
            request: "GET /restore",
            id: "checkRestore",
            summary: "Whether a restore can begin",
            handler: streamed(restore::check),
            access: Access::Operator(Audit::Target, Cost::Free),
            schema: |it| {
                it.query::<RestoreQuery>()
                    .ok::<RestoreState>()
                    .errors(&[409, 503])
            },
        },
        Route {
            request: "POST /restore",
            id: "restore",
            summary: "Load a backup",
            handler: streamed(restore::restore),
            access: Access::Operator(Audit::Target, Cost::Free),
            schema: |it| {
                it.query::<RestoreQuery>()
                    .body_file()
                    .answer_as::<RestoreLine>(
                        200,
                        "One object on each line",
                        "application/x-ndjson",
                    )
                    .errors(&[409, 503, 507])
            },
        },
        Route {
            request: "DELETE /restore",
            id: "undoRestore",
            summary: "Undo an unfinished restore",
            handler: streamed(restore::undo),
            access: Access::Operator(Audit::Target, Cost::Free),
            schema: |it| it.ok::<RestoreState>().errors(&[409, 503]),
        },
        Route {
            request: "POST /recover",
            id: "recover",
            summary: "Recover from a lost majority",
            handler: buffered(recover::recover),
            access: Access::Operator(
                Audit::Body,
                Cost::Has {
                    what: "What only the lost nodes had is lost for good",
                    command: "recover",
                },
            ),
            schema: |it| {
                it.body::<Recover>()
                    .answer::<Plan>(200, "The plan. Nothing has changed")
                    .answer::<Plan>(202, "The node restarts as a cluster of one")
                    .errors(&[409, 500])
            },
        },
    ];
    Subject {
        name: "backups",
        about: "Backup, restore and recovery.",
        routes,
    }
}
