//! The admin API, as other tools and the web page use it: any node answers for the cluster.

mod activity;
pub mod admin_port;
mod bans;
mod clients;
mod costs;
mod ctl_json;
mod doctor;
mod inspection;
mod nodes;
mod publish;
mod requests;
mod retained;
