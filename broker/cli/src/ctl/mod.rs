//! `flotte ctl`: queries a running node through its socket or admin port, and prints the response as text or JSON.

mod acl;
mod backlogs;
mod backup;
mod bans;
mod bridges;
mod cluster;
mod costs;
mod declared;
mod device_topics;
mod filters;
pub mod help;
mod http;
mod objects;
mod publish;
mod request;
mod retained;
mod retained_tree;
mod screen;
mod sessions;
mod shares;
mod show;
mod sinks;
mod sparkplug;
mod table;
mod top;
mod trace;
mod users;

use std::collections::BTreeSet;
use std::ffi::OsString;
use std::path::PathBuf;

use clap::{Args, Subcommand};
use serde_json::{Value, json};

use acl::AclCommand;
use backup::restore;
use cluster::health::{alive, ready};
use cluster::{join, leave, nodes, rebalance, recover, reshape};
use costs::Consent;
use filters::{ClientFilters, SubscriptionFilters};
pub use http::CtlError;
use http::credentials::Credentials;
use http::{Api, Target, path_segment};
use sessions::SessionsCommand;
pub(super) use table::Table;

use flotte_api::Exit;
use flotte_api::output::{note, print};
use flotte_api::page::Page;
use flotte_config::node;
use flotte_text::visible::{self, Visible};

/// The page size of list requests.
const PAGE: &str = "500";

#[derive(Debug, Args)]
pub struct Arguments {
    /// The URL of a node's admin port; also FLOTTE_URL. Default: the socket in the data directory (FLOTTE_NODE__DATA_DIR, or else
    /// ./flotte-data), then http://127.0.0.1:8080.
    #[arg(long, global = true)]
    url: Option<String>,
    /// The data directory of the node to contact, on this machine.
    #[arg(long, global = true, value_name = "DIR", conflicts_with = "url")]
    data_dir: Option<PathBuf>,
    #[command(flatten)]
    credentials: Credentials,
    /// Print the answer as JSON, and an error as a problem document.
    #[arg(long, global = true)]
    json: bool,
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// The node, its cluster and its groups.
    Status,
    /// Check that the node serves clients. If not, print the reason and exit with 1.
    Ready,
    /// A health check for containers: exit with 0 if the node is alive, and with 1 in every other case. Without a URL it asks only
    /// the socket in the data directory.
    Health {
        /// Also require that the node serves clients.
        #[arg(long)]
        ready: bool,
    },
    #[command(flatten)]
    Node(nodes::NodeCommand),
    /// The session groups, each with its leader, the lag of its slowest replica, and its size.
    Groups,
    /// Clients and their sessions.
    Clients {
        #[command(subcommand)]
        command: Option<ClientsCommand>,
    },
    /// List, show or purge the sessions of connected and offline clients.
    Sessions {
        #[command(subcommand)]
        command: Option<SessionsCommand>,
    },
    /// Whether a client gets the messages of a topic, and why.
    Why {
        /// The client identifier.
        client: String,
        /// A topic name, without wildcards.
        topic: String,
    },
    /// Show the packets of a client, or the way of the messages of a topic filter, at all nodes, as they happen.
    Trace(trace::Arguments),
    /// List, show or delete the traces of the cluster.
    Traces {
        #[command(subcommand)]
        command: Option<trace::TracesCommand>,
    },
    /// The access rules.
    Acl {
        #[command(subcommand)]
        command: AclCommand,
    },
    /// The subscriptions of connected and offline clients.
    Subscriptions(SubscriptionFilters),
    /// The clients that would get a message to a topic.
    Receivers {
        /// A topic name, without wildcards.
        topic: String,
    },
    /// The busiest and the slowest clients, live. The keys r, b and d sort by rate, backlog and drops; q quits.
    Top(top::Arguments),
    /// Shared subscriptions, with their members and the messages that wait.
    Shares {
        #[command(subcommand)]
        command: Option<shares::SharesCommand>,
    },
    /// The bridges to other brokers, with their state and their queues.
    Bridges,
    /// Where messages go.
    Routes {
        #[command(subcommand)]
        command: RoutesCommand,
    },
    /// Retained messages.
    Retained {
        #[command(subcommand)]
        command: Option<retained::RetainedCommand>,
    },
    /// The patterns of the topics that live in the session group of their device.
    DeviceTopics {
        #[command(subcommand)]
        command: Option<device_topics::DeviceTopicsCommand>,
    },
    /// The Sparkplug edge nodes and devices of each group, with their state and last birth.
    Sparkplug(sparkplug::Arguments),
    /// Publish a message.
    Publish(publish::Arguments),
    /// Send a command to a device, and print its answer. Exits with 27 if none comes in time.
    Request(request::Arguments),
    /// Add, change, disable and import the users that the cluster stores.
    Users {
        #[command(subcommand)]
        command: Option<users::UsersCommand>,
    },
    /// Send messages to an HTTP service, PostgreSQL or Kafka, or publish them in another shape.
    Sinks {
        #[command(subcommand)]
        command: Option<sinks::SinksCommand>,
    },
    /// The access rules that users share.
    Roles {
        #[command(subcommand)]
        command: Option<users::roles::RolesCommand>,
    },
    /// Make roles, users, sinks and bans equal to a file. Checks the whole file first.
    Apply(declared::Arguments),
    /// Print roles, users, sinks and bans as YAML for `apply`. It has no passwords or secrets.
    Export,
    /// Keep client identifiers, users or addresses out of the whole cluster.
    Bans {
        #[command(subcommand)]
        command: Option<bans::BansCommand>,
    },
    /// Make a single node join another cluster. The node sets its data aside and restarts. Waits until it is a member.
    Join {
        /// The host:port of the cluster port of any node in that cluster.
        address: String,
        /// Join even if the node loses retained messages and sessions.
        #[arg(long)]
        force: bool,
        #[command(flatten)]
        consent: Consent,
    },
    /// Make a node leave the cluster, after its replicas have moved. Waits until it has left; Ctrl-C stops only the wait.
    Leave {
        /// The name of the node. Default: the contacted node.
        node: Option<String>,
        /// Remove this node immediately, whether it is up or down. Rejected if a group would lose its majority.
        #[arg(long, value_name = "NODE", conflicts_with_all = ["node", "stay"])]
        force: Option<String>,
        /// Cancel an earlier request to leave.
        #[arg(long)]
        stay: bool,
        #[command(flatten)]
        consent: Consent,
    },
    /// Move clients from busy nodes to less busy nodes. Waits until no two nodes differ by 10%, or until the balance stops
    /// improving.
    Rebalance,
    /// Change the number of meta voters or of replicas. Waits until no replica moves, and shows where the replicas are.
    Reshape(reshape::Arguments),
    /// Write the retained messages, durable sessions, users and bans of the whole cluster to a file. Clients go on meanwhile.
    Backup(backup::Arguments),
    /// Load a backup into an empty cluster of any size. Clients cannot connect meanwhile. An interrupted restore can be repeated.
    Restore(restore::Arguments),
    /// After a majority is lost for good, make this survivor a cluster of one that empty nodes can join. First shows what is kept
    /// and what may be lost, and asks for confirmation.
    Recover(recover::Arguments),
    /// Read certificates, users, rules and the log level again.
    Reload,
}

#[derive(Debug, Subcommand)]
enum ClientsCommand {
    /// All clients (the default), or those that pass all filters.
    List(ClientFilters),
    /// One client.
    Show {
        /// The client identifier.
        id: String,
    },
    /// What recently happened to a client, and why; newest first. The client may have left.
    Events {
        /// The client identifier.
        id: String,
    },
    /// Disconnect a client.
    Kick {
        /// The client identifier.
        id: String,
        #[command(flatten)]
        consent: Consent,
    },
}

#[derive(Debug, Subcommand)]
enum RoutesCommand {
    /// The nodes and shared subscriptions that a topic goes to.
    Match {
        /// A topic name, without wildcards.
        topic: String,
    },
}

impl Arguments {
    /// Sends the request and prints the response.
    pub fn run(self) -> Result<Exit, CtlError> {
        let target = self.target(|variable| std::env::var_os(variable));
        let is_health = matches!(self.command, Command::Health { .. });
        let target = match target {
            // Another node may be listening at the default URL.
            Target::Near(dir) if is_health => Target::DataDir(dir),
            other => other,
        };
        let is_taken = matches!(&self.command, Command::Backup(backup) if backup.takes_stdout());
        let json = self.json && !is_taken;
        self.ask(&target).map_err(|error| {
            if let Some(document) = error.document().filter(|_| json) {
                // The first error is the one to report.
                let _ = write(&pretty(&document));
            }
            match is_health {
                // Container engines allow only the exit codes 0 and 1.
                true => CtlError::Refused(error.to_string()),
                false => error,
            }
        })
    }

    fn ask(self, target: &Target) -> Result<Exit, CtlError> {
        let api = Api::new(target, &self.credentials)?;
        let text = match self.command {
            Command::Status => cluster::status::run(&api, &self)?,
            Command::Ready | Command::Health { ready: true } => return ready(&api, self.json),
            Command::Health { ready: false } => return alive(&api, self.json),
            Command::Node(ref command) => return command.run(&api, &self),
            Command::Clients { ref command } => return self.clients(&api, command.as_ref()),
            Command::Sessions { command } => return sessions::run(&api, self.json, command),
            Command::Why {
                ref client,
                ref topic,
            } => {
                let answer: Value = api.get("/why", &[("client", client), ("topic", topic)])?;
                self.shown(answer, show::why)?
            }
            Command::Trace(arguments) => return arguments.run(&api, self.json),
            Command::Traces { command } => return trace::traces(&api, self.json, command),
            Command::Acl { ref command } => self.shown(command.ask(&api)?, acl::show)?,
            Command::Subscriptions(filters) => return filters.list(&api, self.json),
            Command::Receivers { topic } => return filters::receivers(&api, self.json, topic),
            Command::Top(top) => return top.run(api, self.json),
            Command::Groups => return list(&api, self.json, "/groups", None, show::groups),
            Command::Bridges => return list(&api, self.json, "/bridges", None, bridges::show),
            Command::Shares { command } => return shares::run(&api, self.json, command),
            Command::Routes {
                command: RoutesCommand::Match { ref topic },
            } => self.shown(api.get("/routes", &[("topic", topic)])?, show::routes)?,
            Command::Retained { command } => return retained::run(&api, self.json, command),
            Command::Sparkplug(arguments) => return arguments.run(&api, self.json),
            Command::Publish(arguments) => return arguments.run(&api, self.json),
            Command::Request(arguments) => return arguments.run(&api, self.json),
            Command::DeviceTopics { command } => {
                return device_topics::run(&api, self.json, command);
            }
            Command::Users { command } => return users::run(&api, self.json, command),
            Command::Sinks { command } => return sinks::run(&api, self.json, command),
            Command::Roles { command } => return users::roles::run(&api, self.json, command),
            Command::Apply(arguments) => return arguments.run(&api, self.json),
            Command::Export => return declared::export(&api, self.json),
            Command::Bans { command } => return bans::run(&api, self.json, command),
            Command::Join {
                address,
                force,
                consent,
            } => {
                return join::join(&api, self.json, address, force, consent);
            }
            Command::Leave {
                node,
                force,
                stay,
                consent,
            } => {
                return leave::leave(&api, self.json, node, force, stay, consent);
            }
            Command::Reshape(arguments) => return arguments.run(&api, self.json),
            Command::Rebalance => return rebalance::rebalance(&api, self.json),
            Command::Backup(arguments) => return arguments.run(&api, self.json),
            Command::Restore(arguments) => return arguments.run(&api, self.json),
            Command::Recover(recover) => return recover.run(&api, self.json),
            Command::Reload => self.shown(api.post("/reload", &json!({}))?, show::reload)?,
        };
        write(&text)?;
        Ok(Exit::Done)
    }

    fn clients(&self, api: &Api, command: Option<&ClientsCommand>) -> Result<Exit, CtlError> {
        let path = |id| format!("/clients/{}", path_segment(id));
        match command {
            None => return ClientFilters::default().list(api, self.json),
            Some(ClientsCommand::List(filters)) => return filters.list(api, self.json),
            Some(ClientsCommand::Show { id }) => {
                write(&self.shown(api.get(&path(id), &[])?, show::client)?)?
            }
            Some(ClientsCommand::Events { id }) => {
                return list(api, self.json, &(path(id) + "/events"), None, trace::events);
            }
            Some(ClientsCommand::Kick { id, consent }) => {
                consent.check(costs::data::of_kick(api, id))?;
                api.delete(&path(id))?;
                note(format_args!("{id} was kicked"));
                if self.json {
                    write(&pretty(&json!({ "client_id": id, "kicked": true })))?;
                }
            }
        }
        Ok(Exit::Done)
    }

    /// Selects the node to contact. Flags override the environment.
    fn target(&self, variable: impl Fn(&str) -> Option<OsString>) -> Target {
        let variable = |name: &str| variable(name).filter(|value| !value.is_empty());
        let url = variable("FLOTTE_URL").map(|url| url.to_string_lossy().into_owned());
        match (&self.url, &self.data_dir) {
            (Some(url), _) => Target::Url(url.clone()),
            (None, Some(dir)) => Target::DataDir(dir.clone()),
            (None, None) => url.map_or_else(
                || {
                    let dir = variable("FLOTTE_NODE__DATA_DIR").map(PathBuf::from);
                    Target::Near(dir.unwrap_or_else(|| node::Config::default().data_dir))
                },
                Target::Url,
            ),
        }
    }

    /// Formats a response as JSON or with `show`.
    fn shown<T: serde::de::DeserializeOwned>(
        &self,
        answer: Value,
        show: impl FnOnce(&T) -> String,
    ) -> Result<String, CtlError> {
        if self.json {
            return Ok(pretty(&answer));
        }
        let answer =
            serde_json::from_value(readable(answer)).map_err(|error| CtlError::Unexpected {
                url: self.url.clone().unwrap_or_else(|| "the node".to_owned()),
                reason: error.to_string(),
            })?;
        Ok(show(&answer))
    }
}

/// Fetches all pages. JSON is printed as one list at the end; text is printed page by page.
fn list<T: serde::de::DeserializeOwned>(
    api: &Api,
    json: bool,
    path: &str,
    asked: impl IntoIterator<Item = (&'static str, String)>,
    show: impl Fn(&[T]) -> String,
) -> Result<Exit, CtlError> {
    let show = |items: Vec<Value>| {
        let items: Vec<T> = serde_json::from_value(readable(items.into()))?;
        Ok(show(&items))
    };
    list_values(api, json, path, &Vec::from_iter(asked), &show)
}

/// The part of [`list`] that is compiled only once.
fn list_values(
    api: &Api,
    json: bool,
    path: &str,
    asked: &[(&str, String)],
    show: &dyn Fn(Vec<Value>) -> serde_json::Result<String>,
) -> Result<Exit, CtlError> {
    let mut all: Vec<Value> = Vec::new();
    let mut missing = BTreeSet::new();
    let mut cursor: Option<String> = None;
    loop {
        let mut query = vec![("limit", PAGE)];
        query.extend(asked.iter().map(|(name, value)| (*name, value.as_str())));
        query.extend(cursor.as_deref().map(|cursor| ("cursor", cursor)));
        let page: Page<Value> = api.get(path, &query)?;
        if json {
            all.extend(page.items);
        } else {
            write(&show(page.items).map_err(|error| api.unexpected(&error))?)?;
        }
        missing.extend(page.missing);
        // Stop on a repeated cursor, to avoid an endless loop.
        if page.next.is_none() || page.next == cursor {
            break;
        }
        cursor = page.next;
    }
    for why in &missing {
        note(format_args!("the list is incomplete: {why}"));
    }
    if json {
        let mut answer = json!({ "items": all, "next": null });
        if !missing.is_empty() {
            answer["missing"] = json!(missing);
        }
        write(&pretty(&answer))?;
    }
    Ok(Exit::Done)
}

/// Escapes control characters in all string values, because clients choose many of them.
fn readable(answer: Value) -> Value {
    match answer {
        Value::String(text) => Value::String(Visible(text).to_string()),
        Value::Array(items) => items.into_iter().map(readable).collect(),
        Value::Object(fields) => {
            let fields = fields.into_iter();
            fields.map(|(key, value)| (key, readable(value))).collect()
        }
        other => other,
    }
}

fn pretty(value: &Value) -> String {
    visible::json(&format!("{value:#}\n")).into_owned()
}

fn write(text: &str) -> Result<(), CtlError> {
    written(print(text))
}

fn written(result: std::io::Result<()>) -> Result<(), CtlError> {
    match result {
        // `flotte ctl ... | head` is not a failure.
        Err(error) if error.kind() != std::io::ErrorKind::BrokenPipe => {
            Err(CtlError::Output(error))
        }
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests;
