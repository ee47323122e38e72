//! The routes for bans, users and roles.

use flotte_api::bans::{Ban, BanQuery, NewBan};
use flotte_api::page::{Page, PageQuery};
use flotte_api::users::{
    AccessChange, AccessCosts, SetRole, SetUser, User, UserBatch, UserBatchResult, UserRole,
    UsersQuery,
};

use crate::endpoints::clients::bans;
use crate::endpoints::users::{self, roles};
use crate::server::route::{Access, Audit, Cost, Route, Subject, buffered, uploaded};

const OF_SETTING: &[u16] = &[409, 503, 504, 507];
const OF_REMOVING: &[u16] = &[404, 409, 503, 504];

pub(super) fn bans() -> Subject {
    let routes = vec![
        Route {
            request: "GET /bans",
            id: "listBans",
            summary: "The bans in force",
            handler: buffered(bans::list),
            access: Access::Viewer,
            schema: |it| it.query::<PageQuery>().ok::<Page<Ban>>(),
        },
        Route {
            request: "POST /bans",
            id: "addBan",
            summary: "Ban a client, user or address",
            handler: buffered(bans::add),
            access: Access::Operator(
                Audit::Body,
                Cost::Has {
                    what: "Clean sessions of the banned clients lose their queues",
                    command: "bans add",
                },
            ),
            schema: |it| {
                it.body::<NewBan>()
                    .answer::<Ban>(201, "The ban is in force at all nodes")
                    .errors(&[409, 503, 504, 507])
            },
        },
        Route {
            request: "DELETE /bans",
            id: "removeBan",
            summary: "Remove a ban",
            handler: buffered(bans::remove),
            access: Access::Operator(Audit::Target, Cost::Free),
            schema: |it| it.query::<BanQuery>().done().errors(&[404, 409, 503, 504]),
        },
    ];
    Subject {
        name: "bans",
        about: "Clients that no node admits.",
        routes,
    }
}

pub(super) fn users() -> Subject {
    let routes = vec![
        Route {
            request: "GET /users",
            id: "listUsers",
            summary: "The users, by name",
            handler: buffered(users::list),
            access: Access::Viewer,
            schema: |it| it.query::<UsersQuery>().ok::<Page<User>>(),
        },
        Route {
            request: "POST /users",
            id: "setUser",
            summary: "Create or change a user",
            handler: buffered(users::set),
            access: Access::Operator(
                Audit::Summary,
                Cost::Has {
                    what: "Queued messages that new rights deny are dropped",
                    command: "users set",
                },
            ),
            schema: |it| {
                it.body::<SetUser>()
                    .answer::<User>(200, "The user was changed")
                    .answer::<User>(201, "The user is new")
                    .tagged()
                    .conditional()
                    .errors(OF_SETTING)
            },
        },
        Route {
            request: "GET /users/{name}",
            id: "getUser",
            summary: "One user",
            handler: buffered(users::show),
            access: Access::Viewer,
            schema: |it| it.ok::<User>().tagged().errors(&[404]),
        },
        Route {
            request: "DELETE /users/{name}",
            id: "removeUser",
            summary: "Remove a user",
            handler: buffered(users::remove),
            access: Access::Operator(
                Audit::Target,
                Cost::Has {
                    what: "Another login method may then accept the name, without its rules",
                    command: "users remove",
                },
            ),
            schema: |it| it.done().conditional().errors(OF_REMOVING),
        },
        Route {
            request: "POST /user-batches",
            id: "setUsers",
            summary: "Create or change many users",
            handler: uploaded(users::set_batch),
            access: Access::Operator(
                Audit::Summary,
                Cost::Has {
                    what: "Queued messages that new rights deny are dropped",
                    command: "users import",
                },
            ),
            schema: |it| {
                it.body::<UserBatch>()
                    .ok::<UserBatchResult>()
                    .conditional()
                    .errors(OF_SETTING)
            },
        },
        Route {
            request: "GET /roles",
            id: "listRoles",
            summary: "The roles, by name",
            handler: buffered(roles::list),
            access: Access::Viewer,
            schema: |it| it.query::<PageQuery>().ok::<Page<UserRole>>(),
        },
        Route {
            request: "POST /roles",
            id: "setRole",
            summary: "Create or change a role",
            handler: buffered(roles::set),
            access: Access::Operator(
                Audit::Body,
                Cost::Has {
                    what: "Queued messages that new rules deny are dropped",
                    command: "roles set",
                },
            ),
            schema: |it| {
                it.body::<SetRole>()
                    .answer::<UserRole>(200, "The role was changed")
                    .answer::<UserRole>(201, "The role is new")
                    .tagged()
                    .conditional()
                    .errors(OF_SETTING)
            },
        },
        Route {
            request: "GET /roles/{name}",
            id: "getRole",
            summary: "One role",
            handler: buffered(roles::show),
            access: Access::Viewer,
            schema: |it| it.ok::<UserRole>().tagged().errors(&[404]),
        },
        Route {
            request: "DELETE /roles/{name}",
            id: "removeRole",
            summary: "Remove a role that no user has",
            handler: buffered(roles::remove),
            access: Access::Operator(Audit::Target, Cost::Free),
            schema: |it| it.done().conditional().errors(OF_REMOVING),
        },
        Route {
            request: "POST /access-costs",
            id: "getAccessCosts",
            summary: "What a change of a user or role would cost",
            handler: uploaded(users::costs::costs),
            access: Access::Operator(Audit::Summary, Cost::Free),
            schema: |it| it.body::<AccessChange>().ok::<AccessCosts>(),
        },
    ];
    Subject {
        name: "users",
        about: "Users and roles. Every node obeys a change before it is answered.",
        routes,
    }
}
