//! A blocking client for the admin port: readiness, status and metrics. Every request has a timeout.

use std::net::SocketAddr;
use std::time::Duration;

use serde_json::Value;

use crate::retries;

/// Only a paused node, or one that is cut off, takes this long.
const REQUEST_LIMIT: Duration = Duration::from_secs(10);
/// Timeout for requests that wait until the cluster has executed a command.
const ORDER_LIMIT: Duration = Duration::from_secs(20);
/// A debug build is slow to set up large buffers, and tests poll often.
const SMALL_BUFFER: usize = 16 << 10;
/// A body goes out in one write. A node that refuses it closes the connection, so a second write would fail.
const BODY_BUFFER: usize = 128 << 10;

/// Status code and body of a GET; `None` when the node does not answer.
pub fn get(address: SocketAddr, path: &str) -> Option<(u16, String)> {
    request(address, path, "GET")
}

/// Status code and body of a DELETE; `None` when the node does not answer.
pub fn delete(address: SocketAddr, path: &str) -> Option<(u16, String)> {
    request(address, path, "DELETE")
}

/// Status code and body of a POST of a JSON document; `None` when the node does not answer.
pub fn post(address: SocketAddr, path: &str, body: &Value) -> Option<(u16, String)> {
    retries::note_command(path);
    let sent = agent(ORDER_LIMIT, BODY_BUFFER)
        .post(format!("http://{address}{path}"))
        .content_type("application/json")
        .send(body.to_string());
    let mut answer = sent.ok()?;
    let status = answer.status().as_u16();
    Some((status, answer.body_mut().read_to_string().ok()?))
}

/// Status code, `ETag` and body of a request with one more header, which is written as `Name: value`.
pub fn exchange(
    address: SocketAddr,
    method: &str,
    path: &str,
    header: &str,
    body: &Value,
) -> (u16, String, String) {
    let (name, value) = header.split_once(": ").expect("a header");
    let request = ureq::http::Request::builder()
        .method(method)
        .uri(format!("http://{address}{path}"));
    let request = request
        .header("Content-Type", "application/json")
        .header(name, value);
    let agent = agent(ORDER_LIMIT, BODY_BUFFER);
    let sent = match body {
        Value::Null => agent.run(request.body(()).expect("a request")),
        body => agent.run(request.body(body.to_string()).expect("a request")),
    };
    let mut answer = sent.expect("an answer");
    let tag = answer
        .headers()
        .get("ETag")
        .and_then(|tag| tag.to_str().ok());
    let tag = tag.unwrap_or_default().to_owned();
    (
        answer.status().as_u16(),
        tag,
        answer.body_mut().read_to_string().expect("a body"),
    )
}

fn agent(limit: Duration, output_bytes: usize) -> ureq::Agent {
    let config = ureq::Agent::config_builder().timeout_global(Some(limit));
    let config = config
        .input_buffer_size(SMALL_BUFFER)
        .output_buffer_size(output_bytes)
        .max_response_header_size(8 << 10);
    config.http_status_as_error(false).build().into()
}

fn request(address: SocketAddr, path: &str, method: &str) -> Option<(u16, String)> {
    let agent = agent(REQUEST_LIMIT, SMALL_BUFFER);
    let url = format!("http://{address}{path}");
    let sent = if method == "DELETE" {
        agent.delete(&url).call()
    } else {
        agent.get(&url).call()
    };
    let mut answer = sent.ok()?;
    let status = answer.status().as_u16();
    Some((status, answer.body_mut().read_to_string().ok()?))
}

/// The JSON document at `path`; `None` when the node does not answer 200.
pub fn json(address: SocketAddr, path: &str) -> Option<Value> {
    let (status, body) = get(address, path)?;
    let parsed = || {
        serde_json::from_str(&body).unwrap_or_else(|e| panic!("{path} is not JSON: {e}: {body}"))
    };
    (status == 200).then(parsed)
}

/// Whether /readyz says 200.
pub fn is_ready(address: SocketAddr) -> bool {
    get(address, "/readyz").is_some_and(|(status, _)| status == 200)
}

/// The value of a metric whose name and labels begin with `series`, summed over all series.
pub fn metric(address: SocketAddr, series: &str) -> Option<f64> {
    let (_, body) = get(address, "/metrics")?;
    sum_of(&body, series)
}

/// Several metrics from one scrape. A missing metric is 0.
pub fn metrics<const N: usize>(address: SocketAddr, series: [&str; N]) -> Option<[f64; N]> {
    let (_, body) = get(address, "/metrics")?;
    Some(series.map(|series| sum_of(&body, series).unwrap_or_default()))
}

fn sum_of(body: &str, series: &str) -> Option<f64> {
    let mut lines = body
        .lines()
        .filter(|line| line.starts_with(series))
        .peekable();
    lines.peek()?;
    let value = |line: &str| {
        line.rsplit(' ')
            .next()
            .and_then(|text| text.parse::<f64>().ok())
    };
    Some(lines.filter_map(value).sum())
}
