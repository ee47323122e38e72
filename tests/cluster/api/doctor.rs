//! `flotte ctl doctor` with real faults.

use std::time::{Duration, SystemTime};

use flotte_tests::broker::START_LIMIT;
use flotte_tests::cluster::{NODE_DOWN_AFTER, launches, steady};
use flotte_tests::dns::Dns;
use flotte_tests::ports::free_address;
use flotte_tests::run::until_blocking;
use flotte_tests::{
    Authority, Broker, Cluster, Launch, Version, Volume, admin, block_on, connect, skip,
};
use serde_json::Value;

use super::ctl_json::json_of;
use super::nodes::{get, list};
use crate::common::ctl;
use crate::large::without_replica::come;
use crate::listeners::openssl::Files;
use crate::listeners::tls::asking;
use flotte_tests::faults::preload::{Upset, Upsets};

/// The findings and the exit code.
fn doctor(node: &Broker) -> (Vec<Value>, Option<i32>) {
    let (answer, code) = json_of(node.admin(), "doctor");
    (list(&answer["items"]).to_vec(), code)
}

/// Waits for a finding, given as "NODE CHECK VERDICT", that has these words. Returns the exit code.
fn wait_finding(asked: &Broker, which: &str, words: &str) -> Option<i32> {
    until_blocking(START_LIMIT, &format!("{which}: {words}"), || {
        let (findings, code) = doctor(asked);
        let found = findings.iter().find(|one| {
            let fields = ["node", "check", "verdict"].map(|field| one[field].as_str());
            fields.into_iter().flatten().eq(which.split(' '))
                && one["finding"].to_string().contains(words)
        })?;
        assert_eq!(
            found["advice"].is_null(),
            found["verdict"] == "ok",
            "{found}"
        );
        Some(code)
    })
}

fn wait_problem(node: &Broker, words: &str) {
    until_blocking(START_LIMIT, words, || {
        get(node, "/status")["problems"]
            .to_string()
            .contains(words)
            .then_some(())
    });
}

#[test]
fn a_wrong_clock_and_a_stopped_node_are_found_from_any_node() {
    let upsets = Upsets::new();
    let launches = launches(3).into_iter().zip(1..);
    let nodes = launches.map(|(launch, number)| upsets.load(number, steady(launch)).spawn());
    let mut cluster = Cluster {
        nodes: nodes.collect(),
    };
    cluster.wait_ready();
    let healthy = until_blocking(START_LIMIT, "three healthy nodes", || {
        let (findings, code) = doctor(&cluster.nodes[0]);
        let is_up = |one: &&Value| one["check"] == "status" && one["verdict"] == "ok";
        (code == Some(0) && findings.iter().filter(is_up).count() == 3).then_some(findings)
    });
    for check in [
        "open_files",
        "clock",
        "disk_sync",
        "disk_space",
        "dns",
        "ports",
        "versions",
    ] {
        for node in ["n1", "n2", "n3"] {
            let is_it = |one: &Value| one["check"] == check && one["node"] == node;
            assert!(healthy.iter().any(is_it), "{check} at {node}: {healthy:#?}");
        }
    }

    upsets.set(2, Upset::clock(-300));
    for asked in &cluster.nodes[..2] {
        assert_eq!(wait_finding(asked, "n2 clock fail", "ms behind"), Some(1));
        wait_finding(asked, "n1 clock ok", "");
    }
    upsets.set(2, Upset::NONE);

    cluster.nodes[2].stop();
    let asked = &cluster.nodes[0];
    assert_eq!(
        wait_finding(asked, "n3 status fail", "the node is down"),
        Some(1)
    );
    let refused = format!("node n3 at {} fails: refused", cluster.nodes[2].cluster());
    until_blocking(START_LIMIT, "one failure, with the reason", || {
        let (mut findings, _) = doctor(asked);
        findings.retain(|one| one["verdict"] == "fail");
        matches!(&findings[..], [only] if only["advice"].to_string().contains(&refused))
            .then_some(())
    });
    let (said, _) = ctl(asked.admin(), &["doctor"]);
    assert!(
        said.contains("FAIL     n3    status") && said.contains("-> start it again"),
        "{said}"
    );
}

#[test]
fn few_files_little_memory_and_a_slow_disk_are_found() {
    let upsets = Upsets::new();
    let launch = Launch::new("n1").open_files_max(300);
    let node = upsets.load(1, launch).start();
    upsets.set(1, Upset::slow_disk(Duration::from_millis(150)));
    wait_finding(&node, "n1 disk_sync warn", "a sync of 4 KiB takes");
    upsets.set(1, Upset::NONE);
    // The measurement is not repeated for each request.
    let low = wait_finding(&node, "n1 disk_sync warn", "a sync of 4 KiB takes");
    assert_eq!(low, Some(0), "warnings are no failure");
    wait_finding(&node, "n1 open_files warn", "the limit of 300 open files");

    let dial = |_| std::net::TcpStream::connect(node.mqtt()).expect("the kernel accepts it");
    let _silent: Vec<_> = (0..300).map(dial).collect();
    let short = "few or no open files left";
    assert_eq!(wait_finding(&node, "n1 open_files fail", short), Some(1));
    wait_problem(&node, short);

    let node = Launch::new("n1")
        .env("FLOTTE_LIMITS__MEMORY_HIGH_WATER", "1 MiB")
        .start();
    wait_problem(&node, "above `limits.memory_high_water`");
    wait_finding(&node, "n1 status warn", "above `limits.memory_high_water`");
}

#[test]
fn a_node_that_finds_no_cluster_names_the_missing_record() {
    let dns = Dns::start();
    let address = free_address();
    let mut node = Launch::new("n1")
        .bind("admin", address)
        .env("FLOTTE_CLUSTER__DISCOVER_DNS", "nodes.example.:7883")
        .env("FLOTTE_CLUSTER__DISCOVER_DNS_SERVER", dns.address())
        .spawn();
    until_blocking(START_LIMIT, "the admin port", || {
        admin::get(address, "/healthz")
    });
    assert_eq!(
        wait_finding(&node, "n1 dns warn", "nodes.example.:7883"),
        Some(1)
    );
    wait_finding(&node, "n1 status fail", "this node is not up");
    wait_finding(&node, "n1 ports fail", "the listeners are not open");

    node.kill9();
    let (said, code) = ctl(address, &["doctor"]);
    let has_advice = said.contains(&address.to_string()) && said.contains("systemctl status");
    assert!(has_advice && code == Some(69), "{said}");
}

#[test]
fn a_disk_that_fills_up_is_a_problem_before_it_is_full() {
    let Some(volume) = Volume::mount(600) else {
        skip!("nothing may be mounted here");
    };
    let node = Launch::new("n1").data_dir(&volume.data()).start();
    let free_mib = until_blocking(START_LIMIT, "the free space", || {
        admin::metric(node.admin(), "flotte_disk_free_bytes").map(|bytes| bytes as u64 >> 20)
    });
    let filler = std::fs::File::create(volume.data().join("../most")).expect("a file");
    let flags = rustix::fs::FallocateFlags::empty();
    rustix::fs::fallocate(&filler, flags, 0, (free_mib - 110) << 20).expect("it fits");
    wait_problem(&node, "the disk of this node is nearly full");
    wait_finding(&node, "n1 disk_space warn", "nearly full");
    assert!(admin::is_ready(node.admin()));
    volume.fill();
    assert_eq!(
        wait_finding(&node, "n1 disk_space fail", "is full"),
        Some(1)
    );
}

#[test]
fn a_node_with_other_users_or_rules_is_named() {
    use crate::access::acl::{HASH, reload};
    let dir = flotte_tests::broker::fresh_dir("access");
    let path = |kind: &str, number: usize| dir.join(format!("{kind}-{number}"));
    let write = |kind, number, text: &str| std::fs::write(path(kind, number), text).unwrap();
    let (ann, bob) = (format!("ann:{HASH}\n"), format!("bob:{HASH}\n"));
    let rule = "[[rule]]\neffect = 'allow'\n";
    let nodes = launches(3).into_iter().zip(1..).map(|(launch, number)| {
        // Neither the order of the users nor a comment is a difference.
        let users = if number == 1 {
            [&*ann, &bob]
        } else {
            [&*bob, &ann]
        };
        write("users", number, &users.concat());
        write("rules", number, &format!("# node {number}\n{rule}"));
        steady(launch)
            .env(
                "FLOTTE_AUTH__PASSWORD_FILE__FILE",
                path("users", number).display(),
            )
            .env("FLOTTE_ACL__FILE", path("rules", number).display())
            .spawn()
    });
    let mut cluster = Cluster {
        nodes: nodes.collect(),
    };
    cluster.wait_ready();
    for node in ["n1", "n2", "n3"] {
        wait_finding(&cluster.nodes[0], &format!("{node} access ok"), "");
    }
    write("users", 1, &ann);
    write("rules", 3, &format!("{rule}user = 'ann'\n"));
    cluster.nodes.iter().for_each(|node| _ = reload(node));
    wait_finding(
        &cluster.nodes[0],
        "n1 access warn",
        "other users than node n2 (1 against 2)",
    );
    wait_finding(
        &cluster.nodes[0],
        "n3 access warn",
        "other rules than node n1",
    );
    wait_finding(&cluster.nodes[0], "n2 access ok", "");
}

#[test]
fn a_connected_device_whose_certificate_ends_soon_is_named() {
    let authority = Authority::new();
    let node = asking(&authority, "required").start();
    block_on(async {
        let mut devices = Vec::new();
        for (id, days, verdict, words) in [
            ("lasting", 90, "ok", "no certificate of a"),
            ("ending", 3, "warn", ": 1; that of `ending` expires"),
        ] {
            let identity = authority.client_until(
                id,
                days,
                SystemTime::now() + Duration::from_secs(days * 86_400),
            );
            let mut device = authority
                .client_at(node.listener("mqtts"), Some(&identity), Version::V5)
                .await;
            device.send(connect(id)).await;
            assert_eq!(device.recv_kind(2).await.reason(), 0);
            devices.push(device);
            wait_finding(&node, &format!("tls certificates {verdict}"), words);
        }
    });
}

#[test]
fn a_ca_that_ends_soon_is_named() {
    let Some(files) = Files::new() else {
        skip!("there is no openssl here that makes X.509 v1");
    };
    let keys = [("client_cert", "required"), ("client_ca", "root.pem")];
    let node = files
        .listener(Launch::new("n1"), "fleet", "localhost", &keys)
        .start();
    wait_finding(
        &node,
        "n1 certificates warn",
        "the CA `CN=root` of `fleet` expires at",
    );
}

#[test]
fn a_client_waits_for_a_slow_group_and_the_status_names_its_silence() {
    let upsets = Upsets::new();
    let launch = Launch::new("n1")
        .down_after(NODE_DOWN_AFTER)
        .env("FLOTTE_MQTT__CONNECT_TIMEOUT_S", 60);
    let node = upsets.load(1, launch).start();
    // That is longer than the usual wait of a CONNECT.
    upsets.set(1, Upset::slow_disk(Duration::from_secs(16)));
    let address = node.mqtt();
    let client = std::thread::spawn(move || block_on(async { drop(come(address, "slow").await) }));
    wait_problem(&node, "no answer from group");
    upsets.set(1, Upset::NONE);
    client.join().expect("it is accepted");
    until_blocking(START_LIMIT, "the problem ends", || {
        let problems = get(&node, "/status")["problems"].to_string();
        (!problems.contains("no answer from")).then_some(())
    });
}
