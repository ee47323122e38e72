//! Sessions in a cluster: durability, takeover, wills, and the replay of retained messages.

mod durable;
mod flow;
mod held_wills;
mod presence;
mod presence_events;
mod refusals;
mod remote;
mod replay;
mod stored;
mod takeover;
