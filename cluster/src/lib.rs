//! The cluster side of a node: the tasks, timers and calls that run the crates below `cluster/`.
//! This crate does not depend on the broker. The broker acts through [`handle`]; the other public modules hold types and
//! small tools that the broker names.
//!
//! An `async fn` is compiled in each crate that awaits it, together with all that it awaits or spawns. So the public functions of
//! these crates return a `BoxFuture`, except those that are small or run for each message.

mod barrier;
pub mod config;
mod disk_space;
pub mod handle;
mod leader;
pub mod link;
mod local;
mod proposer;
mod repeats;
mod routings;
mod runtime;

pub use flotte_cluster_backup as backup;
pub use flotte_cluster_process::{allocator, clock, descriptors, eviction, log_limit, tick};
pub use flotte_cluster_sink_catalog as sinks;
pub use flotte_cluster_state::assemblies::PART_BYTES;
pub use flotte_cluster_state::{fences, meta};
pub use flotte_cluster_steps::{clients, lease};
pub use flotte_cluster_types::{glob, id, level, problem};
pub use flotte_cluster_users as users;

/// The messages between nodes that the broker fills in or reads.
pub mod wire {
    pub use flotte_cluster_state::outbox_keys::OutboxKeys;
    pub use flotte_proto::change_will::Change as WillChange;
    pub use flotte_proto::change_will_reply::Outcome as WillOutcome;
    pub use flotte_proto::clients_request::Ask as ClientsAsk;
    pub use flotte_proto::clients_response::Kicked;
    pub use flotte_proto::retain_reply::Result as RetainResult;
    pub use flotte_proto::{
        AclDecision, AclTest, Addressee, AdminQuery, AdvanceLane, BranchesAsked, ChangeWill,
        ClientSession, ClientSummary, ClientsRequest, ClientsResponse, Close, Endpoint, Enqueue,
        EnqueueReply, Fate, Forward, LaneWish, LedGroup, Login, LoginsRequest, LoginsResponse,
        MessageAuthor, NamedClients, Open, OrderTopic, Origin, OutboxKey, OutboxMessage, Overflow,
        PacketLimit, PresenceEvent, Publication, QueueLimits, QueueRule, QueuedOrigin, ReadRights,
        Replay, ReplayStep, Replayed, Retain, RetainedMessage, SettledRun, SharePick,
        ShareStrategy, SinkCopies, SnOpen, SnTopicId, Stamp, StorageLimit, StoreTopicId,
        Subscription, SummaryPage, TopicSummary, TraceContext, add_lanes_reply,
    };
}
