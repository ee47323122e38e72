//! The options of a node, and the start of its process.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::Duration;

use super::{Broker, binary, fresh_dir};
use crate::budget::Seats;
use crate::cluster::{NODE_DOWN_AFTER, STEADY_DOWN_AFTER};
use crate::log::Log;
use crate::ports::free_address;
use crate::run::test_name;
use crate::{reaper, retries};

const DOWN_AFTER_KEY: &str = "FLOTTE_CLUSTER__NODE_DOWN_AFTER_MS";

/// The start options of a node.
#[derive(Clone, Debug)]
pub struct Launch {
    pub(super) name: String,
    /// Replaces the binary under test with another version or a stub.
    pub(super) program: Option<PathBuf>,
    /// Shell commands that run before the program.
    shell: String,
    args: Vec<String>,
    pub(super) env: BTreeMap<String, String>,
    data_dir: Option<PathBuf>,
    namespace: Option<String>,
    /// Addresses by listener name. Port 0 is replaced by the real port after the first start.
    pub(super) binds: BTreeMap<String, SocketAddr>,
    /// The nodes of a cluster take their seats together.
    seats: Option<Arc<Seats>>,
    pub(super) compares: bool,
}

impl Launch {
    /// A single node on free loopback ports.
    pub fn new(name: &str) -> Self {
        Self {
            name: name.to_owned(),
            program: None,
            args: Vec::new(),
            env: BTreeMap::new(),
            data_dir: None,
            namespace: None,
            binds: BTreeMap::new(),
            seats: None,
            compares: false,
            shell: String::new(),
        }
    }

    pub fn program(mut self, path: &Path) -> Self {
        self.program = Some(path.to_owned());
        self
    }

    /// Sets the hard and soft limit of open files, like systemd's `LimitNOFILE`.
    pub fn open_files_max(self, count: u64) -> Self {
        retries::fault_injected();
        self.after_shell(&format!("ulimit -n {count}"))
    }

    /// Runs shell commands in the node's process before each start. They are not in a script file: that could not be executed
    /// ("Text file busy") if another test forks while it is written.
    pub fn after_shell(mut self, commands: &str) -> Self {
        self.shell.push_str(&format!("{commands}\n"));
        self
    }

    pub fn arg(mut self, text: impl Into<String>) -> Self {
        self.args.push(text.into());
        self
    }

    pub fn env(mut self, key: &str, value: impl ToString) -> Self {
        self.env.insert(key.to_owned(), value.to_string());
        self
    }

    /// Sets T, after which the others declare a silent node Down; its lease is three quarters of that.
    pub fn down_after(self, time: Duration) -> Self {
        self.env(DOWN_AFTER_KEY, time.as_millis())
    }

    /// A new cluster has these patterns of device topics. Commas separate them.
    pub fn device_topics(self, patterns: &str) -> Self {
        self.env("FLOTTE_CLUSTER__DEVICE_TOPICS", patterns)
    }

    /// The replicas compare their states and the node scrubs its files, every second. A finding fails the test.
    pub fn comparing(mut self) -> Self {
        self.compares = true;
        self
    }

    /// Sets the address of a listener. Do not use port 0 for a node that restarts: another test may get the port in between.
    pub fn bind(mut self, listener: &str, address: SocketAddr) -> Self {
        self.binds.insert(listener.to_owned(), address);
        self
    }

    /// The address that [`Launch::bind`] has given to a listener.
    pub fn address(&self, listener: &str) -> SocketAddr {
        self.binds[listener]
    }

    /// Uses this data directory, which the test keeps, instead of a fresh one.
    pub fn data_dir(mut self, path: &Path) -> Self {
        self.data_dir = Some(path.to_owned());
        self
    }

    /// Runs the node inside a network namespace.
    pub fn namespace(mut self, name: &str) -> Self {
        self.namespace = Some(name.to_owned());
        self
    }

    /// Counts the node against seats that the test has taken for a whole cluster.
    pub fn seated(mut self, seats: &Arc<Seats>) -> Self {
        self.seats = Some(Arc::clone(seats));
        self
    }

    /// Starts the node and waits for its ready line.
    pub fn start(self) -> Broker {
        let mut broker = self.spawn();
        broker.wait_ready();
        broker
    }

    /// Starts the node as soon as the [budget](crate::budget) allows, and does not wait until it is ready.
    pub fn spawn(mut self) -> Broker {
        self.seats.get_or_insert_with(|| Arc::new(Seats::take(1)));
        if !self.env.contains_key(DOWN_AFTER_KEY) {
            // A single node needs no fast failover.
            let time = match self.is_alone() {
                true => STEADY_DOWN_AFTER,
                false => NODE_DOWN_AFTER,
            };
            self = self.down_after(time);
        }
        for listener in ["mqtt", "cluster", "admin"] {
            let address = self.binds.entry(listener.to_owned());
            address.or_insert_with(free_address);
        }
        let data_dir = self
            .data_dir
            .get_or_insert_with(|| fresh_dir(&self.name))
            .clone();
        let log = Arc::new(Log::default());
        let child = self.spawn_process(&log);
        let has = |flag| self.args.iter().any(|arg| arg == flag);
        if has("--join") && !has("--bootstrap-expect") {
            // Replicas move to a node that joins, long after it is ready.
            retries::fault_injected();
        }
        let broker = Broker {
            test: test_name(),
            launch: self,
            learned: BTreeMap::new(),
            child: Some(child),
            is_asked_to_end: AtomicBool::new(false),
            log,
            data_dir,
        };
        broker.note_start();
        broker
    }

    /// Whether the node has no peers: it joins no cluster, and its cluster port is not known in advance.
    fn is_alone(&self) -> bool {
        let knows_others = self.args.iter().any(|arg| arg == "--join");
        !self.binds.contains_key("cluster") && !knows_others
    }

    /// Starts a node that is expected to end by itself, and returns its exit code and log.
    pub fn run_to_end(self, limit: Duration) -> (Option<i32>, String) {
        let mut broker = self.spawn();
        let status = broker.wait_end(limit);
        (status.code(), broker.log())
    }

    fn command(&self) -> Command {
        let mut words: Vec<OsString> = Vec::new();
        if let Some(namespace) = &self.namespace {
            words.extend(["ip", "netns", "exec", namespace].map(OsString::from));
        }
        if !self.shell.is_empty() {
            let script = format!("{}exec \"$0\" \"$@\"", self.shell);
            words.extend(["sh", "-c", &script].map(OsString::from));
        }
        words.push(self.program.clone().unwrap_or_else(binary).into());
        let mut command = Command::new(&words[0]);
        command.args(&words[1..]);
        command
    }

    pub(super) fn spawn_process(&self, log: &Arc<Log>) -> Child {
        let mut command = self.command();
        command
            .arg("serve")
            .args(["--node-name", &self.name])
            .arg("--data-dir");
        command.arg(self.data_dir.as_ref().expect("set by `spawn`"));
        for (listener, address) in &self.binds {
            command
                .arg(format!("--{listener}-bind"))
                .arg(address.to_string());
        }
        command.args(&self.args);
        // The kit's own variables would be unknown keys to the node.
        for (key, _) in
            std::env::vars_os().filter(|(key, _)| key.to_string_lossy().starts_with("FLOTTE_"))
        {
            command.env_remove(key);
        }
        command.envs(&self.env);
        if self.compares && self.program.as_ref().is_none_or(|path| *path == binary()) {
            command.env("FLOTTE_CLUSTER__COMPARE_EVERY_S", "1");
        }
        command
            .stdin(Stdio::null())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped());
        let mut child = command
            .spawn()
            .unwrap_or_else(|e| panic!("cannot start {command:?}: {e}"));
        reaper::watch(child.id());
        log.mark(&format!("{} starts as process {}", self.name, child.id()));
        log.follow(child.stdout.take().expect("piped"));
        log.follow(child.stderr.take().expect("piped"));
        child
    }
}
