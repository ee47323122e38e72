//! `flotte ctl sinks`: lists and changes the sinks of the cluster.

use std::io::{self, Read as _};
use std::path::{Path, PathBuf};

use clap::Subcommand;
use flotte_api::Exit;
use flotte_api::output::note;
use flotte_api::sinks::{DeadLetter, Rendered, Resending, SampleMessage, Sink, SinkTest, Skipping};
use flotte_text::text_file;
use flotte_text::visible::{Visible, cut};
use serde_json::{Map, Value, json};

use super::costs::{self, Consent};
use super::http::{Api, CtlError, path_segment};
use super::objects::{CHANGE_MAX, Named, bad_file, remove};
use super::show::duration;
use super::table::Table;
use super::{list, pretty, write};

const FILE_BYTES_MAX: u64 = 64 << 10;
const PAYLOAD_CHARS_MAX: usize = 40;

#[derive(Debug, Subcommand)]
pub(super) enum SinksCommand {
    /// List the sinks with their state (the default).
    List,
    /// One sink, with its settings.
    Show(Named),
    /// Create or change a sink. What is not given stays.
    Set {
        /// The name of the sink.
        name: String,
        /// A file with the settings as a JSON object; `-` reads standard input.
        #[arg(long)]
        file: PathBuf,
        #[command(flatten)]
        consent: Consent,
    },
    /// Stop sending. Messages wait in the queue.
    Pause(Named),
    /// Send again after a pause or a restore.
    Resume(Named),
    /// Connect to the target, and send an empty batch. Exits with 1 if that fails.
    Test(Named),
    /// Show what the sink would do with a message. Nothing is sent. Exits with 1 if it would become a dead letter.
    Render {
        /// The name of the sink.
        name: String,
        /// The topic of the message.
        topic: String,
        /// Its payload.
        payload: String,
        /// The client id of its publisher.
        #[arg(long, value_name = "ID")]
        clientid: Option<String>,
        /// The user name of its publisher.
        #[arg(long, value_name = "NAME")]
        username: Option<String>,
        /// The message is retained.
        #[arg(long)]
        retain: bool,
    },
    /// Make a dead letter of each record that has failed alone, so that its lane goes on. Exits with 1 if there is none.
    Skip {
        /// The name of the sink.
        name: String,
        /// Also of each record that waits behind it and fails, until the target takes one.
        #[arg(long)]
        run: bool,
    },
    /// List the messages that the target has refused.
    Dead {
        /// The name of the sink.
        name: String,
        /// Delete them instead.
        #[arg(long)]
        drop: bool,
        #[command(flatten)]
        consent: Consent,
    },
    /// Send the dead letters again.
    Resend(Named),
    /// Remove a sink, with its queue and its dead letters.
    Remove {
        /// The name of the sink.
        name: String,
        #[command(flatten)]
        consent: Consent,
    },
}

pub(super) fn run(api: &Api, json: bool, command: Option<SinksCommand>) -> Result<Exit, CtlError> {
    let path = |name: &str, rest: &str| format!("/sinks/{}{rest}", path_segment(name));
    let get = |name: &str| api.get::<Sink>(&path(name, ""), &[]);
    let post = |body: Value| {
        let sink: Sink = api.post_within("/sinks", &body, CHANGE_MAX)?;
        Ok::<_, CtlError>((json!(sink), table(&[sink])))
    };
    let pause = |name: &str, paused: bool| {
        post(json!({ "name": get(name)?.settings.name, "paused": paused }))
    };
    let (answer, text) = match command.unwrap_or(SinksCommand::List) {
        SinksCommand::List => return list(api, json, "/sinks", None, table),
        SinksCommand::Show(Named { name }) => {
            let sink = get(&name)?;
            let settings = pretty(&json!(sink.settings));
            (json!(sink), format!("{}\n{settings}", table(&[sink])))
        }
        SinksCommand::Set {
            name,
            file,
            consent,
        } => {
            let mut settings = read(&file).map_err(|why| bad_file(&file, why))?;
            if let Some(other) = settings
                .insert("name".into(), json!(name))
                .filter(|other| *other != name)
            {
                return Err(bad_file(
                    &file,
                    format!("it is for the sink {other}: change or remove its `name`"),
                ));
            }
            let asked = settings.into();
            consent.check(costs::data::of_changing_sink(api, &asked))?;
            post(asked)?
        }
        SinksCommand::Pause(Named { name }) => pause(&name, true)?,
        SinksCommand::Resume(Named { name }) => pause(&name, false)?,
        SinksCommand::Test(Named { name }) => {
            let tested: SinkTest = api.post(&path(&name, "/test"), &json!({}))?;
            if let Some(why) = &tested.error {
                json.then(|| write(&pretty(&json!(tested)))).transpose()?;
                note(format_args!("{}: {}", Visible(&name), Visible(why)));
                return Ok(Exit::Refused);
            }
            let unchecked =
                (tested.unchecked.as_ref()).map(|what| format!("not checked: {}\n", Visible(what)));
            (
                json!(tested),
                format!(
                    "the target accepts the sink\n{}",
                    unchecked.unwrap_or_default()
                ),
            )
        }
        SinksCommand::Render {
            name,
            topic,
            payload,
            clientid,
            username,
            retain,
        } => {
            let sample = SampleMessage {
                topic,
                payload: Some(payload),
                payload_base64: None,
                clientid,
                username,
                retain,
            };
            return show_rendered(&api.post(&path(&name, "/render"), &json!(sample))?, json);
        }
        SinksCommand::Skip { name, run } => {
            let path = path(&name, &format!("/skip?run={run}"));
            let skipping: Skipping = api.post(&path, &json!({}))?;
            if skipping.ids.is_empty() {
                json.then(|| write(&pretty(&json!(skipping)))).transpose()?;
                note("no record has failed alone: see `flotte ctl sinks`");
                return Ok(Exit::Refused);
            }
            let lines = skipping
                .ids
                .iter()
                .map(|id| format!("{} becomes a dead letter\n", Visible(id)));
            (json!(skipping), lines.collect())
        }
        SinksCommand::Dead {
            name, drop: false, ..
        } => {
            return list(api, json, &path(&name, "/dead"), None, dead_table);
        }
        SinksCommand::Dead { name, consent, .. } => {
            consent.check(costs::data::of_dropping_dead(api, &name))?;
            api.delete_within(&path(&name, "/dead"), CHANGE_MAX)?;
            (
                json!({ "name": name, "dropped": true }),
                "the dead letters are deleted\n".into(),
            )
        }
        SinksCommand::Resend(Named { name }) => {
            let resending: Resending =
                api.post_within(&path(&name, "/dead"), &json!({}), CHANGE_MAX)?;
            if resending.paused {
                note("the sink is paused: see `flotte ctl sinks resume`");
            }
            (
                json!(resending),
                "the dead letters will be sent again\n".into(),
            )
        }
        SinksCommand::Remove { name, consent } => {
            consent.check(costs::data::of_removing_sink(api, &name))?;
            return remove(api, json, "sink", &name);
        }
    };
    write(&if json { pretty(&answer) } else { text })?;
    Ok(Exit::Done)
}

fn show_rendered(rendered: &Rendered, json: bool) -> Result<Exit, CtlError> {
    let mut text = String::from(if rendered.skipped { "skipped\n" } else { "" });
    for output in &rendered.outputs {
        text.extend(
            output
                .topic
                .iter()
                .map(|topic| format!("{} ", Visible(topic))),
        );
        let payload = output.payload.clone().into_bytes();
        text += &format!("{}\n", Visible(String::from_utf8_lossy(&payload)));
    }
    write(&if json { pretty(&json!(rendered)) } else { text })?;
    if !rendered.matched {
        note("no filter of the sink matches this topic, so it would not get the message");
    }
    let Some(why) = &rendered.error else {
        return Ok(Exit::Done);
    };
    note(format_args!("a dead letter: {}", Visible(why)));
    Ok(Exit::Refused)
}

fn read(path: &Path) -> Result<Map<String, Value>, String> {
    let text = if path == "-" {
        io::read_to_string(io::stdin().take(FILE_BYTES_MAX + 1))
            .map_err(|error| error.to_string())?
    } else {
        text_file::read(path, FILE_BYTES_MAX).map_err(|error| error.to_string())?
    };
    if text.len() as u64 > FILE_BYTES_MAX {
        return Err(format!("it has more than {FILE_BYTES_MAX} bytes"));
    }
    serde_json::from_str(text.trim_start_matches('\u{feff}'))
        .map_err(|error| format!("not a JSON object: {error}"))
}

/// One line for each sink, and then their errors.
fn table(sinks: &[Sink]) -> String {
    let mut table = Table::new(&[
        "NAME",
        "STATE",
        "TARGET",
        "QUEUE",
        "LAG",
        "DELIVERED",
        "DEAD",
        "OVERFLOWED",
    ]);
    let mut errors = String::new();
    for Sink {
        settings,
        state,
        error,
        queue,
        delivered,
        dead,
    } in sinks
    {
        let target = match (&settings.http, &settings.postgres, &settings.kafka) {
            (Some(http), ..) => http.url.clone(),
            (_, Some(postgres), _) => postgres.url.clone(),
            (.., Some(kafka)) => format!("kafka:{}", kafka.topic),
            _ => (settings.publish.as_ref())
                .map_or("-".into(), |one| format!("publish:{}", one.topic)),
        };
        let state = json!(state).as_str().unwrap_or_default().into();
        table.push(vec![
            settings.name.clone(),
            state,
            target,
            queue.messages.to_string(),
            duration(queue.lag_ms / 1_000),
            delivered.to_string(),
            dead.to_string(),
            queue.overflowed.to_string(),
        ]);
        errors.extend(
            error
                .iter()
                .map(|error| format!("\n{}: {}\n", Visible(&settings.name), Visible(error))),
        );
    }
    table.text() + &errors
}

fn dead_table(letters: &[DeadLetter]) -> String {
    let mut table = Table::new(&["ID", "CLIENT", "TOPIC", "PAYLOAD", "REASON"]);
    for DeadLetter {
        record,
        reason,
        bytes,
    } in letters.iter().cloned()
    {
        let payload = record.payload.map_or(format!("({bytes} bytes)"), |text| {
            cut(&text, PAYLOAD_CHARS_MAX)
        });
        table.push(vec![
            record.id,
            record.clientid,
            record.topic,
            payload,
            reason,
        ]);
    }
    table.text()
}
