//! Logs to stderr, as text or JSON, with a level that can be changed while the node runs. It sets up the subscriber of the
//! process and nothing else. An event is one line, whatever clients put into it.

mod fields;

use std::backtrace::{Backtrace, BacktraceStatus};
use std::io::{self, IsTerminal as _, Write};
use std::panic::PanicHookInfo;
use std::sync::Arc;

use flotte_config::log::{Config, Format, Level};
use flotte_text::visible::{self, Visible};
use parking_lot::Mutex;
use tracing::Subscriber;
use tracing_subscriber::layer::SubscriberExt as _;
use tracing_subscriber::registry::LookupSpan;
use tracing_subscriber::util::SubscriberInitExt as _;
use tracing_subscriber::{EnvFilter, Layer, Registry, fmt, reload};

use fields::Fields;

/// The target of audit lines. They are written at every log level.
pub const AUDIT: &str = "flotte::audit";
/// The target of the ready line in a JSON log. It is written at every log level, too.
pub const READY: &str = "flotte::ready";

/// Changes the level of the running process.
#[derive(Debug, Clone)]
pub struct Handle {
    filter: reload::Handle<EnvFilter, Registry>,
    /// The level from which the filter was made. Locked while the filter changes.
    level: Arc<Mutex<Level>>,
}

/// Why logging could not be set up or changed.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error("the log level `{level}` is not understood: {reason}")]
    Level { level: String, reason: String },
    #[error("logging is already initialized: {0}")]
    AlreadyThere(String),
    #[error("cannot change the log level: {0}")]
    Gone(String),
}

/// Makes this process log as configured. Once per process.
pub fn init(config: &Config) -> Result<Handle, Error> {
    let (filter, handle) = reload::Layer::new(filter(&config.level)?);
    let lines = lines(config.format, io::stderr().is_terminal(), io::stderr);
    let subscriber = tracing_subscriber::registry().with(filter).with(lines);
    subscriber
        .try_init()
        .map_err(|error| Error::AlreadyThere(error.to_string()))?;
    std::panic::set_hook(Box::new(log_panic));
    Ok(Handle {
        filter: handle,
        level: Arc::new(Mutex::new(config.level.clone())),
    })
}

/// Writes a panic directly to stderr, because the panicking thread may hold the logger's locks.
fn log_panic(panic: &PanicHookInfo<'_>) {
    let thread = std::thread::current();
    let place = panic.location().map(ToString::to_string);
    let line = format!(
        "thread {} panicked at {}: {}",
        thread.name().unwrap_or("without a name"),
        place.as_deref().unwrap_or("an unknown place"),
        panic.payload_as_str().unwrap_or_default()
    );
    let mut out = io::stderr().lock();
    let _ = writeln!(out, "{}", Visible(&line));
    // A panic is rarely repeatable, so only RUST_BACKTRACE=0 turns its backtrace off.
    let backtrace = match std::env::var_os("RUST_BACKTRACE") {
        Some(_) => Backtrace::capture(),
        None => Backtrace::force_capture(),
    };
    if backtrace.status() == BacktraceStatus::Captured {
        let _ = writeln!(out, "{backtrace}");
    }
}

/// Writes events to the writer from `out`, in colour if `ansi` is set.
fn lines<S, W: Write + 'static>(
    format: Format,
    ansi: bool,
    out: impl Fn() -> W + Send + Sync + 'static,
) -> Box<dyn Layer<S> + Send + Sync>
where
    S: Subscriber + for<'span> LookupSpan<'span>,
{
    match format {
        Format::Text => fmt::layer()
            .fmt_fields(Fields)
            .with_ansi(ansi)
            .with_writer(out)
            .boxed(),
        Format::Json => {
            let flat = fmt::layer().json().flatten_event(true);
            flat.with_current_span(true)
                .with_span_list(false)
                .with_writer(move || JsonLines(out()))
                .boxed()
        }
    }
}

/// Escapes unprintable characters in JSON lines, to protect terminals. Each write is one complete line.
struct JsonLines<W>(W);

impl<W: Write> Write for JsonLines<W> {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        match std::str::from_utf8(line) {
            Ok(text) => self.0.write_all(visible::json(text).as_bytes())?,
            Err(_) => self.0.write_all(line)?,
        }
        Ok(line.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        self.0.flush()
    }
}

impl Handle {
    pub fn set_level(&self, level: &Level) -> Result<(), Error> {
        let mut current = self.level.lock();
        self.filter
            .reload(filter(level)?)
            .map_err(|error| Error::Gone(error.to_string()))?;
        *current = level.clone();
        Ok(())
    }

    pub fn level(&self) -> Level {
        self.level.lock().clone()
    }
}

/// Validates a level without applying it.
pub fn check(level: &Level) -> Result<(), Error> {
    filter(level).map(|_| ())
}

/// Turns `level` into filter directives. A plain level applies to Flotte's crates, and libraries only warn. Explicit directives
/// get no such additions. openraft is silent except for debugging: it warns many times a second about a dead peer, and logs
/// requests during shutdown as errors. Flotte reports the relevant events itself. rustls and dimpl are silent too, because any
/// stranger can make them warn.
fn directives(level: &Level) -> String {
    match level.as_str() {
        plain @ "off" => plain.to_owned(),
        plain @ "error" => format!("{plain},openraft=off,rustls=off,dimpl=off"),
        plain @ ("warn" | "info") => {
            format!("warn,openraft=off,rustls=off,dimpl=off,flotte={plain}")
        }
        plain @ ("debug" | "trace") => format!("warn,flotte={plain}"),
        directives => Vec::from_iter(directives.split(',').flat_map(in_all_crates)).join(","),
    }
}

/// A directive may name a module without its crate: `flotte::connection=debug` also applies to `flotte_core::connection`, and
/// `flotte_cluster::raft=debug` to the crate `flotte_cluster_raft`. So a level stays valid when a module moves to another crate.
fn in_all_crates(directive: &str) -> Vec<String> {
    let (family, module) = directive.trim().split_once("::").unwrap_or_default();
    let crates: &[&str] = match family {
        "flotte" => &["", "core::", "admin::", "transport::"],
        "flotte_cluster" => &["", "base::", "state::", "steps::"],
        _ => &[],
    };
    let moved = crates.iter().map(|name| format!("{family}_{name}{module}"));
    let all = moved.chain([directive.to_owned()]);
    all.flat_map(|one| [in_renamed_crate(&one), Some(one)])
        .flatten()
        .collect()
}

/// A directive may name a crate as a released version called it.
fn in_renamed_crate(directive: &str) -> Option<String> {
    const RENAMED: [(&str, &str); 3] = [
        ("base", "process"),
        ("parts", "machine"),
        ("store", "datadir"),
    ];
    let name = directive
        .trim()
        .strip_prefix("flotte_cluster")?
        .strip_prefix('_')?;
    RENAMED
        .iter()
        .find_map(|(old, new)| Some(format!("flotte_cluster_{new}{}", name.strip_prefix(old)?)))
}

fn filter(level: &Level) -> Result<EnvFilter, Error> {
    let wrong = |reason: String| Error::Level {
        level: level.as_str().to_owned(),
        reason,
    };
    // Drop any directive for the audit lines, so that an operator cannot turn them off.
    let (asked, always) = (directives(level), format!("{AUDIT}=info,{READY}=info"));
    let others = asked.split(',').filter(|one| !one.contains(AUDIT));
    let all: Vec<&str> = others.chain([always.as_str()]).collect();
    EnvFilter::builder()
        .parse(all.join(","))
        .map_err(|error| wrong(error.to_string()))
}

#[cfg(test)]
mod tests {
    use tracing::subscriber::with_default;

    use super::*;

    fn enabled(level: &str, check: impl Fn() -> bool) -> bool {
        let subscriber =
            tracing_subscriber::registry().with(filter(&level.parse().unwrap()).unwrap());
        with_default(subscriber, check)
    }

    /// Returns the log output for a client with this identifier.
    fn logged(format: Format, ansi: bool, client: &str) -> String {
        let file = tempfile::NamedTempFile::new().unwrap();
        let path = file.path().to_owned();
        let out = move || std::fs::File::options().append(true).open(&path).unwrap();
        let subscriber = tracing_subscriber::registry().with(lines(format, ansi, out));
        with_default(subscriber, || {
            let span = tracing::info_span!("client", client = tracing::field::Empty);
            span.record("client", tracing::field::display(client));
            let _inside = span.enter();
            tracing::info!(%client, text = client, r#type = 1, "it is {client}");
        });
        std::fs::read_to_string(file.path()).unwrap()
    }

    #[test]
    fn clients_cannot_inject_log_lines_or_colours() {
        let evil = "a\n2031 ERROR \u{1b}[31m\u{9b}2J\u{85}\u{2028}\u{202e}";
        let shown = r"a\n2031 ERROR \u{1b}[31m\u{9b}2J\u{85}\u{2028}\u{202e}";
        let text = logged(Format::Text, false, evil);
        let expected = format!(
            "client{{client={shown}}}: flotte_log::tests: it is {shown} client={shown} text=\"{shown}\" type=1\n"
        );
        assert!(text.ends_with(&expected), "{text}");
        let coloured = logged(Format::Text, true, evil);
        assert!(coloured.contains("\u{1b}[3mclient\u{1b}[0m\u{1b}[2m=\u{1b}[0ma\\n2031"));
        assert_eq!(coloured.lines().count(), 1);
        let json = logged(Format::Json, false, evil);
        assert_eq!(
            json.matches(|one: char| !one.is_ascii()).count(),
            0,
            "{json}"
        );
        let read: serde_json::Value = serde_json::from_str(&json).unwrap();
        assert_eq!(read["client"], evil, "exactly what it is");
    }

    #[test]
    fn a_plain_level_applies_to_our_crates_and_libraries_only_warn() {
        assert!(enabled(
            "debug",
            || tracing::enabled!(target: "flotte::connection", tracing::Level::DEBUG)
        ));
        assert!(enabled(
            "debug",
            || tracing::enabled!(target: "flotte_cluster::raft", tracing::Level::DEBUG)
        ));
        assert!(!enabled(
            "debug",
            || tracing::enabled!(target: "openraft", tracing::Level::INFO)
        ));
        assert!(enabled(
            "debug",
            || tracing::enabled!(target: "openraft", tracing::Level::WARN)
        ));
        assert!(!enabled(
            "error",
            || tracing::enabled!(target: "openraft", tracing::Level::WARN)
        ));
    }

    #[test]
    fn the_consensus_library_logs_only_when_debugging() {
        let levels = [
            ("error", false),
            ("warn", false),
            ("info", false),
            ("debug", true),
        ];
        for (level, says) in levels {
            let library = |at| {
                enabled(level, || match at {
                    tracing::Level::WARN => {
                        tracing::enabled!(target: "openraft", tracing::Level::WARN)
                    }
                    _ => tracing::enabled!(target: "openraft", tracing::Level::ERROR),
                })
            };
            assert_eq!(library(tracing::Level::WARN), says, "{level}");
            assert_eq!(library(tracing::Level::ERROR), says, "{level}");
            assert!(enabled(
                level,
                || tracing::enabled!(target: "flotte_cluster::raft", tracing::Level::ERROR)
            ));
        }
    }

    #[test]
    fn directives_are_passed_unchanged() {
        assert!(enabled(
            "error,openraft=trace",
            || tracing::enabled!(target: "openraft", tracing::Level::TRACE)
        ));
        assert!(!enabled(
            "error,openraft=trace",
            || tracing::enabled!(target: "flotte", tracing::Level::WARN)
        ));
    }

    #[test]
    fn a_directive_finds_its_module_in_any_crate() {
        macro_rules! debugs {
            ($target:literal) => {
                enabled(
                    "warn,flotte::connection=debug,flotte::auth::jwt=debug,flotte_cluster::raft=debug,flotte_cluster::lease=debug",
                    || tracing::enabled!(target: $target, tracing::Level::DEBUG),
                )
            };
        }
        assert!(debugs!("flotte_core::connection::handshake"));
        assert!(debugs!("flotte_auth::jwt"));
        assert!(debugs!("flotte_cluster_raft::group"));
        assert!(debugs!("flotte_cluster_steps::lease"));
        assert!(!debugs!("flotte_core::router"));
        assert!(!debugs!("flotte_auth::http"));
    }

    #[test]
    fn a_directive_finds_a_crate_by_its_released_name() {
        macro_rules! debugs {
            ($level:literal, $target:literal) => {
                enabled($level, || tracing::enabled!(target: $target, tracing::Level::DEBUG))
            };
        }
        assert!(debugs!(
            "flotte_cluster_store=debug",
            "flotte_cluster_datadir::rejoin"
        ));
        assert!(debugs!(
            "flotte_cluster::store=debug",
            "flotte_cluster_datadir"
        ));
        assert!(debugs!(
            "flotte_cluster::scrub=debug",
            "flotte_cluster_process::scrub"
        ));
        assert!(debugs!(
            "flotte_cluster_parts::entries=debug",
            "flotte_cluster_machine::entries"
        ));
        assert!(!debugs!(
            "flotte_cluster_base::scrub=debug",
            "flotte_cluster_process::fatal"
        ));
    }

    #[test]
    fn no_level_turns_the_audit_lines_off() {
        for level in ["off", "error", "flotte=off", "warn,flotte::audit=off"] {
            let audits = || tracing::enabled!(target: AUDIT, tracing::Level::INFO);
            assert!(enabled(level, audits), "{level}");
        }
    }

    #[test]
    fn the_level_changes_while_running() {
        let (layer, filter) = reload::Layer::new(filter(&"info".parse().unwrap()).unwrap());
        let level = Arc::new(Mutex::new(Level::info()));
        let handle = Handle { filter, level };
        with_default(tracing_subscriber::registry().with(layer), || {
            assert!(!tracing::enabled!(target: "flotte", tracing::Level::DEBUG));
            handle.set_level(&"debug".parse().unwrap()).unwrap();
            assert!(tracing::enabled!(target: "flotte", tracing::Level::DEBUG));
        });
    }
}
