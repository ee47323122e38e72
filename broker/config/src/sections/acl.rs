//! `[acl]`: who may publish and subscribe to what.

use std::path::PathBuf;

use crate::load::section::section;
use crate::values::value::choice;

choice! {
    /// The format of the ACL file.
    Format {
        /// TOML. The first matching rule decides.
        Flotte = "flotte",
        /// Lines of `user`, `topic` and `pattern`, as mosquitto's `acl_file`.
        Mosquitto = "mosquitto",
    }
}

choice! {
    /// The decision of a rule, or the default if no rule matches.
    Effect {
        Allow = "allow",
        Deny = "deny",
    }
}

section! {
    /// Who may publish and subscribe to which topics. A reload also applies new rules to connected clients.
    "acl" {
        /// The ACL file. Flotte's own format has `[[rule]]` tables, and the first matching rule decides. The keys of a rule are:
        /// effect ("allow" or "deny"); user, client, group, ip (all given keys must match; `*` and `?` are wildcards; user = ""
        /// means clients without a user name; ip may be a network; a group is a list of user names in the table `[groups]`);
        /// action ("publish", "subscribe" or "all"); topics (filters, with %u for the user name and %c for the client identifier;
        /// unset: every topic); qos (a list); retain (true or false, publishes only). A wildcard in the first level does not
        /// match topics that begin with `$`. A rule with action = "connect" controls who may use which client identifier. Its key
        /// clients lists the identifiers (`*` and `?` are wildcards, %u is the user name; unset: every identifier). If no connect
        /// rule matches, every identifier is allowed.
        file: Option<PathBuf> = None, reload Content;
        /// The format of the file: "flotte", or "mosquitto" (Mosquitto's acl_file, with the same meaning).
        format: Format = Format::Flotte;
        /// The decision if no rule matches. Unset: "deny" with a file or `auth.cluster`, else "allow". For a client with its own
        /// rules, from a token or the HTTP service, it is always "deny".
        default: Option<Effect> = None;
    }
}

impl Config {
    /// The decision if no rule matches.
    pub fn effective_default(&self) -> Effect {
        self.default.unwrap_or(match self.file {
            Some(_) => Effect::Deny,
            None => Effect::Allow,
        })
    }
}
