//! Power cuts outside the seeded runs.

use std::io::Write as _;
use std::time::{Duration, Instant};

use flotte_tests::{
    Broker, Client, Launch, Version, Volume, admin, block_on, connect, fresh, publish, skip,
};

/// Where this is skipped, the power cuts of the fault runs are only kills.
#[test]
fn a_power_cut_drops_what_was_not_synced() {
    let volume = match Volume::mount_ext4(16) {
        Ok(volume) => volume,
        Err(reason) => skip!(format!("no power cuts: {reason}")),
    };
    let mut file = std::fs::File::create(volume.data()).expect("a file");
    file.write_all(b"synced").expect("written");
    file.sync_all().expect("synced");
    drop(file);
    // Any process may sync all file systems at any time, so one try may not be enough.
    let is_dropped = |_| {
        let before = std::fs::read(volume.data()).expect("it was synced");
        assert!(before.starts_with(b"synced"));
        let file = std::fs::File::options().append(true).open(volume.data());
        file.and_then(|mut file| file.write_all(b"more"))
            .expect("written");
        volume.power_off().expect("it worked before");
        volume.power_on().expect("it worked before");
        std::fs::read(volume.data()).expect("it was synced") == before
    };
    assert!((0..3).any(is_dropped));
}

async fn client(node: &Broker) -> Client {
    Client::connect(node.mqtt(), Version::V5, connect(fresh("c"))).await
}

/// Retains the next levels at QoS 0. The sensor waits until it has got each of them back.
async fn raise(sensor: &mut Client, level: &mut u32, by: u32) {
    for _ in 0..by {
        *level += 1;
        let message = publish("level").retain().payload(level.to_string());
        sensor.send(message).await;
        sensor.take(level.to_string()).await;
    }
}

async fn retained(node: &Broker, topic: &str) -> u32 {
    let mut reader = client(node).await;
    reader.subscribe(topic, 0).await;
    let payload = reader.recv_publish().await.payload();
    String::from_utf8_lossy(&payload).parse().expect("a number")
}

/// A single node delivers these messages before their sync.
#[test]
fn a_power_cut_takes_only_the_retained_qos_0_messages_since_the_last_sync() {
    let volume = match Volume::mount_ext4(256) {
        Ok(volume) => volume,
        Err(reason) => skip!(format!("no power cuts: {reason}")),
    };
    let mut node = Launch::new("home").data_dir(&volume.data()).start();
    block_on(async {
        let mut level = 0;
        for is_acknowledged in [true, false, true] {
            let mut sensor = client(&node).await;
            sensor.subscribe("level", 0x20).await;
            raise(&mut sensor, &mut level, 20).await;
            let safe = level;
            if is_acknowledged {
                let alarm = publish("alarm").qos1(1).retain();
                sensor.publish(alarm.payload(safe.to_string())).await;
            } else {
                let series = "flotte_fsync_seconds_count";
                let syncs = || admin::metric(node.admin(), series).expect("the metric");
                // The first sync may have begun before the message.
                let enough = syncs() + 2.0;
                let deadline = Instant::now() + Duration::from_secs(30);
                while syncs() < enough {
                    assert!(Instant::now() < deadline, "the node does not sync");
                    raise(&mut sensor, &mut level, 1).await;
                }
            }
            raise(&mut sensor, &mut level, 20).await;
            node.kill9();
            volume.power_off().expect("it worked before");
            volume.power_on().expect("it worked before");
            node.restart();
            let kept = retained(&node, "level").await;
            assert!((safe..=level).contains(&kept), "{safe} {kept} {level}");
            if is_acknowledged {
                assert_eq!(retained(&node, "alarm").await, safe);
            }
        }
    });
}
