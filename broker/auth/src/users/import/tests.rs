//! Files as people save them.
#![allow(clippy::unwrap_used)]

use super::*;
use crate::Hash;
use crate::users::secret;

fn rows(text: &str) -> Vec<Row> {
    parse(
        text,
        &Options {
            allows_list: true,
            ..Options::default()
        },
    )
    .unwrap()
    .rows
}

#[test]
fn every_form_of_a_file_gives_the_same_users() {
    let hash = secret::hash("x");
    for text in [
        "# Plant 7\nann:H\n\n 00:1b:44 : H \n",
        "name,password_hash\nann,H\n00:1b:44,H",
        "Devices of plant 7;;\n;;\nPassword Hash;Note;USER NAME\nH;\"two\nlines\";ann\n;;\n\"H\";; 00:1b:44 \n",
        "sep=;\nUser;Hash;\nann;H;\n00:1b:44;H;\n",
        "User\n\nusername\thash\nann\tH\n00:1b:44\tH\n",
    ] {
        let rows = rows(&text.replace("Hash", "hash").replace('H', &hash));
        let users = Vec::from_iter(
            rows.iter()
                .map(|row| (row.name.as_str(), row.hash.as_ref())),
        );
        assert_eq!(
            users,
            [("ann", Some(&hash)), ("00:1b:44", Some(&hash))],
            "{text}"
        );
    }
    assert_eq!(rows("admin\nuser\n00:1b:44\n").len(), 3);
}

#[test]
fn a_bad_row_is_named_without_its_credential() {
    for (text, said) in [
        (
            "name,hash\n\n\na,hunter2\n",
            "line 4: user \"a\": not a hash",
        ),
        (
            "Plant\nname,password\na,x\n\na,hunter2\n",
            "line 5: the user \"a\" is already in line 3",
        ),
        (
            "name,password\na,hunter2,x\n",
            "line 2: the row has more cells",
        ),
        (
            "name,password\na,\"hunter2\nb,x\n",
            "line 2: a quotation mark",
        ),
        ("name,password\n,hunter2\n", "line 2: `name`"),
        (
            "name,secret\na,hunter2\n",
            "line 2: Flotte has not generated",
        ),
        ("name,disabled\na,hunter2\n", "line 2: `disabled`"),
        ("user_id,is_superuser\na,true\n", "line 2: a superuser"),
        (
            "name,password\na,x\nName,Password\n",
            "line 3: the row repeats",
        ),
        (
            "name,password,salt\na,hunter2,s\n",
            "line 2: the password seems",
        ),
        ("name,password\na;hunter2\n", "line 2: the row has only one"),
        ("name,password\n#a,hunter2\n", "line 2: CSV has no comments"),
        (
            "name,password\na,\"x\nb,hunter2\"\n",
            "line 2: a quotation mark",
        ),
        (
            "name, password\na,\" x\"\nb, hunter2\n",
            "line 3: a password or salt begins",
        ),
        ("name\n8.61234E+14\n", "line 2: a spreadsheet"),
        ("name,Enabled\na,false\n", "line 1: the column"),
        ("name,user\na,b\n", "line 1: the column"),
        ("a:hunter2\n", "line 1: not a `user:hash`"),
        ("a,hunter2\n", "line 1: a table needs"),
        ("a:hunter2\nb:$6$\n", "line 1: not a `user:hash`"),
    ] {
        let error = parse(text, &Options::default()).err().unwrap()[0].to_string();
        assert!(
            error.starts_with(said) && !error.contains("hunter2"),
            "{text}: {error}"
        );
    }
}

#[test]
fn the_hashes_of_emqx_verify_with_the_right_salt_position() {
    for (digest, position) in [
        (
            "5f90bb6ba6d6c1b8578fa4c4c5df9a74562c0413daf48655b5d27210ca8221bf",
            SaltPosition::Prefix,
        ),
        (
            "adbf5c29b6fa4517b8ae93cfce80516069d994dcaeabc8be949e2f86a5c2cfa7bd5543ec12e9287fc09c8495be7e2b86392d35a60b87cc2d9a3894a33c95faaa",
            SaltPosition::Suffix,
        ),
    ] {
        let text = format!("user_id,password_hash,salt,is_superuser\nann,{digest},grain,false\n");
        assert!(parse(&text, &Options::default()).is_err());
        let options = Options {
            salt: Some(position),
            ..Options::default()
        };
        let hash = parse(&text, &options).unwrap().rows.remove(0).hash.unwrap();
        let hash = Hash::parse(&hash).unwrap();
        assert!(hash.verify(b"right") && !hash.verify(b"wrong"));
    }
}

#[test]
fn a_table_of_secrets_has_no_formula_and_is_read_back() {
    let mut users = rows("name;roles;disabled\n=1+1;a, b;\n\"x,y\";;Yes\n");
    let table = String::from_utf8(secrets_table(&mut users).unwrap()).unwrap();
    assert!(table.contains("\n'=1+1,") && rows(&table) == users);
}
