//! One process: its exit codes, configuration errors, authentication and signals.

use std::fs::Permissions;
use std::io::Write as _;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use rustix::fs::{Mode, OFlags};

use flotte_tests::broker::{START_LIMIT, binary, fresh_dir};
use flotte_tests::ports::free_address;
use flotte_tests::run::until_blocking;
use flotte_tests::{Client, Launch, Version, admin, block_on, connect, fresh, publish};

const BAD_CONFIGURATION: Option<i32> = Some(64);
const CANNOT_BIND: Option<i32> = Some(71);

/// The node ends with this code and its log names what is wrong.
fn refuses(launch: Launch, code: Option<i32>, words: &[&str]) {
    let (found, log) = launch.run_to_end(START_LIMIT);
    assert_eq!(found, code, "{log}");
    for word in words {
        assert!(log.contains(word), "the log does not name {word}:\n{log}");
    }
}

#[test]
fn sigterm_of_a_single_node_exits_0() {
    let mut node = Launch::new("single").start();
    assert!(admin::get(node.admin(), "/healthz").is_some_and(|(status, _)| status == 200));
    assert_eq!(node.sigterm(), Some(0), "{}", node.log());
}

#[test]
fn sigterm_stops_a_node_that_waits_for_its_disk() {
    let data = fresh_dir("slow-disk");
    let format = data.join("format");
    let made = Command::new("mkfifo").arg(&format).status();
    assert!(made.is_ok_and(|status| status.success()));
    let mut node = Launch::new("slow-disk").data_dir(&data).spawn();
    // The FIFO opens for writing once the node reads it. The read then blocks for as long as this end is open.
    let silent = || {
        let flags = OFlags::WRONLY | OFlags::NONBLOCK;
        rustix::fs::open(&format, flags, Mode::empty()).ok()
    };
    let _silent = until_blocking(START_LIMIT, "the node reads its data", silent);
    assert_eq!(node.sigterm(), Some(0), "{}", node.log());
}

/// The address is in TEST-NET-1 (RFC 5737), so no interface has it.
#[test]
fn sigterm_stops_a_node_that_waits_for_an_address() {
    let mut node = Launch::new("early")
        .bind("mqtt", ([192, 0, 2, 1], 1883).into())
        .arg("--allow-anonymous")
        .spawn();
    let waits = || node.logged("waiting up to 60").then_some(());
    until_blocking(START_LIMIT, "the node waits", waits);
    assert_eq!(node.sigterm(), Some(0), "{}", node.log());
}

#[test]
fn ready_single_node_serves_metrics_and_status() {
    let node = Launch::new("single").start();
    flotte_tests::cluster::wait_node_ready(&node);
    let (status, metrics) = admin::get(node.admin(), "/metrics").expect("metrics");
    assert_eq!(status, 200);
    assert!(metrics.contains("flotte_build_info"), "{metrics}");
    let status = admin::json(node.admin(), "/api/v1/status").expect("a status");
    assert_eq!(status["node"]["name"], "single");
    assert_eq!(
        status["nodes"].as_array().map(Vec::len),
        Some(1),
        "{status:#}"
    );
}

#[test]
fn unknown_key_is_refused_with_the_nearest_known_one() {
    let launch = Launch::new("bad").env("FLOTTE_MQTT__MAX_PAKET_SIZE", "1 MiB");
    refuses(launch, BAD_CONFIGURATION, &["FLOTTE_MQTT__MAX_PACKET_SIZE"]);
}

#[test]
fn bad_value_is_refused_with_key_and_value() {
    let launch = Launch::new("bad").env("FLOTTE_MQTT__RECEIVE_MAXIMUM", "many");
    refuses(launch, BAD_CONFIGURATION, &["receive_maximum", "many"]);
}

#[test]
fn public_listener_needs_authentication() {
    let launch = Launch::new("open").bind("mqtt", ([0, 0, 0, 0], 0).into());
    refuses(launch, BAD_CONFIGURATION, &["allow_anonymous"]);
}

#[test]
fn an_insecure_public_cluster_port_needs_an_opt_in() {
    let launch = Launch::new("open").bind("cluster", ([0, 0, 0, 0], 0).into());
    refuses(launch, BAD_CONFIGURATION, &["insecure"]);
}

#[test]
fn busy_port_is_refused() {
    let taken = std::net::TcpListener::bind("127.0.0.1:0").expect("a free port");
    let address = taken.local_addr().expect("bound");
    refuses(
        Launch::new("busy").bind("mqtt", address),
        CANNOT_BIND,
        &[&address.port().to_string()],
    );
}

#[test]
fn port_0_selects_a_free_port_and_the_ready_line_names_it() {
    let any = ([127, 0, 0, 1], 0).into();
    let launch = Launch::new("any").bind("mqtt", any).bind("admin", any);
    let node = launch.bind("cluster", any).start();
    for address in [node.mqtt(), node.admin(), node.cluster()] {
        std::net::TcpStream::connect(address).expect("the node listens there");
    }
}

#[test]
fn a_node_reserves_its_port_while_it_waits_for_peers() {
    let (mqtt, admin) = (free_address(), free_address());
    let first = Launch::new("first")
        .bind("mqtt", mqtt)
        .bind("admin", admin)
        .env("FLOTTE_CLUSTER__JOIN", free_address())
        .spawn();
    let answers = || admin::get(admin, "/healthz");
    until_blocking(START_LIMIT, "the first node's admin port", answers);
    assert!(std::net::TcpStream::connect(mqtt).is_err(), "not yet");
    refuses(
        Launch::new("second").bind("mqtt", mqtt),
        CANNOT_BIND,
        &[&mqtt.to_string()],
    );
    drop(first);
}

/// A password file with one user, written by `flotte passwd`.
fn password_file(user: &str, password: &str) -> PathBuf {
    let path = fresh_dir("passwords").join("users");
    let mut command = Command::new(binary());
    command.arg("passwd").arg(&path).arg(user);
    command
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped());
    let mut child = command.spawn().expect("flotte passwd starts");
    let mut input = child.stdin.take().expect("piped");
    writeln!(input, "{password}").expect("it reads its input");
    drop(input);
    let done = child.wait_with_output().expect("it ends");
    assert!(
        done.status.success(),
        "{}",
        String::from_utf8_lossy(&done.stderr)
    );
    path
}

#[test]
fn passwd_changes_only_password_files() {
    let path = fresh_dir("passwords").join("file");
    // Returns the exit code, the message, and the file afterwards.
    let passwd = |text: &str, flags: &[&str]| {
        let password = path.with_file_name("password");
        std::fs::write(&password, "secret\n").unwrap();
        std::fs::write(&path, text).unwrap();
        let mut command = Command::new(binary());
        command.arg("passwd").args(flags).arg(&path).arg("ada");
        command.stdin(std::fs::File::open(password).unwrap());
        let done = command.output().expect("flotte passwd runs");
        let said = String::from_utf8_lossy(&done.stderr).into_owned();
        (
            done.status.code(),
            said,
            std::fs::read_to_string(&path).unwrap(),
        )
    };
    let hash = crate::access::acl::HASH;
    for other in [
        "[admin]\nbind = \"127.0.0.1:8080\"\n",
        "listener 1883\nallow_anonymous false\n",
        "ada: admin\nport: 1883\n",
        "{\"ada\":1}\n",
        "ada:x:1000:1000::/home/ada:/bin/sh\n",
        "ci operator sha256:00\n",
        &format!("auth:\n  users:\n    ada: {hash}\n"),
    ] {
        for flags in [&[][..], &["-D"]] {
            let (code, said, after) = passwd(other, flags);
            assert_eq!((code, after.as_str()), (Some(1), other), "{said}");
            assert!(said.contains("is not a password file"), "{said}");
        }
    }
    for users in [
        "",
        "# nobody yet\n\n",
        "bob:plain\n",
        &format!("\u{feff}# fleet\r\n\r\nbob:{hash}\r\n"),
        &format!("bob : {hash}\na damaged line"),
    ] {
        let (code, said, after) = passwd(users, &[]);
        assert_eq!(code, Some(0), "{users:?}: {said}");
        assert!(after.contains("ada:$argon2id$"), "{after}");
        assert_eq!(after.contains("bob"), users.contains("bob"), "{after}");
    }
}

fn guarded() -> Launch {
    let config = fresh_dir("config").join("flotte.toml");
    let users = password_file("ada", "secret");
    let text = format!(
        "[auth]\nallow_anonymous = false\nchain = [\"password-file\"]\n[auth.password-file]\nfile = {:?}\n",
        users.display().to_string()
    );
    std::fs::write(&config, text).expect("the file can be written");
    Launch::new("guarded")
        .arg("--config")
        .arg(config.display().to_string())
}

/// Returns the CONNACK code, and asserts that a refused connection is closed.
async fn answer(
    node: &flotte_tests::Broker,
    version: Version,
    packet: flotte_tests::Connect,
) -> u8 {
    let mut client = Client::dial(node.mqtt(), version).await;
    client.send(packet).await;
    let code = client.recv_kind(2).await.reason();
    if code != 0 {
        client.expect_closed().await;
    }
    code
}

/// A command line is seen by every user of the machine.
#[test]
fn a_password_comes_from_a_file_or_the_environment() {
    let node = guarded().start();
    let right = fresh_dir("pw").join("pw");
    std::fs::write(&right, "secret\n").expect("the file can be written");
    let port = node.mqtt().port().to_string();
    let publish = |arguments: &[&str], variable: &str| {
        let run = Command::new(binary())
            .args(["pub", "-h", "127.0.0.1", "-p", &port, "-t", "a", "-m", "b"])
            .args(["-u", "ada"])
            .args(arguments)
            .env("FLOTTE_PASSWORD", variable)
            .output()
            .expect("it runs");
        run.status.code()
    };
    let file = ["--pw-file", right.to_str().expect("a plain path")];
    assert_eq!(publish(&file, "wrong"), Some(0));
    assert_eq!(publish(&[], "secret"), Some(0));
    assert_eq!(publish(&[], "wrong"), Some(1));
    assert_eq!(publish(&["--pw-file", "/nowhere"], "secret"), Some(2));
}

/// The directory holds the clients' messages.
#[test]
fn the_data_directory_is_private_whatever_the_umask() {
    let mode = |path: &Path| {
        let metadata = std::fs::metadata(path).unwrap_or_else(|e| panic!("{path:?}: {e}"));
        metadata.permissions().mode() & 0o777
    };
    for umask in ["000", "022"] {
        let dir = fresh_dir("modes");
        let fresh = dir.join("data");
        let opened = dir.join("opened");
        std::fs::create_dir(&opened).expect("it is new");
        std::fs::set_permissions(&opened, Permissions::from_mode(0o750)).expect("it is ours");
        for (dir, expected) in [(&fresh, 0o700), (&opened, 0o750)] {
            let launch = Launch::new("modes").after_shell(&format!("umask {umask}"));
            let node = launch.data_dir(dir).start();
            assert_eq!(mode(dir), expected, "umask {umask}");
            for inside in ["state", "journal", "snapshots"] {
                assert_eq!(mode(&dir.join(inside)), 0o700, "umask {umask}: {inside}");
            }
            assert_eq!(mode(&dir.join("admin.sock")), 0o600);
            drop(node);
        }
    }
}

#[test]
fn wrong_password_is_refused() {
    block_on(async {
        let node = guarded().start();
        let right = || connect(fresh("c")).username("ada").password("secret");
        for version in [Version::V31, Version::V311, Version::V5] {
            assert_eq!(answer(&node, version, right()).await, 0);
        }
        let wrong = [
            connect(fresh("c")).username("ada").password("wrong"),
            connect(fresh("c")).username("eve").password("secret"),
            connect(fresh("c")).username("ada"),
            connect(fresh("c")),
        ];
        for packet in wrong {
            let code = answer(&node, Version::V311, packet.clone()).await;
            assert!(matches!(code, 4 | 5), "{packet:?}: {code}");
            let code = answer(&node, Version::V5, packet.clone()).await;
            assert!(matches!(code, 0x86 | 0x87), "{packet:?}: {code:#04x}");
        }
    });
}

/// The node that serves two listeners names both in its ready line, and serves through both.
#[test]
fn second_listener_comes_from_the_file() {
    block_on(async {
        let config = fresh_dir("config").join("flotte.toml");
        let text = "[[listener]]\nname = \"extra\"\nprotocol = \"mqtt\"\nbind = \"127.0.0.1:0\"\n";
        std::fs::write(&config, text).expect("the file can be written");
        let node = Launch::new("two")
            .arg("--config")
            .arg(config.display().to_string())
            .start();
        let topic = fresh("t");
        let extra = node.listener("extra");
        let mut one = Client::connect(node.mqtt(), Version::V5, connect(fresh("c"))).await;
        one.subscribe(&topic, 1).await;
        let mut other = Client::connect(extra, Version::V311, connect(fresh("c"))).await;
        other.publish(publish(&topic).qos1(1).payload("x")).await;
        one.take("x").await;
    });
}

/// On SIGTERM, the node sends DISCONNECT to its client and exits with code 0.
#[test]
fn a_node_with_a_connected_client_stops_cleanly() {
    let mut node = Launch::new("single").start();
    block_on(async {
        let mut client = Client::connect(node.mqtt(), Version::V5, connect(fresh("c"))).await;
        assert_eq!(node.sigterm(), Some(0), "{}", node.log());
        assert_eq!(client.recv_kind(14).await.reason(), 0x9c);
        client.expect_closed().await;
    });
}
