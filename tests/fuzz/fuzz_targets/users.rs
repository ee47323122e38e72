//! Treats arbitrary text as a file of users. The names of a valid file must survive a table of secrets.
#![no_main]

use flotte_auth::users::import::{Options, SaltPosition, parse, secrets_table};
use libfuzzer_sys::fuzz_target;

fuzz_target!(|text: &str| {
    check(text);
    check(&format!("name;hash;salt;roles;disabled\n{text}"));
});

fn check(text: &str) {
    let options = Options {
        salt: Some(SaltPosition::Suffix),
        superuser_role: None,
        allows_list: true,
    };
    let Ok(mut import) = parse(text, &options) else {
        return;
    };
    let table = secrets_table(&mut import.rows).expect("it is written to memory");
    let again = parse(str::from_utf8(&table).expect("text"), &options).expect("a valid table");
    let names = import.rows.iter().map(|row| &row.name);
    assert!(names.eq(again.rows.iter().map(|row| &row.name)));
}
