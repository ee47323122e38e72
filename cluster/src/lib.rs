//! Consensus groups, storage, replicated state, membership and links between nodes.
//! This crate does not depend on the broker. The broker acts through [`handle`]; the other public modules hold types and
//! small tools that the broker names.

mod assemblies;
pub mod backup;
mod barrier;
mod beat;
pub mod clients;
pub mod config;
pub mod descriptors;
mod dirs;
mod disk_space;
mod duties;
mod entries;
pub mod eviction;
pub mod fences;
mod group;
pub mod handle;
pub mod id;
mod journal;
mod leader;
pub mod lease;
mod ledger;
pub mod level;
pub mod link;
pub mod log_limit;
mod membership;
pub mod meta;
mod net;
mod port;
mod proposer;
mod raft;
mod runtime;
#[cfg(test)]
mod sim;
mod snapshot;
mod state_time;
mod store;
mod task;
mod will_keys;

/// The messages between nodes that the broker fills in or reads.
pub mod wire {
    pub use flotte_proto::change_will::Change as WillChange;
    pub use flotte_proto::change_will_reply::Outcome as WillOutcome;
    pub use flotte_proto::clients_request::Ask as ClientsAsk;
    pub use flotte_proto::clients_response::Kicked;
    pub use flotte_proto::retain_reply::Result as RetainResult;
    pub use flotte_proto::{
        AclDecision, AclTest, Addressee, AdminQuery, ChangeWill, ClientSession, ClientsRequest,
        ClientsResponse, Close, Endpoint, Enqueue, EnqueueReply, Fate, Forward, KeptClient,
        KeptLimit, KeptPage, LedGroup, Login, LoginsRequest, LoginsResponse, NamedClients, Open,
        Origin, Overflow, Publication, QueueLimits, Replay, ReplayStep, Replayed, Retain,
        RetainedMessage, SharePick, ShareStrategy, Subscription, TraceContext, Will, WillAuthor,
        WillKey,
    };

    pub use crate::will_keys::WillKeys;
}
