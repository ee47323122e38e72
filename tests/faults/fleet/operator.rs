//! Adds and disables users at any node. Once a change is answered, no node may act against it.

use std::sync::Arc;
use std::time::Instant;

use flotte_tests::{connect, fresh, publish, until};
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};
use serde_json::{Value, json};
use tokio::time::sleep;

use super::{HEAL_LIMIT, PAUSE, World};
use crate::arena::AdminPort;

/// The codes of MQTT 3.1.1.
const UNAVAILABLE: u8 = 3;
const BAD_LOGIN: u8 = 4;

/// Returns how many connections were revoked.
pub async fn run(world: Arc<World>, ports: Vec<AdminPort>, seed: u64) -> usize {
    let (mut rng, mut logins, mut revoked) = (StdRng::seed_from_u64(seed), Vec::new(), 0);
    while !world.is_ending() {
        let name = fresh("user");
        let user = change(
            &ports,
            &mut rng,
            json!({ "name": name, "generate_secret": true }),
        )
        .await;
        let login = connect(&name)
            .username(&name)
            .password(user["secret"].as_str().expect("a secret"));
        let connected = world
            .connect(rng.random_range(0..ports.len()), login.clone())
            .await;
        assert!(
            matches!(connected, Ok(_) | Err(None | Some(UNAVAILABLE))),
            "{name} is refused: {:?}",
            connected.err()
        );
        // A fault may hit its node meanwhile.
        sleep(5 * PAUSE).await;

        change(&ports, &mut rng, json!({ "name": name, "disabled": true })).await;
        if let Ok(mut client) = connected {
            client.try_send(publish("t").qos1(1)).await.ok();
            assert!(
                !matches!(client.next_or_end().await, Ok(Some(_))),
                "{name} is served after its revocation"
            );
            revoked += 1;
        }
        let again = world
            .connect(rng.random_range(0..ports.len()), login.clone())
            .await;
        assert!(again.is_err(), "{name} logs in after its revocation");
        logins.push(login);
    }
    for (login, node) in logins.iter().zip((0..ports.len()).cycle()) {
        until(HEAL_LIMIT, "a disabled user is refused", async || {
            let code = world
                .connect(node, login.clone())
                .await
                .err()
                .expect("the revocation has survived");
            (code == Some(BAD_LOGIN)).then_some(())
        })
        .await;
    }
    revoked
}

/// Repeats a request until a node confirms it.
async fn change(ports: &[AdminPort], rng: &mut StdRng, user: Value) -> Value {
    let began = Instant::now();
    loop {
        let answer = ports[rng.random_range(0..ports.len())]
            .post("/api/v1/users", user.clone())
            .await;
        if let Some((200 | 201, text)) = &answer {
            return serde_json::from_str(text).expect("JSON");
        }
        assert!(began.elapsed() < 3 * HEAL_LIMIT, "{user}: {answer:?}");
        sleep(PAUSE).await;
    }
}
