//! Real processes: single nodes and clusters of three under kill -9, pauses, cut links and bad input.
//!
//! Tests that leave the cluster as they found it share one (`common`); the others start their own.

mod access;
mod admin_port;
mod backpressure;
mod barrier;
mod bootstrap;
mod clocks;
mod common;
mod copy_metrics;
mod cuts;
mod diagnostics;
mod discovery;
mod drain;
mod drain_disconnect;
mod durable;
mod durable_shares;
mod founding;
mod full_disk;
mod hostile;
mod identity;
mod idle;
mod interruptions;
mod joining;
mod large;
mod leaders;
mod limits;
mod links;
mod many_retained;
mod members;
mod messages;
mod minority;
mod mountpoint;
mod node;
mod node_tls;
mod notices;
mod operators;
mod owners;
#[allow(dead_code)]
#[path = "../faults/preload.rs"]
mod preload;
mod presence;
mod proxies;
mod queued_acl;
mod rebalance;
mod reload;
mod remote_sessions;
mod replay;
mod restarts;
mod resumption;
mod retained;
mod rolling;
mod share_reassignment;
mod shared;
mod shared_logins;
mod soak;
mod sockets;
mod stale_publishes;
mod stored_sessions;
mod sys;
mod takeover;
mod tls;
mod upgrade;
mod verify;
mod watched_files;
mod websocket;
