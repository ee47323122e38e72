//! `flotte ctl request`: sends a command to a device, and prints its answer.

use std::time::Duration;

use clap::Args;
use flotte_api::Exit;
use flotte_api::output::print_payload;
use flotte_api::requests::{DeviceAnswer, DeviceRequest, TIMEOUT_MS_MAX};
use serde_json::json;

use super::http::{Api, CtlError};
use super::{pretty, write, written};

/// The node has this much longer than the device.
const SLACK: Duration = Duration::from_secs(10);

#[derive(Debug, Args)]
pub(super) struct Arguments {
    /// The topic of the command, without wildcards.
    topic: String,
    /// The payload of the command.
    payload: String,
    /// The topic on which the device answers.
    #[arg(long, value_name = "TOPIC")]
    response_topic: String,
    /// Which message is the answer: `correlation` (MQTT 5), a JSON pointer such as `/id`, or `any`.
    #[arg(long = "match", value_name = "HOW", default_value = "correlation")]
    matching: String,
    /// How long to wait. The command expires after this time.
    #[arg(long, value_name = "TIME", default_value = "10s", value_parser = timeout_ms)]
    timeout: u32,
    /// The QoS of the command.
    #[arg(short, long, default_value_t = 1, value_parser = clap::value_parser!(u8).range(0..=2))]
    qos: u8,
    /// The mountpoint of the device's listener.
    #[arg(long, value_name = "PREFIX")]
    mountpoint: Option<String>,
}

impl Arguments {
    pub(super) fn run(self, api: &Api, json: bool) -> Result<Exit, CtlError> {
        let request = DeviceRequest {
            topic: self.topic,
            payload: Some(self.payload),
            payload_base64: None,
            response_topic: self.response_topic,
            matching: Some(self.matching),
            timeout_ms: self.timeout,
            qos: self.qos,
            content_type: None,
            user_properties: Vec::new(),
            mountpoint: self.mountpoint,
        };
        let limit = Duration::from_millis(self.timeout.into()) + SLACK;
        let answer: DeviceAnswer = api.post_within("/requests", &json!(request), limit)?;
        if json {
            return write(&pretty(&json!(answer))).map(|()| Exit::Done);
        }
        written(print_payload(&answer.payload.into_bytes()))?;
        Ok(Exit::Done)
    }
}

fn timeout_ms(text: &str) -> Result<u32, &'static str> {
    let time = humantime::parse_duration(text).ok();
    let ms = time.and_then(|time| u32::try_from(time.as_millis()).ok());
    let ms = ms.filter(|ms| (1..=TIMEOUT_MS_MAX).contains(ms));
    ms.ok_or("expected a time from 1ms to 5m, such as 500ms or 10s")
}
