//! Limits, backpressure, and what a node uses of memory, disk and network.

mod backlogs;
mod backpressure;
mod idle;
mod life;
mod limits;
mod link_backpressure;
mod long_queues;
mod many_queues;
mod memory;
mod memory_guard;
mod shortage;
mod small_node;
mod soak;
