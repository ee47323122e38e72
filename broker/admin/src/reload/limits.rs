//! Reloads the limits of the node and of queues, and waits until the durable queues have theirs.

use std::sync::Arc;

use flotte_config::{Capacity, Config, limit_warnings};
use flotte_core::session::backlog_config;
use flotte_core::state::Shared;
use parking_lot::Mutex;
use tokio::runtime::Handle;

use super::{Reloadable, Reloader};

const LATE: &str = "some durable queues keep their limits for now. They get the new ones when this node is up, their group has a \
                    quorum, and all nodes run this version";

/// `current` gets the configuration of each reload.
pub(super) fn part(shared: Arc<Shared>, current: Arc<Mutex<Config>>) -> Reloadable {
    Reloadable::new("limits", move |cause| {
        let (shared, config) = (Arc::clone(&shared), cause.config()?.clone());
        let current = Arc::clone(&current);
        Ok(Box::new(move || {
            current.lock().clone_from(&config);
            shared.admission.set(&config.limits);
            shared.limits.write().reload(&config.session);
            let applied = shared
                .cluster()
                .queues()
                .set_backlog_limits(backlog_config(&config));
            let is_late = !Handle::current().block_on(applied);
            Ok(Vec::from_iter(is_late.then(|| LATE.to_owned())))
        }))
    })
}

impl Reloader {
    /// The limits that cannot hold on a node with this capacity.
    pub(crate) fn limit_warnings(&self, capacity: Capacity) -> Vec<String> {
        limit_warnings(&self.limits.lock(), capacity)
    }
}
