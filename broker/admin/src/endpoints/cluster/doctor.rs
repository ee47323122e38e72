//! `GET /api/v1/doctor`: each node checks its machine and its network, and the node that answers compares the nodes. This file
//! collects the facts, and the functions in `checks` judge them.

use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use axum::extract::{Query, State};
use axum::response::Response;
use flotte_api::nodes::Verdict;
use flotte_api::page::PageQuery;
use flotte_cluster::handle::{Absence, State as NodeState, Status};
use flotte_cluster::id::NodeId;
use flotte_cluster::problem::{Kind, Problem};
use flotte_config::listener::ClientCert;
use flotte_core::session::wall_ms;
use flotte_core::state::Shared;
use serde::{Deserialize, Serialize};

use super::{nodes, troubles};
use crate::checks::access::{self, Access};
use crate::checks::judgement::Judgement;
use crate::checks::members::{self, ClockOffset};
use crate::checks::presence;
use crate::checks::survival::Losses;
use crate::checks::{absences, certificates, machine, network, replicas};
use crate::context::Context;
use crate::time::epoch_ms;
use crate::{erased, queries};

/// How often a clock is read. The reading with the shortest round trip counts.
const CLOCK_READINGS: usize = 3;
/// The syncs of the journal in this time are judged.
const JOURNAL_MS: u64 = 60_000;
/// A longer scrub goes on in the background, and a later call reports what it has found.
const SCRUB_PATIENCE: Duration = Duration::from_secs(1);

/// Lists the findings, the worst first.
pub(crate) async fn doctor(
    State(context): State<Context>,
    Query(asked): Query<PageQuery>,
) -> Response {
    let shared = &context.shared;
    let (suggestion, examined, clocks) = tokio::join!(
        crate::checks::device_topics::suggestion(shared, None),
        queries::ask_all(shared, &Examine {}),
        queries::gather(shared, None, |node| clock_offset(shared, node)),
    );
    let status = shared.cluster().status();
    let builds = examined.given.iter();
    let builds: Vec<_> = builds
        .map(|(node, found)| (&**node, &*found.build))
        .collect();
    let mut all = members::clocks(&queries::Answers::read(clocks, Ok).given);
    all.extend(members::versions(&status.nodes, &builds, &status.node_name));
    all.extend(members::unexamined(&status.nodes, &builds));
    let absent = Absence::all(&status.nodes, |node| {
        builds.iter().all(|(name, _)| *name != node.name)
    });
    let accesses = examined.given.iter();
    let accesses = accesses.filter_map(|(node, found)| Some((&**node, found.access?)));
    all.extend(access::compare(&Vec::from_iter(accesses)));
    let settings = examined
        .given
        .iter()
        .map(|(node, found)| (&**node, found.has_presence));
    all.extend(presence::compare(&Vec::from_iter(settings)));
    all.extend(members::voters(&status.nodes).map(|found| found.at(&status.node_name)));
    all.extend(suggestion.map(|found| found.at(&status.node_name)));
    let survival = Losses::of(&status).map(|losses| losses.judgements());
    let mut found = Vec::from_iter(
        survival
            .into_iter()
            .flatten()
            .map(|one| (status.node_name.clone(), one)),
    );
    for (node, examination) in examined.given {
        found.extend(
            examination
                .judgements
                .into_iter()
                .map(|one| (node.clone(), one)),
        );
    }
    all.extend(absences::explain(&absent, &mut found, wall_ms()));
    // The leader of each lane reports the same shared queue.
    let mut backlogs = BTreeSet::new();
    let found = found.into_iter().map(|(node, one)| one.at(&node));
    all.extend(found.filter(|one| one.check != "backlogs" || backlogs.insert(one.finding.clone())));
    erased::sort_by_key(&mut all, |one| {
        (Reverse(one.verdict), one.node.clone(), one.check.clone())
    });
    nodes::page(all, examined.missing, &asked)
}

/// What this node is running out of. That belongs to its problems, too.
pub(crate) fn shortages(context: &Context, status: &Status) -> Vec<Problem> {
    let certificates = certificates(context).into_iter();
    let mut all = Vec::from_iter(certificates.filter_map(|one| one.problem(Kind::Certificate)));
    // The cluster reports a full disk itself.
    if !status.disk_full {
        all.extend(machine::disk_space(&status.disk, false).problem(Kind::DiskFilling));
    }
    let files = machine::open_files(&open_files(&context.shared));
    // A low limit is no problem until it is reached.
    if files.verdict == Verdict::Fail {
        all.extend(files.problem(Kind::OpenFilesShort));
    }
    all
}

/// Asks a node to check itself.
#[derive(Serialize, Deserialize)]
pub(crate) struct Examine {}

#[derive(Serialize, Deserialize)]
pub(crate) struct Examination {
    /// The version, with the commit if that is known.
    build: String,
    judgements: Vec<Judgement>,
    /// `None` from an older version.
    #[serde(default)]
    access: Option<Access>,
    #[serde(default)]
    has_presence: bool,
}

impl queries::Query for Examine {
    const NAME: &'static str = "doctor";
    type Answer = Examination;

    async fn answer(self, context: Context) -> Examination {
        let (shared, vitals) = (&context.shared, &context.vitals);
        let cloned = context.clone();
        let (has_damage, trusted, sync, mut judgements) = tokio::join!(
            shared.cluster().scrub(SCRUB_PATIENCE),
            erased::spawn_blocking(move || trusted_certificates(&cloned)),
            vitals.measurements.disk_sync(shared),
            vitals.measurements.network(shared)
        );
        let status = shared.cluster().status();
        let recent = vitals.samples.after(wall_ms().saturating_sub(JOURNAL_MS));
        let journal_ms = recent.iter().filter_map(|sample| sample.fsync_p99_ms);
        let serves = status.state == NodeState::Up;
        let mut problems = Vec::new();
        for problem in troubles::of_operation(&context, &status) {
            let advice =
                "stop no other node, and delete no data before you know which copy is the newest";
            match problem.kind {
                // The node that asks reports those once.
                Kind::NodeDown => {}
                Kind::Quarantine => {
                    judgements.push(Judgement::fail("quarantine", problem.text, advice))
                }
                _ => problems.push(problem.text),
            }
        }
        judgements.extend(has_damage.then(machine::damaged_files));
        judgements.extend(trusted.unwrap_or_default());
        judgements.extend([
            machine::status(serves, &problems),
            machine::open_files(&open_files(shared)),
            machine::disk_space(&status.disk, status.disk_full),
            machine::disk_sync(sync, journal_ms.collect()),
            network::listeners(context.open.is_cancelled(), &listeners(shared)),
        ]);
        judgements.extend(replicas::agreement(&status));
        judgements.extend(certificates(&context));
        judgements.extend(limits(&context, &status));
        for problem in &vitals.outlook.own().bulletin.problems {
            let advice = "`flotte ctl top --sort backlog` lists the longest queues";
            judgements.push(Judgement::warn("backlogs", problem.clone(), advice));
        }
        let version = env!("CARGO_PKG_VERSION");
        let build = match option_env!("FLOTTE_COMMIT") {
            Some(commit) => format!("{version} ({commit})"),
            None => version.to_owned(),
        };
        let has_presence = shared.config.sys.presence;
        let shared = Arc::clone(shared);
        let of_users =
            erased::spawn_blocking(move || (Access::of(&shared), access::unshared_logins(&shared)));
        let (access, logins) = of_users.await.ok().unzip();
        judgements.extend(logins.flatten());
        Examination {
            build,
            judgements,
            access,
            has_presence,
        }
    }
}

fn limits(context: &Context, status: &Status) -> impl Iterator<Item = Judgement> {
    let capacity = flotte_config::Capacity {
        memory_bytes: flotte_config::memory::total(),
        backlog_disk_bytes: Some(context.shared.cluster().queues().backlog_budget().disk_max),
        volume_bytes: Some(status.disk.total).filter(|total| *total > 0),
    };
    let warnings = context.reloader.limit_warnings(capacity).into_iter();
    warnings.map(|finding| {
        Judgement::warn(
            "limits",
            finding,
            "change the configuration, and run `flotte ctl reload`",
        )
    })
}

fn open_files(shared: &Shared) -> machine::OpenFiles {
    let admission = &shared.admission;
    machine::OpenFiles {
        limit: flotte_cluster::descriptors::limit(),
        clients_fit: admission.descriptors.clients_max(),
        clients: shared.connections.load(Ordering::Relaxed),
        clients_wanted: admission.config().max_connections.map(|max| max as usize),
        are_short: shared.is_full() || admission.shortage.lasts(),
    }
}

fn listeners(shared: &Shared) -> Vec<network::Listener> {
    let all = shared.listeners.0.iter().map(|info| {
        let (connections, max) = (
            info.connections.load(Ordering::Relaxed),
            info.config.max_connections,
        );
        network::Listener {
            name: format!("{} ({})", info.config.name, info.address),
            is_full: max.is_some_and(|max| connections >= max as usize),
        }
    });
    all.collect()
}

fn certificates(context: &Context) -> Vec<Judgement> {
    let now_ms = wall_ms();
    let all = context.vitals.certificates(&context.shared).into_iter();
    let all = all.map(|(user, own)| {
        let (begin_ms, end_ms) = (epoch_ms(own.not_before), epoch_ms(own.not_after));
        machine::certificate(&user, begin_ms, end_ms, now_ms)
    });
    let lists = context.shared.listeners.0.iter().filter_map(|info| {
        let end_ms = epoch_ms(info.layering.tls()?.crl_end()?);
        machine::revocation_list(info.config.name.as_str(), end_ms, now_ms)
    });
    all.chain(lists).collect()
}

/// Takes time linear in the clients, if a listener requests certificates.
fn trusted_certificates(context: &Context) -> Vec<Judgement> {
    let (shared, now_ms) = (&context.shared, wall_ms());
    let authorities = context.vitals.authorities(shared).into_iter();
    let mut all = Vec::from_iter(authorities.filter_map(|(user, one)| {
        certificates::authority(&user, &one.subject, epoch_ms(one.not_after), now_ms)
    }));
    if shared
        .listeners
        .0
        .iter()
        .any(|info| info.config.tls_client_cert != ClientCert::None)
    {
        let ending = shared.registry.all().into_iter().filter_map(|session| {
            let link = session.output().lock().link().cloned()?;
            let end_ms = link.socket.peer_expiry()?.as_millis() as u64;
            certificates::ends_soon(end_ms, now_ms)
                .then(|| (end_ms, session.client.as_str().to_owned()))
        });
        all.push(certificates::of_clients(ending.collect(), now_ms));
    }
    all
}

/// Asks a node for its wall clock, in ms since 1970.
#[derive(Serialize, Deserialize)]
pub(crate) struct Clock {}

impl queries::Query for Clock {
    const NAME: &'static str = "clock";
    type Answer = u64;

    async fn answer(self, _: Context) -> u64 {
        wall_ms()
    }
}

async fn clock_offset(shared: &Shared, node: NodeId) -> Result<ClockOffset, String> {
    let read = || async {
        let (asked_ms, asked) = (wall_ms(), Instant::now());
        let theirs_ms = queries::ask(shared, node, &Clock {}).await?;
        Ok::<_, String>(ClockOffset::of(asked_ms, asked.elapsed(), theirs_ms))
    };
    let mut best = read().await?;
    for _ in 1..CLOCK_READINGS {
        best = std::cmp::min_by_key(best, read().await?, |offset| offset.error_ms);
    }
    Ok(best)
}
