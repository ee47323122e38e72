//! `flotte dev` with zones, and what an operator sees while one of them is dead.

use std::fs::File;
use std::io::Write as _;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use flotte_tests::broker::{binary, fresh_dir};
use flotte_tests::budget::Seats;
use flotte_tests::ports::free_block;
use flotte_tests::run::until_blocking;
use flotte_tests::{admin, reaper};
use serde_json::json;

use crate::common::ctl;

/// Six nodes start on a busy machine.
const LIMIT: Duration = Duration::from_secs(120);
const ANY_ZONE: &str = "the loss of any one zone, or of any one node";

/// Its nodes end with it.
struct Dev {
    process: Child,
    console: PathBuf,
    /// The admin port of dev-2, in zone b.
    admin: SocketAddr,
}

impl Dev {
    fn start() -> Self {
        let (dir, port) = (fresh_dir("dev"), free_block());
        let console = dir.join("console");
        let file = File::create(&console).expect("a file");
        let line = format!(
            "dev --nodes 6 --zones 3 --log-level warn --mqtt-port {port} --cluster-port {} --admin-port {} --data-dir",
            port + 1,
            port + 2
        );
        let process = Command::new(binary())
            .args(line.split(' '))
            .arg(&dir)
            .env_clear()
            .stdin(Stdio::piped())
            .stdout(file.try_clone().expect("a second handle"))
            .stderr(file)
            .spawn()
            .expect("it starts");
        reaper::watch(process.id());
        let admin = SocketAddr::from(([127, 0, 0, 1], port + 12));
        Self {
            process,
            console,
            admin,
        }
    }

    fn enter(&mut self, line: &str) {
        let stdin = self.process.stdin.as_mut().expect("it is piped");
        writeln!(stdin, "{line}").expect("it reads");
    }

    fn wait_printed(&self, words: &str) {
        let has = || {
            std::fs::read_to_string(&self.console)
                .ok()?
                .contains(words)
                .then_some(())
        };
        until_blocking(LIMIT, words, has);
    }

    /// Waits until one answer of a command has all these words.
    fn wait_said(&self, command: &str, all: &[&str]) {
        until_blocking(LIMIT, &format!("`ctl {command}` says {all:?}"), || {
            let (said, _) = ctl(self.admin, &[command]);
            all.iter().all(|words| said.contains(words)).then_some(())
        });
    }

    /// Waits for the numbers of nodes and zones that may fail.
    fn wait_metrics(&self, spare: [f64; 2]) {
        let series = [
            "flotte_survives_nodes",
            "flotte_survives_zone",
            "flotte_zones",
        ];
        until_blocking(LIMIT, &format!("{series:?} are {spare:?} and 3"), || {
            (admin::metrics(self.admin, series)? == [spare[0], spare[1], 3.0]).then_some(())
        });
    }
}

impl Drop for Dev {
    fn drop(&mut self) {
        let _ = self.process.kill();
        let _ = self.process.wait();
        reaper::forget(self.process.id());
        if std::thread::panicking() {
            eprintln!(
                "{}",
                std::fs::read_to_string(&self.console).unwrap_or_default()
            );
        }
    }
}

#[test]
fn a_zone_is_killed_and_brought_back_and_the_cluster_says_what_it_would_survive() {
    let _seats = Seats::take(6);
    let mut dev = Dev::start();
    dev.wait_printed("Type `kill c`");
    dev.wait_said(
        "status",
        &[ANY_ZONE, "a (2 of 2 up), b (2 of 2 up), c (2 of 2 up)"],
    );
    dev.wait_metrics([1.0, 1.0]);
    let status = admin::json(dev.admin, "/api/v1/status").expect("it answers");
    assert_eq!(status["nodes"][5]["zone"], json!("c"), "{status}");

    dev.enter("kill d");
    dev.wait_printed("there is no zone or node \"d\"");
    dev.enter("kill a");
    for node in [1, 4] {
        dev.wait_printed(&format!("dev-{node} was killed"));
    }
    let critical = "the loss of zone b or c would cost a group its majority";
    dev.wait_said("status", &["no loss of", "a (0 of 2 up)", critical]);
    dev.wait_printed(&format!("the web page is now at http://{}/", dev.admin));
    dev.wait_said("status", &["zone a is down"]);
    dev.wait_said("doctor", &["zone a is down", critical]);
    until_blocking(LIMIT, "one finding for the zone", || {
        let page = admin::json(dev.admin, "/api/v1/doctor")?;
        let all = page["items"].as_array()?.iter();
        let related = all.filter(|one| {
            ["status", "ports", "survival"]
                .iter()
                .any(|check| one["check"] == *check)
        });
        (related.filter(|one| one["verdict"] != "ok").count() == 1).then_some(())
    });
    let status = admin::json(dev.admin, "/api/v1/status").expect("it answers");
    let needed = status["survives"]["critical_nodes"][0]
        .as_str()
        .expect("a name");
    let (said, code) = ctl(
        dev.admin,
        &["drain", "--stop", "--if-safe", "--node", needed],
    );
    assert!(code == Some(1) && said.contains("no majority"), "{said}");
    dev.wait_metrics([0.0, 0.0]);

    dev.enter("start a");
    dev.wait_said("status", &[ANY_ZONE, "a (2 of 2 up)"]);
    let printed = std::fs::read_to_string(&dev.console).expect("the console");
    let panic = printed.lines().find(|line| line.contains(" panicked at "));
    assert_eq!(panic, None);
}
