//! Commands, one at a time.
#![allow(clippy::unwrap_used)]

use super::*;

#[derive(Default)]
struct Rig {
    users: Users,
    index: u64,
    memory_max: Option<u64>,
    only_new: bool,
    has_versions: bool,
    precondition: Option<Precondition>,
    changed: Changed,
}

impl Rig {
    fn apply(&mut self, change: Change) -> Outcome {
        check::command(&change).unwrap();
        self.index += 1;
        let command = ChangeUsers {
            change: Some(change),
            only_new: self.only_new,
            restored_ms: 0,
            precondition: self.precondition.take(),
        };
        let place = Place {
            index: self.index,
            has_versions: self.has_versions,
        };
        let memory_max = self.memory_max.unwrap_or(u64::MAX);
        self.users
            .apply(command, place, memory_max, &mut self.changed)
            .outcome()
    }

    fn set(&mut self, users: impl IntoIterator<Item = UserChange>) -> Outcome {
        self.apply(Change::SetUsers(UserChanges {
            users: Vec::from_iter(users),
            roles: Vec::new(),
        }))
    }

    fn set_role(&mut self, name: &str, rules: &str) -> Outcome {
        self.apply(Change::SetRole(RoleChange {
            name: name.into(),
            rules: Some(rules.into()),
        }))
    }
}

fn user(name: &str, roles: &[&str]) -> UserChange {
    UserChange {
        name: name.into(),
        hash: Some("hash".into()),
        roles: Some(RoleNames {
            names: roles.iter().map(ToString::to_string).collect(),
        }),
        ..UserChange::default()
    }
}

fn flag(name: &str, disabled: bool) -> UserChange {
    UserChange {
        name: name.into(),
        disabled: Some(disabled),
        created_ms: 9,
        ..UserChange::default()
    }
}

#[test]
fn omitted_fields_stay_and_only_disabling_begins_an_epoch() {
    let mut rig = Rig::default();
    rig.set_role("r", "");
    rig.set([user("a", &["r"])]);
    let first = rig.users.user("a").unwrap();
    for (disabled, epoch) in [(false, 2), (true, 4), (false, 4)] {
        rig.set([flag("a", disabled)]);
        assert_eq!(
            rig.users.user("a").unwrap(),
            UserRecord {
                disabled,
                epoch,
                ..first.clone()
            }
        );
    }
}

#[test]
fn a_refused_batch_changes_nothing_and_a_full_store_still_revokes() {
    let mut rig = Rig::default();
    assert_eq!(
        rig.set([user("a", &[]), user("b", &["r"])]),
        Outcome::UnknownRole
    );
    rig.memory_max = Some(150);
    assert_eq!(rig.set([user("a", &[]), user("b", &[])]), Outcome::Full);
    assert!(rig.users.user_count() == 0 && rig.changed.is_empty());
    assert_eq!(rig.set([user("a", &[])]), Outcome::Done);
    rig.memory_max = Some(1);
    assert_eq!(rig.set_role("r", ""), Outcome::Full);
    assert_eq!(rig.set([flag("a", true)]), Outcome::Done);
}

#[test]
fn a_role_stays_while_a_user_has_it() {
    let (mut rig, remove) = (Rig::default(), || Change::RemoveRole("r".into()));
    rig.set_role("r", "old");
    rig.set([user("a", &["r"]), user("b", &["r"])]);
    assert_eq!(rig.changed, Changed::Users(vec!["a".into(), "b".into()]));
    rig.set_role("r", "newer");
    assert_eq!(rig.changed, Changed::All);
    rig.set([user("a", &[])]);
    assert_eq!(rig.apply(remove()), Outcome::RoleInUse);
    rig.apply(Change::RemoveUser("b".into()));
    assert_eq!(
        [rig.apply(remove()), rig.apply(remove())],
        [Outcome::Done, Outcome::NotFound]
    );
    rig.apply(Change::RemoveUser("a".into()));
    assert_eq!(rig.users.memory(), 0);
}

#[test]
fn a_restore_changes_nothing_that_exists() {
    let mut rig = Rig::default();
    rig.set_role("r", "own");
    rig.set([flag("a", true)]);
    rig.only_new = true;
    rig.set_role("r", "restored");
    rig.set([flag("a", false), user("b", &["r"])]);
    assert!(rig.users.user("a").unwrap().disabled);
    assert_eq!(rig.users.entry("b").unwrap().role_rules, ["own".into()]);
}

#[test]
fn a_snapshot_shows_its_moment_while_users_change() {
    let mut rig = Rig::default();
    rig.set_role("r", "rules");
    let names = Vec::from_iter((0..1_000).map(|number| format!("{number:0number$}")));
    rig.set(names.iter().map(|name| user(name, &["r"])));
    let (expected, memory) = (rig.users.page("", "", None, 2_000), rig.users.memory());
    let mut restored = Users::default();
    restored
        .restore_role(&rig.users.role("r").unwrap())
        .unwrap();
    for (record, name) in rig.users.clone().into_records().zip(&names) {
        rig.set([flag(name, true)]);
        restored.restore_user(&record, &rig.users).unwrap();
    }
    assert_eq!((restored.user_count(), restored.memory()), (1_000, memory));
    assert_eq!(restored.page("", "", Some("r"), 2_000), expected);
}

#[test]
fn a_page_follows_its_cursor_prefix_and_role() {
    let mut rig = Rig::default();
    rig.set_role("r", "");
    rig.set([
        user("a", &["r"]),
        user("b", &[]),
        user("b1", &["r"]),
        user("c", &[]),
    ]);
    let names = |after, prefix, role| {
        String::from_iter(
            rig.users
                .page(after, prefix, role, 3)
                .into_iter()
                .map(|user| user.name + " "),
        )
    };
    assert_eq!(names("", "", None), "a b b1 ");
    assert_eq!(names("", "b", None), "b b1 ");
    assert_eq!(names("b", "b", None), "b1 ");
    assert_eq!(names("", "", Some("r")), "a b1 ");
    assert_eq!(names("", "", Some("x")), "");
}

#[test]
fn a_precondition_is_decided_by_the_version_of_the_last_real_change() {
    let mut rig = Rig {
        has_versions: true,
        ..Rig::default()
    };
    let absent = || {
        Some(Precondition {
            absent: true,
            ..Precondition::default()
        })
    };
    let at = |version| {
        Some(Precondition {
            versions: vec![version],
            ..Precondition::default()
        })
    };
    rig.set([user("a", &[])]);
    rig.set_role("r", "old");
    rig.set([user("a", &[])]);
    rig.set_role("r", "old");

    rig.precondition = absent();
    assert_eq!(
        rig.set([user("b", &[]), user("a", &["r"])]),
        Outcome::PreconditionFailed
    );
    assert_eq!(rig.users.user_count(), 1);
    for outcome in [Outcome::Done, Outcome::PreconditionFailed] {
        rig.precondition = at(1);
        assert_eq!(rig.set([user("a", &["r"])]), outcome);
        rig.precondition = at(2);
        assert_eq!(rig.set_role("r", "new"), outcome);
    }
    rig.precondition = at(1);
    assert_eq!(
        rig.apply(Change::RemoveUser("a".into())),
        Outcome::PreconditionFailed
    );
    rig.precondition = at(0);
    assert_eq!(rig.set([user("b", &[])]), Outcome::PreconditionFailed);
}

#[test]
fn a_previous_hash_stays_until_a_newer_one_is_used_or_it_is_ended() {
    // A digit is a login with the hash of that letter: 1 is a. A capital keeps the previous hashes, and `-` ends them.
    for (steps, left) in [
        ("aB", "ba"),
        ("aB1", "ba"),
        ("aB2", "b"),
        ("aB-", "b"),
        ("aBc", "c"),
        ("aBb", "ba"),
        ("aBCD", "dca"),
        ("aBC2", "cb"),
        ("aBA", "ab"),
        ("aB4", "ba"),
        ("A", "a"),
    ] {
        let mut rig = Rig::default();
        for step in steps.chars() {
            let name = String::from("u");
            if let Some(place) = step.to_digit(10) {
                let hash = char::from(b'`' + place as u8).into();
                rig.apply(Change::UsedHashes(UsedHashes {
                    users: vec![UsedHash { name, hash }],
                }));
                continue;
            }
            let hash = step
                .is_alphabetic()
                .then(|| step.to_ascii_lowercase().into());
            let keep_previous = (!step.is_lowercase()).then_some(step != '-');
            rig.set([UserChange {
                name,
                hash,
                keep_previous,
                ..UserChange::default()
            }]);
        }
        let user = rig.users.user("u").unwrap();
        assert_eq!(String::from_iter(hashes(&user)), left, "{steps}");
        assert_eq!(rig.users.memory(), user_memory(&user));
    }
}

#[test]
fn the_roles_of_a_batch_change_with_its_users_or_not_at_all() {
    let mut rig = Rig::default();
    rig.set_role("r", "old");
    for (held, outcome, rules) in [
        ("none", Outcome::UnknownRole, "old"),
        ("r", Outcome::Done, "new"),
    ] {
        let roles = vec![RoleChange {
            name: "r".into(),
            rules: Some("new".into()),
        }];
        assert_eq!(
            rig.apply(Change::SetUsers(UserChanges {
                users: vec![user("a", &[held])],
                roles
            })),
            outcome
        );
        assert_eq!(rig.users.role("r").unwrap().rules, rules);
        assert_eq!(rig.changed == Changed::All, outcome == Outcome::Done);
    }
}
