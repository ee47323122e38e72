//! Tells what a change of rights would cost, and changes nothing. Each node applies the change to a copy of the users. It then
//! compares the rights of its own clients, and of the offline sessions in the groups that it leads.

use std::collections::BTreeSet;
use std::ops::ControlFlow;
use std::time::{Duration, Instant};

use axum::extract::{Request, State};
use axum::response::{IntoResponse as _, Response};
use axum::{Extension, Json};
use flotte_api::users::{AccessChange, AccessCosts, SetRole, UserRights};
use flotte_auth::acl::{Rules, Subject};
use flotte_auth::users::Accounts;
use flotte_cluster::users::{
    Change, ChangeUsers, Changed, Place, RoleNames, UserChange, UserChanges, Users, check,
};
use flotte_core::notices::NAME_CHARS_MAX;
use flotte_core::router::qos_from;
use flotte_core::state::Shared;
use flotte_mqtt::topic::{SubscriptionFilter, TopicFilter};
use flotte_mqtt::{ClientId, QoS};
use flotte_text::visible::cut;
use serde::{Deserialize, Serialize};

use super::{roles, stored_rules, upload};
use crate::context::Context;
use crate::endpoints::changes::invalid;
use crate::endpoints::clients::{shares, stored_queues};
use crate::erased;
use crate::queries::{self, Query};
use crate::server::audit::Summary;

/// A node must answer within three seconds.
const LOOK_MAX: Duration = Duration::from_secs(2);
/// The queues of this many connected durable clients of a node are read from their groups.
const DURABLE_MAX: usize = 200;
/// The queues of this many shared subscriptions are read.
const SHARES_MAX: usize = 20;

/// It takes as large a body as the change does.
pub(crate) async fn costs(
    State(context): State<Context>,
    request: Request,
) -> Result<Response, Response> {
    let asked: AccessChange = upload(request).await?;
    let summary = Extension(Summary(serde_json::json!(asked).to_string()));
    Ok((summary, foresee(&context.shared, asked).await).into_response())
}

async fn foresee(shared: &Shared, asked: AccessChange) -> Result<Json<AccessCosts>, Response> {
    let change = change_of(&asked).map_err(|why| invalid(&why))?;
    let may_matter = shared.cluster().users().read(|users| match &change {
        Change::SetRole(role) => users.role(&role.name).is_some(),
        // Another method may know the name.
        Change::SetUsers(_) => true,
        Change::RemoveUser(name) => users.user(name).is_some(),
        Change::RemoveRole(_) | Change::UsedHashes(_) => false,
    });
    if !may_matter {
        return Ok(Json(AccessCosts { costs: Vec::new() }));
    }
    let answers = queries::ask_all(shared, &Foresee(asked)).await;
    let mut all = Harm::default();
    for (_, mut harm) in answers.given {
        let queues = stored_queues::read(shared, std::mem::take(&mut harm.durable)).await;
        harm.messages += queues
            .into_iter()
            .flatten()
            .map(|(_, messages)| messages)
            .sum::<u64>();
        all.add(harm);
    }
    for filter in all.shares.iter().take(SHARES_MAX) {
        all.messages += shares::queue_of(shared, filter)
            .await
            .map_or(0, |share| share.messages);
    }
    let unknown = answers
        .missing
        .iter()
        .map(|why| format!("the whole cost is not known: {why}"));
    let costs = all.sentences().into_iter().chain(unknown).collect();
    Ok(Json(AccessCosts { costs }))
}

fn change_of(asked: &AccessChange) -> Result<Change, String> {
    let set = |users: &[UserRights], roles: &[SetRole]| {
        let users = users.iter().map(|user| {
            Ok(UserChange {
                name: user.name.clone(),
                roles: user.roles.clone().map(|names| RoleNames { names }),
                rules: user.rules.clone().map(stored_rules).transpose()?,
                ..UserChange::default()
            })
        });
        Ok::<_, String>(Change::SetUsers(UserChanges {
            users: users.collect::<Result<_, String>>()?,
            roles: roles
                .iter()
                .cloned()
                .map(roles::change_of)
                .collect::<Result<_, _>>()?,
        }))
    };
    let change = match (&asked.role, &asked.user, &asked.remove_user, &asked.batch) {
        (Some(role), None, None, None) => Change::SetRole(roles::change_of(role.clone())?),
        (None, Some(user), None, None) => set(std::slice::from_ref(user), &[])?,
        (None, None, Some(name), None) => Change::RemoveUser(name.clone()),
        (None, None, None, Some(batch)) => set(&batch.items, &batch.roles)?,
        _ => return Err("give exactly one of `role`, `user`, `remove_user` and `batch`".into()),
    };
    check::command(&change).map(|()| change)
}

/// Asks a node what a change would do.
#[derive(Serialize, Deserialize)]
pub(crate) struct Foresee(AccessChange);

impl Query for Foresee {
    const NAME: &'static str = "access_costs";
    type Answer = Harm;

    async fn answer(self, context: Context) -> Harm {
        let look = erased::spawn_blocking(move || match change_of(&self.0).ok()? {
            Change::RemoveUser(name) => Some(Harm::of_removal(&context.shared, &name)),
            change => Some(Harm::of_rights(&context.shared, change)),
        });
        look.await.ok().flatten().unwrap_or(Harm {
            is_partial: true,
            ..Harm::default()
        })
    }
}

/// What a change would do at one node, or at all.
#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Harm {
    /// The clients that would get less from a subscription.
    readers: Clients,
    /// What waits for the `readers`, except for those in `durable`.
    messages: u64,
    /// The ids of connected `readers` whose groups hold their queues.
    durable: Vec<String>,
    /// The shared subscriptions of the `readers`.
    shares: BTreeSet<String>,
    /// The clients that could not connect again.
    shut_out: Clients,
    /// The login methods that may accept the name of a removed user.
    methods: BTreeSet<String>,
    is_partial: bool,
}

#[derive(Default, Serialize, Deserialize)]
struct Clients {
    count: u64,
    example: Option<String>,
}

impl Harm {
    fn of_removal(shared: &Shared, name: &str) -> Self {
        let methods = shared.auth.methods_beside_cluster(name).into_iter();
        let methods = methods.map(|method| method.as_str().to_owned()).collect();
        Self {
            methods,
            ..Self::default()
        }
    }

    /// Takes time linear in the sessions.
    fn of_rights(shared: &Shared, change: Change) -> Self {
        let (mut harm, cluster, began) = (Self::default(), shared.cluster(), Instant::now());
        let Some(rules) = shared
            .router
            .acl()
            .rules()
            .filter(|_| shared.auth.has_cluster_users())
        else {
            return harm;
        };
        let only = match &change {
            Change::SetUsers(changes) if changes.roles.is_empty() => Some(BTreeSet::from_iter(
                changes.users.iter().map(|user| user.name.clone()),
            )),
            _ => None,
        };
        let before = cluster.users().read(Users::clone);
        let mut after = before.clone();
        let command = ChangeUsers {
            change: Some(change),
            ..ChangeUsers::default()
        };
        after.apply(command, Place::default(), u64::MAX, &mut Changed::default());
        let (mut before, mut after) = (Accounts::new(before), Accounts::new(after));
        let mut judge = |who: &Subject| {
            let name = who
                .username
                .as_deref()
                .filter(|name| only.as_ref().is_none_or(|only| only.contains(*name)))?;
            let (before, after) = (before.of(name), after.of(name));
            (before != after).then(|| Rights {
                rules: &rules,
                before: who.with_account(before),
                after: who.with_account(after),
            })
        };
        for session in shared
            .registry
            .all()
            .iter()
            .filter(|session| session.is_connected())
        {
            let Some(rights) = session.subject().and_then(|who| judge(&who)) else {
                continue;
            };
            harm.note_login(&rights);
            let subscriptions = session.subscriptions().lock();
            let is_hit = harm.note_reader(
                &rights,
                subscriptions
                    .iter()
                    .map(|(one, options)| (one.clone(), options.qos)),
            );
            drop(subscriptions);
            if !is_hit {
                continue;
            }
            if !session.is_durable() {
                harm.messages += session.output().lock().counts().0 as u64;
            } else if harm.durable.len() < DURABLE_MAX {
                harm.durable.push(session.client.as_str().into());
            } else {
                harm.is_partial = true;
            }
        }
        let led = BTreeSet::from_iter(cluster.led_sessions().iter().map(|led| led.group));
        cluster.queues().visit_offline("", |stored| {
            let is_late = began.elapsed() > LOOK_MAX;
            harm.is_partial |= is_late;
            if is_late || !led.contains(&stored.group()) {
                return ControlFlow::Break(());
            }
            let messages = stored.queue().map_or(0, |queue| queue.messages);
            let id = ClientId::try_from(stored.id()).ok();
            let who = id.map(|id| Subject::new(stored.user().map(Into::into), id, None));
            if let Some(rights) = who.and_then(|who| judge(&who)) {
                harm.note_login(&rights);
                let parsed = |(text, options): (&str, u8)| {
                    Some((
                        SubscriptionFilter::try_from(text).ok()?,
                        qos_from(u32::from(options & 3))?,
                    ))
                };
                if harm.note_reader(&rights, stored.filters().filter_map(parsed)) {
                    harm.messages += messages;
                }
            }
            ControlFlow::Continue(())
        });
        harm
    }

    /// Tells whether the client would get less from one of its subscriptions.
    fn note_reader(
        &mut self,
        rights: &Rights<'_>,
        filters: impl Iterator<Item = (SubscriptionFilter, QoS)>,
    ) -> bool {
        let mut example = None;
        for (one, _) in filters.filter(|(one, qos)| rights.loses(&one.filter, *qos)) {
            let text = one.to_string();
            example.get_or_insert_with(|| {
                format!("{} with {:?}", rights.client(), cut(&text, NAME_CHARS_MAX))
            });
            if one.share.is_some() && self.shares.len() <= SHARES_MAX {
                self.shares.insert(text);
            }
        }
        let is_hit = example.is_some();
        self.readers.add(is_hit.into(), example);
        is_hit
    }

    fn note_login(&mut self, rights: &Rights<'_>) {
        if rights.rules.may_connect(&rights.before) && !rights.rules.may_connect(&rights.after) {
            self.shut_out.add(1, Some(rights.client()));
        }
    }

    fn add(&mut self, more: Self) {
        self.readers.add(more.readers.count, more.readers.example);
        self.shut_out
            .add(more.shut_out.count, more.shut_out.example);
        self.messages += more.messages;
        self.methods.extend(more.methods);
        self.shares.extend(more.shares);
        self.is_partial |= self.shares.len() > SHARES_MAX;
        self.is_partial |= more.is_partial;
    }

    fn sentences(&self) -> Vec<String> {
        let mut all = Vec::new();
        if let Some(readers) = self.readers.named() {
            let waiting = match self.messages {
                0 => String::new(),
                count => format!(", and so are up to {count} that wait now"),
            };
            all.push(format!("the new rules may deny topics of the subscriptions of {readers}: such messages are dropped{waiting}, unless another member of a shared subscription may take them"));
        }
        all.extend(self.shut_out.named().map(|clients| {
            format!("the new rules refuse the client ids of {clients} at the next connect")
        }));
        if !self.methods.is_empty() {
            let methods = Vec::from_iter(self.methods.iter().map(String::as_str)).join("` or `");
            all.push(format!(
                "the name may still log in by the method `{methods}`, and then only the rule file and `acl.default` limit it: to shut it \
                 out, use `flotte ctl users disable`"
            ));
        }
        all.extend(
            self.is_partial
                .then(|| "there are too many sessions to count all".into()),
        );
        all
    }
}

impl Clients {
    fn add(&mut self, count: u64, example: Option<String>) {
        self.count += count;
        self.example = self.example.take().or(example);
    }

    fn named(&self) -> Option<String> {
        let example = self.example.as_ref()?;
        Some(match self.count {
            1 => format!("1 client ({example})"),
            count => format!("{count} clients (such as {example})"),
        })
    }
}

/// One client before and after the change.
struct Rights<'a> {
    rules: &'a Rules,
    before: Subject,
    after: Subject,
}

impl Rights<'_> {
    fn client(&self) -> String {
        format!("{:?}", cut(self.before.client.as_str(), NAME_CHARS_MAX))
    }

    /// Tells whether a subscription may get less.
    fn loses(&self, filter: &TopicFilter, qos: QoS) -> bool {
        !self
            .rules
            .keeps_topics(&self.before, &self.after, filter, qos)
    }
}
