//! Watches the memory of the node, and tells admission, the live queues, the sockets and the cluster what follows from it.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use flotte_cluster::clients::budget::Memory;
use flotte_config::{limits, memory, retained};
use metrics::gauge;
use tracing::{info, warn};

use super::Admission;
use super::live_queues::Caps;
use crate::metrics::resident_bytes;
use crate::state::Shared;

const CHECK_EVERY: Duration = Duration::from_secs(1);
/// The interval above half of the high-water mark. Links can fill the rest of a small node within a second.
const CHECK_NEAR_EVERY: Duration = Duration::from_millis(100);
/// How often the limits of the cgroup are read again.
const MEASURE_EVERY: Duration = Duration::from_secs(30);
/// If a shortage lasts this long, throttling does not end it.
const EASE_AFTER: Duration = Duration::from_secs(60);

/// The memory that this node has for retained messages, or 0 for no limit. A quarter of the high-water mark leaves space for a
/// second copy: a snapshot that is written or installed keeps the messages that were replaced.
pub fn retained_budget(limits: &limits::Config, retained: &retained::Config) -> u64 {
    let high_water = limits.high_water().unwrap_or(0);
    match retained.max_bytes {
        Some(_) => high_water,
        None => high_water / 4,
    }
}

/// What is known about the memory besides the resident size. It is measured once a second.
#[derive(Debug, Clone, Copy)]
pub(super) struct Surroundings {
    high_water: u64,
    /// What the cgroup is charged for socket buffers.
    socket_bytes: u64,
    obtainable: u64,
}

impl Surroundings {
    /// Returns `None` if the memory is not guarded.
    pub(super) fn measure(config: &limits::Config) -> Option<Self> {
        let high_water = config.high_water()?;
        let free = memory::available().zip(resident_bytes());
        let bounds = [
            memory::total(),
            free.map(|(free, resident)| free + resident),
        ];
        Some(Self {
            high_water,
            // A set high-water mark suggests that other programs share the cgroup.
            socket_bytes: match config.memory_high_water {
                Some(_) => 0,
                None => memory::socket_bytes(),
            },
            obtainable: bounds.into_iter().flatten().min().unwrap_or(u64::MAX),
        })
    }
}

impl Admission {
    /// The memory of the node now. `None` if it is not guarded.
    pub fn memory(&self) -> Option<Memory> {
        let known = (*self.surroundings.lock())?;
        Some(Memory {
            used: resident_bytes().unwrap_or(0) + known.socket_bytes,
            high_water: known.high_water,
            obtainable: known.obtainable,
        })
    }
}

/// Checks the memory periodically. Never returns.
pub async fn watch_memory(shared: Arc<Shared>) {
    let (admission, mut easing, mut caps) = (&shared.admission, Easing::default(), Caps::default());
    let (mut measured, mut reviewed, mut logged) = (Instant::now(), None::<Instant>, None);
    loop {
        if measured.elapsed() >= MEASURE_EVERY {
            measured = Instant::now();
            memory::measure_again();
        }
        let config = admission.config();
        let (total, high_water) = (memory::total(), config.high_water());
        let is_new = logged.replace((total, high_water)) != Some((total, high_water));
        if is_new {
            log_limits(total, high_water);
        }
        if is_new || reviewed.is_none_or(|at| at.elapsed() >= CHECK_EVERY) {
            reviewed = Some(Instant::now());
            review(&shared, &config);
        }
        let mut memory = admission.memory();
        if memory.is_some_and(|one| one.used >= one.high_water / 10 * 9)
            && !admission.is_short_of_memory()
        {
            // Refuse nobody for memory that only the allocator keeps.
            flotte_cluster::allocator::release();
            memory = admission.memory();
        }
        caps.enforce(&shared, memory).await;
        let used = memory.map(|memory| memory.used);
        let ceiling = total.filter(|_| config.memory_high_water.is_none());
        let (ceiling, now) = (ceiling.map(|total| total / 10 * 9), Instant::now());
        let in_force = high_water
            .map(|high_water| easing.high_water(used.unwrap_or(0), high_water, ceiling, now));
        gauge!("flotte_memory_limit_bytes").set(total.unwrap_or(0) as f64);
        gauge!("flotte_memory_high_water_bytes").set(in_force.unwrap_or(0) as f64);
        admission
            .is_eased
            .store(in_force != high_water, Ordering::Relaxed);
        admission.note_memory(used, in_force);
        // Thrifty sessions need memory too, so grants end well below the mark.
        let free = used
            .zip(high_water)
            .map(|(used, high_water)| (high_water / 4 * 3).saturating_sub(used));
        shared.router.buffer_grants.renew(free);
        let shortage = Arc::clone(&shared.limits.read().outbound.shortage);
        shortage.set_severe(admission.is_short_of_memory());
        let is_near = used
            .zip(high_water)
            .is_some_and(|(used, high_water)| used > high_water / 2);
        flotte_cluster::allocator::set_tight(is_near);
        let pause = if is_near {
            CHECK_NEAR_EVERY
        } else {
            CHECK_EVERY
        };
        flotte_cluster::tick::pause(pause).await;
    }
}

/// The work of each second.
fn review(shared: &Shared, config: &limits::Config) {
    let (admission, high_water) = (&shared.admission, config.high_water());
    let is_tight = |memory: Memory| memory.used > memory.high_water / 4 * 3;
    if admission.memory().is_some_and(is_tight) {
        // Memory that the allocator keeps would look like a shortage.
        flotte_cluster::allocator::release();
    }
    *admission.surroundings.lock() = Surroundings::measure(config);
    admission.send_buffers.review(high_water);
    shared
        .router
        .limit_fetched(high_water.map(|high_water| high_water / 8));
    let budget = retained_budget(config, &shared.config.retained);
    shared.cluster().retained().set_budget(budget);
}

fn log_limits(total: Option<u64>, high_water: Option<u64>) {
    let (memory_mib, high_water_mib) = (
        total.map(|all| all >> 20),
        high_water.map(|high_water| high_water >> 20),
    );
    match high_water {
        None => info!(memory_mib, "memory is not guarded"),
        Some(high_water) if total.is_some_and(|total| high_water >= total) => warn!(
            memory_mib,
            high_water_mib,
            "`limits.memory_high_water` is not below the memory of this node, so the node may be killed before it is reached"
        ),
        Some(_) => info!(memory_mib, high_water_mib, "memory is guarded"),
    }
}

/// Raises the default high-water mark for a node whose state cannot shrink below it. Otherwise that node would never take a
/// client again, not even one that empties a queue. Pure: `now` is an argument.
#[derive(Debug, Default)]
struct Easing {
    /// When the usage reached the high-water mark. Cleared 10 % below it.
    above_since: Option<Instant>,
}

impl Easing {
    /// The high-water mark in force. One that an operator has set has no `ceiling`.
    fn high_water(
        &mut self,
        used: u64,
        high_water: u64,
        ceiling: Option<u64>,
        now: Instant,
    ) -> u64 {
        if used >= high_water {
            self.above_since.get_or_insert(now);
        } else if used < high_water / 10 * 9 {
            self.above_since = None;
        }
        let lasts = self.above_since.is_some_and(|at| now >= at + EASE_AFTER);
        ceiling
            .filter(|_| lasts)
            .unwrap_or(high_water)
            .max(high_water)
    }
}

#[cfg(test)]
mod tests {
    use flotte_config::Size;

    use super::*;

    #[test]
    fn the_default_mark_rises_while_a_shortage_does_not_end() {
        let (mut easing, began) = (Easing::default(), Instant::now());
        let mut at = |s, used, ceiling| {
            easing.high_water(used, 750, ceiling, began + Duration::from_secs(s))
        };
        assert_eq!(at(0, 760, Some(900)), 750);
        assert_eq!(at(59, 700, Some(900)), 750);
        assert_eq!(at(60, 700, Some(900)), 900);
        assert_eq!(at(61, 700, None), 750, "an operator has set it");
        assert_eq!(at(62, 674, Some(900)), 750);
        assert_eq!(at(63, 760, Some(900)), 750, "a new shortage");
    }

    #[test]
    fn a_set_limit_of_retained_bytes_may_use_the_whole_mark() {
        let limits = limits::Config {
            memory_high_water: Some(Size::mib(8)),
            ..Default::default()
        };
        let mut retained = retained::Config::default();
        assert_eq!(retained_budget(&limits, &retained), 2 << 20);
        retained.max_bytes = Some(Size::mib(6));
        assert_eq!(retained_budget(&limits, &retained), 8 << 20);
    }
}
