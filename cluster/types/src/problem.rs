//! What a node reports to an operator. Code decides by the kind, and never by the sentence.

use std::fmt;

/// Something that needs an operator's attention. It shows as its sentence.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Problem {
    pub kind: Kind,
    /// The node, zone, sink or bridge, if the kind has one. Two problems with the same kind and such a name are one.
    pub about: Option<String>,
    /// What is the matter, and what to do.
    pub text: String,
}

macro_rules! kinds {
    ($($kind:ident = $label:literal,)*) => {
        /// `deploy/docs/reference/problems.md` explains each kind, and names its alerts.
        #[derive(Debug, Clone, Copy, PartialEq, Eq)]
        pub enum Kind {
            $($kind,)*
        }

        impl Kind {
            pub const ALL: &[Self] = &[$(Self::$kind,)*];

            /// The name in the API. It never changes.
            pub fn label(self) -> &'static str {
                match self {
                    $(Self::$kind => $label,)*
                }
            }
        }
    };
}

kinds! {
    Fatal = "fatal",
    RecoveryFailed = "recovery_failed",
    RivalCluster = "rival_cluster",
    RestoreUnfinished = "restore_unfinished",
    NotUp = "not_up",
    NoLease = "no_lease",
    OldView = "old_view",
    Discovery = "discovery",
    NoQuorum = "no_quorum",
    NoLeader = "no_leader",
    GroupSilent = "group_silent",
    NodeDown = "node_down",
    NodeUnreached = "node_unreached",
    NodeLeaving = "node_leaving",
    NodeDraining = "node_draining",
    VotersChange = "voters_change",
    ReplicasMissing = "replicas_missing",
    ReplicaBehind = "replica_behind",
    ReplicaUnfit = "replica_unfit",
    ReplicasDiffer = "replicas_differ",
    NoNodeToSpare = "no_node_to_spare",
    ZoneAtRisk = "zone_at_risk",
    WorkUnspread = "work_unspread",
    TimeoutsDiffer = "timeouts_differ",
    LeaseUnstable = "lease_unstable",
    NodeRestarting = "node_restarting",
    Quarantine = "quarantine",
    DiskDamaged = "disk_damaged",
    DiskUnchecked = "disk_unchecked",
    DiskFull = "disk_full",
    DiskFilling = "disk_filling",
    DiskSlow = "disk_slow",
    GroupFull = "group_full",
    JournalLong = "journal_long",
    MemoryShort = "memory_short",
    OpenFilesShort = "open_files_short",
    LimitNear = "limit_near",
    ClientsRefused = "clients_refused",
    ProxyRefused = "proxy_refused",
    AdminRequestsRefused = "admin_requests_refused",
    MessagesDropped = "messages_dropped",
    QueueFull = "queue_full",
    QueuesNearlyFull = "queues_nearly_full",
    BacklogFillsUp = "backlog_fills_up",
    BacklogExpires = "backlog_expires",
    BacklogExpired = "backlog_expired",
    SessionTaken = "session_taken",
    Certificate = "certificate",
    ReloadFailed = "reload_failed",
    LoginServiceDown = "login_service_down",
    UsersIgnored = "users_ignored",
    TracingDown = "tracing_down",
    PresenceBehind = "presence_behind",
    BridgeDown = "bridge_down",
    BridgeBehind = "bridge_behind",
    SinkDown = "sink_down",
    SinkBehind = "sink_behind",
    SinkCovered = "sink_covered",
    SinkDeadLetters = "sink_dead_letters",
}

impl Kind {
    /// While one of these lasts, the stop of a node may cost a majority.
    pub const FORBID_STOPS: [Self; 3] = [
        Self::VotersChange,
        Self::ReplicasMissing,
        Self::ReplicaBehind,
    ];

    pub fn says(self, text: impl Into<String>) -> Problem {
        Problem {
            kind: self,
            about: None,
            text: text.into(),
        }
    }

    pub fn says_of(self, name: &str, text: impl Into<String>) -> Problem {
        Problem {
            about: Some(name.to_owned()),
            ..self.says(text)
        }
    }
}

impl fmt::Display for Problem {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.write_str(&self.text)
    }
}
