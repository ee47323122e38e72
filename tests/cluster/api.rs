//! The admin API, as other tools and the web page use it: any node answers for the cluster.

mod activity;
mod bans;
mod clients;
mod ctl_json;
mod doctor;
mod nodes;
mod publish;
mod retained;
