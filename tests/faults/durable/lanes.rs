//! Gives the shared queues lanes beside a fault.

use std::time::Duration;

use serde_json::json;
use tokio::time::sleep;

use super::record::Role;
use crate::arena::AdminPort;

/// Begins after `delay`, and asks one node after the other until both queues have their lanes.
pub async fn add(ports: Vec<AdminPort>, delay: Duration) {
    sleep(delay).await;
    let mut ports = ports.iter().cycle();
    for role in [Role::SoleMember, Role::Member] {
        let body = json!({ "filter": role.filters().0[0] });
        for port in ports.by_ref() {
            match port.post("/api/v1/shares/lanes", body.clone()).await {
                Some((200, _)) => break,
                Some((202 | 503 | 504, _)) | None => sleep(Duration::from_millis(100)).await,
                Some(refusal) => panic!("no lanes: {refusal:?}"),
            }
        }
    }
}
