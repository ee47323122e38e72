//! The `openssl` command makes certificates, and plays a device.

use std::io::{Read as _, Write as _};
use std::process::{Command, Stdio};

use flotte_tests::{Authority, Broker, Launch, Packet as _, Version, connect};

pub const NEW_KEY: &str = "-newkey ec -pkeyopt ec_paramgen_curve:prime256v1 -nodes";
const CA_CONFIG: &str = "[ca]\ndefault_ca = own\n[own]\ndatabase = index\ncrlnumber = number\ndefault_md = sha256\ndefault_crl_days = 9\n";

/// A directory with the CA `root`. Each certificate has the files NAME.pem and NAME.key.
pub struct Files(pub Authority);

impl Files {
    /// Returns `None` without an OpenSSL that makes X.509 v1. Versions from 3.2 on make v3.
    pub fn new() -> Option<Files> {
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

    pub fn run(&self, words: &str) -> String {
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

    pub fn self_signed(&self, name: &str, subject: &str) {
        self.run(&format!(
            "req -x509 {NEW_KEY} -days 9 -subj {subject} -keyout {name}.key -out {name}.pem"
        ));
    }

    pub fn issue(&self, name: &str, subject: &str, ca: &str, more: &str) {
        self.run(&format!(
            "req {NEW_KEY} -utf8 -subj {subject} -keyout {name}.key -out csr"
        ));
        self.run(&format!(
            "x509 -req -in csr -CA {ca}.pem -CAkey {ca}.key -CAcreateserial {more} -out {name}.pem"
        ));
    }

    /// Writes `lists.pem`, with a list of each of these CAs.
    pub fn revoke(&self, name: &str, cas: &[&str]) {
        let of = |ca: &str| format!("ca -config ca.cnf -cert {ca}.pem -keyfile {ca}.key");
        self.run(&format!("{} -revoke {name}.pem", of(cas[0])));
        let lists = cas
            .iter()
            .map(|ca| self.run(&format!("{} -gencrl", of(ca))));
        self.0.write("lists.pem", &String::from_iter(lists));
    }

    pub fn path(&self, name: &str) -> String {
        self.0.path(name).display().to_string()
    }

    /// Adds a TLS listener that shows this certificate. Values that end in `.pem` are files.
    pub fn listener(
        &self,
        launch: Launch,
        name: &str,
        cert: &str,
        keys: &[(&str, &str)],
    ) -> Launch {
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
    pub fn device(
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

    pub fn connected(&self, node: &Broker, listener: &str, options: &str) -> Option<Device> {
        self.device(
            node,
            listener,
            options,
            &connect("device").encode(Version::V311),
            4,
        )
    }
}

pub struct Device(pub std::process::Child);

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
