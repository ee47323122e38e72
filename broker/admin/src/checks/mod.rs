//! The checks of `flotte ctl doctor`. Only `measurements` uses the disk and the network, and `device_topics` reads the meta
//! group. The others judge the facts that they get.

pub(crate) mod absences;
pub(crate) mod access;
pub(crate) mod certificates;
pub(crate) mod device_topics;
pub(crate) mod judgement;
pub(crate) mod machine;
pub(crate) mod measurements;
pub(crate) mod members;
pub(crate) mod network;
pub(crate) mod presence;
pub(crate) mod replicas;
pub(crate) mod survival;
