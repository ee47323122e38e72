//! The routing table: which endpoint answers which method and path.

use axum::Router;
use axum::middleware::map_response;

use crate::context::Context;
use crate::endpoints::activity::{events, live, traces};
use crate::endpoints::backup::{self, restore};
use crate::endpoints::clients::{self, acl, bans, lanes, sessions, shares, subscriptions, top};
use crate::endpoints::cluster::{
    bridges, doctor, groups, membership, nodes, orders, overview, recover, reload, shape, status,
};
use crate::endpoints::messages::{device_topics, publish, retained_levels, topics};
use crate::endpoints::users::{self, roles};
use crate::endpoints::{me, monitoring, openapi, sinks, sparkplug, why};
use crate::problem;
use crate::server::routing::Routes;
use crate::server::{escape, page};

/// All routes. The gate decides who may use them.
pub(crate) fn all() -> Router<Context> {
    let buffered = activity(messages(users(clients(sinks(cluster(Routes::default()))))))
        .get("/me", me::me)
        .get("/openapi.json", openapi::serve);
    // Escaping needs the whole answer, and these are streams.
    let streamed = Routes::default()
        .get("/backup", backup::backup)
        .get("/restore", restore::check)
        .post("/restore", restore::restore)
        .delete("/restore", restore::undo);
    let api = buffered
        .0
        .layer(map_response(escape::shown))
        .merge(streamed.0);
    let root = Routes::default()
        .get("/healthz", monitoring::healthz)
        .get("/readyz", monitoring::readyz)
        .get("/metrics", monitoring::metrics)
        .get("/", page::serve)
        .get("/page/{*name}", page::serve);
    root.0
        .nest("/api/v1", api.layer(map_response(problem::from_rejection)))
        .fallback(problem::not_found)
}

fn cluster(routes: Routes) -> Routes {
    routes
        .get("/status", status::status)
        .get("/nodes", nodes::members)
        .get("/listeners", nodes::listeners)
        .get("/certificates", nodes::certificates)
        .get("/overview", overview::overview)
        .get("/doctor", doctor::doctor)
        .get("/groups", groups::groups)
        .get("/bridges", bridges::bridges)
        .post("/cluster/join", membership::join)
        .post("/cluster/leave", membership::leave)
        .get("/cluster/shape", shape::shape)
        .post("/cluster/shape", membership::reshape)
        .get("/rebalance", membership::rebalanced)
        .post("/rebalance", membership::begin_rebalance)
        .post("/recover", recover::recover)
        .post("/drain", orders::drain)
        .post("/log", orders::log)
        .post("/reload", reload::reload)
}

fn clients(routes: Routes) -> Routes {
    routes
        .get("/clients", clients::clients)
        .get("/clients/{id}", clients::client)
        .delete("/clients/{id}", clients::kick)
        .get("/sessions", sessions::sessions)
        .get("/sessions/{id}", sessions::session)
        .delete("/sessions/{id}", sessions::purge)
        .get("/subscriptions", subscriptions::subscriptions)
        .get("/receivers", subscriptions::receivers)
        .get("/shares", shares::shares)
        .post("/shares/lanes", lanes::add)
        .get("/top", top::top)
        .get("/bans", bans::list)
        .post("/bans", bans::add)
        .delete("/bans", bans::remove)
        .get("/acl/test", acl::test)
        .get("/why", why::why)
}

fn users(routes: Routes) -> Routes {
    routes
        .get("/users", users::list)
        .post("/users", users::set)
        .get("/users/{name}", users::show)
        .delete("/users/{name}", users::remove)
        .post("/user-batches", users::set_batch)
        .get("/roles", roles::list)
        .post("/roles", roles::set)
        .get("/roles/{name}", roles::show)
        .delete("/roles/{name}", roles::remove)
}

fn sinks(routes: Routes) -> Routes {
    routes
        .get("/sinks", sinks::list)
        .post("/sinks", sinks::change::set)
        .get("/sinks/{name}", sinks::show)
        .delete("/sinks/{name}", sinks::change::remove)
        .post("/sinks/{name}/test", sinks::test)
        .post("/sinks/{name}/skip", sinks::dead::skip)
        .get("/sinks/{name}/dead", sinks::dead::list)
        .post("/sinks/{name}/dead", sinks::dead::resend)
        .delete("/sinks/{name}/dead", sinks::dead::discard)
}

fn messages(routes: Routes) -> Routes {
    routes
        .post("/publish", publish::endpoint())
        .get("/routes", topics::destinations)
        .get("/retained", topics::retained)
        .delete("/retained", topics::delete)
        .get("/retained/levels", retained_levels::levels)
        .get("/device-topics", device_topics::list)
        .post("/device-topics", device_topics::add)
        .get("/device-topics/suggestions", device_topics::suggest)
        .get("/sparkplug", sparkplug::list)
}

fn activity(routes: Routes) -> Routes {
    routes
        .get("/clients/{id}/events", events::events)
        .get("/traces", traces::list)
        .post("/traces", traces::start)
        .get("/traces/{id}", traces::show)
        .delete("/traces/{id}", traces::delete)
        .get("/traces/{id}/records", traces::records)
        .get("/live", live::endpoint())
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn the_document_has_the_paths_of_the_router() {
        // A router shows its paths only in its debug output.
        let router = format!("{:?}", all());
        let served = router
            .split('"')
            .filter(|text| text.starts_with("/api/v1/"));
        let document = openapi::document();
        let paths = document["paths"].as_object().expect("an object").keys();
        assert_eq!(
            paths.map(String::as_str).collect::<BTreeSet<_>>(),
            served.collect()
        );
    }
}
