//! `flotte ctl retained`: lists, prints and deletes retained messages.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use clap::Subcommand;
use flotte_api::Exit;
use flotte_api::output::{note, print_payload};
use flotte_api::retained::Retained;
use serde_json::json;

use super::costs::{self, Consent};
use super::http::{Api, CtlError, path_segment};
use super::{list, pretty, retained_tree, show, write, written};

#[derive(Debug, Subcommand)]
pub(super) enum RetainedCommand {
    /// List all retained messages, or those that match a filter (the default).
    List {
        /// A topic filter. Default: all topics that do not begin with `$`.
        filter: Option<String>,
    },
    /// List one level of the topic tree, with the number of messages in each branch.
    Tree {
        /// The topic whose children are listed; "" is the empty first level. Default: the first level.
        parent: Option<String>,
    },
    /// Print the payload of a retained message.
    Get {
        /// The topic of the message.
        topic: String,
    },
    /// Delete a retained message.
    Delete {
        /// The topic of the message.
        topic: String,
        #[command(flatten)]
        consent: Consent,
    },
}

pub(super) fn run(
    api: &Api,
    json: bool,
    command: Option<RetainedCommand>,
) -> Result<Exit, CtlError> {
    match command {
        None => list(api, json, "/retained", None, show::retained),
        Some(RetainedCommand::List { filter }) => {
            let asked = filter.map(|filter| ("filter", filter));
            list(api, json, "/retained", asked, show::retained)
        }
        Some(RetainedCommand::Tree { parent }) => {
            let asked = parent.map(|parent| ("parent", parent));
            list(api, json, "/retained/levels", asked, retained_tree::show)
        }
        Some(RetainedCommand::Get { topic }) => {
            let message: Retained = api.get("/retained", &[("topic", &topic)])?;
            if json {
                write(&pretty(&json!(message)))?;
                return Ok(Exit::Done);
            }
            let encoded = message.payload_base64.unwrap_or_default();
            let payload = STANDARD
                .decode(encoded)
                .map_err(|error| api.unexpected(&error))?;
            written(print_payload(&payload))?;
            Ok(Exit::Done)
        }
        Some(RetainedCommand::Delete { topic, consent }) => {
            consent.check(costs::data::of_deleting_retained(api, &topic))?;
            api.delete(&format!("/retained?topic={}", path_segment(&topic)))?;
            note(format_args!("{topic} is deleted"));
            if json {
                write(&pretty(&json!({ "topic": topic, "deleted": true })))?;
            }
            Ok(Exit::Done)
        }
    }
}
