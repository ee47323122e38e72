//! Configures bridges, and reads their state.

use std::net::SocketAddr;
use std::time::Duration;

use serde_json::Value;

use crate::run::until_blocking;
use crate::{Launch, admin};

const LIMIT: Duration = Duration::from_secs(40);

impl Launch {
    /// Adds a bridge that reconnects quickly. `keys` are written as in the file.
    pub fn bridge(self, name: &str, address: impl ToString, keys: &[(&str, &str)]) -> Self {
        let address = address.to_string();
        let usual = [
            ("address", address.as_str()),
            ("backoff_min_ms", "50"),
            ("backoff_max_ms", "200"),
        ];
        usual.iter().chain(keys).fold(self, |launch, (key, value)| {
            let variable = format!("FLOTTE_BRIDGE__{name}__{}", key.replace('.', "__"));
            launch.env(&variable.to_uppercase(), value)
        })
    }
}

/// Waits until the API of a node shows the bridge as `is_wanted` likes it, and returns it.
pub fn wait_for(
    admin: SocketAddr,
    name: &str,
    what: &str,
    is_wanted: impl Fn(&Value) -> bool,
) -> Value {
    until_blocking(LIMIT, &format!("the bridge {name}: {what}"), || {
        let page = admin::json(admin, "/api/v1/bridges")?;
        let mut all = page["items"].as_array()?.iter();
        all.find(|one| one["name"] == name && is_wanted(one))
            .cloned()
    })
}

pub fn wait_up(admin: SocketAddr, name: &str) -> Value {
    wait_for(admin, name, "up", |bridge| bridge["state"] == "up")
}

/// Waits until the bridge has failed to connect. Its queue then takes messages.
pub fn wait_down(admin: SocketAddr, name: &str) -> Value {
    wait_for(admin, name, "down", |bridge| {
        bridge["state"] == "down" && bridge["error"].is_string()
    })
}
