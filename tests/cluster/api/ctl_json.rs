//! With `--json`, every command of `flotte ctl` prints exactly one JSON document. The shell completions know every command.

use std::net::SocketAddr;
use std::process::{Command, Output, Stdio};

use flotte_tests::broker::{binary, fresh_dir};
use flotte_tests::ports::free_address;
use flotte_tests::{Client, Launch, Version, admin, block_on, connect, publish};
use serde_json::{Value, json};

use crate::common::durable;

/// The arguments, the exit code, and a JSON pointer that the answer must have. Each line may rely on the lines above it.
#[rustfmt::skip]
const STEPS: &[(&str, i32, &str)] = &[
    ("status", 0, "/cluster_id"),
    ("ready", 0, "/reasons"),
    ("health", 0, "/alive"),
    ("health --ready", 0, "/ready"),
    ("nodes", 0, "/items/0/started_at"),
    ("overview", 0, "/nodes/0/samples"),
    ("doctor", 0, "/items/0/verdict"),
    ("listeners", 0, "/items/0/protocol"),
    ("certificates", 0, "/items"),
    ("groups", 0, "/items/0/replicas"),
    ("clients list", 0, "/items/0/client_id"),
    ("clients show live", 0, "/client_id"),
    ("sessions list", 0, "/items/0/client_id"),
    ("sessions show away", 0, "/queue"),
    ("why live t", 0, "/gets"),
    ("acl test live u publish t", 0, "/allowed"),
    ("subscriptions", 0, "/items/0/filter"),
    ("shares list", 0, "/items"),
    ("shares lanes $share/g/none", 1, "/detail"),
    ("receivers t", 0, "/items/0/client_id"),
    ("top --sort drops", 0, "/items"),
    ("routes match t", 0, "/nodes/0"),
    ("retained list", 0, "/items/0/topic"),
    ("retained get kept", 0, "/payload_base64"),
    ("sparkplug", 0, "/items"),
    ("retained tree", 0, "/items/0/level"),
    ("clients events live", 0, "/items/0/kind"),
    ("publish nobody x", 0, "/matched"),
    ("request nobody x --response-topic r", 1, "/published"),
    ("bans add client x", 0, "/created_at"),
    ("bans list", 0, "/items/0/value"),
    ("bans remove client x", 0, "/removed"),
    ("roles set r", 0, "/rules"),
    ("roles list", 0, "/items/0/name"),
    ("roles show r", 0, "/rules"),
    ("users set u --generate --role r", 0, "/secret"),
    ("users list --role r", 0, "/items/0/name"),
    ("users show u", 0, "/credential"),
    ("users disable u", 0, "/disabled"),
    ("users enable nobody", 1, "/detail"),
    ("users remove u", 0, "/removed"),
    ("roles remove r", 0, "/removed"),
    ("sinks set s --file FILE.json", 0, "/state"),
    ("sinks list", 0, "/items/0/queue"),
    ("sinks show s", 0, "/http/url"),
    ("sinks render s sunk x", 0, "/outputs/0"),
    ("sinks pause s", 0, "/paused"),
    ("sinks resume nobody", 1, "/detail"),
    ("sinks test s", 1, "/error"),
    ("sinks dead s", 0, "/items"),
    ("sinks dead s --drop", 0, "/dropped"),
    ("sinks resend s", 0, "/paused"),
    ("export", 0, "/sinks/s/http"),
    ("apply FILE.yaml --prune --diff", 1, "/changes/0/before"),
    ("sinks remove s", 0, "/removed"),
    ("traces list", 0, "/items/0/id"),
    ("traces delete TRACE", 0, "/deleted"),
    // A trace that starts prints one document for each record.
    ("trace --topic a/#/b", 1, "/detail"),
    ("backup FILE", 0, "/cluster_id"),
    ("restore --check FILE", 0, "/cluster_id"),
    ("restore FILE", 1, "/detail"),
    ("restore --abort", 0, "/unfinished"),
    ("restore FILE.none", 2, "/detail"),
    ("retained delete kept", 0, "/deleted"),
    ("retained delete kept", 1, "/detail"),
    ("clients kick live", 0, "/kicked"),
    ("clients kick nobody", 1, "/detail"),
    ("sessions purge away nobody", 1, "/ended/0"),
    ("sessions purge --user u", 0, "/ended"),
    ("restore FILE", 0, "/backup"),
    ("rebalance", 0, "/even"),
    ("reshape", 0, "/done"),
    ("reshape --replication-factor 5", 1, "/detail"),
    ("reload", 0, "/parts/0/name"),
    ("log info", 0, "/level"),
    ("log loud", 1, "/detail"),
    ("recover --dry-run", 1, "/refused"),
    ("leave", 1, "/detail"),
    ("join OTHER", 1, "/detail"),
    ("drain", 0, "/stop"),
    ("drain --undo", 0, "/undo"),
    ("join OTHER --force", 0, "/cluster_id"),
    ("leave --stay", 0, "/stay"),
    ("leave", 0, "/force"),
];

fn flotte(line: &str) -> Output {
    let mut command = Command::new(binary());
    let run = command.args(line.split_whitespace()).stdin(Stdio::null());
    run.output().expect("it runs")
}

/// The one document on stdout, and the exit code.
pub(super) fn json_of(admin: SocketAddr, line: &str) -> (Value, Option<i32>) {
    let run = flotte(&format!("ctl --url http://{admin} --json {line}"));
    let document = serde_json::from_slice(&run.stdout);
    let document = document.unwrap_or_else(|error| panic!("{line}: {error}: {run:?}"));
    (document, run.status.code())
}

/// All commands below `path` according to `--help`, each with its number of required arguments.
fn commands(path: &str) -> Vec<(String, usize)> {
    let help = String::from_utf8(flotte(&format!("ctl {path} --help")).stdout).expect("text");
    let listed = help
        .lines()
        .skip_while(|line| !["Commands:", "Health:"].contains(line));
    let listed = listed.take_while(|line| !["Arguments:", "Options:"].contains(line));
    let names = listed.filter_map(|line| line.strip_prefix("  ")?.split(' ').next());
    let names = names.filter(|name| !name.is_empty() && *name != "help");
    let below: Vec<_> = names
        .flat_map(|name| commands(format!("{path} {name}").trim()))
        .collect();
    let usage = help.lines().find(|line| line.starts_with("Usage:"));
    match below.is_empty() {
        true => vec![(path.into(), usage.expect("a usage").matches('<').count())],
        false => below,
    }
}

#[test]
fn every_command_prints_one_document() {
    // A join restarts the node, and its admin port must stay the same.
    let mut node = Launch::new("n1").bind("admin", free_address()).start();
    let other = Launch::new("n2").start();
    let file = fresh_dir("json").join("backup").display().to_string();
    let sink =
        json!({ "topics": ["sunk"], "http": { "url": format!("http://{}/none", other.admin()) } });
    std::fs::write(format!("{file}.json"), sink.to_string()).expect("it is written");
    std::fs::write(format!("{file}.yaml"), "sinks: {}").expect("it is written");
    let trace = admin::post(node.admin(), "/api/v1/traces", &json!({ "client": "x" }));
    let trace: Value = serde_json::from_str(&trace.expect("an answer").1).expect("JSON");
    let filled = |line: &str| {
        line.replace("FILE", &file)
            .replace("TRACE", trace["id"].as_str().expect("an id"))
            .replace("OTHER", &other.cluster().to_string())
    };
    block_on(async {
        let mut live = Client::connect(node.mqtt(), Version::V5, connect("live")).await;
        live.subscribe("t", 1).await;
        live.publish(publish("kept").payload("x").retain().qos1(1))
            .await;
        let away = Client::connect(node.mqtt(), Version::V5, durable(Version::V5, "away")).await;
        away.leave().await;
        for (line, code, pointer) in STEPS {
            let (document, ended) = json_of(node.admin(), &filled(line));
            let is_right = ended == Some(*code) && document.pointer(pointer).is_some();
            assert!(is_right, "{line} ended with {ended:?}: {document:#}");
        }
    });
    // The last step is `leave`.
    assert!(node.wait_end(flotte_tests::broker::STOP_LIMIT).success());

    // The help also lists commands that have no step, so a new command is checked here, too.
    let (all, closed) = (commands(""), free_address());
    assert!(all.len() > 25, "{all:?}");
    for (command, arguments) in all {
        let step = STEPS
            .iter()
            .find(|(line, ..)| format!("{line} ").starts_with(&format!("{command} ")));
        let line = step.map_or(command + &" 1".repeat(arguments), |step| filled(step.0));
        if !line.contains("--check") {
            let (problem, code) = json_of(closed, &line);
            let is_problem = problem["status"] == 503 && problem["detail"].is_string();
            assert!(is_problem && code != Some(0), "{line}: {problem:#}");
        }
    }
}

#[test]
fn bash_completes_commands_with_the_loader_of_the_package() {
    let loader = include_str!("../../../deploy/packages/debian/completions/flotte.bash");
    let script = r#"flotte() { "$BINARY" "$@"; }; eval "$1"
        COMP_WORDS=(flotte ctl doc) COMP_CWORD=2; _flotte flotte doc ctl; echo "${COMPREPLY[@]}""#;
    let mut bash = Command::new("bash");
    let run = bash
        .args(["-c", script, "bash", loader])
        .env("BINARY", binary());
    let run = run.output().expect("it runs");
    assert_eq!(run.stdout, b"doctor\n", "{run:?}");
    for shell in ["zsh", "fish", "elvish", "powershell"] {
        let script = flotte(&format!("completions {shell}")).stdout;
        assert!(
            String::from_utf8_lossy(&script).contains("certificates"),
            "{shell}"
        );
    }
}
