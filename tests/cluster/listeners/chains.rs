//! `openssl verify` judges a table of chains and revocation lists. Each verifier of a node must agree with it.

use std::process::Command;

use flotte_tests::bridge::wait_for;
use flotte_tests::broker::binary;
use flotte_tests::{Launch, skip};

use super::openssl::{Files, NEW_KEY};

const EXTENSIONS: &str = "
[authority]
basicConstraints = critical,CA:true
keyUsage = keyCertSign,cRLSign
[no_lists]
basicConstraints = critical,CA:true
keyUsage = keyCertSign
[peer]
subjectAltName = DNS:localhost
crlDistributionPoints = URI:http://ca.example/one
[whole]
authorityKeyIdentifier = keyid:always
[one]
issuingDistributionPoint = critical,fullname:URI:http://ca.example/one
[two]
issuingDistributionPoint = critical,fullname:URI:http://ca.example/two
[only_cas]
issuingDistributionPoint = critical,fullname:URI:http://ca.example/one,onlyCA:TRUE
";

/// The peer's certificate has the serial number 07, and `plant` has 0A.
/// Each list has a name, a signer, a year, a scope, and a serial number that it revokes.
const LISTS: [(&str, &str, u32, &str, &str); 19] = [
    ("root-ok", "root", 2021, "whole", "7F"),
    ("root-before", "root", 2020, "whole", "07"),
    ("root-peer", "root", 2022, "whole", "07"),
    ("root-plant", "root", 2022, "whole", "0A"),
    ("root-one", "root", 2021, "one", "7F"),
    ("root-one-peer", "root", 2022, "one", "07"),
    ("root-two", "root", 2023, "two", "7F"),
    ("root-two-peer", "root", 2023, "two", "07"),
    ("root-cas", "root", 2023, "only_cas", "7F"),
    ("root-cas-peer", "root", 2023, "only_cas", "07"),
    ("root-future", "root", 2099, "whole", "7F"),
    ("twin-ok", "twin", 2023, "whole", "7F"),
    ("twin-peer", "twin", 2024, "whole", "07"),
    ("twin-plant", "twin", 2024, "whole", "0A"),
    ("plant-ok", "plant", 2021, "whole", "7F"),
    ("plant-peer", "plant", 2022, "whole", "07"),
    ("line-ok", "line", 2021, "whole", "7F"),
    ("line-peer", "line", 2022, "whole", "07"),
    ("mute-ok", "mute", 2021, "whole", "7F"),
];

/// The issuer of the peer's certificate, the CAs that the peer sends, the trusted CAs, and the lists.
const CASES: [[&str; 4]; 40] = [
    // The order of lists.
    ["root", "", "root", "root-future root-peer"],
    ["root", "", "root", "root-ok"],
    ["root", "", "root", "root-ok root-peer"],
    ["root", "", "root", "root-peer root-ok"],
    ["root", "", "root", "root-before root-ok"],
    ["plant", "plant", "root", "root-ok plant-ok plant-peer"],
    ["plant", "plant", "root", "root-ok root-plant plant-ok"],
    ["plant", "plant", "root", "root-ok"],
    // Intermediate CAs in the trusted file.
    ["plant", "", "root plant", "root-ok plant-ok"],
    ["plant", "", "root plant", "root-plant plant-ok"],
    ["plant", "plant", "plant root", "root-plant plant-ok"],
    ["plant", "", "plant", "root-plant plant-ok"],
    ["plant", "", "plant", ""],
    ["line", "", "line plant root", "root-ok plant-ok line-ok"],
    ["line", "", "line plant root", "root-plant plant-ok line-ok"],
    ["line", "line", "plant root", "root-plant plant-ok line-ok"],
    ["line", "line plant", "root", "root-ok plant-ok line-peer"],
    // Expiry and renewal.
    ["plant", "", "root plant-expired", ""],
    ["plant", "", "plant-expired", ""],
    ["line", "", "root plant-expired line", ""],
    ["plant", "", "root plant-expired plant", ""],
    ["plant", "plant-expired", "root", ""],
    ["plant", "plant-expired plant", "root", ""],
    ["plant", "plant-expired", "root plant", ""],
    ["root", "", "root-expired", ""],
    ["root", "", "root-expired root", ""],
    // Two CAs of one name.
    ["root", "", "root twin", "twin-peer root-ok"],
    ["root", "", "root twin", "twin-ok root-peer"],
    ["root", "", "root twin", "twin-ok"],
    ["root", "", "twin", ""],
    ["plant", "plant", "twin root", "twin-plant root-ok plant-ok"],
    // The scope of a list, and the right to sign one.
    ["root", "", "root", "root-two"],
    ["root", "", "root", "root-cas"],
    ["root", "", "root", "root-ok root-cas-peer"],
    ["root", "", "root", "root-ok root-two-peer"],
    ["root", "", "root", "root-two root-cas root-peer"],
    ["root", "", "root", "root-ok root-one root-one-peer"],
    ["mute", "mute", "root", "root-ok mute-ok"],
    ["mute", "", "root mute", "root-ok mute-ok"],
    ["mute", "mute", "root", ""],
];

/// Makes the CAs and the lists, and the certificates `v1-CA` and `v3-CA` of the peer.
fn prepare() -> Option<Files> {
    let files = Files::new()?;
    let usual = std::fs::read_to_string(files.path("ca.cnf")).unwrap();
    files.0.write("ca.cnf", &(usual + EXTENSIONS));
    files.self_signed("twin", "/CN=root");
    files.run("x509 -in root.pem -key root.key -days -1 -out root-expired.pem");
    let sign = |name: &str, ca: &str, more: &str| {
        files.run(&format!(
            "x509 -req -in csr -CA {ca}.pem -CAkey {ca}.key {more} -out {name}.pem"
        ));
    };
    let request = |name: &str| {
        files.run(&format!(
            "req {NEW_KEY} -subj /CN={name} -keyout {name}.key -out csr"
        ))
    };
    let (authority, peer) = (
        "-extfile ca.cnf -extensions authority",
        "-extfile ca.cnf -extensions peer",
    );
    request("plant");
    sign("plant", "root", &format!("{authority} -set_serial 10"));
    sign(
        "plant-expired",
        "root",
        &format!("{authority} -set_serial 11 -days -1"),
    );
    request("line");
    sign("line", "plant", &format!("{authority} -set_serial 12"));
    request("mute");
    sign(
        "mute",
        "root",
        "-extfile ca.cnf -extensions no_lists -set_serial 13",
    );
    files.run("req -new -key localhost.key -subj /CN=localhost -out csr");
    for ca in ["root", "plant", "line", "mute"] {
        sign(&format!("v1-{ca}"), ca, "-set_serial 7");
        sign(&format!("v3-{ca}"), ca, &format!("{peer} -set_serial 7"));
    }
    for (name, ca, year, scope, serial) in LISTS {
        files.0.write(
            "index",
            &format!("R\t490101000000Z\t200101000000Z\t{serial}\tunknown\t/CN=x\n"),
        );
        files.run(&format!(
            "ca -config ca.cnf -cert {ca}.pem -keyfile {ca}.key -gencrl -crlexts {scope} -crl_lastupdate {year}0101000000Z -out {name}.pem"
        ));
    }
    Some(files)
}

/// One case for one version of the peer's certificate.
struct Trial {
    /// NAME.pem has the peer's chain, and NAME.key its key.
    name: String,
    case: [&'static str; 4],
    ca: String,
    crl: Option<String>,
    is_valid: bool,
}

fn trials(files: &Files, version: &str) -> Vec<Trial> {
    let join = |name: &str, parts: &str| {
        let read = |part| std::fs::read_to_string(files.path(&format!("{part}.pem"))).unwrap();
        files
            .0
            .write(name, &String::from_iter(parts.split_whitespace().map(read)));
        files.path(name)
    };
    let all = Vec::from_iter(CASES.into_iter().zip(0..).map(|(case, number)| {
        let ([issuer, sent, trusted, lists], name) = (case, format!("{version}c{number}"));
        let chain = join(
            &format!("{name}.pem"),
            &format!("{version}-{issuer} {sent}"),
        );
        std::fs::copy(
            files.path("localhost.key"),
            files.path(&format!("{name}.key")),
        )
        .unwrap();
        let ca = join(&format!("{name}-ca.pem"), trusted);
        let crl = (!lists.is_empty()).then(|| join(&format!("{name}-crl.pem"), lists));
        let mut verify = Command::new("openssl");
        verify.args(["verify", "-trusted", &ca, "-untrusted", &chain]);
        verify.args(
            crl.iter()
                .flat_map(|crl| ["-crl_check_all", "-CRLfile", crl]),
        );
        verify.args((!trusted.contains("root")).then_some("-partial_chain"));
        // The one difference: a certificate that names no distribution point is revoked by the list of any point.
        let is_in_a_part = version == "v1"
            && ["one-peer", "two-peer"]
                .iter()
                .any(|list| lists.contains(list));
        let is_valid = !is_in_a_part && verify.arg(&chain).output().unwrap().status.success();
        Trial {
            name,
            case,
            ca,
            crl,
            is_valid,
        }
    }));
    let valid = all.iter().filter(|trial| trial.is_valid).count();
    assert!((10..20).contains(&valid), "openssl takes {valid} chains");
    all
}

fn assert_agrees(trials: &[Trial], takes: impl Fn(&Trial) -> bool) {
    let wrong = trials.iter().filter(|trial| takes(trial) != trial.is_valid);
    let wrong = Vec::from_iter(wrong.map(|trial| {
        format!(
            "{} {:?}: valid for openssl: {}",
            trial.name, trial.case, trial.is_valid
        )
    }));
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));
}

fn listeners_agree(files: &Files, trials: &[Trial]) {
    let node = trials
        .iter()
        .fold(Launch::new("listeners"), |launch, trial| {
            let mut keys = vec![
                ("client_cert", "required"),
                ("old_certificates", "true"),
                ("client_ca", &trial.ca),
            ];
            keys.extend(trial.crl.as_deref().map(|crl| ("crl", crl)));
            files.listener(launch, &trial.name, "localhost", &keys)
        });
    let node = node.start();
    assert_agrees(trials, |Trial { name, .. }| {
        let options = format!("-cert {name}.pem -key {name}.key -cert_chain {name}.pem");
        files.connected(&node, name, &options).is_some()
    });
}

fn bridges_agree(files: &Files, trials: &[Trial]) {
    let remote = trials
        .iter()
        .fold(Launch::new("remote"), |launch, Trial { name, .. }| {
            files.listener(launch, name, name, &[])
        });
    let remote = remote.start();
    let local = trials.iter().fold(Launch::new("local"), |launch, trial| {
        let mut keys = vec![
            ("topics", "a"),
            ("backoff_max_ms", "5000"),
            ("tls.old_certificates", "true"),
            ("tls.ca", &trial.ca),
        ];
        keys.extend(trial.crl.as_deref().map(|crl| ("tls.crl", crl)));
        let port = remote.listener(&trial.name).port();
        launch.bridge(&trial.name, format!("mqtts://localhost:{port}"), &keys)
    });
    let local = local.start();
    assert_agrees(trials, |trial| {
        let bridge = wait_for(local.admin(), &trial.name, "a verdict", |bridge| {
            bridge["state"] == "up" || bridge["error"].to_string().contains("certificate")
        });
        bridge["state"] == "up"
    });
}

#[test]
fn listeners_and_bridges_agree_with_openssl_about_x509_v3() {
    let Some(files) = prepare() else {
        skip!("there is no openssl here that makes X.509 v1");
    };
    let trials = trials(&files, "v3");
    listeners_agree(&files, &trials);
    bridges_agree(&files, &trials);
}

#[test]
fn listeners_and_bridges_agree_with_openssl_about_x509_v1() {
    let Some(files) = prepare() else {
        skip!("there is no openssl here that makes X.509 v1");
    };
    let trials = trials(&files, "v1");
    listeners_agree(&files, &trials);
    bridges_agree(&files, &trials);
}

/// A node verifies its own certificate as it does those of other nodes. It has no revocation lists.
#[test]
fn nodes_agree_with_openssl() {
    let Some(files) = prepare() else {
        skip!("there is no openssl here that makes X.509 v1");
    };
    let mut trials = trials(&files, "v3");
    trials.retain(|trial| trial.crl.is_none());
    assert_agrees(&trials, |Trial { name, ca, .. }| {
        let config = format!(
            "[cluster.tls]\ncert = '{name}.pem'\nkey = '{name}.key'\nca = '{ca}'\nnames = ['localhost']\n"
        );
        files.0.write("node.toml", &config);
        let mut check = Command::new(binary());
        check
            .args(["config", "check", "node.toml"])
            .env_clear()
            .current_dir(files.0.dir());
        check.output().unwrap().status.success()
    });
}
