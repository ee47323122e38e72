//! Converts who may connect and what they may do. Mosquitto can have users and rules for each listener, and Flotte has one set for
//! all. The earlier listener decides, and a later one is switched off if that set would admit more than its own.

use std::net::SocketAddr;
use std::path::Path;

use flotte_config::{Address, quoted};

use super::groups::{Group, Groups};
use super::listener::{Certificate, Listener};
use super::source::Directive;
use super::table::Table;

const WILLS: &str = "Flotte refuses a client whose will these rules forbid; Mosquitto lets it in, and drops the will";

/// Who may use a listener of Mosquitto.
#[derive(Debug)]
struct Policy<'a> {
    is_anonymous: bool,
    certificate: Certificate,
    /// The lines that name the password file and the ACL file.
    passwords: Option<&'a Directive>,
    rules: Option<&'a Directive>,
    /// The line with `allow_zero_length_clientid`.
    empty_id: Option<&'a Directive>,
}

/// Sets `allow_anonymous` of each listener, and the keys of `[auth]` and `[acl]` in `general`.
pub fn convert<'a>(groups: &Groups<'a>, listeners: &mut [Listener<'a>], general: &mut Table<'a>) {
    let policies = listeners.iter_mut().map(|one| Policy::of(groups, one));
    let policies: Vec<Policy<'a>> = policies.collect();
    for (at, policy) in policies.iter().enumerate() {
        let mut earlier = listeners[..at].iter().zip(&policies);
        let conflict = earlier.find_map(|(other, theirs)| {
            let why = policy.conflict(theirs).filter(|_| !other.table.is_off())?;
            Some(format!(
                "it differs from {} ({}), and {why}",
                other.table.title(),
                other.head.short_location()
            ))
        });
        if let Some(why) = conflict {
            let listener = &mut listeners[at];
            listener.table.stop(listener.head, &why);
        }
    }
    stop_ipv6_only(listeners);
    // This also closes the listener that Flotte opens if the result has none.
    general.set("auth.allow_anonymous", false, None);
    let pairs = listeners.iter_mut().zip(&policies);
    let on: Vec<_> = pairs.filter(|(one, _)| !one.table.is_off()).collect();
    let used: Vec<&Policy<'a>> = on.iter().map(|(_, policy)| *policy).collect();
    if used.is_empty() {
        // Whoever switches the first listener on needs its users and rules.
        set_keys(&policies.iter().take(1).collect::<Vec<_>>(), general);
        let mut why = "no listener is switched on, so nobody can connect".to_owned();
        if general.has("auth.password-file.file") || general.has("auth.certificate") {
            general.set("auth.chain", "[]", None);
            why += ". Remove `auth.chain` when you switch one on";
        }
        return general.note(groups.file, &why);
    }
    set_keys(&used, general);
    for (listener, policy) in on {
        if let Some(line) = policy.rules {
            general.note(line, WILLS);
        } else if general.has("acl.file") {
            listener.table.set("acl", false, Some(listener.head));
        }
        for difference in policy.differences(general) {
            listener.table.note(listener.head, difference);
        }
    }
}

/// Flotte's `[::]` also takes IPv4, unless an IPv4 listener has the same port.
fn stop_ipv6_only(listeners: &mut [Listener<'_>]) {
    let ipv4_port = |listener: &Listener<'_>| match listener.address {
        Some(Address::Ip(SocketAddr::V4(at))) if !listener.table.is_off() => Some(at.port()),
        _ => None,
    };
    let ports: Vec<u16> = listeners.iter().filter_map(ipv4_port).collect();
    for listener in listeners.iter_mut().filter(|one| one.is_ipv6_only) {
        let port = listener.address.as_ref().map(Address::port);
        if !port.is_some_and(|port| ports.contains(&port)) {
            let why = "Flotte's `[::]` would also accept IPv4; name an IPv6 address in `bind`";
            listener.table.stop(listener.head, why);
        }
    }
}

/// Sets the keys for policies that have no conflict.
fn set_keys<'a>(policies: &[&Policy<'a>], general: &mut Table<'a>) {
    for line in policies.iter().filter_map(|policy| policy.passwords) {
        general.keep("auth.password-file.file", line);
    }
    for line in policies.iter().filter_map(|policy| policy.rules) {
        general.keep("acl.file", line);
        general.set("acl.format", quoted("mosquitto"), Some(line));
    }
    let names_user = |policy: &&Policy<'a>| policy.certificate == Certificate::NamesUser;
    if policies.iter().any(names_user) {
        general.set("auth.certificate", "{}", None);
        // Mosquitto ignores the user name and password of a client that a certificate names.
        if general.has("auth.password-file.file") {
            general.set("auth.chain", "[\"certificate\", \"password-file\"]", None);
        }
    }
    let mut empty_ids: Vec<&Directive> = policies.iter().filter_map(|one| one.empty_id).collect();
    // A refusal comes last, and so wins.
    empty_ids.sort_by_key(|line| !line.flag());
    for line in empty_ids {
        general.keep("mqtt.allow_empty_client_id", line);
    }
    let allows = |policy: &&Policy<'a>| policy.empty_id.is_none_or(Directive::flag);
    let mut lines = policies.iter().filter_map(|policy| policy.empty_id);
    if let Some(line) = lines.find(|line| !line.flag())
        && policies.iter().any(allows)
    {
        general.note(line, "in Flotte this applies to all listeners");
    }
}

impl<'a> Policy<'a> {
    /// Reads the policy of a listener. Switches the listener off if Flotte cannot express it.
    fn of(groups: &Groups<'a>, listener: &mut Listener<'a>) -> Self {
        let lines = [&groups.general.lines[..], &listener.group.lines[..]].concat();
        let (group, table) = (Group { lines }, &mut listener.table);
        let (mut passwords, mut rules) = (group.all("password_file"), group.all("acl_file"));
        for option in ["plugin", "global_plugin", "plugin_use"] {
            for line in group.all(option) {
                match plugin(groups, line) {
                    Plugin::Passwords(file) => passwords.push(file),
                    Plugin::Rules(file) => rules.push(file),
                    Plugin::Storage => table.note(line, "not needed: Flotte has its own storage"),
                    Plugin::Other => {
                        let why = "Flotte has no plugins, and this one may decide who may do what; \
                                   use a password file and rules, `[auth.jwt]` or `[auth.http]`; for dynamic security, \
                                   use `[auth.cluster]` and `flotte ctl users import`";
                        table.stop(line, why);
                    }
                }
            }
        }
        let names_user = listener.certificate == Certificate::NamesUser;
        let explicit = group.last("listener_allow_anonymous");
        let explicit = explicit.or(group.last("allow_anonymous"));
        let by_default = listener.is_local_only && passwords.is_empty();
        let policy = Self {
            is_anonymous: explicit.map_or(by_default, Directive::flag) && !names_user,
            certificate: listener.certificate,
            passwords: only_file(&passwords, table).filter(|_| !names_user),
            rules: only_file(&rules, table),
            empty_id: group.last("allow_zero_length_clientid"),
        };
        table.set("allow_anonymous", policy.is_anonymous, explicit);
        if let Some(line) = group.last("clientid_prefixes") {
            let why = "any client identifier would be accepted; a rule with action = \"connect\" in Flotte's format can restrict them";
            table.stop(line, why);
        }
        if let Some(line) = group.enabled("use_username_as_clientid")
            && (policy.rules.is_some() || policy.is_anonymous)
        {
            let why = "clients would choose their own identifiers; replace %c with %u in the rules, and refuse anonymous clients";
            table.stop(line, why);
        }
        if !policy.is_anonymous && passwords.is_empty() && !names_user && !table.is_off() {
            let why = "Mosquitto 2 lets nobody in here; it needs `password_file` or `allow_anonymous true`";
            table.stop(listener.head, why);
        }
        policy
    }

    /// Why one configuration of Flotte cannot serve both policies.
    fn conflict(&self, other: &Self) -> Option<&'static str> {
        let differ = |one: Option<&Directive>, other: Option<&Directive>| {
            one.zip(other).is_some_and(|(a, b)| !is_same_file(a, b))
        };
        let certificates = [self.certificate, other.certificate];
        if differ(self.passwords, other.passwords) {
            Some("Flotte has one password file for all listeners")
        } else if differ(self.rules, other.rules) {
            Some("Flotte has one ACL file for all listeners")
        } else if certificates.contains(&Certificate::Required)
            && certificates.contains(&Certificate::NamesUser)
        {
            Some("in Flotte a certificate names the user on all listeners or on none")
        } else {
            None
        }
    }

    /// What changes for the clients of this listener because of the general keys.
    fn differences(&self, general: &Table<'_>) -> impl Iterator<Item = &'static str> + use<> {
        let has_passwords = general.has("auth.password-file.file");
        let names_user = self.certificate == Certificate::NamesUser;
        let all = [
            (
                has_passwords && self.passwords.is_none() && !names_user,
                "a client that sends a user name now has to be in the password file of another listener",
            ),
            (
                has_passwords && names_user,
                "a client whose valid certificate has no name may log in with a password",
            ),
            (
                self.rules.is_some() && !has_passwords && !names_user,
                "without a password file all clients are anonymous, so the `user` rules apply to nobody here",
            ),
        ];
        all.into_iter()
            .filter_map(|(applies, text)| applies.then_some(text))
    }
}

/// What a plugin does.
enum Plugin<'a> {
    /// It reads the file of this line.
    Passwords(&'a Directive),
    Rules(&'a Directive),
    Storage,
    Other,
}

/// Recognises the plugins of Mosquitto 2.1 that Flotte can replace. `line` loads the plugin or refers to it.
fn plugin<'a>(groups: &Groups<'a>, line: &Directive) -> Plugin<'a> {
    let is_it = |group: &&Group<'a>| {
        let head = group.lines[0];
        match line.is("plugin_use") {
            true => head.is("plugin_load") && head.word() == line.word(),
            false => head.order == line.order,
        }
    };
    let Some(group) = groups.plugins.iter().find(is_it) else {
        return Plugin::Other;
    };
    let head = group.lines[0];
    let option = |key: &str| {
        let mut lines = group.lines.iter().copied();
        lines.rfind(|line| line.name.split_once("_opt_").is_some_and(|(_, k)| k == key))
    };
    let file = head.value.rsplit(['/', '\\', ' ']).next();
    let known = match file.and_then(|file| file.split('.').next()) {
        Some("mosquitto_password_file") => option("password_file").map(Plugin::Passwords),
        Some("mosquitto_acl_file") => option("acl_file").map(Plugin::Rules),
        Some("mosquitto_persist_sqlite") => Some(Plugin::Storage),
        _ => None,
    };
    if known.is_some() {
        head.mark_used();
        line.mark_used();
    }
    known.unwrap_or(Plugin::Other)
}

/// The last of `lines`. Switches the listener off unless they all name the same file.
fn only_file<'a>(lines: &[&'a Directive], table: &mut Table<'a>) -> Option<&'a Directive> {
    let last = *lines.last()?;
    for line in lines.iter().filter(|line| !is_same_file(line, last)) {
        let place = last.short_location();
        let why = format!("{place} names another file, and Flotte has only one");
        table.stop(line, &why);
    }
    Some(last)
}

fn is_same_file(one: &Directive, other: &Directive) -> bool {
    Path::new(&one.value) == Path::new(&other.value)
}
