//! Every operation of the API, with the types of its request and its answers. A new route needs an entry here.

use flotte_api::activity::{
    ClientEvent, LiveFrame, LiveQuery, NewTrace, Trace, TraceRecord, TraceRecordsQuery,
};
use flotte_api::backup::{RestoreLine, RestoreQuery, RestoreState};
use flotte_api::bans::{Ban, BanQuery, NewBan};
use flotte_api::bridges::Bridge;
use flotte_api::clients::{Client, ClientsQuery, Top, TopQuery};
use flotte_api::me::Me;
use flotte_api::nodes::{Certificate, Finding, Listener, Member, Overview, OverviewQuery};
use flotte_api::operations::{
    Drain, Join, Joining, Leave, LogLevel, Rebalance, Reload, Reshape, Shape,
};
use flotte_api::page::{Page, PageQuery};
use flotte_api::publish::{Publish, Published};
use flotte_api::recovery::{Plan, Recover};
use flotte_api::retained::{
    DeviceTopic, NewDeviceTopic, RetainedAnswer, RetainedLevel, RetainedLevelsQuery, RetainedQuery,
    TopicQuery,
};
use flotte_api::sessions::{PurgeQuery, Session, SessionsQuery};
use flotte_api::sinks::{DeadLetter, Resending, Sink, SinkSettings, SinkTest, SkipQuery, Skipping};
use flotte_api::sparkplug::{SparkplugEntity, SparkplugQuery};
use flotte_api::status::{SessionGroup, Status};
use flotte_api::subscriptions::{
    NewLanes, Receiver, ReceiversQuery, Routes, Share, Subscription, SubscriptionsQuery,
};
use flotte_api::users::{SetRole, SetUser, User, UserBatch, UserBatchResult, UserRole, UsersQuery};
use flotte_api::why::{AclTest, AclTestQuery, Why, WhyQuery};
use serde_json::Value;

use super::Document;

pub(super) fn describe(api: &mut Document) {
    cluster(api);
    operations(api);
    clients(api);
    subscriptions(api);
    messages(api);
    device_topics(api);
    bans(api);
    users(api);
    sinks(api);
    traces(api);
    backups(api);
}

fn cluster(api: &mut Document) {
    api.tag("cluster", "Nodes, groups and listeners.");
    api.add(
        "GET /status",
        "getStatus",
        "The cluster as this node sees it",
    )
    .ok::<Status>();
    api.add("GET /nodes", "listNodes", "The members of the cluster")
        .ok::<Page<Member>>();
    api.add("GET /groups", "listGroups", "The session groups")
        .ok::<Page<SessionGroup>>();
    api.add("GET /overview", "getOverview", "Recent load and problems")
        .query::<OverviewQuery>()
        .ok::<Overview>();
    api.add(
        "GET /listeners",
        "listListeners",
        "The listeners of all nodes",
    )
    .query::<PageQuery>()
    .ok::<Page<Listener>>();
    api.add(
        "GET /bridges",
        "listBridges",
        "The bridges to other brokers",
    )
    .query::<PageQuery>()
    .ok::<Page<Bridge>>();
    api.add(
        "GET /certificates",
        "listCertificates",
        "Certificates in use",
    )
    .query::<PageQuery>()
    .ok::<Page<Certificate>>();
    api.add("GET /doctor", "listFindings", "Check all nodes")
        .query::<PageQuery>()
        .ok::<Page<Finding>>();
    api.add("GET /me", "getCaller", "The caller and its role")
        .ok::<Me>();
    api.add("GET /openapi.json", "getOpenApi", "This document")
        .ok::<Value>();
}

fn operations(api: &mut Document) {
    api.tag("operations", "Changes to nodes and to the membership.");
    api.add("POST /drain", "drain", "Drain a node, or undo a drain")
        .body::<Drain>()
        .answer::<Drain>(200, "The node accepts clients again")
        .answer::<Drain>(202, "The node moves its clients to other nodes")
        .errors(&[404, 409, 503]);
    api.add("GET /cluster/shape", "getShape", "Where the replicas are")
        .ok::<Shape>();
    api.add(
        "POST /cluster/shape",
        "reshape",
        "Change voters or replicas",
    )
    .body::<Reshape>()
    .answer::<Shape>(202, "The replicas are being moved")
    .errors(&[409, 503]);
    api.add("GET /rebalance", "getRebalance", "How clients are spread")
        .ok::<Rebalance>();
    api.add("POST /rebalance", "rebalance", "Spread clients evenly")
        .answer::<Rebalance>(202, "Clients are being moved")
        .errors(&[409, 503]);
    api.add(
        "POST /cluster/join",
        "join",
        "Make this node join a cluster",
    )
    .body::<Join>()
    .answer::<Joining>(202, "The node restarts and joins")
    .errors(&[409, 500, 502, 503]);
    api.add("POST /cluster/leave", "leave", "Make a member leave")
        .body::<Leave>()
        .answer::<Leave>(200, "The member was removed by force, or it stays")
        .answer::<Leave>(202, "The member leaves after its replicas have moved")
        .errors(&[404, 409, 503]);
    api.add(
        "POST /reload",
        "reload",
        "Make this node read its files again",
    )
    .ok::<Reload>()
    .errors(&[422]);
    api.add("POST /log", "setLogLevel", "Set the log level of a node")
        .body::<LogLevel>()
        .ok::<LogLevel>()
        .errors(&[404, 503]);
}

fn clients(api: &mut Document) {
    api.tag("clients", "Clients and their sessions.");
    api.add("GET /clients", "listClients", "Search clients")
        .query::<ClientsQuery>()
        .ok::<Page<Client>>();
    api.add("GET /clients/{id}", "getClient", "One client")
        .ok::<Client>()
        .errors(&[404, 504]);
    api.add(
        "DELETE /clients/{id}",
        "kickClient",
        "Close a client's connection",
    )
    .done()
    .errors(&[404, 409, 504]);
    api.add(
        "GET /clients/{id}/events",
        "listEvents",
        "A client's recent events",
    )
    .query::<PageQuery>()
    .ok::<Page<ClientEvent>>();
    api.add("GET /top", "rankClients", "The busiest or slowest clients")
        .query::<TopQuery>()
        .ok::<Top>();
    api.add(
        "GET /sessions",
        "listSessions",
        "Sessions, also offline ones",
    )
    .query::<SessionsQuery>()
    .ok::<Page<Session>>();
    api.add("GET /sessions/{id}", "getSession", "One session")
        .ok::<Session>()
        .errors(&[404]);
    api.add("DELETE /sessions/{id}", "purgeSession", "End a session")
        .query::<PurgeQuery>()
        .done()
        .errors(&[404, 409, 503, 504]);
}

fn subscriptions(api: &mut Document) {
    api.tag("subscriptions", "Who gets which messages, and why.");
    api.add("GET /subscriptions", "listSubscriptions", "Subscriptions")
        .query::<SubscriptionsQuery>()
        .ok::<Page<Subscription>>();
    api.add("GET /shares", "listShares", "Shared groups and their lag")
        .query::<PageQuery>()
        .ok::<Page<Share>>();
    api.add("POST /shares/lanes", "addLanes", "Give a queue lanes")
        .body::<NewLanes>()
        .answer::<Share>(200, "The queue had lanes")
        .answer::<Share>(202, "The queue gets lanes")
        .errors(&[404, 409, 503, 504]);
    api.add("GET /receivers", "listReceivers", "Who would get a topic")
        .query::<ReceiversQuery>()
        .ok::<Page<Receiver>>();
    api.add("GET /routes", "getRoutes", "The nodes that a topic goes to")
        .query::<TopicQuery>()
        .ok::<Routes>();
    api.add("GET /why", "explain", "Why a client gets a topic or not")
        .query::<WhyQuery>()
        .ok::<Why>()
        .errors(&[404, 504]);
    api.add("GET /acl/test", "testRules", "What the access rules decide")
        .query::<AclTestQuery>()
        .ok::<AclTest>();
}

fn messages(api: &mut Document) {
    api.tag(
        "messages",
        "Publishing, retained messages, Sparkplug and the live view.",
    );
    api.add("POST /publish", "publish", "Publish a message")
        .body::<Publish>()
        .ok::<Published>()
        .errors(&[408, 503, 504, 507]);
    api.add(
        "GET /retained",
        "getRetained",
        "List or read retained messages",
    )
    .query::<RetainedQuery>()
    .ok::<RetainedAnswer>()
    .errors(&[404, 503]);
    api.add(
        "DELETE /retained",
        "deleteRetained",
        "Delete a retained message",
    )
    .query::<TopicQuery>()
    .done()
    .errors(&[404, 503, 504]);
    api.add("GET /retained/levels", "listLevels", "Browse them by level")
        .query::<RetainedLevelsQuery>()
        .ok::<Page<RetainedLevel>>()
        .errors(&[503]);
    api.add("GET /sparkplug", "listSparkplug", "Edge nodes and devices")
        .query::<SparkplugQuery>()
        .ok::<Page<SparkplugEntity>>();
    api.add("GET /live", "watch", "A sample of a filter's messages")
        .query::<LiveQuery>()
        .frames::<LiveFrame>()
        .errors(&[426, 429]);
}

fn device_topics(api: &mut Document) {
    api.tag(
        "device topics",
        "Topics that live in the session group of their device.",
    );
    api.add("GET /device-topics", "listDeviceTopics", "The patterns")
        .ok::<Page<DeviceTopic>>();
    api.add("POST /device-topics", "addDeviceTopic", "Add a pattern")
        .body::<NewDeviceTopic>()
        .answer::<DeviceTopic>(200, "The cluster had the pattern")
        .answer::<DeviceTopic>(201, "All nodes use the pattern")
        .answer::<DeviceTopic>(202, "Its retained messages are moving")
        .errors(&[409, 503, 504]);
    api.add(
        "GET /device-topics/suggestions",
        "suggestDeviceTopics",
        "Patterns that many topics fit",
    )
    .ok::<Page<NewDeviceTopic>>();
}

fn bans(api: &mut Document) {
    api.tag("bans", "Clients that no node admits.");
    api.add("GET /bans", "listBans", "The bans in force")
        .query::<PageQuery>()
        .ok::<Page<Ban>>();
    api.add("POST /bans", "addBan", "Ban a client, user or address")
        .body::<NewBan>()
        .answer::<Ban>(201, "The ban is in force at all nodes")
        .errors(&[409, 503, 504, 507]);
    api.add("DELETE /bans", "removeBan", "Remove a ban")
        .query::<BanQuery>()
        .done()
        .errors(&[404, 409, 503, 504]);
}

fn users(api: &mut Document) {
    const OF_SETTING: &[u16] = &[409, 503, 504, 507];
    const OF_REMOVING: &[u16] = &[404, 409, 503, 504];
    api.tag(
        "users",
        "Users and roles. Every node obeys a change before it is answered.",
    );
    api.add("GET /users", "listUsers", "The users, by name")
        .query::<UsersQuery>()
        .ok::<Page<User>>();
    api.add("POST /users", "setUser", "Create or change a user")
        .body::<SetUser>()
        .answer::<User>(200, "The user was changed")
        .answer::<User>(201, "The user is new")
        .errors(OF_SETTING);
    api.add("GET /users/{name}", "getUser", "One user")
        .ok::<User>()
        .errors(&[404]);
    api.add("DELETE /users/{name}", "removeUser", "Remove a user")
        .done()
        .errors(OF_REMOVING);
    api.add(
        "POST /user-batches",
        "setUsers",
        "Create or change many users",
    )
    .body::<UserBatch>()
    .ok::<UserBatchResult>()
    .errors(OF_SETTING);
    api.add("GET /roles", "listRoles", "The roles, by name")
        .query::<PageQuery>()
        .ok::<Page<UserRole>>();
    api.add("POST /roles", "setRole", "Create or change a role")
        .body::<SetRole>()
        .answer::<UserRole>(200, "The role was changed")
        .answer::<UserRole>(201, "The role is new")
        .errors(OF_SETTING);
    api.add("GET /roles/{name}", "getRole", "One role")
        .ok::<UserRole>()
        .errors(&[404]);
    api.add(
        "DELETE /roles/{name}",
        "removeRole",
        "Remove a role that no user has",
    )
    .done()
    .errors(OF_REMOVING);
}

fn sinks(api: &mut Document) {
    api.tag(
        "sinks",
        "Queues that the cluster sends to HTTP services, PostgreSQL or Kafka.",
    );
    api.add("GET /sinks", "listSinks", "The sinks, by name")
        .query::<PageQuery>()
        .ok::<Page<Sink>>();
    api.add("POST /sinks", "setSink", "Create or change a sink")
        .body::<SinkSettings>()
        .answer::<Sink>(200, "The sink was changed")
        .answer::<Sink>(201, "The sink is new")
        .errors(&[409, 503, 504, 507]);
    api.add("GET /sinks/{name}", "getSink", "One sink")
        .ok::<Sink>()
        .errors(&[404]);
    api.add(
        "DELETE /sinks/{name}",
        "removeSink",
        "Remove a sink with its queue",
    )
    .done()
    .errors(&[404, 409, 503, 504]);
    api.add("POST /sinks/{name}/test", "testSink", "Send an empty batch")
        .ok::<SinkTest>()
        .errors(&[404]);
    api.add(
        "POST /sinks/{name}/skip",
        "skipRecords",
        "Make dead letters of the records that have failed alone",
    )
    .query::<SkipQuery>()
    .answer::<Skipping>(202, "Their lanes have the order")
    .errors(&[404]);
    api.add(
        "GET /sinks/{name}/dead",
        "listDeadLetters",
        "The dead letters, oldest first",
    )
    .query::<PageQuery>()
    .ok::<Page<DeadLetter>>()
    .errors(&[404, 503]);
    api.add(
        "POST /sinks/{name}/dead",
        "resendDeadLetters",
        "Send the dead letters again",
    )
    .answer::<Resending>(202, "The order is stored")
    .errors(&[404, 503, 504]);
    api.add(
        "DELETE /sinks/{name}/dead",
        "dropDeadLetters",
        "Drop the dead letters",
    )
    .done()
    .errors(&[404, 503, 504]);
}

fn traces(api: &mut Document) {
    api.tag("traces", "Recordings of a client or a topic filter.");
    api.add("GET /traces", "listTraces", "Running and recent traces")
        .query::<PageQuery>()
        .ok::<Page<Trace>>();
    api.add("POST /traces", "startTrace", "Start a trace")
        .body::<NewTrace>()
        .answer::<Trace>(201, "The trace records")
        .errors(&[409]);
    api.add("GET /traces/{id}", "getTrace", "One trace")
        .ok::<Trace>()
        .errors(&[404]);
    api.add(
        "DELETE /traces/{id}",
        "deleteTrace",
        "Stop and delete a trace",
    )
    .done()
    .errors(&[404]);
    api.add(
        "GET /traces/{id}/records",
        "listRecords",
        "The records of a trace",
    )
    .query::<TraceRecordsQuery>()
    .ok::<Page<TraceRecord>>()
    .errors(&[404]);
}

fn backups(api: &mut Document) {
    api.tag("backups", "Backup, restore and recovery.");
    api.add("GET /backup", "backup", "Download a backup")
        .answer_file("The file. After a failure the body breaks off")
        .errors(&[409, 503, 507]);
    api.add(
        "GET /restore",
        "checkRestore",
        "Whether a restore can begin",
    )
    .query::<RestoreQuery>()
    .ok::<RestoreState>()
    .errors(&[409, 503]);
    api.add("POST /restore", "restore", "Load a backup")
        .query::<RestoreQuery>()
        .body_file()
        .answer_as::<RestoreLine>(200, "One object on each line", "application/x-ndjson")
        .errors(&[409, 503, 507]);
    api.add(
        "DELETE /restore",
        "undoRestore",
        "Undo an unfinished restore",
    )
    .ok::<RestoreState>()
    .errors(&[409, 503]);
    api.add("POST /recover", "recover", "Recover from a lost majority")
        .body::<Recover>()
        .answer::<Plan>(200, "The plan. Nothing has changed")
        .answer::<Plan>(202, "The node restarts as a cluster of one")
        .errors(&[409, 500]);
}
