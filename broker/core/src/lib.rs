//! What a node does for its clients: it accepts them (`listener`), speaks MQTT with them (`connection`), holds their sessions
//! (`session`) and routes their messages (`router`). `state` is what all workers share. This crate knows nothing of the admin
//! port, the bridges or the commands.

pub mod activity;
pub mod admission;
pub mod bans;
pub mod connection;
pub mod direct;
pub mod drain;
pub mod listener;
pub mod metrics;
pub mod notices;
pub mod outbox;
pub mod router;
pub mod session;
pub mod shared_logins;
pub mod sparkplug;
pub mod state;
pub mod sys;
pub mod users;
