//! The admin ports of the nodes, for a task that runs beside the faults.

use std::net::SocketAddr;

use flotte_tests::admin;
use flotte_tests::faults::netns::Netns;
use serde_json::Value;

use super::Arena;

pub struct AdminPort {
    address: SocketAddr,
    namespace: Option<String>,
}

impl Arena {
    pub fn admin_ports(&self) -> Vec<AdminPort> {
        let nodes = (1..).zip(&self.nodes);
        nodes
            .map(|(number, node)| AdminPort {
                address: node.admin(),
                namespace: self.netns.as_ref().map(|netns| netns.name(number)),
            })
            .collect()
    }
}

impl AdminPort {
    pub async fn post(&self, path: &'static str, body: Value) -> Option<(u16, String)> {
        let (address, namespace) = (self.address, self.namespace.clone());
        let request = move || admin::post(address, path, &body);
        let answer = tokio::task::spawn_blocking(move || match namespace {
            Some(name) => Netns::inside_named(&name, request),
            None => request(),
        });
        answer.await.expect("no panic")
    }
}
