//! The admin port with tokens and TLS: who may do what, what the audit log says, and how `flotte ctl` gets there.

use std::io::{ErrorKind, Read, Write};
use std::net::TcpStream;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

use flotte_tests::broker::{START_LIMIT, binary, fresh_dir};
use flotte_tests::faults::netns::{self, Netns};
use flotte_tests::run::{patience, until_blocking};
use flotte_tests::secret::Secret;
use flotte_tests::{Authority, Broker, Launch, admin, skip};
use serde_json::json;

/// The routes that a viewer may use.
const READING: [&str; 16] = [
    "status",
    "nodes",
    "clients",
    "clients/x",
    "sessions",
    "sessions/x",
    "groups",
    "shares",
    "subscriptions",
    "receivers?topic=a",
    "top",
    "routes?topic=a",
    "retained",
    "why?client=x&topic=a",
    "rebalance",
    "cluster/shape",
];
/// The routes that need an operator, and one that does not exist.
const CHANGING: [&str; 14] = [
    "DELETE clients/x",
    "DELETE sessions/x",
    "DELETE retained?topic=a",
    "POST reload",
    "POST log",
    "POST drain",
    "POST rebalance",
    "POST cluster/join",
    "POST cluster/leave",
    "POST cluster/shape",
    "GET backup",
    "POST restore",
    "GET recover",
    "PUT future",
];

/// Runs `flotte` with only these variables. Returns the exit code, stdout and stderr.
pub(crate) fn flotte(line: &str, variables: &[(&str, &str)]) -> (i32, String, String) {
    let mut command = Command::new(binary());
    command
        .args(line.split(' '))
        .env_clear()
        .envs(variables.iter().copied());
    let run = command.output().expect("it runs");
    let text = |bytes| String::from_utf8(bytes).expect("text");
    (
        run.status.code().expect("no signal"),
        text(run.stdout),
        text(run.stderr),
    )
}

#[track_caller]
fn assert_ends(line: &str, code: i32, words: &str) {
    let (found, out, err) = flotte(line, &[]);
    assert!(
        found == code && (out.contains(words) || err.contains(words)),
        "{line}: {found}: {out}{err}"
    );
}

/// A tokens file. Each token is also saved beside it, under its name.
pub(crate) struct Tokens(pub(crate) PathBuf);

impl Tokens {
    pub(crate) fn new() -> Self {
        Self(fresh_dir("tokens").join("tokens"))
    }

    pub(crate) fn add(&self, name: &str, options: &str) -> String {
        let (code, token, err) = flotte(
            &format!("token new {} {name} {options}", self.0.display()),
            &[],
        );
        assert_eq!((code, token.lines().count()), (0, 1), "{err}");
        std::fs::write(self.0.with_file_name(name), &token).unwrap();
        token.trim_end().to_owned()
    }

    pub(crate) fn launch(&self) -> Launch {
        Launch::new("admin").env("FLOTTE_ADMIN__TOKENS_FILE", self.0.display())
    }
}

/// Sends a request such as "GET /metrics" under the name of a Kubernetes Service.
fn send(node: &Broker, request: &str, token: Option<&str>, body: &str) -> TcpStream {
    let mut stream = TcpStream::connect(node.admin()).unwrap();
    stream.set_read_timeout(Some(patience())).unwrap();
    let authorization = token.map(|token| format!("Authorization: Bearer {token}\r\n"));
    let text = format!(
        "{request} HTTP/1.1\r\nHost: flotte.iot.svc\r\nConnection: close\r\nContent-Type: application/json\r\n\
         Content-Length: {}\r\n{}\r\n{body}",
        body.len(),
        authorization.unwrap_or_default()
    );
    stream.write_all(text.as_bytes()).unwrap();
    stream
}

/// The status and the whole response.
fn ask(node: &Broker, request: &str, token: Option<&str>) -> (u16, String) {
    let mut text = String::new();
    send(node, request, token, "")
        .read_to_string(&mut text)
        .unwrap();
    (text[9..12].parse().unwrap(), text)
}

fn wait(what: &str, condition: impl Fn() -> bool) {
    until_blocking(START_LIMIT, what, || condition().then_some(()));
}

/// The audit lines that have all these words.
fn audited(node: &Broker, words: &[&str]) -> usize {
    let fits = |line: &&str| {
        line.contains("flotte::audit") && words.iter().all(|word| line.contains(word))
    };
    node.whole_log().lines().filter(fits).count()
}

#[test]
fn every_route_needs_a_token_and_every_change_an_operator() {
    let tokens = Tokens::new();
    let (viewer, operator) = (
        tokens.add("eve", "--role viewer"),
        tokens.add("ops", "--role operator"),
    );
    let node = tokens.launch().start();
    for path in ["healthz", "readyz", "metrics"] {
        assert_eq!(ask(&node, &format!("GET /{path}"), None).0, 200);
    }
    let stored = std::fs::read_to_string(&tokens.0).unwrap();
    let hash = stored.trim_end().rsplit(':').next().unwrap();
    let reading = READING.map(|path| format!("GET /api/v1/{path}"));
    let changing = CHANGING.map(|route| route.replace(' ', " /api/v1/"));
    for request in reading.iter().chain(&changing) {
        for token in [None, Some("short"), Some(&operator[1..]), Some(hash)] {
            let (status, text) = ask(&node, request, token);
            let is_problem = text.contains("application/problem+json")
                && text.contains("www-authenticate: Bearer");
            assert!(status == 401 && is_problem, "{request}: {text}");
        }
    }
    for request in &reading {
        let (status, text) = ask(&node, request, Some(&viewer));
        assert!(
            status == 200 || status == 404 && text.contains("`x`"),
            "{request}: {text}"
        );
    }
    for request in &changing {
        assert_eq!(ask(&node, request, Some(&viewer)).0, 403, "{request}");
    }
    assert_eq!(ask(&node, "POST /api/v1/reload", Some(&operator)).0, 200);
    wait("the last line", || {
        audited(&node, &["token:ops", "result=200"]) == 1
    });
    assert_eq!(
        audited(&node, &["token:eve", "result=role"]),
        CHANGING.len()
    );
    for reason in ["result=no_token", "result=bad_token"] {
        assert_eq!(audited(&node, &["from=127.0.0.1", reason]), 1);
    }
    let refused = admin::metric(
        node.admin(),
        "flotte_admin_requests_refused_total{reason=\"no_token\"}",
    );
    assert_eq!(refused, Some((READING.len() + CHANGING.len()) as f64));
    let written = stored.clone() + &node.whole_log();
    assert!(!written.contains(&viewer[4..]) && !written.contains(&operator[4..]));
}

#[test]
fn revoked_and_expired_tokens_fail_and_a_damaged_file_changes_nothing() {
    let tokens = Tokens::new();
    let (file, token) = (tokens.0.display(), tokens.add("ops", "--role operator"));
    let brief = tokens.add("brief", "--role operator --expires-in 1s");
    let node = tokens.launch().start();
    let status = |token| ask(&node, "GET /api/v1/status", token);
    wait("the expiry", || {
        status(Some(&brief)).1.contains("`brief` has expired")
    });
    assert_ends(&format!("token list {file}"), 0, "(expired)");
    let good = std::fs::read_to_string(&tokens.0).unwrap();
    std::fs::write(&tokens.0, format!("{good}{token}\n")).unwrap();
    wait("the problem", || {
        status(Some(&token))
            .1
            .contains("admin tokens: not reloaded")
    });
    wait("the log line", || node.logged("line 4: expected"));
    assert!(!node.whole_log().contains(&token));
    std::fs::write(&tokens.0, good).unwrap();
    for name in ["brief", "ops"] {
        assert_ends(&format!("token revoke {file} {name}"), 0, "is revoked");
    }
    wait("the revocation", || status(Some(&token)).0 == 401);
    assert_eq!(admin::get(node.admin(), "/api/v1/status").unwrap().0, 401);
    assert_ends(
        &format!("ctl --data-dir {} reload", node.data_dir().display()),
        0,
        "admin tokens: reloaded",
    );
}

#[test]
fn changes_are_audited_at_any_log_level_also_if_the_caller_hangs_up() {
    // The join waits for an answer from this port, so the caller can hang up meanwhile.
    let silent = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let tokens = Tokens::new();
    let token = tokens.add("ops", "--role operator");
    let node = tokens.launch().env("FLOTTE_LOG__LEVEL", "off").start();
    let ctl = format!("ctl --data-dir {}", node.data_dir().display());
    assert_ends(
        &format!("{ctl} log error,flotte::audit=off"),
        0,
        "log level",
    );
    assert_ends(&format!("{ctl} status"), 0, "admin");
    let address = silent.local_addr().unwrap().to_string();
    let caller = send(
        &node,
        "POST /api/v1/cluster/join",
        Some(&token),
        &json!({ "address": address }).to_string(),
    );
    let contacted = silent.accept().unwrap();
    caller.shutdown(std::net::Shutdown::Write).unwrap();
    assert_eq!(
        (&caller).read(&mut [0]).unwrap(),
        0,
        "the node has noticed it"
    );
    drop((silent, contacted));
    let join = [
        "token:ops",
        "from=127.0.0.1:",
        "POST /api/v1/cluster/join",
        &address,
    ];
    wait("the line of the join", || audited(&node, &join) == 1);
    assert_eq!(
        audited(&node, &["who=\"socket\"", "/api/v1/log", "result=200"]),
        1
    );
    assert_eq!(
        (audited(&node, &[]), audited(&node, &["interrupted"])),
        (2, 0)
    );
}

fn with_tls(launch: Launch, cert: &Path) -> Launch {
    launch.env("FLOTTE_ADMIN__TLS__CERT", cert.display()).env(
        "FLOTTE_ADMIN__TLS__KEY",
        cert.with_extension("key").display(),
    )
}

#[test]
fn ctl_works_over_tls_and_explains_each_mistake() {
    let (tokens, certs) = (Tokens::new(), fresh_dir("certs"));
    let token = tokens.add("ops", "--role operator");
    tokens.add("eve", "--role viewer");
    assert_ends(
        &format!("config dev-certs {}", certs.display()),
        0,
        "[admin.tls]",
    );
    let node = with_tls(tokens.launch(), &certs.join("server.pem")).start();
    let elsewhere = Launch::new("elsewhere").bind("admin", ([127, 0, 0, 2], 0).into());
    let elsewhere = with_tls(elsewhere, &certs.join("server.pem")).start();
    let (number, ca) = (
        node.admin().port(),
        certs.join("ca.pem").display().to_string(),
    );
    let url = format!("https://localhost:{number}");
    let ctl = format!("ctl --url {url} --cafile {ca}");
    let holder = |name: &str| {
        format!(
            "{ctl} --token-file {}",
            tokens.0.with_file_name(name).display()
        )
    };
    let variables = [
        ("FLOTTE_URL", &*url),
        ("FLOTTE_CAFILE", &*ca),
        ("FLOTTE_TOKEN", &*token),
    ];
    assert_eq!(flotte("ctl nodes", &variables).0, 0);
    std::fs::write(tokens.0.with_file_name("wrong"), token.to_uppercase()).unwrap();
    let other = Authority::new().path("ca.pem").display().to_string();
    let ops = holder("ops");
    let (wrong, eve, hashes) = (holder("wrong"), holder("eve"), holder("tokens"));
    let (distrusting, plain) = (ops.replace(&ca, &other), ops.replace("https", "http"));
    let misnamed = ops.replace(&url, &format!("https://{}", elsewhere.admin()));
    for (ctl, command, code, words) in [
        (&ctl, "health --ready", 0, "ready"),
        (&ops, "reload", 0, "admin certificate: reloaded"),
        (&ops, "clients kick nobody", 1, "nobody"),
        (&ctl, "status", 1, "--token-file"),
        (&wrong, "status", 1, "wrong or revoked"),
        (&eve, "drain", 1, "needs the role operator"),
        (&hashes, "status", 2, "not the node's file of hashes"),
        (&distrusting, "status", 69, "no trusted CA"),
        (&misnamed, "status", 69, "not valid for name"),
        (&plain, "status", 1, "expects TLS"),
        (&plain, "ready", 1, "expects TLS"),
    ] {
        assert_ends(&format!("{ctl} {command}"), code, words);
    }
    let backup = format!("backup {}", certs.join("backup").display());
    assert_ends(&format!("{eve} {backup}"), 1, "needs the role operator");
    assert_ends(&format!("{ops} {backup}"), 0, "");
    let line = ["token:ops", "GET /api/v1/backup", "result=200"];
    wait("the line of the backup", || audited(&node, &line) == 1);
}

#[test]
fn unfinished_handshakes_do_not_hold_the_port() {
    let authority = Authority::new();
    let node = with_tls(Launch::new("admin"), &authority.path("server.pem")).start();
    // More unfinished handshakes than the port has slots.
    let stall = |_| {
        let mut stream = TcpStream::connect(node.admin()).unwrap();
        stream.write_all(&[0x16, 3, 1]).unwrap();
        stream
    };
    let began = Instant::now();
    let stalled: Vec<TcpStream> = (0..100).map(stall).collect();
    // A connection that finds no slot takes that of an old one, or waits in the annex for a short time.
    stalled
        .iter()
        .for_each(|one| one.set_nonblocking(true).unwrap());
    wait("an eviction", || {
        let is_closed = |mut one: &TcpStream| {
            !one.read(&mut [0])
                .is_err_and(|error| error.kind() == ErrorKind::WouldBlock)
        };
        stalled.iter().any(is_closed)
    });
    assert!(
        began.elapsed() < Duration::from_secs(10),
        "it was evicted before its timeout"
    );
    let ca = authority.path("ca.pem");
    assert_ends(
        &format!(
            "ctl --url https://{} --cafile {} ready",
            node.admin(),
            ca.display()
        ),
        0,
        "ready",
    );
}

#[test]
fn a_changed_certificate_applies_but_a_damaged_one_does_not() {
    let (old, new, secret) = (Authority::new(), Authority::new(), Secret::empty());
    let set = |cert: &Authority, key: &Authority| {
        let read = |path| std::fs::read_to_string(path).unwrap();
        secret.set(&[
            ("tls.pem", &read(cert.path("server.pem"))),
            ("tls.key", &read(key.path("server.key"))),
        ]);
    };
    set(&old, &old);
    let node = with_tls(Launch::new("admin"), secret.path("tls.pem").as_ref()).start();
    let is_signed_by = |ca: &Authority| {
        let line = format!(
            "ctl --url https://{} --cafile {} status",
            node.admin(),
            ca.path("ca.pem").display()
        );
        flotte(&line, &[]).0 == 0
    };
    set(&new, &old);
    wait("the error", || node.logged("admin.tls.key"));
    assert!(is_signed_by(&old));
    set(&new, &new);
    wait("the new certificate", || is_signed_by(&new));
    assert!(!is_signed_by(&old));
}

#[test]
fn the_network_gets_the_api_only_with_tokens() {
    if let Some(reason) = netns::missing() {
        skip!(reason);
    }
    let (netns, tokens, certs) = (Netns::new(1), Tokens::new(), fresh_dir("certs"));
    let (address, dir) = (netns.socket(1, 8080), certs.display());
    let public = |launch: Launch| launch.namespace(&netns.name(1)).bind("admin", address);
    let node = public(Launch::new("admin")).start();
    assert_eq!(ask(&node, "GET /metrics", None).0, 200);
    for command in ["status", "drain"] {
        assert_ends(
            &format!("ctl --url http://{address} {command}"),
            1,
            "`admin.tokens_file`",
        );
    }
    drop(node);
    let token = tokens.add("ops", "--role operator");
    let (code, log) = public(tokens.launch()).run_to_end(START_LIMIT);
    assert!(
        code == Some(64) && log.contains("`admin.insecure = true`"),
        "{log}"
    );
    assert_ends(
        &format!("config dev-certs {dir} --host {}", address.ip()),
        0,
        "",
    );
    let node = with_tls(public(tokens.launch()), &certs.join("server.pem")).start();
    let drain = format!("ctl --url https://{address} --cafile {dir}/ca.pem drain");
    assert_ends(&drain, 1, "needs a token");
    assert_eq!(flotte(&drain, &[("FLOTTE_TOKEN", &token)]).0, 0);
    let from = format!("from={}:", netns.address(254));
    wait("the line", || {
        audited(&node, &["token:ops", &from, "/drain"]) == 1
    });
}

#[test]
fn health_needs_no_token_and_exits_with_0_or_1() {
    let tokens = Tokens::new();
    tokens.add("ops", "--role operator");
    let mut node = tokens.launch().start();
    let dir = node.data_dir().display().to_string();
    let health = || {
        let variables = [("FLOTTE_NODE__DATA_DIR", &*dir)];
        ["ctl health", "ctl health --ready"].map(|line| flotte(line, &variables).0)
    };
    assert_eq!(health(), [0, 0]);
    assert_ends(&format!("ctl --data-dir {dir} drain"), 0, "draining");
    wait("the drain", || health() == [0, 1]);
    node.kill9();
    assert_eq!(health(), [1, 1]);
}
