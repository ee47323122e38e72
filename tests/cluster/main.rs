//! Real processes: single nodes and clusters of three under kill -9, pauses, cut links and bad input.
//!
//! Tests that leave the cluster as they found it share one (`common`); the others start their own.

mod access;
mod accounts;
mod afar;
mod backpressure;
mod barrier;
mod bootstrap;
mod clocks;
mod common;
mod cuts;
mod discovery;
mod drain;
mod durable;
mod founding;
mod full_disk;
mod goodbyes;
mod hostile;
mod identity;
mod idle;
mod interruptions;
mod joining;
mod kept;
mod large;
mod lasting_shares;
mod leaders;
mod leavers;
mod limits;
mod links;
mod many_retained;
mod members;
mod messages;
mod minority;
mod mountpoint;
mod node;
mod notices;
mod operators;
mod overtaken;
mod owners;
mod rebalance;
mod reload;
mod replay;
mod restarts;
mod resumption;
mod retained;
mod returning;
mod rolling;
mod shared;
mod soak;
mod sockets;
mod sys;
mod takeover;
mod tls;
mod upgrade;
#[allow(dead_code)]
#[path = "../faults/upset.rs"]
mod upset;
mod verify;
mod websocket;
mod withdrawn;
mod words;
