//! Logins by token and by an HTTP service, the chain of methods, and the rules that clients bring.

mod chain;
mod emqx;
mod files;
mod http;
mod issuer;
mod jwks;
mod jwt;
mod own_rules;
mod proxies;
mod renewal;
mod shared_logins;
mod users;

use flotte_tests::broker::{START_LIMIT, fresh_dir};
use flotte_tests::run::until_blocking;
use flotte_tests::{Broker, Client, Connect, Launch, Version, admin, connect, fresh};

const OK: u8 = 0;
const BAD: u8 = 0x86;
const NOT_AUTHORIZED: u8 = 0x87;
const AWAY: u8 = 0x88;

/// Writes a file and returns its path.
fn file(text: &str) -> String {
    let path = fresh_dir("auth").join("file");
    std::fs::write(&path, text).expect("the directory is ours");
    path.display().to_string()
}

/// A node with this configuration that logs everything, so that tests can search the log for secrets.
fn start(config: &str) -> Broker {
    let launch = Launch::new("auth").env("FLOTTE_LOG__LEVEL", "trace");
    launch.arg("--config").arg(file(config)).start()
}

fn login(user: &str, password: &str) -> Connect {
    connect(fresh("c")).username(user).password(password)
}

/// The reason code of the CONNACK.
async fn code(node: &Broker, packet: Connect) -> u8 {
    let mut client = Client::dial(node.mqtt(), Version::V5).await;
    client.send(packet).await;
    client.recv_kind(2).await.reason()
}

fn metric(node: &Broker, series: &str) -> f64 {
    admin::metric(node.admin(), series).unwrap_or(0.0)
}

fn decided(node: &Broker, method: &str, result: &str) -> f64 {
    metric(
        node,
        &format!("flotte_auth_total{{method=\"{method}\",result=\"{result}\"}}"),
    )
}

fn is_up(node: &Broker, service: &str) -> bool {
    metric(
        node,
        &format!("flotte_auth_service_up{{service=\"{service}\",auth_service=\"{service}\"}}"),
    ) == 1.0
}

fn problems(node: &Broker) -> String {
    admin::json(node.admin(), "/api/v1/status").expect("a status")["problems"].to_string()
}

fn wait_for(what: &str, mut condition: impl FnMut() -> bool) {
    until_blocking(START_LIMIT, what, || condition().then_some(()));
}

/// Stops the node, and checks that neither its log nor its data directory has any of these secrets.
fn assert_kept_secret(mut node: Broker, secrets: &[&str]) {
    assert_eq!(node.sigterm(), Some(0));
    let log = node.whole_log();
    assert!(log.contains("client refused"), "the log has no debug lines");
    for secret in secrets {
        assert!(!log.contains(secret), "{secret} is in the log");
    }
    let found = std::process::Command::new("grep")
        .args(["-rlF", "-D", "skip", "-e", &secrets.join("\n")])
        .arg(node.data_dir())
        .output()
        .expect("grep runs");
    assert_eq!(found.status.code(), Some(1), "{found:?}");
}
