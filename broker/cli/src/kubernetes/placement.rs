//! Stops an upgrade that would drop the required anti-affinity of a StatefulSet although no value asks for that.
//! Under Argo CD the chart cannot see the running set, but its hook can.

use super::api::{ApiServer, HookError};

/// The chart sets this. It is no flag, because an older image would refuse one.
const UNSET: &str = "ANTI_AFFINITY_UNSET";
const RULE: &str =
    "/spec/template/spec/affinity/podAntiAffinity/requiredDuringSchedulingIgnoredDuringExecution/0";
/// These charts set or keep the rule by default. With a later one, a rollback must be able to drop it.
const CHARTS: [&str; 4] = ["flotte-0.1.", "flotte-0.2.", "flotte-0.3.", "flotte-0.4."];

pub(super) fn check(api: &ApiServer, name: &str) -> Result<(), HookError> {
    if std::env::var_os(UNSET).is_none() {
        return Ok(());
    }
    let set = api.stateful_set(name)?;
    let chart = set["metadata"]["labels"]["helm.sh/chart"].as_str();
    let is_default = chart.is_some_and(|chart| CHARTS.iter().any(|one| chart.starts_with(one)));
    if is_default && set.pointer(RULE).is_some() {
        return Err(HookError::Refused(format!(
            "this upgrade would let the pods of {name} share a machine. Set antiAffinity to required to keep them apart, or to \
             spread to allow it"
        )));
    }
    Ok(())
}
