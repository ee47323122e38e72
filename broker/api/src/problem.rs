//! Errors, as problem documents (RFC 9457).

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// A problem document (RFC 9457).
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Problem {
    #[serde(rename = "type", default = "about_blank")]
    pub uri: String,
    /// What a program decides by, such as "unknown_user" or "not_confirmed". Later versions may add kinds. `None` from 0.5.0.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub kind: Option<String>,
    pub title: String,
    pub status: u16,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub detail: Option<String>,
    /// Only from `POST /requests`: whether the command was published. Null if that is unknown.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub published: Option<bool>,
}

fn about_blank() -> String {
    "about:blank".to_owned()
}

macro_rules! kinds {
    ($($kind:ident = $title:literal,)*) => {
        /// Why a request has failed. The name in snake case is the `kind` of its document. Names and titles never change.
        #[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
        #[serde(rename_all = "snake_case")]
        pub enum ErrorKind {
            $($kind,)*
        }

        impl ErrorKind {
            pub const ALL: &[Self] = &[$(Self::$kind,)*];

            pub fn title(self) -> &'static str {
                match self {
                    $(Self::$kind => $title,)*
                }
            }
        }
    };
}

kinds! {
    InvalidRequest = "Invalid request",
    InvalidAddress = "Invalid address",
    InvalidBan = "Invalid ban",
    InvalidCursor = "Invalid cursor",
    InvalidFilter = "Bad filter",
    InvalidGroup = "Invalid group",
    InvalidLogLevel = "Invalid log level",
    InvalidMessage = "Invalid message",
    InvalidPattern = "Invalid pattern",
    InvalidShape = "Unprocessable Entity",
    InvalidTest = "Invalid test",
    InvalidTopic = "Invalid topic",
    WrongMethod = "Method Not Allowed",
    NeedsWebSocket = "Upgrade Required",
    Unauthorized = "Unauthorized",
    Forbidden = "Forbidden",
    NotServed = "Not Found",
    UnknownBan = "Unknown ban",
    UnknownClient = "Unknown client",
    UnknownNode = "Unknown node",
    UnknownQueue = "Unknown queue",
    UnknownRole = "Unknown role",
    UnknownSink = "Unknown sink",
    UnknownTrace = "Unknown trace",
    UnknownUser = "Unknown user",
    NothingRetained = "Nothing retained",
    NotConnected = "Not connected",
    NoSubscriber = "No subscriber",
    ResponseTopicInUse = "Response topic in use",
    DeviceSilent = "No answer from the device",
    AnswerTooLarge = "Answer too large",
    NotOffline = "Not offline",
    PreconditionFailed = "Precondition Failed",
    RoleInUse = "Role in use",
    NoLanes = "No lanes",
    LanesAreFixed = "Not changed",
    NeedsUpgrade = "Not yet",
    RestoreUnfinished = "Not changed",
    Refused = "Refused",
    DiskFull = "Disk full",
    NoRoom = "No room",
    TooManyBans = "Too many bans",
    TooManyRequests = "Too many requests",
    TooManySinks = "Too many sinks",
    TooManyTraces = "Too many traces",
    TooManyUsers = "Too many users",
    TooManyViewers = "Too many viewers",
    Busy = "Not changed",
    NoLease = "Not changed",
    NotUp = "Not up",
    Recovering = "Recovering",
    NoAnswer = "No answer",
    ClientMayBeElsewhere = "Client not found",
    NotConfirmed = "Not confirmed",
    NotClosedYet = "Not closed yet",
    NotPurgedYet = "Not purged yet",
    NoBackup = "No backup",
    NotAdded = "Not added",
    NotDeleted = "Not deleted",
    NotPublished = "Not published",
    NotPurged = "Not purged",
    NotReadable = "Not readable",
    NotRestored = "Not restored",
    NotUndone = "Not undone",
    DiskWriteFailed = "Disk write failed",
    LogLevelNotSet = "Log level not set",
    ReloadFailed = "Reload failed",
    Failed = "Failed",
}
