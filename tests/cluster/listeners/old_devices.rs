//! TLS for devices and brokers that cannot be changed. The `openssl` command makes their certificates, and plays the device.

use std::io::{Read as _, Write as _};
use std::process::{Command, Stdio};

use flotte_tests::bridge::{wait_down, wait_up};
use flotte_tests::{
    Authority, Broker, Launch, Packet as _, Version, admin, block_on, connect, publish, skip,
    subscribe,
};

const NEW_KEY: &str = "-newkey ec -pkeyopt ec_paramgen_curve:prime256v1 -nodes";
const CA_CONFIG: &str = "[ca]\ndefault_ca = own\n[own]\ndatabase = index\ncrlnumber = number\ndefault_md = sha256\ndefault_crl_days = 9\n";

/// A directory with the CA `root`. Each certificate has the files NAME.pem and NAME.key.
struct Files(Authority);

impl Files {
    /// Returns `None` without an OpenSSL that makes X.509 v1. Versions from 3.2 on make v3.
    fn new() -> Option<Files> {
        Command::new("openssl").arg("version").output().ok()?;
        let files = Files(Authority::new());
        for (name, text) in [
            ("ca.cnf", CA_CONFIG),
            ("index", ""),
            ("number", "01\n"),
            ("ca.ext", "basicConstraints=critical,CA:true\n"),
        ] {
            files.0.write(name, text);
        }
        files.self_signed("root", "/CN=root");
        files.issue("localhost", "/CN=localhost", "root", "-days 9");
        files
            .run("x509 -in localhost.pem -text")
            .contains("Version: 1")
            .then_some(files)
    }

    fn run(&self, words: &str) -> String {
        let output = Command::new("openssl")
            .args(words.split(' '))
            .current_dir(self.0.dir())
            .output()
            .unwrap();
        assert!(
            output.status.success(),
            "{words}: {}",
            String::from_utf8_lossy(&output.stderr)
        );
        String::from_utf8_lossy(&output.stdout).into_owned()
    }

    fn self_signed(&self, name: &str, subject: &str) {
        self.run(&format!(
            "req -x509 {NEW_KEY} -days 9 -subj {subject} -keyout {name}.key -out {name}.pem"
        ));
    }

    fn issue(&self, name: &str, subject: &str, ca: &str, more: &str) {
        self.run(&format!(
            "req {NEW_KEY} -utf8 -subj {subject} -keyout {name}.key -out csr"
        ));
        self.run(&format!(
            "x509 -req -in csr -CA {ca}.pem -CAkey {ca}.key -CAcreateserial {more} -out {name}.pem"
        ));
    }

    /// Writes `lists.pem`, with a list of each of these CAs.
    fn revoke(&self, name: &str, cas: &[&str]) {
        let of = |ca: &str| format!("ca -config ca.cnf -cert {ca}.pem -keyfile {ca}.key");
        self.run(&format!("{} -revoke {name}.pem", of(cas[0])));
        let lists = cas
            .iter()
            .map(|ca| self.run(&format!("{} -gencrl", of(ca))));
        self.0.write("lists.pem", &String::from_iter(lists));
    }

    fn path(&self, name: &str) -> String {
        self.0.path(name).display().to_string()
    }

    /// Adds a TLS listener that shows this certificate. Values that end in `.pem` are files.
    fn listener(&self, launch: Launch, name: &str, cert: &str, keys: &[(&str, &str)]) -> Launch {
        let variable = |key: &str| format!("FLOTTE_LISTENER__{name}__{key}").to_uppercase();
        let launch = launch
            .env(&variable("protocol"), "mqtts")
            .env(&variable("bind"), "127.0.0.1:0")
            .env(&variable("tls__cert"), self.path(&format!("{cert}.pem")))
            .env(&variable("tls__key"), self.path(&format!("{cert}.key")));
        keys.iter().fold(launch, |launch, (key, value)| {
            let value = if value.ends_with(".pem") {
                self.path(value)
            } else {
                (*value).to_owned()
            };
            launch.env(&variable(&format!("tls__{key}")), value)
        })
    }

    /// Connects as a device that trusts `root`, and sends these bytes. Returns the device if `expected` bytes come back.
    fn device(
        &self,
        node: &Broker,
        listener: &str,
        options: &str,
        sent: &[u8],
        expected: usize,
    ) -> Option<Device> {
        let words = format!(
            "s_client -quiet -verify_return_error -CAfile root.pem -connect {} {options}",
            node.listener(listener)
        );
        let mut command = Command::new("timeout");
        command
            .args(["60", "openssl"])
            .args(words.split_whitespace())
            .current_dir(self.0.dir());
        let mut device = Device(
            command
                .stdin(Stdio::piped())
                .stdout(Stdio::piped())
                .stderr(Stdio::null())
                .spawn()
                .unwrap(),
        );
        device.0.stdin.as_mut()?.write_all(sent).ok()?;
        device
            .0
            .stdout
            .as_mut()?
            .read_exact(&mut vec![0; expected])
            .ok()?;
        Some(device)
    }

    fn connected(&self, node: &Broker, listener: &str, options: &str) -> Option<Device> {
        self.device(
            node,
            listener,
            options,
            &connect("device").encode(Version::V311),
            4,
        )
    }
}

struct Device(std::process::Child);

impl Drop for Device {
    fn drop(&mut self) {
        // `timeout` passes the signal on.
        if let Ok(None) = self.0.try_wait() {
            Command::new("kill")
                .arg(self.0.id().to_string())
                .status()
                .ok();
        }
        self.0.wait().ok();
    }
}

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
    assert!(largest("small", "-tls1_2") <= 512 + 24);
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
