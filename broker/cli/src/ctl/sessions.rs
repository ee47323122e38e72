//! `flotte ctl sessions`: lists, shows and purges the sessions in the cluster.

use clap::Subcommand;
use flotte_api::Exit;
use flotte_api::output::note;
use flotte_api::page::Page;
use flotte_api::sessions::{Queue, Session};
use flotte_api::status::Status;
use serde_json::json;

use super::costs::{self, Consent};
use super::filters::given;
use super::http::{Api, CtlError, path_segment};
use super::show::{duration, or_dash, yes_or_no};
use super::table::Table;
use super::{PAGE, backlogs, list, pretty, write};

#[derive(Debug, Subcommand)]
pub(super) enum SessionsCommand {
    /// List all sessions (the default).
    List {
        /// List only this user's sessions; "" means clients without a user name.
        #[arg(long, value_name = "NAME")]
        user: Option<String>,
        /// List only the sessions whose client identifier begins with this text.
        #[arg(long, value_name = "TEXT")]
        prefix: Option<String>,
        /// List only the sessions whose client is not connected.
        #[arg(long)]
        offline: bool,
    },
    /// Show the session of one client.
    Show {
        /// The client identifier.
        id: String,
    },
    /// Delete sessions and their queued messages permanently. Connected clients are disconnected; wills are published. A shared
    /// queue is deleted with its last durable member.
    Purge {
        /// Client identifiers. Put `--` before them if one begins with a dash.
        #[arg(required_unless_present = "user", conflicts_with = "user")]
        ids: Vec<String>,
        /// Delete all offline sessions of this user; "" means clients without a user name.
        #[arg(long, value_name = "NAME")]
        user: Option<String>,
        #[command(flatten)]
        consent: Consent,
    },
}

pub(super) fn run(
    api: &Api,
    json: bool,
    command: Option<SessionsCommand>,
) -> Result<Exit, CtlError> {
    let all = SessionsCommand::List {
        user: None,
        prefix: None,
        offline: false,
    };
    match command.unwrap_or(all) {
        SessionsCommand::List {
            user,
            prefix,
            offline,
        } => {
            let connected = offline.then(|| "false".to_owned());
            let asked = given([("user", user), ("prefix", prefix), ("connected", connected)]);
            let exit = list(api, json, "/sessions", asked, sessions)?;
            if !json
                && let Ok(Status {
                    node, first_limit, ..
                }) = api.get("/status", &[])
                && let Some(budget) = &node.backlog_room
            {
                let outage = budget
                    .outage_s
                    .map(duration)
                    .map_or_else(String::new, |time| {
                        format!("; at this traffic, its disk would carry an outage of {time}")
                    });
                note(format_args!(
                    "backlogs on {}: {}{outage}",
                    node.name,
                    backlogs::budget(budget, first_limit.as_ref())
                ));
            }
            Ok(exit)
        }
        SessionsCommand::Show { id } => {
            let session: Session = api.get(&format!("/sessions/{}", path_segment(&id)), &[])?;
            write(&match json {
                true => pretty(&json!(session)),
                false => sessions(&[session]),
            })?;
            Ok(Exit::Done)
        }
        SessionsCommand::Purge {
            ids,
            user: None,
            consent,
        } => {
            consent.check(costs::data::of_purge(api, &ids))?;
            purge_all(api, json, ids)
        }
        SessionsCommand::Purge {
            user: Some(user),
            consent,
            ..
        } => {
            consent.check(costs::data::of_purging_user(api, &user))?;
            purge_user(api, json, &user)
        }
    }
}

/// Deletes the sessions of these clients. Unknown identifiers are skipped and reported at the end.
fn purge_all(api: &Api, json: bool, ids: Vec<String>) -> Result<Exit, CtlError> {
    let (mut ended, mut unknown) = (Vec::new(), Vec::new());
    for id in ids {
        match api.delete(&format!("/sessions/{}", path_segment(&id))) {
            Ok(()) => {
                note(format_args!("purged the session of {id}"));
                ended.push(id);
            }
            Err(CtlError::Unknown(why)) => unknown.push((id, why.to_string())),
            Err(error) => return Err(error),
        }
    }
    if json {
        let unknown: Vec<&String> = unknown.iter().map(|(id, _)| id).collect();
        write(&pretty(&json!({ "ended": ended, "unknown": unknown })))?;
    }
    match unknown.is_empty() {
        true => Ok(Exit::Done),
        false => {
            let why: Vec<String> = unknown.into_iter().map(|(_, why)| why).collect();
            Err(CtlError::Negative(why.join("; ")))
        }
    }
}

/// Deletes all offline sessions of a user and reports progress.
fn purge_user(api: &Api, json: bool, user: &str) -> Result<Exit, CtlError> {
    let (mut ended, mut cursor) = (0_usize, None::<String>);
    loop {
        let mut query = vec![("limit", PAGE), ("user", user)];
        query.extend(cursor.as_deref().map(|cursor| ("cursor", cursor)));
        let page: Page<Session> = api.get("/sessions", &query)?;
        for session in page.items.iter().filter(|session| !session.connected) {
            ended += usize::from(purge_offline(api, &session.client_id)?);
        }
        note(format_args!("{ended} sessions purged"));
        if page.next.is_none() || page.next == cursor {
            break;
        }
        cursor = page.next;
    }
    if json {
        write(&pretty(&json!({ "ended": ended })))?;
    }
    Ok(Exit::Done)
}

/// Returns false if the session no longer exists or its client has reconnected.
fn purge_offline(api: &Api, id: &str) -> Result<bool, CtlError> {
    match api.delete(&format!("/sessions/{}?away=true", path_segment(id))) {
        Err(CtlError::Unknown(_)) => Ok(false),
        purged => purged.map(|()| true),
    }
}

fn sessions(sessions: &[Session]) -> String {
    let mut table = Table::new(&[
        "CLIENT",
        "USER",
        "NODE",
        "CONNECTED",
        "AWAY SINCE",
        "EXPIRY",
        "WILL",
        "MESSAGES",
        "IN FLIGHT",
        "BYTES",
        "OLDEST",
        "KEPT BY",
        "DROPPED",
        "FULL IN",
        "EXPIRES IN",
    ]);
    for session in sessions {
        let expiry = match session.expiry_s {
            None => "never".to_owned(),
            Some(seconds) => format!("{seconds} s"),
        };
        let queue = session.queue.as_ref();
        let number =
            |of: fn(&Queue) -> u64| or_dash(queue.map(|queue| of(queue).to_string()).as_deref());
        table.push(vec![
            session.client_id.clone(),
            or_dash(session.user.as_deref()),
            or_dash(session.node.as_deref()),
            yes_or_no(session.connected),
            or_dash(session.away_since.as_deref()),
            expiry,
            match session.will_bytes {
                0 => or_dash(None),
                bytes => format!("{bytes} bytes"),
            },
            number(|queue| queue.messages),
            number(|queue| queue.in_flight),
            number(|queue| queue.bytes),
            or_dash(queue.and_then(|queue| queue.oldest_since.as_deref())),
            session.replicas.join(","),
            number(|queue| queue.dropped),
            backlogs::full_in(queue.and_then(|queue| queue.full_in_s)),
            or_dash(session.expires_in_s.map(duration).as_deref()),
        ]);
    }
    table.text()
}
