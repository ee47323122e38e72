//! The command line options that `pub` and `sub` share, and the CONNECT packet built from them.

use std::ffi::OsString;
use std::io;
use std::os::unix::ffi::OsStringExt as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use bytes::Bytes;
use clap::Args;
use flotte_mqtt::packet::Connect;
use flotte_mqtt::property::{Properties, Property};
use flotte_mqtt::{ByteStr, QoS, Version};
use flotte_text::text_file;
use flotte_transport::dtls::{BadKey, Key};

use super::ClientError;

/// Supplies the password if no option does.
const PASSWORD_VARIABLE: &str = "FLOTTE_PASSWORD";
/// The longest password of MQTT, and its line end.
const PASSWORD_FILE_BYTES_MAX: u64 = 65_535 + 2;

#[derive(Debug, Clone, Args)]
pub struct ConnectOptions {
    /// Print help.
    #[arg(long, action = clap::ArgAction::HelpLong)]
    help: Option<bool>,
    /// The broker's host.
    #[arg(short = 'h', long, value_name = "HOST", default_value = "localhost")]
    pub host: String,
    /// The broker's port. With --sn, the default is 1884.
    #[arg(
        short,
        long,
        value_name = "PORT",
        default_value_t = 1883,
        default_value_if("sn", "true", "1884")
    )]
    pub port: u16,
    /// The client identifier. Default: a random identifier.
    #[arg(short, long, value_name = "ID")]
    pub id: Option<String>,
    /// Resume the previous session, and keep the session after disconnecting. Needs -i.
    #[arg(short = 'c', long)]
    pub disable_clean_session: bool,
    /// The version of MQTT: 31, 311 or 5.
    #[arg(short = 'V', long, value_name = "VERSION", default_value = "311", value_parser = parse_version)]
    pub protocol_version: Version,
    /// The keep alive interval in seconds; 0 turns it off.
    #[arg(short, long, value_name = "SECONDS", default_value_t = 60)]
    pub keepalive: u16,
    #[command(flatten)]
    pub access: Access,
    /// Connect to a unix socket.
    #[arg(long, value_name = "PATH", conflicts_with_all = ["cafile", "cert", "insecure", "ws"])]
    pub unix: Option<PathBuf>,
    /// Speak MQTT-SN 1.2 over UDP.
    #[arg(long, conflicts_with_all = ["cafile", "cert", "insecure", "ws", "unix", "username", "password", "pw_file", "protocol_version"])]
    pub sn: bool,
    /// With --sn: use DTLS, and name this identity.
    #[arg(long, value_name = "IDENTITY", requires_all = ["sn", "psk"])]
    pub psk_identity: Option<String>,
    /// The key of --psk-identity, in hexadecimal.
    #[arg(long, value_name = "KEY", requires = "psk_identity")]
    pub psk: Option<String>,
}

/// Credentials and transport options.
#[derive(Debug, Clone, Args)]
pub struct Access {
    /// The user name.
    #[arg(short, long, value_name = "NAME")]
    pub username: Option<String>,
    /// The password. Other users of this machine can see it, so prefer --pw-file or FLOTTE_PASSWORD (used only with -u).
    #[arg(short = 'P', long = "pw", value_name = "PASSWORD")]
    pub password: Option<String>,
    /// A file whose only line is the password.
    #[arg(long, value_name = "FILE", conflicts_with = "password")]
    pub pw_file: Option<PathBuf>,
    /// Connect with TLS, and trust the CA certificates in this file.
    #[arg(long, value_name = "FILE")]
    pub cafile: Option<PathBuf>,
    /// The client certificate to present to the broker.
    #[arg(long, value_name = "FILE", requires = "key")]
    pub cert: Option<PathBuf>,
    /// The private key of the client certificate.
    #[arg(long, value_name = "FILE", requires = "cert")]
    pub key: Option<PathBuf>,
    /// Connect with TLS, but do not verify the broker's certificate.
    #[arg(long)]
    pub insecure: bool,
    /// Connect through a WebSocket, path /mqtt.
    #[arg(long)]
    pub ws: bool,
}

impl ConnectOptions {
    /// Default options for this broker, with a random client identifier.
    pub fn new(host: String, port: u16, access: Access) -> Self {
        Self {
            help: None,
            host,
            port,
            id: None,
            disable_clean_session: false,
            protocol_version: Version::V4,
            keepalive: 60,
            access,
            unix: None,
            sn: false,
            psk_identity: None,
            psk: None,
        }
    }

    /// Rejects invalid combinations of options.
    pub fn check(&self) -> Result<(), ClientError> {
        if self.disable_clean_session && self.id.is_none() {
            return Err(ClientError::Usage(
                "-c needs -i: resuming a session requires its client identifier".to_owned(),
            ));
        }
        let key = self.key();
        key.map_err(|why| ClientError::Usage(format!("--psk-identity and --psk: {why}")))?;
        self.access.check(self.protocol_version)
    }

    /// The key for DTLS.
    pub fn key(&self) -> Result<Option<Key>, BadKey> {
        let given = self.psk_identity.as_ref().zip(self.psk.as_ref());
        let key = given.map(|(identity, hex)| Key::new(identity, hex));
        key.transpose()
    }

    /// Builds the CONNECT packet.
    pub fn connect(&self, kind: &str) -> Result<Connect, ClientError> {
        let text = |what, text: &str| {
            ByteStr::try_from(text).map_err(|source| ClientError::Text { what, source })
        };
        let client_id = match &self.id {
            Some(id) => text("the client identifier", id)?,
            // 3.1 allows 23 characters.
            None => text(
                "the client identifier",
                &format!("flotte-{kind}-{:08x}", rand::random::<u32>()),
            )?,
        };
        let mut properties = Properties::new();
        if self.protocol_version == Version::V5 && self.disable_clean_session {
            properties.push(Property::SessionExpiry(u32::MAX));
        }
        Ok(Connect {
            // Only 5.0 can pass on the refusals of a gateway.
            version: if self.sn {
                Version::V5
            } else {
                self.protocol_version
            },
            client_id,
            clean_start: !self.disable_clean_session,
            keep_alive_s: self.keepalive,
            will: None,
            username: self
                .access
                .username
                .as_deref()
                .map(|name| text("the user name", name))
                .transpose()?,
            password: self.access.given_password()?,
            properties,
        })
    }

    /// The broker's address, for display.
    pub fn address(&self) -> String {
        if let Some(path) = &self.unix {
            format!("unix:{}", path.display())
        } else if self.host.contains(':') {
            format!("[{}]:{}", self.host, self.port)
        } else {
            format!("{}:{}", self.host, self.port)
        }
    }
}

impl Access {
    /// Whether the options ask for TLS.
    pub fn is_tls(&self) -> bool {
        self.cafile.is_some() || self.cert.is_some() || self.insecure
    }

    /// Rejects credentials that this MQTT version does not allow.
    pub fn check(&self, version: Version) -> Result<(), ClientError> {
        // [MQTT-3.1.2-22] of 3.1.1; 5.0 allows it.
        let has_password = self.password.is_some() || self.pw_file.is_some();
        if has_password && self.username.is_none() && version != Version::V5 {
            return Err(ClientError::Usage("-P and --pw-file need -u".to_owned()));
        }
        Ok(())
    }

    /// The password from the options or the environment. Reading the file blocks.
    pub fn given_password(&self) -> Result<Option<Bytes>, ClientError> {
        self.password(std::env::var_os(PASSWORD_VARIABLE))
    }

    /// The password from -P, from --pw-file or from `variable` (the environment), in this order. Reading the file blocks.
    fn password(&self, variable: Option<OsString>) -> Result<Option<Bytes>, ClientError> {
        if let Some(password) = &self.password {
            return Ok(Some(Bytes::copy_from_slice(password.as_bytes())));
        }
        if let Some(path) = &self.pw_file {
            return read_password(path).map(Some);
        }
        // Ignore the variable without a user name: a shell may export it for commands that need no password.
        let variable = variable.filter(|value| !value.is_empty() && self.username.is_some());
        Ok(variable.map(|value| Bytes::from(value.into_vec())))
    }
}

pub(crate) fn read_password(path: &Path) -> Result<Bytes, ClientError> {
    let failed = |error: io::Error| ClientError::Input(path.display().to_string(), error);
    let text = text_file::read(path, PASSWORD_FILE_BYTES_MAX);
    let text = text.map_err(|error| failed(io::Error::other(error)))?;
    let password = text.strip_suffix('\n').unwrap_or(&text);
    if password.is_empty() || password.contains('\n') {
        let what = "the file must contain one line: the password";
        return Err(failed(io::Error::new(io::ErrorKind::InvalidData, what)));
    }
    Ok(Bytes::copy_from_slice(password.as_bytes()))
}

/// Parses 31, 311 or 5. Also accepts Mosquitto's spellings, such as mqttv311.
pub fn parse_version(text: &str) -> Result<Version, String> {
    match text {
        "31" | "mqttv31" => Ok(Version::V3),
        "311" | "mqttv311" => Ok(Version::V4),
        "5" | "50" | "mqttv5" => Ok(Version::V5),
        _ => Err("expected 31, 311 or 5".to_owned()),
    }
}

/// 0, 1 or 2.
pub fn parse_qos(text: &str) -> Result<QoS, String> {
    let number: Option<u8> = text.parse().ok();
    number
        .and_then(|number| QoS::try_from(number).ok())
        .ok_or_else(|| "expected 0, 1 or 2".to_owned())
}

/// Seconds, at least one.
pub fn parse_seconds(text: &str) -> Result<Duration, String> {
    match text.parse::<u32>() {
        Ok(seconds) if seconds > 0 => Ok(Duration::from_secs(u64::from(seconds))),
        _ => Err("expected whole seconds, at least 1".to_owned()),
    }
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;

    #[derive(Debug, Parser)]
    #[command(disable_help_flag = true)]
    struct CommandLine {
        #[command(flatten)]
        options: ConnectOptions,
    }

    fn options(line: &str) -> ConnectOptions {
        let words = ["flotte"].into_iter().chain(line.split_whitespace());
        CommandLine::try_parse_from(words).unwrap().options
    }

    #[test]
    fn the_password_can_come_from_a_file_or_the_environment() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("pw");
        let with_file = options(&format!("-u alice --pw-file {}", path.display()));
        assert!(with_file.access.password(None).is_err(), "no file");
        for text in ["s3 cret", "s3 cret\n", "s3 cret\r\n"] {
            std::fs::write(&path, text).unwrap();
            let password = with_file.access.password(Some("other".into())).unwrap();
            assert_eq!(password.unwrap(), "s3 cret");
        }
        for text in ["", "\n", "a\nb\n"] {
            std::fs::write(&path, text).unwrap();
            let error = with_file.access.password(None).unwrap_err().to_string();
            assert!(error.contains("one line"), "{error}");
        }
        let from_variable = |line: &str, value: &str| {
            let password = options(line).access.password(Some(value.into())).unwrap();
            password.map(|password| String::from_utf8(password.into()).unwrap())
        };
        assert_eq!(from_variable("-u alice", "s3"), Some("s3".to_owned()));
        assert_eq!(
            from_variable("-u alice -P own", "s3"),
            Some("own".to_owned())
        );
        assert_eq!(from_variable("-u alice", ""), None);
        assert_eq!(
            from_variable("", "s3"),
            None,
            "the variable is ignored without a user name"
        );
    }
}
