//! What a node decides about device topics, whose retained messages are spread over the session groups.

pub mod branches;
mod ends;
pub mod leftovers;
mod pages;
mod suggestions;
#[cfg(test)]
mod tests;
mod usages;

pub use ends::{alive_ms, ended_ms};
pub use pages::{Found, Page, piece};
pub use suggestions::{sample, suggest};
pub use usages::{Reserved, Usages};
