//! Tests `ctl` against a mock node.
#![allow(clippy::unwrap_used)]

use std::io::{BufRead as _, BufReader, Read, Write};
use std::net::TcpListener;
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixListener;
use std::thread::JoinHandle;

use clap::Parser;
use flotte_api::Failure as _;
use flotte_api::clients::Client;
use flotte_transport::unix_socket::SocketFile;

use super::*;

#[derive(Debug, Parser)]
struct CommandLine {
    #[command(flatten)]
    arguments: Arguments,
}

/// Starts a mock node that sends `answers` in order. Its thread returns the request heads.
fn node(answers: Vec<(&'static str, String)>) -> (String, JoinHandle<Vec<String>>) {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let url = format!("http://{}/", listener.local_addr().unwrap());
    let accept = move || listener.accept().unwrap().0;
    let served = std::thread::spawn(move || serve(answers, accept, |s| s.try_clone().unwrap()));
    (url, served)
}

fn serve<S: Read + Write>(
    answers: Vec<(&'static str, String)>,
    accept: impl Fn() -> S,
    clone: impl Fn(&S) -> S,
) -> Vec<String> {
    let serve = |(status, body): (&str, String)| {
        let mut stream = accept();
        let mut request = BufReader::new(clone(&stream));
        let lines = request.by_ref().lines().map(Result::unwrap);
        let head: Vec<String> = lines.take_while(|line| !line.is_empty()).collect();
        // Read the whole body. Closing with unread data resets the connection, and the response may be lost.
        let sent = head.iter().find_map(|line| {
            let (name, value) = line.split_once(':')?;
            let is_length = name.eq_ignore_ascii_case("content-length");
            is_length.then(|| value.trim().parse().unwrap())
        });
        request.read_exact(&mut vec![0; sent.unwrap_or(0)]).unwrap();
        let len = body.len();
        write!(
            stream,
            "HTTP/1.1 {status}\r\nContent-Length: {len}\r\nConnection: close\r\n\r\n{body}"
        )
        .unwrap();
        head.join("\n")
    };
    answers.into_iter().map(serve).collect()
}

fn run(url: &str, line: &str) -> Result<Exit, CtlError> {
    let words = ["ctl", "--url", url].into_iter().chain(line.split(' '));
    CommandLine::try_parse_from(words).unwrap().arguments.run()
}

fn client(id: &str) -> Client {
    Client {
        client_id: id.to_owned(),
        username: None,
        node: "n1".to_owned(),
        version: Some("5.0".to_owned()),
        address: Some("127.0.0.1:5".to_owned()),
        connected_at: Some("2026-11-21T10:00:00Z".to_owned()),
        keep_alive_s: Some(60),
        clean_start: Some(true),
        session: "live".to_owned(),
        connected: true,
        subscriptions: 1,
        ..Client::default()
    }
}

fn page(clients: &[Client], next: Option<&str>) -> String {
    let page = Page::of_one_node(clients.to_vec(), next.map(str::to_owned));
    serde_json::to_string(&page).unwrap()
}

#[test]
fn the_status_of_a_newer_node_is_shown() {
    let text = r#"{"cluster_id":"c","node":{"name":"n1","id":"7","incarnation":2,"version":"0.1.0","uptime_s":61,"new":1},
        "state":"up","lease_ms_left":1200,"nodes":[{"name":"n1","id":"7","state":"up","incarnation":2,"address":"n1:7883","leader":true,"voter":true}],
        "groups":[{"id":0,"role":"leader","term":3,"leader":"n1","applied":9,"committed":9,"voters":["n1"]}],"clients":4,"problems":["slow disk"]}"#;
    let shown = cluster::status::text(&serde_json::from_str(text).unwrap());
    let expected = "problem: slow disk\n\
                    \n\
                    cluster  c\n\
                    node     n1 (id 7, incarnation 2)\n\
                    version  0.1.0\n\
                    uptime   1 min 1 s\n\
                    state    up\n\
                    lease    1200 ms left\n\
                    clients  4\n\
                    \n\
                    NODE  STATE  META    ADDRESS  INCARNATION  SINCE  LEVEL  ID  ZONE\n\
                    n1    up     leader  n1:7883  2            -      -      7   -\n\
                    \n\
                    GROUP  ROLE    TERM  LEADER  APPLIED  COMMITTED  VOTERS  NOT REACHED\n\
                    meta   leader  3     n1      9        9          n1      -\n";
    assert_eq!(shown, expected);
}

#[test]
fn voters_that_change_are_shown_with_both_sets() {
    let text = r#"{"cluster_id":"c","node":{"name":"n1","id":"7","incarnation":2,"version":"0.1.0","uptime_s":61},
        "state":"up","lease_ms_left":1200,"nodes":[],"clients":4,
        "groups":[{"id":3,"role":"leader","term":3,"leader":"n1","applied":9,"committed":9,"voters":["n1","n2","n3"],
        "change":{"from":["n1","n2"],"to":["n1","n2","n3"]}}]}"#;
    let shown = cluster::status::text(&serde_json::from_str(text).unwrap());
    assert!(shown.contains("n1, n2 -> n1, n2, n3"), "{shown}");
}

/// Half-way through an upgrade.
#[test]
fn status_shows_the_feature_level_and_the_nodes_that_limit_it() {
    let node = |name: &str, level: u32| {
        format!(
            r#"{{"name":"{name}","id":"7","state":"up","incarnation":2,"address":"{name}:7883","leader":false,"voter":true,"feature_level":{level}}}"#
        )
    };
    let status = |used: u32, levels: [u32; 3]| {
        let [a, b, c] = levels;
        let nodes = [node("n1", a), node("n2", b), node("n3", c)].join(",");
        let text = format!(
            r#"{{"cluster_id":"c","node":{{"name":"n1","id":"7","incarnation":2,"version":"0.1.0","uptime_s":61}},
            "state":"up","lease_ms_left":1200,"nodes":[{nodes}],"groups":[],"clients":4,"feature_level":{used}}}"#
        );
        cluster::status::text(&serde_json::from_str(&text).unwrap())
    };
    let mixed = status(2, [3, 2, 2]);
    let expected = "feature level  2 (some nodes support a higher level; waiting for: n2, n3)\n";
    assert!(mixed.contains(expected), "{mixed}");
    assert!(status(3, [3, 3, 3]).contains("feature level  3\n"));
}

/// The node may wait for two barriers plus T: 2(2T + 1.2 s) + T, with the longest T of all members.
#[test]
fn the_forced_removal_timeout_covers_the_worst_case() {
    let member = |name: &str, t_ms: u32| {
        format!(
            r#"{{"name":"{name}","id":"7","state":"up","incarnation":2,"address":"{name}:7883","leader":false,"voter":true,"down_after_ms":{t_ms}}}"#
        )
    };
    let text = format!(
        r#"{{"cluster_id":"c","node":{{"name":"n1","id":"7","incarnation":2,"version":"0.1.0","uptime_s":61}},
        "state":"up","lease_ms_left":1200,"nodes":[{},{}],"groups":[],"clients":4,"feature_level":1}}"#,
        member("n1", 2_000),
        member("n2", 60_000)
    );
    let limit = super::leave::removal_max(&serde_json::from_str(&text).unwrap());
    assert!(limit.as_secs() >= 2 * (2 * 60 + 2) + 60, "{limit:?}");
    let (url, served) = node(vec![("200 OK", text), ("200 OK", "{}".into())]);
    let done = run(&url, "leave --force n2").unwrap();
    assert_eq!(done, Exit::Done);
    let asked = served.join().unwrap();
    assert!(asked[0].starts_with("GET /api/v1/status"), "{asked:?}");
    assert!(
        asked[1].starts_with("POST /api/v1/cluster/leave"),
        "{asked:?}"
    );
}

/// A status response from n1. `n3` gives the state and the leaving flag of n3, if it is a member.
fn status_with(state: &str, n3: Option<(&str, bool)>, problems: &str) -> String {
    let member = |(name, state, leaving): (&str, &str, bool)| {
        format!(
            r#"{{"name":"{name}","id":"7","state":"{state}","incarnation":2,"address":"a:1","leader":false,"voter":true,"leaving":{leaving}}}"#
        )
    };
    let n3 = n3.map(|(state, leaving)| member(("n3", state, leaving)));
    let nodes = [Some(member(("n1", "up", false))), n3];
    let nodes: Vec<String> = nodes.into_iter().flatten().collect();
    format!(
        r#"{{"cluster_id":"c","node":{{"name":"n1","id":"7","incarnation":2,"version":"0.1.0","uptime_s":61}},
        "state":"{state}","lease_ms_left":1200,"nodes":[{}],"groups":[],"clients":4,"problems":[{problems}]}}"#,
        nodes.join(",")
    )
}

#[test]
fn leave_waits_until_the_node_is_no_longer_a_member() {
    let answers = vec![
        ("200 OK", status_with("up", Some(("up", false)), "")),
        ("202 Accepted", r#"{"node":"n3"}"#.to_owned()),
        // The replica on n1 has not applied the request yet.
        ("200 OK", status_with("up", Some(("up", false)), "")),
        ("200 OK", status_with("up", Some(("up", true)), "")),
        ("200 OK", status_with("up", Some(("down", true)), "")),
        ("200 OK", status_with("up", None, "")),
    ];
    let count = answers.len();
    let (url, served) = node(answers);
    assert_eq!(run(&url, "leave n3 --yes").unwrap(), Exit::Done);
    assert_eq!(served.join().unwrap().len(), count);
}

#[test]
fn leave_of_the_contacted_node_waits_for_state_left() {
    let (url, served) = node(vec![
        ("200 OK", status_with("up", None, "")),
        ("202 Accepted", "{}".to_owned()),
        ("200 OK", status_with("draining", None, "")),
        ("200 OK", status_with("left", None, "")),
    ]);
    // The node still lists itself as a member that is not leaving. Only its state shows that it has left.
    assert_eq!(run(&url, "leave").unwrap(), Exit::Done);
    served.join().unwrap();
}

#[test]
fn leave_fails_if_it_is_cancelled_while_waiting() {
    let (url, served) = node(vec![
        ("200 OK", status_with("up", Some(("up", false)), "")),
        ("202 Accepted", "{}".to_owned()),
        ("200 OK", status_with("up", Some(("up", true)), "")),
        ("200 OK", status_with("up", Some(("up", false)), "")),
    ]);
    let error = run(&url, "leave n3 --yes").unwrap_err();
    assert_eq!(error.exit(), Exit::Refused);
    assert_eq!(error.to_string(), "n3 was asked to stay");
    served.join().unwrap();
}

#[test]
fn a_drain_can_be_undone() {
    let (url, served) = node(vec![("200 OK", r#"{"undo":true}"#.to_owned())]);
    assert_eq!(run(&url, "drain --undo").unwrap(), Exit::Done);
    assert!(served.join().unwrap()[0].starts_with("POST /api/v1/drain"));
    let both = ["ctl", "drain", "--stop", "--undo"];
    assert!(CommandLine::try_parse_from(both).is_err());
}

#[test]
fn join_waits_until_the_node_is_up() {
    let status = |cluster: &str, state: &str| {
        format!(
            r#"{{"cluster_id":"{cluster}","node":{{"name":"n4","id":"7","incarnation":1,"version":"0.1.0","uptime_s":1}},
            "state":"{state}","lease_ms_left":null,"nodes":[],"groups":[],"clients":0,"problems":["asking to join"]}}"#
        )
    };
    let joining = r#"{"cluster_id":"b","addresses":["n1:7883"],"retained":0,"sessions":0}"#;
    let (url, served) = node(vec![
        ("202 Accepted", joining.to_owned()),
        ("200 OK", status("a", "draining")),
        ("200 OK", status("b", "joining")),
        ("200 OK", status("b", "up")),
    ]);
    assert_eq!(run(&url, "join n1:7883").unwrap(), Exit::Done);
    let requests = served.join().unwrap();
    assert!(
        requests[0].starts_with("POST /api/v1/cluster/join"),
        "{requests:?}"
    );
    assert_eq!(requests.len(), 4);
}

#[test]
fn every_page_of_clients_is_fetched() {
    for line in ["clients", "clients list", "--json clients"] {
        let (url, served) = node(vec![
            ("200 OK", page(&[client("a")], Some("a b"))),
            ("200 OK", page(&[client("b")], None)),
        ]);
        assert_eq!(run(&url, line).unwrap(), Exit::Done);
        let requests = served.join().unwrap();
        assert!(
            requests[0].starts_with("GET /api/v1/clients?limit=500 HTTP"),
            "{}",
            requests[0]
        );
        assert!(
            requests[1].starts_with("GET /api/v1/clients?limit=500&cursor=a%20b HTTP"),
            "{}",
            requests[1]
        );
    }
}

#[test]
fn filters_are_not_sent_to_a_node_that_would_ignore_them() {
    let old = r#"{"items":[{"client_id":"a","queued":0}]}"#;
    let (url, _served) = node(vec![("200 OK", old.to_owned())]);
    let error = run(&url, "clients list --prefix b").unwrap_err();
    assert!(error.to_string().contains("older version"), "{error}");
}

#[test]
fn client_identifiers_are_percent_encoded() {
    let (url, served) = node(vec![
        ("200 OK", page(&[], None)),
        ("204 No Content", String::new()),
    ]);
    assert_eq!(run(&url, "clients kick a/b%?é").unwrap(), Exit::Done);
    assert!(served.join().unwrap()[1].starts_with("DELETE /api/v1/clients/a%2Fb%25%3F%C3%A9 HTTP"));
    assert_eq!(path_segment(".."), "%2E%2E");
}

#[test]
fn the_token_is_sent_to_the_node() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("token");
    std::fs::write(&path, "secret\n").unwrap();
    let (url, served) = node(vec![("200 OK", r#"{"items":[]}"#.to_owned())]);
    run(&url, &format!("nodes --token-file {}", path.display())).unwrap();
    assert!(
        served.join().unwrap()[0]
            .to_ascii_lowercase()
            .contains("authorization: bearer secret")
    );
    std::fs::write(&path, "two\nlines\n").unwrap();
    let error = run(&url, &format!("nodes --token-file {}", path.display())).unwrap_err();
    assert_eq!(error.exit(), Exit::Usage);
}

#[test]
fn a_problem_document_is_reported_with_exit_code_1() {
    let problem = r#"{"type":"about:blank","title":"No such client","status":404,"detail":"nobody is called x"}"#;
    let (url, _served) = node(vec![
        ("404 Not Found", problem.to_owned()),
        ("503 Service Unavailable", "busy".to_owned()),
    ]);
    let error = run(&url, "clients show x").unwrap_err();
    assert_eq!(
        (error.to_string().as_str(), error.exit()),
        ("No such client: nobody is called x", Exit::Refused)
    );
    assert!(
        run(&url, "status")
            .unwrap_err()
            .to_string()
            .ends_with("answers 503 Service Unavailable")
    );
}

#[test]
fn reload_reports_the_result_of_each_part() {
    let answer = r#"{"parts":[{"name":"acl","ok":true},{"name":"users","ok":false,"error":"gone"}],"restart":["node.name"]}"#;
    for line in ["reload", "--json reload"] {
        let (url, served) = node(vec![("200 OK", answer.to_owned())]);
        assert_eq!(run(&url, line).unwrap(), Exit::Done);
        assert!(served.join().unwrap()[0].starts_with("POST /api/v1/reload HTTP"));
    }
    assert_eq!(
        show::reload(&serde_json::from_str(answer).unwrap()),
        "acl: reloaded\nusers: not reloaded: gone\nnode.name: changed; it needs a restart\n"
    );
}

#[test]
fn log_sets_the_level_or_reports_the_refusal() {
    let problem = r#"{"title":"Invalid log level","status":400,"detail":"`loud` is neither"}"#;
    let (url, served) = node(vec![
        ("200 OK", r#"{"level":"debug"}"#.to_owned()),
        ("400 Bad Request", problem.to_owned()),
    ]);
    assert_eq!(run(&url, "log debug").unwrap(), Exit::Done);
    let error = run(&url, "log loud").unwrap_err();
    assert_eq!(error.to_string(), "Invalid log level: `loud` is neither");
    assert!(served.join().unwrap()[0].starts_with("POST /api/v1/log HTTP"));
}

#[test]
fn a_closed_port_or_foreign_server_exits_as_unreachable() {
    let free = TcpListener::bind("127.0.0.1:0")
        .unwrap()
        .local_addr()
        .unwrap();
    assert_eq!(
        run(&format!("http://{free}"), "status").unwrap_err().exit(),
        Exit::Unreachable
    );
    let (url, _served) = node(vec![("200 OK", "<html>".to_owned())]);
    assert_eq!(run(&url, "status").unwrap_err().exit(), Exit::Unreachable);
}

#[test]
fn the_node_is_selected_by_flags_then_environment_then_default() {
    let target = |line: &str, variables: &[(&str, &str)]| {
        let words = format!("ctl {line} status");
        let arguments = CommandLine::try_parse_from(words.split_whitespace())
            .unwrap()
            .arguments;
        let found = |name: &str| variables.iter().find(|(known, _)| *known == name);
        arguments.target(|name| found(name).map(|(_, value)| value.into()))
    };
    let url = |url: &str| Target::Url(url.to_owned());
    let variables = [("FLOTTE_URL", "http://a"), ("FLOTTE_NODE__DATA_DIR", "/d")];
    let empty = [("FLOTTE_URL", ""), ("FLOTTE_NODE__DATA_DIR", "")];
    for nothing in [&[][..], &empty] {
        assert_eq!(target("", nothing), Target::Near("./flotte-data".into()));
    }
    assert_eq!(target("", &variables[1..]), Target::Near("/d".into()));
    assert_eq!(target("", &variables), url("http://a"));
    assert_eq!(
        target("--data-dir /e", &variables),
        Target::DataDir("/e".into())
    );
    assert_eq!(target("--url http://b", &variables), url("http://b"));
}

#[test]
fn requests_work_over_the_admin_socket() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("admin.sock");
    let (socket, _file) = SocketFile::bind(&path, 0o600, 8).unwrap();
    socket.set_nonblocking(false).unwrap();
    let listener = UnixListener::from(OwnedFd::from(socket));
    let answers = vec![
        ("200 OK", r#"{"ready":true,"reasons":[]}"#.to_owned()),
        (
            "503 Service Unavailable",
            r#"{"ready":false,"reasons":["it drains"]}"#.to_owned(),
        ),
    ];
    let served = std::thread::spawn(move || {
        serve(
            answers,
            || listener.accept().unwrap().0,
            |s| s.try_clone().unwrap(),
        )
    });
    let api = Api::new(&Target::DataDir(dir.path().into()), &Credentials::default()).unwrap();
    assert_eq!(ready(&api, false).unwrap(), Exit::Done);
    let error = ready(&api, false).unwrap_err();
    assert_eq!(
        (error.to_string().as_str(), error.exit()),
        ("not ready: it drains", Exit::Refused)
    );
    assert!(served.join().unwrap()[0].starts_with("GET /readyz HTTP"));
}

#[test]
fn the_unreachable_error_names_the_socket() {
    let dir = tempfile::tempdir().unwrap();
    let line = format!("ctl --data-dir {} status", dir.path().display());
    let arguments = CommandLine::try_parse_from(line.split(' '))
        .unwrap()
        .arguments;
    let error = arguments.run().unwrap_err();
    assert_eq!(error.exit(), Exit::Unreachable);
    assert!(error.to_string().contains("admin.sock"), "{error}");
}

#[test]
fn a_bad_url_exits_with_2() {
    for url in ["127.0.0.1:8080", "ftp://127.0.0.1:8080", "http://"] {
        assert_eq!(run(url, "status").unwrap_err().exit(), Exit::Usage, "{url}");
    }
}
