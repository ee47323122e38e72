//! Starts, watches and stops the processes of a `dev` cluster.

use std::fmt;
use std::os::unix::process::ExitStatusExt as _;
use std::path::PathBuf;
use std::process::{ExitStatus, Stdio};
use std::time::Duration;

use flotte_api::Exit;
use rustix::fd::OwnedFd;
use rustix::process::{Pid, PidfdFlags, Signal, pidfd_open, pidfd_send_signal};
use tokio::process::{Child, Command};
use tokio::task::JoinSet;
use tokio::time::timeout;

use super::plan::{NodePlan, Plan};
use super::{DevError, console};
use crate::serve::DEV_PARENT_VARIABLE;

/// The colours of names on a terminal, which the nodes take in turn.
const COLORS: [u8; 5] = [36, 33, 35, 32, 34];
/// How long to wait for the last log lines after the nodes have exited.
const LOGS_TIMEOUT: Duration = Duration::from_secs(1);

/// The nodes that run.
#[derive(Debug)]
pub struct Nodes {
    executable: PathBuf,
    running: Vec<Running>,
    /// One task per node. The task owns the process and finishes when it exits.
    ends: JoinSet<Ended>,
    /// Tasks that copy logs; they end with the pipes of their node.
    logs: JoinSet<()>,
    /// The exit status of the first node that failed.
    first_failure: Option<ExitStatus>,
}

/// A node whose exit has not been observed yet.
#[derive(Debug)]
struct Running {
    name: String,
    pid: u32,
    /// A pidfd. Unlike a pid, it can never refer to another process.
    process: OwnedFd,
}

#[derive(Debug)]
pub struct Ended {
    pub name: String,
    status: Option<ExitStatus>,
}

impl Ended {
    /// Whether the node exited with 0.
    pub fn is_success(&self) -> bool {
        self.status.is_some_and(|status| status.success())
    }
}

impl fmt::Display for Ended {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let name = &self.name;
        match self.status.map(|status| (status.code(), status.signal())) {
            Some((Some(code), _)) => write!(out, "{name} exited with code {code}"),
            Some((None, Some(signal))) => write!(out, "{name} was killed by signal {signal}"),
            _ => write!(out, "{name} exited"),
        }
    }
}

impl Nodes {
    /// Starts every node of the plan with the current executable.
    pub fn start(plan: &Plan) -> Result<Self, DevError> {
        let executable = std::env::current_exe().map_err(DevError::Setup)?;
        let mut nodes = Self {
            executable,
            running: Vec::new(),
            ends: JoinSet::new(),
            logs: JoinSet::new(),
            first_failure: None,
        };
        for node in &plan.nodes {
            // On an error, dropping the tasks kills the nodes that have already started.
            nodes.start_one(plan, node)?;
        }
        Ok(nodes)
    }

    /// Starts a node of the plan that does not run.
    pub fn start_one(&mut self, plan: &Plan, node: &NodePlan) -> Result<(), DevError> {
        let place = plan.nodes.iter().position(|other| other.name == node.name);
        let color = COLORS[place.unwrap_or_default() % COLORS.len()];
        let failed = |source| DevError::Start {
            node: node.name.clone(),
            source,
        };
        let mut child = Command::new(&self.executable)
            .args(plan.arguments_of(node))
            .env(DEV_PARENT_VARIABLE, std::process::id().to_string())
            // The shell's configuration file is meant for `serve`, not for these nodes.
            .env_remove("FLOTTE_CONFIG")
            .stdin(Stdio::null())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            // With a separate process group, Ctrl-C reaches only `dev`, which then stops the nodes itself.
            .process_group(0)
            .kill_on_drop(true)
            .spawn()
            .map_err(failed)?;
        let pid = child.id().unwrap_or_default();
        let raw = i32::try_from(pid)
            .ok()
            .and_then(Pid::from_raw)
            .ok_or_else(|| failed(std::io::ErrorKind::NotFound.into()))?;
        let process = pidfd_open(raw, PidfdFlags::empty()).map_err(|error| failed(error.into()))?;
        self.running.push(Running {
            name: node.name.clone(),
            pid,
            process,
        });
        if let Some(output) = child.stdout.take() {
            self.logs
                .spawn(console::copy(node.name.clone(), color, output));
        }
        if let Some(output) = child.stderr.take() {
            self.logs
                .spawn(console::copy(node.name.clone(), color, output));
        }
        self.ends.spawn(end_of(node.name.clone(), child));
        Ok(())
    }

    pub fn pid_of(&self, name: &str) -> Option<u32> {
        self.running
            .iter()
            .find(|node| node.name == name)
            .map(|node| node.pid)
    }

    /// Whether no node runs any more.
    pub fn is_empty(&self) -> bool {
        self.running.is_empty()
    }

    /// Waits for the next node to exit. Returns `None` if no node is left. Cancel safe.
    pub async fn next_end(&mut self) -> Option<Ended> {
        // A task that was aborted or panicked has killed its node.
        let ended = self.ends.join_next().await?.unwrap_or(Ended {
            name: String::new(),
            status: None,
        });
        self.running.retain(|node| node.name != ended.name);
        if !ended.is_success() && self.first_failure.is_none() {
            self.first_failure = ended.status;
        }
        Some(ended)
    }

    /// The exit code of `dev` after all nodes have exited by themselves: the code of the first failure.
    pub fn exit_of_ended(&self) -> Exit {
        match self.first_failure {
            None => Exit::Done,
            Some(status) => status
                .code()
                .and_then(Exit::from_code)
                .unwrap_or(Exit::Refused),
        }
    }

    /// Sends SIGTERM to all nodes.
    pub fn terminate(&self) {
        self.signal(Signal::TERM);
    }

    /// Sends SIGKILL to all nodes.
    pub fn kill(&self) {
        self.signal(Signal::KILL);
    }

    /// Sends SIGKILL to one node, if it runs.
    pub fn kill_one(&self, name: &str) {
        for node in self.running.iter().filter(|node| node.name == name) {
            let _ = pidfd_send_signal(&node.process, Signal::KILL);
        }
    }

    fn signal(&self, signal: Signal) {
        for node in &self.running {
            // The node may have just exited. `next_end` reports that.
            let _ = pidfd_send_signal(&node.process, signal);
        }
    }

    /// Waits a little for the last lines of nodes that have ended.
    pub async fn finish_logs(mut self) {
        let last_lines = async { while self.logs.join_next().await.is_some() {} };
        // A process that a node left behind may hold its pipe open.
        let _ = timeout(LOGS_TIMEOUT, last_lines).await;
    }
}

async fn end_of(name: String, mut child: Child) -> Ended {
    Ended {
        name,
        status: child.wait().await.ok(),
    }
}
