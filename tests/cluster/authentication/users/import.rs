//! `flotte ctl users import` and `generate`.

use std::os::unix::fs::PermissionsExt as _;

use super::*;
use crate::authentication::{BAD, OK, code, login};
use crate::common::ctl;

fn users(node: &Broker, words: &str) -> (String, Option<i32>) {
    ctl(
        node.admin(),
        &Vec::from_iter(["users"].into_iter().chain(words.split(' '))),
    )
}

#[test]
fn a_spreadsheet_is_imported_whole_or_not_at_all() {
    SHARED.run(async |cluster| {
        let (first, second) = (&cluster.nodes[0], &cluster.nodes[1]);
        let table = file("\u{feff}Plant 7;;;\r\nUser Name;Password;Roles;Disabled\r\nsheet-1;\"a;b\";;\r\nsheet-2;p;pumps;TRUE\r\n");
        let (said, exit) = users(first, &format!("import {table}"));
        assert!(exit != Some(0) && said.contains("line 4: there is no role pumps"), "{said}");
        assert_eq!(get(first, "users?prefix=sheet-")["items"], json!([]));
        set(first, "roles", json!({ "name": "pumps" }));
        assert_eq!(users(first, &format!("import {table}")).1, Some(0));
        assert_eq!([code(second, login("sheet-1", "a;b")).await, code(second, login("sheet-2", "p")).await], [OK, BAD]);
    });
}

#[test]
fn generated_secrets_work_and_are_not_replaced_by_accident() {
    SHARED.run(async |cluster| {
        let node = &cluster.nodes[0];
        let names =
            file(&Vec::from_iter((0..1_200).map(|number| format!("meter-{number}"))).join("\n"));
        let secrets = format!("{names}.csv");
        let (said, _) = users(node, &format!("generate {names} {secrets}"));
        assert!(said.contains("1200 created"), "{said}");
        assert_eq!(
            std::fs::metadata(&secrets)
                .expect("a file")
                .permissions()
                .mode()
                & 0o777,
            0o600
        );

        let more = file("a-new-meter\nmeter-999\n");
        let (said, exit) = users(node, &format!("generate {more} {more}.csv"));
        assert!(exit != Some(0) && said.contains("line 2"), "{said}");
        assert_ne!(
            users(node, &format!("generate {names} {secrets} --replace")).1,
            Some(0)
        );
        assert!(
            users(node, &format!("import {secrets}"))
                .0
                .contains("1200 changed")
        );
        let table = std::fs::read_to_string(secrets).expect("a file");
        let last = Vec::from_iter(table.lines().last().expect("a row").split(','));
        assert_eq!(code(&cluster.nodes[2], login(last[0], last[1])).await, OK);
    });
}
