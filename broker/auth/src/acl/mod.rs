//! Authorization of publishes, subscriptions and deliveries. [`Acl`] holds the active rules, and a reload replaces all of them at
//! once. Every cached decision therefore records the generation of the rules that made it.
//!
//! Without rules, every check is one branch. With rules, each publisher caches its decisions ([`Rights`]), and deliveries are
//! checked only for sessions with a partly granted subscription.

mod account;
mod emqx;
mod file;
mod flotte;
mod identifiers;
mod mosquitto;
mod own_rules;
mod pattern;
mod rights;
mod rule;
mod rules;
mod subject;
mod who;

use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};

use flotte_config as config;
use flotte_config::acl::{Effect, Format};
use parking_lot::RwLock;

pub use crate::problem::Problem;
pub use account::Account;
pub(crate) use account::StoredRules;
pub use file::AclFileError;
pub use own_rules::OwnRules;
pub use pattern::unfit_name;
pub use rights::Rights;
pub use rule::Refusal;
pub use rules::{Granted, Publishers, Rules};
pub use subject::Subject;
pub(super) use who::Glob;

/// The rules of this node.
#[derive(Debug, Default)]
pub struct Acl {
    /// `None` if everything is allowed.
    in_force: Option<InForce>,
}

#[derive(Debug)]
struct InForce {
    /// `None` if only the default applies.
    file: Option<(PathBuf, Format)>,
    default: Effect,
    /// The lock guards only the pointer.
    rules: RwLock<Arc<Rules>>,
    /// The generation of `rules`. Updated right after the rules are replaced.
    generation: AtomicU32,
}

impl Acl {
    /// Reads the file, if one is configured; blocks.
    pub fn new(config: &config::acl::Config) -> Result<Self, AclFileError> {
        match (&config.file, config.effective_default()) {
            (None, Effect::Allow) => Ok(Self::default()),
            _ => Self::always_on(config),
        }
    }

    /// Like [`Acl::new`], but checks clients even without a file. For nodes whose clients may bring [`OwnRules`].
    pub fn always_on(config: &config::acl::Config) -> Result<Self, AclFileError> {
        let default = config.effective_default();
        let file = config.file.clone().map(|path| (path, config.format));
        let rules = read(file.as_ref(), default)?.numbered(1);
        let in_force = InForce {
            file,
            default,
            rules: RwLock::new(Arc::new(rules)),
            generation: AtomicU32::new(1),
        };
        Ok(Self {
            in_force: Some(in_force),
        })
    }

    /// Makes these and all later rules judge Sparkplug certificates as their original topics. Call it before the rules are used.
    pub fn map_certificates(&mut self) {
        if let Some(in_force) = &mut self.in_force {
            let rules = Arc::get_mut(in_force.rules.get_mut());
            rules
                .expect("the rules are not in use yet")
                .maps_certificates = true;
        }
    }

    /// The rules, if there are any.
    pub fn rules(&self) -> Option<Arc<Rules>> {
        let in_force = self.in_force.as_ref()?;
        Some(Arc::clone(&in_force.rules.read()))
    }

    /// Whether there are rules; never changes.
    pub fn is_on(&self) -> bool {
        self.in_force.is_some()
    }

    /// The generation of the active rules, or 0 without rules.
    pub fn generation(&self) -> u32 {
        let generation = |in_force: &InForce| in_force.generation.load(Ordering::Acquire);
        self.in_force.as_ref().map_or(0, generation)
    }

    /// Reads the file again without applying it. Blocks. Returns `None` if no file is configured.
    pub fn read_again(&self) -> Result<Option<Rules>, AclFileError> {
        match &self.in_force {
            Some(in_force) if in_force.file.is_some() => {
                read(in_force.file.as_ref(), in_force.default).map(Some)
            }
            _ => Ok(None),
        }
    }

    /// Activates new rules. Everything granted under the previous rules must be checked again.
    pub fn replace(&self, mut rules: Rules) {
        let Some(in_force) = &self.in_force else {
            return;
        };
        let mut current = in_force.rules.write();
        // Never 0, which stands for no rules.
        let generation = current.generation().checked_add(1).unwrap_or(1);
        rules.maps_certificates = current.maps_certificates;
        *current = Arc::new(rules.numbered(generation));
        in_force.generation.store(generation, Ordering::Release);
    }
}

fn read(file: Option<&(PathBuf, Format)>, default: Effect) -> Result<Rules, AclFileError> {
    match file {
        Some((path, format)) => file::read(path, *format, default),
        None => Ok(Rules::new(Vec::new(), default, rules::Wide::Refused)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn without_a_file_and_a_default_there_are_no_rules() {
        let acl = Acl::new(&config::acl::Config::default()).unwrap();
        assert!(!acl.is_on() && acl.rules().is_none());
        assert_eq!(acl.generation(), 0);
        assert!(acl.read_again().unwrap().is_none());
    }

    #[test]
    fn a_default_alone_is_a_rule() {
        let config = config::acl::Config {
            default: Some(Effect::Deny),
            ..Default::default()
        };
        let acl = Acl::new(&config).unwrap();
        assert!(acl.rules().unwrap().is_empty() && acl.read_again().unwrap().is_none());
    }

    #[test]
    fn a_reload_replaces_all_rules_and_a_broken_file_none() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("acl.toml");
        std::fs::write(&path, "[[rule]]\neffect = \"allow\"\n").unwrap();
        let config = config::acl::Config {
            file: Some(path.clone()),
            ..Default::default()
        };
        let acl = Acl::new(&config).unwrap();
        assert_eq!((acl.generation(), acl.rules().unwrap().len()), (1, 1));
        std::fs::write(&path, "[[rule]]\n").unwrap();
        assert!(acl.read_again().is_err());
        assert_eq!((acl.generation(), acl.rules().unwrap().len()), (1, 1));
        std::fs::write(&path, "").unwrap();
        acl.replace(acl.read_again().unwrap().unwrap());
        assert_eq!((acl.generation(), acl.rules().unwrap().len()), (2, 0));
        assert_eq!(acl.rules().unwrap().generation(), 2);
    }
}
