//! Imports files and loads the result.

mod access;
mod bridges;

use flotte_config::Sources;
use flotte_config::listener::ClientCert;
use flotte_mqtt::{QoS, Version};

use super::options::{Form, OPTIONS, Scope};
use super::*;

const OPEN: &str = "allow_anonymous true\n";
const TLS: &str = "certfile /c\nkeyfile /k\n";
const BRIDGE: &str = "connection up\naddress far\ntopic #\n";

#[derive(Debug)]
struct Outcome {
    config: Config,
    toml: String,
    /// What goes to stderr, without the directory.
    notes: String,
    off: Vec<String>,
}

impl Outcome {
    fn binds(&self) -> Vec<String> {
        let listeners = self.config.listeners.iter();
        let show = |one: &flotte_config::listener::Config| {
            format!("{} {} {}", one.name, one.protocol.as_str(), one.bind)
        };
        listeners.map(show).collect()
    }

    fn anonymous(&self) -> Vec<bool> {
        let listeners = self.config.listeners.iter();
        let takes = |one| self.config.auth.takes_anonymous(one);
        listeners.map(takes).collect()
    }

    #[track_caller]
    fn assert_says(&self, text: &str) {
        assert!(self.notes.contains(text), "{text}:\n{}", self.notes);
    }
}

/// Imports the first of `files`. `DIR` stands for their directory.
fn import_files(files: &[(&str, &[u8])]) -> Result<Outcome, String> {
    let dir = tempfile::tempdir().unwrap();
    let shown = dir.path().display().to_string();
    for (name, bytes) in files {
        let path = dir.path().join(name);
        std::fs::create_dir_all(path.parent().unwrap()).unwrap();
        let text = std::str::from_utf8(bytes).map(|text| text.replace("DIR", &shown));
        std::fs::write(path, text.map_or(bytes.to_vec(), String::into_bytes)).unwrap();
    }
    let said = |notes: &[Note]| {
        let lines: Vec<String> = notes.iter().map(Note::to_string).collect();
        lines.join("\n").replace(&format!("{shown}/"), "")
    };
    let imported = import(&dir.path().join(files[0].0)).map_err(|errors| said(&errors))?;
    for note in &imported.notes {
        assert!(imported.toml.contains(&format!("\n# {note}\n")), "{note}");
    }
    let path = dir.path().join("flotte.toml");
    std::fs::write(&path, &imported.toml).unwrap();
    let sources = Sources {
        file: Some(path),
        ..Sources::default()
    };
    Ok(Outcome {
        config: Config::load(&sources).unwrap().config,
        notes: said(&imported.notes),
        toml: imported.toml,
        off: imported.off,
    })
}

#[track_caller]
fn imported(text: &str) -> Outcome {
    match import_files(&[("m.conf", text.as_bytes())]) {
        Ok(outcome) => outcome,
        Err(errors) => panic!("{text}\n{errors}"),
    }
}

#[track_caller]
fn errors(text: &str) -> String {
    import_files(&[("m.conf", text.as_bytes())]).unwrap_err()
}

#[test]
fn an_empty_file_serves_only_this_machine() {
    let outcome = imported("# nothing\n\n");
    assert_eq!(outcome.binds(), ["mqtt mqtt 127.0.0.1:1883"]);
    assert_eq!(outcome.anonymous(), [true]);
    outcome.assert_says("m.conf: no `max_packet_size`");
    outcome.assert_says("m.conf: no `persistent_client_expiration`");
    assert_eq!(imported(TLS).binds(), ["mqtts mqtts 127.0.0.1:1883"]);
}

#[test]
fn listeners_keep_their_addresses_and_protocols() {
    let outcome = imported(&format!(
        "{OPEN}listener 1884 # plain\nlistener 1885 ::1\nlistener 1886\nsocket_domain ipv4\n\
         listener 8883 broker.example\n{TLS}listener 9001 localhost\nprotocol websockets\n\
         listener 9002\nprotocol websockets\n{TLS}listener 0 /run/m.sock\nbind_address 10.0.0.1\n"
    ));
    let expected = [
        "mqtt mqtt 10.0.0.1:1883",
        "mqtt-2 mqtt [::]:1884",
        "mqtt-3 mqtt [::1]:1885",
        "mqtt-4 mqtt 0.0.0.0:1886",
        "mqtts mqtts broker.example:8883",
        "ws ws 127.0.0.1:9001",
        "wss wss [::]:9002",
        "unix unix unix:/run/m.sock",
    ];
    assert_eq!(outcome.binds(), expected);
}

#[test]
fn options_belong_to_the_listener_before_them() {
    let outcome = imported(&format!(
        "{OPEN}max_qos 1\nport 1999\nlistener 2000\nmax_connections 7\nmax_topic_alias 3\nmount_point site/a/\n\
         accept_protocol_versions 5, 4\nprotocol websockets\nwebsockets_origin https://a\nwebsockets_origin https://b\n\
         listener 2001\nmax_connections -1\n{TLS}cafile /ca\ncrlfile /crl\nrequire_certificate true\n"
    ));
    let [first, second, third] = &outcome.config.listeners[..] else {
        panic!("{}", outcome.toml);
    };
    assert_eq!(first.bind.port(), Some(1999));
    assert_eq!(
        (first.max_qos, second.max_qos),
        (Some(QoS::AtLeastOnce), None)
    );
    assert_eq!(
        (second.max_connections, third.max_connections),
        (Some(7), None)
    );
    assert_eq!(second.topic_alias_maximum, Some(3));
    assert_eq!(second.mountpoint.as_ref().unwrap().to_string(), "site/a/");
    assert_eq!(second.versions, [Version::V4, Version::V5]);
    assert_eq!(second.ws_origins, ["https://a", "https://b"]);
    assert_eq!(third.tls_client_cert, ClientCert::Required);
    let files = [
        &third.tls_cert,
        &third.tls_key,
        &third.tls_client_ca,
        &third.tls_crl,
    ];
    assert_eq!(
        files.map(Clone::clone),
        ["/c", "/k", "/ca", "/crl"].map(|path| Some(path.into()))
    );
}

#[test]
fn the_admin_port_gives_way_to_a_listener() {
    let outcome = imported(&format!("{OPEN}listener 8080\nlistener 8081\n"));
    assert_eq!(outcome.config.admin.bind.to_string(), "127.0.0.1:8082");
    outcome.assert_says("m.conf:2: `listener`: port 8080");
}

#[test]
fn limits_persistence_and_the_log_are_converted() {
    let config = imported(
        "max_inflight_messages 5\nmax_queued_messages 6\nmax_queued_bytes 7000\nmax_packet_size 9000\n\
         message_size_limit 8000\nmax_keepalive 90\nmemory_limit 2000000\nqueue_qos0_messages 1\nretain_available false\n\
         sys_interval 0\npersistence_location /var/m/\npersistent_client_expiration 2m\nglobal_max_connections 11\n\
         log_type all\nlog_type none\nlog_type warning\nlog_type error\nallow_zero_length_clientid false\n",
    )
    .config;
    let (session, mqtt) = (&config.session, &config.mqtt);
    assert_eq!(
        (session.inflight_limit(), session.queue_max_messages),
        (5, Some(6))
    );
    assert_eq!(session.live_limits().bytes.value(), 7_000);
    assert!(session.queue_qos0 && !mqtt.retain_available && !mqtt.allow_empty_client_id);
    assert_eq!(mqtt.max_packet_size.value(), 8_000);
    assert_eq!(mqtt.max_keep_alive_s, Some(90));
    assert_eq!(mqtt.session_expiry_3x_s, 60 * 86_400);
    assert_eq!(config.limits.memory_high_water.unwrap().value(), 2_000_000);
    assert_eq!(config.limits.max_connections, Some(11));
    assert_eq!(config.sys.interval_s, 0);
    assert_eq!(config.node.data_dir, Path::new("/var/m/flotte"));
    assert_eq!(config.log.level.as_str(), "warn");
}

#[test]
fn zero_means_no_limit() {
    let outcome = imported(
        "max_queued_messages 0\nmax_keepalive 0\nmessage_size_limit 0\nmax_packet_size 20\n",
    );
    assert_eq!(outcome.config.session.queue_max_messages, Some(100_000_000));
    assert_eq!(outcome.config.mqtt.max_keep_alive_s, None);
    assert_eq!(outcome.config.mqtt.max_packet_size.value(), 128);
    outcome.assert_says("m.conf:1: `max_queued_messages`: Flotte always has a limit");
    outcome.assert_says("m.conf:4: `max_packet_size`: `mqtt.max_packet_size` gets the nearest");
}

/// The values to try for an option. Numbers are at both ends, so that the ranges of the table are checked against the keys.
fn samples(name: &str, form: Form) -> Vec<String> {
    let all = |values: &[&str]| -> Vec<String> { values.iter().map(|&one| one.into()).collect() };
    match (name, form) {
        ("listener" | "accept_protocol_versions" | "restart_timeout", _) => all(&["5"]),
        ("persistent_client_expiration", _) => all(&["1h", "999y"]),
        ("log_type", _) => all(&["debug"]),
        (_, Form::Flag) => all(&["true", "false"]),
        (_, Form::Number) => all(&["-1", "1", "9000000000000000000"]),
        (_, Form::Range(min, max)) => vec![min.to_string(), max.to_string()],
        (_, Form::Choice(values)) => all(values),
        (_, Form::Text | Form::List) => all(&["hidden"]),
    }
}

#[test]
fn every_option_becomes_a_key_or_gets_a_note() {
    // These open or arrange other lines, and have their own tests.
    let structure = ["include_dir", "per_listener_settings", "connection"];
    // These only choose between values of other keys.
    let quiet = [
        "require_certificate false",
        "notifications_local_only",
        "socket_domain",
        "use_identity_as_username false",
        "use_subject_as_username false",
    ];
    for spec in OPTIONS.iter().filter(|one| !structure.contains(&one.name)) {
        let before = match spec.scope {
            Scope::Bridge if spec.name.starts_with("bridge_") => {
                format!("{BRIDGE}bridge_cafile /a\nbridge_certfile /b\nbridge_keyfile /c\n")
            }
            Scope::Bridge => BRIDGE.to_owned(),
            Scope::Plugin => "plugin /p.so\n".to_owned(),
            _ => format!("{OPEN}listener 2000\n{TLS}"),
        };
        let number = before.lines().count() + 1;
        for value in samples(spec.name, spec.form) {
            let line = format!("{} {value}", spec.name);
            let outcome = imported(&format!("{before}{line}\n"));
            let is_key = outcome.toml.contains(&format!("  # m.conf:{number}\n"));
            let place = format!("m.conf:{number}: `{}`: ", spec.name);
            let is_quiet = quiet.iter().any(|start| line.starts_with(start));
            assert!(
                is_key || is_quiet || outcome.notes.contains(&place),
                "{line}"
            );
            assert!(!outcome.notes.contains("`: not imported\n"), "{line}");
            assert!(!outcome.notes.contains("hidden"), "{}", outcome.notes);
        }
    }
}

#[test]
fn a_later_line_replaces_an_earlier_one() {
    let outcome = imported("sys_interval 1\nsys_interval 2\n");
    assert_eq!(outcome.config.sys.interval_s, 2);
    outcome.assert_says("m.conf:1: `sys_interval`: no effect: a later line");
}

#[test]
fn included_files_are_read_in_the_order_of_mosquitto() {
    let outcome = import_files(&[
        (
            "m.conf",
            b"allow_anonymous true\nlistener 1\ninclude_dir DIR/d\nmax_qos 0\n",
        ),
        ("d/B.conf", b"listener 4\n"),
        ("d/a.conf", b"listener 3\ninclude_dir DIR/d\n"),
        ("d/A.conf", b"max_topic_alias 1\nlistener 2\n"),
        ("d/c.conf.old", b"listener 5\n"),
    ])
    .unwrap();
    let listeners = outcome.config.listeners.iter();
    let found = listeners.map(|one| (one.bind.port().unwrap(), one.max_qos.is_some()));
    let expected = [(1, true), (2, false), (3, false), (4, false)];
    assert_eq!(found.collect::<Vec<_>>(), expected);
    assert_eq!(outcome.config.listeners[0].topic_alias_maximum, None);
    outcome.assert_says("d/A.conf:1: `max_topic_alias`: no effect: no `listener` line");
    outcome.assert_says("d/a.conf:2: `include_dir`: no effect");
}

#[test]
fn a_file_is_read_as_any_editor_saves_it() {
    let expected = imported("listener 1884\npassword_file /a b/p\n").config;
    assert_eq!(expected.auth.password_file, Some("/a b/p".into()));
    for same in [
        &b"\xef\xbb\xbflistener 1884\r\npassword_file /a b/p\r\n"[..],
        b"# caf\xe9\r  # indented\r\tlistener\t1884 \r password_file   /a b/p\t",
        b"listener\xc2\xa01884\npassword_file /a b/p\n\x1a",
    ] {
        assert_eq!(import_files(&[("m.conf", same)]).unwrap().config, expected);
    }
    let error = import_files(&[("m.conf", b"\npassword_file /caf\xe9\n")]).unwrap_err();
    assert_eq!(error, "m.conf:2: invalid UTF-8: save the file as UTF-8");
    let error = import_files(&[("m.conf", b"\xff\xfel\0")]).unwrap_err();
    assert!(error.contains("UTF-16"), "{error}");
    imported("password_file /p # users\n").assert_says("the whole rest of the line");
}

#[test]
fn an_error_names_its_line_and_no_secret() {
    for (text, expected) in [
        (
            "\nalow_anonymous true",
            "m.conf:2: unknown option; the nearest known form is `allow_anonymous VALUE`",
        ),
        (
            "remote_password=hidden",
            "m.conf:1: unknown option; the nearest known form is `remote_password VALUE`",
        ),
        ("hidden", "m.conf:1: unknown option"),
        (
            "plugin p\nauth_opt_key=hidden x",
            "m.conf:2: unknown option",
        ),
        (
            "allow_anonymous yes",
            "m.conf:1: `allow_anonymous`: expected true or false",
        ),
        (
            "max_packet_size 10M",
            "m.conf:1: `max_packet_size`: expected a whole number",
        ),
        (
            "max_qos 3",
            "m.conf:1: `max_qos`: expected a whole number from 0 to 2",
        ),
        ("acl_file", "m.conf:1: `acl_file`: the value is missing"),
        ("listener 70000", "m.conf:1: `listener`: expected a port"),
        ("listener 0", "m.conf:1: `listener`: expected a port"),
        ("listener # none", "m.conf:1: `listener`: expected a port"),
        (
            "listener 1 10.0.0.256",
            "m.conf:1: `listener`: expected an IP address",
        ),
        (
            "listener 1\ncertfile /c",
            "m.conf:2: `certfile`: TLS needs both",
        ),
        (
            "log_type loud",
            "m.conf:1: `log_type`: expected one of none, error",
        ),
        (
            "persistent_client_expiration 3",
            "m.conf:1: `persistent_client_expiration`: expected",
        ),
        (
            "remote_password hidden",
            "m.conf:1: `remote_password`: no `connection` line",
        ),
        (
            "acl_file /a\nper_listener_settings true",
            "m.conf:2: `per_listener_settings`: it must come before",
        ),
        (
            "include_dir DIR/none",
            "m.conf:1: `include_dir`: cannot be read",
        ),
        (
            "include_dir DIR",
            "m.conf:1: `include_dir`: the directory must not contain",
        ),
    ] {
        let error = errors(text);
        assert!(error.starts_with(expected), "{text}: {error}");
        assert!(!error.contains("hidden"), "{error}");
    }
}

#[test]
fn an_error_in_the_result_names_the_line_of_the_original() {
    let error = errors(&format!("{OPEN}listener 1\nlistener 1\n"));
    assert!(
        error.starts_with("m.conf:3: `listener`: in the result, `listener.mqtt-2.bind"),
        "{error}"
    );
    let error = errors(&format!("{OPEN}listener 1\nmount_point a/+/\n"));
    assert!(
        error.starts_with("m.conf:3: `mount_point`: in the result"),
        "{error}"
    );
}
