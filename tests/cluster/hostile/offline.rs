//! Memory used by offline clients whose wills and sessions never expire.

use flotte_tests::wire::prop;
use flotte_tests::{Client, Connect, Version, block_on, connect, fresh, props, will};

use super::launch;
use super::watch::Watch;

/// Each client stores as much as it can and never reconnects.
const CLIENTS: usize = 128;
/// Allowed growth of the node: every will once in the state and once in the log, plus allocator overhead.
const GROWTH_KIB_MAX: u64 = 48 * 1024;

/// A CONNECT for a session that never expires. The arguments give the sizes of its will, in bytes.
fn large(payload: usize, properties: usize) -> Connect {
    let delay = props().u32(prop::WILL_DELAY, u32::MAX);
    let pairs = (0..properties / 10_000).map(|_| "x".repeat(10_000));
    let properties = pairs.fold(delay, |all, value| all.user("k", value));
    connect(fresh("away"))
        .props(props().u32(prop::SESSION_EXPIRY, u32::MAX))
        .will(will("wills/away", vec![b'x'; payload]).props(properties))
}

#[test]
fn wills_of_abandoned_sessions_use_bounded_memory() {
    block_on(async {
        let node = launch().start();
        let watch = Watch::begin(&node).await;
        for _ in 0..CLIENTS {
            let mut client = Client::dial(node.mqtt(), Version::V5).await;
            client.send(large(60_000, 300_000)).await;
            assert_eq!(client.recv_kind(2).await.reason(), 0x97);
            client.expect_closed().await;
            let packet = large(65_535, 60_000);
            Client::connect(node.mqtt(), Version::V5, packet)
                .await
                .cut();
        }
        watch.check_memory("wills of offline clients", GROWTH_KIB_MAX);
        watch.end().await;
    });
}
