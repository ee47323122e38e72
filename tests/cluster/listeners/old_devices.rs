//! TLS for devices and brokers that cannot be changed.

use std::io::Write as _;
use std::process::Command;

use flotte_tests::bridge::{wait_down, wait_up};
use flotte_tests::{
    Broker, Launch, Packet as _, Version, admin, block_on, connect, publish, skip, subscribe,
};

use super::openssl::Files;

#[test]
fn x509_v1_is_accepted_on_request_with_its_chain_its_dates_and_its_revocation() {
    let Some(files) = Files::new() else {
        skip!("there is no openssl here that makes X.509 v1");
    };
    files.issue("plant", "/CN=plant", "root", "-days 9 -extfile ca.ext");
    files.self_signed("forger", "/CN=root");
    for (name, ca, days) in [
        ("good", "root", 9),
        ("below", "plant", 9),
        ("revoked", "root", 9),
        ("expired", "root", -1),
        ("forged", "forger", 9),
        ("by-device", "good", 9),
    ] {
        files.issue(name, &format!("/CN={name}"), ca, &format!("-days {days}"));
    }
    files.revoke("revoked", &["root", "plant", "good"]);
    let strict = [
        ("client_cert", "required"),
        ("client_ca", "root.pem"),
        ("crl", "lists.pem"),
    ];
    let launch = files.listener(Launch::new("old"), "strict", "localhost", &strict);
    let node = files
        .listener(
            launch,
            "old",
            "localhost",
            &[&strict[..], &[("old_certificates", "true")]].concat(),
        )
        .start();
    for version in ["-tls1_2", "-tls1_3"] {
        let is_let_in = |listener, name: &str, more: &str| {
            files
                .connected(
                    &node,
                    listener,
                    &format!("{version} -cert {name}.pem -key {name}.key {more}"),
                )
                .is_some()
        };
        assert!(
            is_let_in("old", "good", "") && is_let_in("old", "below", "-cert_chain plant.pem"),
            "{version}"
        );
        assert!(
            is_let_in("old", "good", "-servername localhost:8883"),
            "{version}"
        );
        assert!(!is_let_in("strict", "good", ""), "{version}");
        for (name, more) in [
            ("revoked", ""),
            ("expired", ""),
            ("forged", "-cert_chain forger.pem"),
            ("by-device", "-cert_chain good.pem"),
        ] {
            assert!(!is_let_in("old", name, more), "{version} {name}");
        }
    }
    node.wait_logged("tls.old_certificates");
}

#[test]
fn a_subject_is_spelled_as_openssl_spells_it() {
    let Some(files) = Files::new() else {
        skip!("there is no openssl here that makes X.509 v1");
    };
    let subject = r"/C=DE/ST=Württemberg/O=A,B;C/OU=#1+UID=u/CN=zähler/serialNumber=7/emailAddress=a@example/DC=x/title=t";
    files.issue("named", subject, "root", "-days 9");
    let keys = [
        ("client_cert", "required"),
        ("client_ca", "root.pem"),
        ("old_certificates", "true"),
        ("identity", "dn-openssl"),
    ];
    let node = files
        .listener(Launch::new("dn"), "old", "localhost", &keys)
        .env("FLOTTE_AUTH__CHAIN", "certificate")
        .start();
    let _device = files
        .connected(&node, "old", "-cert named.pem -key named.key")
        .expect("it is let in");
    let user = admin::json(node.admin(), "/api/v1/clients/device").unwrap()["username"].clone();
    let expected = files.run("x509 -in named.pem -noout -subject -nameopt RFC2253");
    assert_eq!(format!("subject={}\n", user.as_str().unwrap()), expected);
}

#[test]
fn the_server_name_selects_the_certificate_and_its_chain_is_sent() {
    let Some(files) = Files::new() else {
        skip!("there is no openssl here that makes X.509 v1");
    };
    files.issue("plant", "/CN=plant", "root", "-days 9 -extfile ca.ext");
    files
        .0
        .write("names.ext", "subjectAltName=DNS:*.plant.example\n");
    files.issue("other", "/CN=other", "plant", "-days 9 -extfile names.ext");
    let more = format!("{}:{}", files.path("other.pem"), files.path("other.key"));
    let node = files
        .listener(
            Launch::new("sni"),
            "tls",
            "localhost",
            &[("more", &more), ("chain", "plant.pem")],
        )
        .start();
    for version in ["-tls1_2", "-tls1_3"] {
        for (asked, shown) in [
            ("a.plant.example", "a.plant.example"),
            ("a.plant.example:8883", "a.plant.example"),
            ("a.plant.example.", "a.plant.example"),
            ("a.plant.example.:8883", "a.plant.example"),
            ("b.example", "localhost"),
            ("127.0.0.1:8883", "localhost"),
        ] {
            let options = format!("{version} -servername {asked} -verify_hostname {shown}");
            assert!(
                files.connected(&node, "tls", &options).is_some(),
                "{options}"
            );
        }
    }
}

#[test]
fn records_are_as_small_as_the_client_or_the_listener_asks() {
    const PAYLOAD_BYTES: usize = 12_000;
    let Some(files) = Files::new() else {
        skip!("there is no openssl here that makes X.509 v1");
    };
    let launch = files.listener(Launch::new("records"), "usual", "localhost", &[]);
    let node = files
        .listener(launch, "small", "localhost", &[("max_record_bytes", "512")])
        .start();
    block_on(async {
        let mut client =
            flotte_tests::Client::connect(node.mqtt(), Version::V5, connect("p")).await;
        client
            .publish(
                publish("large")
                    .qos1(1)
                    .retain()
                    .payload("x".repeat(PAYLOAD_BYTES)),
            )
            .await;
    });
    let sent = [
        connect("device").encode(Version::V311),
        subscribe(1).to("large", 0).encode(Version::V311),
    ]
    .concat();
    let largest = |listener, options: &str| {
        let mut device = files
            .device(
                &node,
                listener,
                &format!("-msg -msgfile trace {options}"),
                &sent,
                PAYLOAD_BYTES,
            )
            .unwrap();
        // The trace is complete when the device has ended by itself.
        device
            .0
            .stdin
            .as_mut()
            .unwrap()
            .write_all(&[0xE0, 0])
            .unwrap();
        device.0.wait().unwrap();
        let trace = std::fs::read_to_string(files.path("trace")).unwrap();
        let lines = Vec::from_iter(trace.lines());
        let headers = lines
            .windows(2)
            .filter(|pair| pair[0].starts_with("<<<") && pair[0].contains("RecordHeader"));
        headers
            .map(|pair| {
                usize::from_str_radix(&String::from_iter(pair[1].split_whitespace().skip(3)), 16)
                    .unwrap()
            })
            .max()
            .unwrap()
    };
    // Encryption adds up to 24 bytes.
    assert!(largest("usual", "") > PAYLOAD_BYTES);
    assert!(largest("usual", "-maxfraglen 1024") <= 1_024 + 24);
    assert!(largest("usual", "-tls1_2 -maxfraglen 512") <= 512 + 24);
    assert!(largest("small", "-tls1_2") <= 512 + 24);
}

#[test]
fn mbed_tls_gets_whole_handshake_messages_and_small_records_of_data() {
    let Some(files) = Files::new() else {
        skip!("there is no openssl here that makes X.509 v1");
    };
    if !std::path::Path::new("/usr/include/mbedtls/ssl.h").exists() {
        skip!("the headers of Mbed TLS are not installed");
    }
    let (source, device) = (
        concat!(env!("CARGO_MANIFEST_DIR"), "/cluster/listeners/mbedtls.c"),
        files.path("device"),
    );
    let mut cc = Command::new("cc");
    cc.args([
        "-Wall",
        "-Wextra",
        "-Werror",
        "-o",
        &device,
        source,
        "-lmbedtls",
        "-lmbedx509",
        "-lmbedcrypto",
    ]);
    assert!(cc.status().unwrap().success());
    files.run("req -x509 -newkey rsa:4096 -nodes -subj /CN=localhost -keyout rsa.key -out rsa.pem");
    let launch = files.listener(Launch::new("mbed"), "p256", "localhost", &[]);
    let node = files.listener(launch, "rsa", "rsa", &[]).start();
    let sent = [
        connect("device").encode(Version::V311),
        subscribe(1).to("echo", 0).encode(Version::V311),
        publish("echo")
            .payload("x".repeat(12_000))
            .encode(Version::V311),
    ];
    std::fs::write(files.path("sent"), sent.concat()).unwrap();
    for (listener, ca) in [("p256", "root.pem"), ("rsa", "rsa.pem")] {
        for (code, bytes) in [("1", "512"), ("2", "1024"), ("3", "2048"), ("4", "4096")] {
            let port = node.listener(listener).port().to_string();
            let mut run = Command::new(&device);
            run.args([&port, &files.path(ca), code, "12000"]);
            let ended = run
                .stdin(std::fs::File::open(files.path("sent")).unwrap())
                .output()
                .unwrap();
            assert_eq!(
                String::from_utf8_lossy(&ended.stdout),
                bytes,
                "{listener}: {ended:?}"
            );
        }
    }
}

#[test]
fn a_bridge_takes_a_self_signed_certificate_that_it_names_and_old_ones_on_request() {
    let Some(files) = Files::new() else {
        skip!("there is no openssl here that makes X.509 v1");
    };
    files.self_signed("own", "/CN=localhost");
    files.self_signed("twin", "/CN=localhost");
    files.0.write("v3.ext", "extendedKeyUsage=serverAuth\n");
    files.issue("common", "/CN=localhost", "root", "-days 9 -extfile v3.ext");
    files.revoke("common", &["root"]);
    let asks = [
        ("client_cert", "required"),
        ("client_ca", "root.pem"),
        ("old_certificates", "true"),
    ];
    let remote = ["own", "common"]
        .iter()
        .fold(Launch::new("remote"), |launch, name| {
            files.listener(launch, name, name, &[])
        });
    let remote = files.listener(remote, "v1", "localhost", &asks).start();
    let (old, lists) = (("tls.old_certificates", "true"), files.path("lists.pem"));
    let (cert, key) = (files.path("localhost.pem"), files.path("localhost.key"));
    let cases = [
        ("own", "own", vec![], ""),
        ("own", "twin", vec![old], "certificate"),
        (
            "own",
            "own",
            vec![("tls.server_name", "other")],
            "certificate",
        ),
        (
            "v1",
            "root",
            vec![
                old,
                ("tls.cert", &cert),
                ("tls.key", &key),
                ("tls.crl", &lists),
            ],
            "",
        ),
        ("v1", "root", vec![], "tls.old_certificates"),
        ("common", "root", vec![old], ""),
        ("common", "root", vec![], "tls.old_certificates"),
        (
            "common",
            "root",
            vec![old, ("tls.server_name", "other")],
            "certificate",
        ),
        ("common", "root", vec![old, ("tls.crl", &lists)], "Revoked"),
    ];
    assert_bridges(&files, &remote, &cases);
}

/// The remote's listener, the trusted CA, further keys, and a word of the error. Without a word, the bridge must connect.
type BridgeCase<'a> = (&'a str, &'a str, Vec<(&'a str, &'a str)>, &'a str);

fn assert_bridges(files: &Files, remote: &Broker, cases: &[BridgeCase<'_>]) {
    let mut local = Launch::new("local");
    for (at, (listener, ca, keys, _)) in cases.iter().enumerate() {
        let (address, ca) = (
            format!("mqtts://localhost:{}", remote.listener(listener).port()),
            files.path(&format!("{ca}.pem")),
        );
        local = local.bridge(
            &format!("b{at}"),
            address,
            &[&[("topics", "a"), ("tls.ca", &ca)], &keys[..]].concat(),
        );
    }
    let local = local.start();
    for (at, (.., why)) in cases.iter().enumerate() {
        if why.is_empty() {
            wait_up(local.admin(), &format!("b{at}"));
        } else {
            let error = wait_down(local.admin(), &format!("b{at}"))["error"].to_string();
            assert!(error.contains(why), "b{at}: {error}");
        }
    }
}
