//! Translates the file of Mosquitto's dynamic security plugin. Flotte has no groups, so a user gets their roles, in the order in
//! which Mosquitto asks them. Mosquitto checks deliveries apart from subscriptions: `rules` joins the two.

mod file;
mod rules;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};

use flotte_cluster_users::check::ROLE_NAME_BYTES_MAX;
use serde_json::{Value, json};

use super::{Import, Row};
use crate::Hash;
use crate::acl::{OwnRules, Refusal};
use file::{Client, File, Held};
use rules::{Lists, Rule};

/// The rounds of PBKDF2 that the search for empty passwords may take: a few seconds.
const ROUNDS_MAX: u64 = 5_000_000;
/// Any other hash counts as this many.
const OTHER_ROUNDS: u64 = 50_000;

/// Whether a text is meant as such a file. A user name may begin with a brace, as a GUID does.
pub fn is_meant(text: &str) -> bool {
    let inside = text.trim_start().strip_prefix('{');
    inside.is_some_and(|inside| inside.trim_start().starts_with(['"', '}']))
}

/// Reads and checks a whole file. The error quotes no credential.
pub fn parse(text: &str) -> Result<Import, String> {
    let file = File::parse(text)?;
    let mut translation = Translation::default();
    translation.add_roles(&file);
    let mut of_groups = roles_of_groups(&file);
    let (mut rows, mut names) = (Vec::new(), BTreeSet::new());
    for client in file
        .clients
        .iter()
        .filter(|client| names.insert(&client.username))
    {
        let inherited = of_groups
            .remove(client.username.as_str())
            .unwrap_or_default();
        let roles = translation.roles_of(&file, in_order(&client.roles).chain(inherited));
        let row = translation.row(client, roles);
        row.check()
            .map_err(|why| format!("the client {:?}: {why}", client.username))?;
        rows.push(row);
    }
    if translation.rounds > ROUNDS_MAX {
        let warning = "too many hashes are slow to find empty passwords: such a password logs in here, but not in Mosquitto";
        translation.import.warnings.push(warning.into());
    }
    for (name, rules) in &translation.import.roles {
        OwnRules::parse(&json!(rules), Refusal::User)
            .map_err(|why| format!("the role {name}: {why}"))?;
    }
    Ok(Import {
        rows,
        ..translation.import
    })
}

/// The highest priority comes first, and then the name decides.
fn in_order(held: &[Held]) -> impl Iterator<Item = &str> {
    let mut held = Vec::from_iter(held);
    held.sort_by_key(|one| (std::cmp::Reverse(one.priority), &one.name));
    held.into_iter().map(|one| one.name.as_str())
}

/// The roles that each user has through its groups, in order.
fn roles_of_groups(file: &File) -> BTreeMap<&str, Vec<&str>> {
    let mut memberships = Vec::from_iter(
        file.groups
            .iter()
            .flat_map(|group| group.clients.iter().map(move |member| (member, group))),
    );
    memberships
        .sort_by_key(|(member, group)| (std::cmp::Reverse(member.priority), &group.groupname));
    let mut roles = BTreeMap::<_, Vec<_>>::new();
    for (member, group) in memberships {
        roles
            .entry(member.name.as_str())
            .or_default()
            .extend(in_order(&group.roles));
    }
    roles
}

#[derive(Default)]
struct Translation<'a> {
    import: Import,
    /// Each role by its name in the file, with its name here.
    roles: BTreeMap<&'a str, (String, Lists)>,
    /// The roles that the translation has added, by their rules.
    derived: BTreeMap<Vec<Rule>, String>,
    taken: BTreeSet<String>,
    rounds: u64,
}

impl<'a> Translation<'a> {
    fn add_roles(&mut self, file: &'a File) {
        let is_of_2_0 = file.may_be_of_2_0();
        // A name that is valid here must stay with its role.
        let mut roles = Vec::from_iter(&file.roles);
        roles.sort_by_key(|role| plain(&role.rolename) != role.rolename);
        for role in roles {
            if self.roles.contains_key(role.rolename.as_str()) {
                continue;
            }
            let (lists, problems) = Lists::of(role, is_of_2_0);
            let name = self.add_role(&role.rolename, lists.publish.iter().chain(&lists.subscribe));
            let renamed = (name != role.rolename).then(|| format!("it is called {name} here"));
            let warnings = renamed.into_iter().chain(problems);
            self.import
                .warnings
                .extend(warnings.map(|text| format!("the role {:?}: {text}", role.rolename)));
            self.roles.insert(&role.rolename, (name, lists));
        }
        if file.defaults.subscribe
            || self
                .roles
                .values()
                .any(|(_, lists)| !lists.subscribe.is_empty())
        {
            self.import.warnings.push(
                "who may subscribe to a topic may also join its shared subscriptions here".into(),
            );
        }
        if !file.groups.is_empty() {
            self.import
                .warnings
                .push("Flotte has no groups: their members get their roles".into());
        }
        if let Some(group) = &file.anonymous_group {
            self.import.warnings.push(format!("the anonymous group {group:?} is not translated: clients without a name need a rule file"));
        }
    }

    /// Returns the name that the role gets.
    fn add_role<'r>(&mut self, wanted: &str, rules: impl Iterator<Item = &'r Rule>) -> String {
        let wanted = plain(wanted);
        let (mut name, mut number) = (wanted.clone(), 1);
        while !self.taken.insert(name.clone()) {
            number += 1;
            let suffix = format!("-{number}");
            name = format!(
                "{wanted:.length$}{suffix}",
                length = ROLE_NAME_BYTES_MAX - suffix.len()
            );
        }
        self.import
            .roles
            .push((name.clone(), rules.map(Rule::to_json).collect()));
        name
    }

    /// The roles of a user who holds these in the file.
    fn roles_of(&mut self, file: &File, held: impl Iterator<Item = &'a str>) -> Vec<String> {
        let mut seen = BTreeSet::new();
        let held = Vec::from_iter(
            held.filter(|name| seen.insert(*name))
                .filter_map(|name| self.roles.get(name)),
        );
        let names = Vec::from_iter(held.iter().map(|(name, _)| name.clone()));
        let first = rules::of_deliveries(held.iter().map(|(_, lists)| lists), &file.defaults);
        let first = self.derived_role(
            "deliveries",
            "the rules of `publishClientReceive`, so keep it first",
            first,
        );
        let last = self.derived_role(
            "defaults",
            "what `defaultACLAccess` allows, so keep it last",
            rules::of_defaults(&file.defaults),
        );
        self.import.last_role.clone_from(&last);
        first.into_iter().chain(names).chain(last).collect()
    }

    fn derived_role(&mut self, wanted: &str, content: &str, rules: Vec<Rule>) -> Option<String> {
        if !rules.is_empty() && !self.derived.contains_key(&rules) {
            let name = self.add_role(wanted, rules.iter());
            self.import
                .warnings
                .push(format!("the new role {name} holds {content}"));
            self.derived.insert(rules.clone(), name);
        }
        self.derived.get(&rules).cloned()
    }

    /// Mosquitto stores such a hash, but lets nobody in with it. Slow hashes of a whole fleet would take minutes.
    fn is_of_empty_password(&mut self, hash: &str) -> bool {
        let rounds = hash
            .strip_prefix("$7$")
            .and_then(|rest| rest.split('$').next()?.parse::<u32>().ok());
        self.rounds += rounds.map_or(OTHER_ROUNDS, u64::from);
        self.rounds <= ROUNDS_MAX && Hash::parse(hash).is_ok_and(|hash| hash.verify(b""))
    }

    fn row(&mut self, client: &Client, roles: Vec<String>) -> Row {
        let id = client.clientid.as_deref().filter(|id| !id.is_empty());
        if id.is_some_and(|id| id.contains(['*', '?']) || id.contains("%u")) {
            self.import.warnings.push(format!(
                "the client {:?}: `*`, `?` and `%u` in its client id are a pattern here",
                client.username
            ));
        }
        let bound = |id: &str| -> Vec<Value> {
            vec![json!({ "effect": "allow", "action": "connect", "clients": [id] })]
        };
        Row {
            name: client.username.clone(),
            hash: client
                .hash()
                .filter(|hash| !self.is_of_empty_password(hash)),
            // A second import must not enable a user who was disabled here.
            disabled: client.disabled.then_some(true),
            roles: Some(roles),
            rules: id.map(bound),
            ..Row::default()
        }
    }
}

/// A valid name of a role that looks like the given one.
fn plain(name: &str) -> String {
    let letter = |sign: char| {
        if sign.is_ascii_alphanumeric() || sign == '_' {
            sign.to_ascii_lowercase()
        } else {
            '-'
        }
    };
    let name = String::from_iter(name.chars().take(ROLE_NAME_BYTES_MAX).map(letter));
    if name.is_empty() { "role".into() } else { name }
}
