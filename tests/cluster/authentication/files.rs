//! `flotte config check` and `show` for `[auth.jwt]` and `[auth.http]`. They contact no address.

use std::process::Command;

use flotte_tests::Authority;
use flotte_tests::broker::binary;

use super::file;
use super::issuer::{Key, SECRET};

fn config(command: &str, auth: &str) -> (Option<i32>, String) {
    let path = file(&format!("[auth]\n{auth}"));
    let output = Command::new(binary())
        .args(["config", command, &path])
        .output()
        .expect("it runs");
    (
        output.status.code(),
        String::from_utf8([output.stdout, output.stderr].concat()).expect("text"),
    )
}

fn assert_refused(auth: &str, expected: &str) {
    let (code, said) = config("check", auth);
    assert!(
        code == Some(64) && said.contains(expected) && !said.contains("hidden"),
        "{auth}: {said}"
    );
}

#[test]
fn bad_files_are_named_with_the_way_out_but_without_their_secrets() {
    let identity = Authority::new().client("issuer", 1);
    let jwt = |key: &str, text: &str| format!("jwt.{key} = {:?}", file(text));
    let http = |key: &str, text: &str| {
        format!(
            "http.url = 'https://localhost/'\nhttp.{key} = {:?}",
            file(text)
        )
    };
    let small = format!(
        r#"{{"keys": [{{"kty": "RSA", "e": "AQAB", "n": "{}"}}]}}"#,
        "_".repeat(172)
    );
    for (auth, expected) in [
        (
            "jwt.key_file = '/no/such/file'".to_owned(),
            "auth.jwt.key_file = \"/no/such/file\"",
        ),
        (jwt("secret_file", "hidden\n"), "openssl rand"),
        (
            jwt("secret_file", &Key::ed().pem()),
            "name it in `key_file`",
        ),
        (jwt("key_file", &identity.key_pem), "-pubout"),
        (jwt("key_file", "hidden"), "no public key"),
        (jwt("jwks_file", "\"hidden\""), "not a key set"),
        (
            jwt("jwks_file", &small),
            "key 1: supported keys are RSA with 2,048",
        ),
        (http("ca", "hidden"), "auth.http.ca"),
        (
            http("headers_file", "A: b\nBearer hidden"),
            "line 2: expected `Name: value`",
        ),
    ] {
        assert_refused(&auth, expected);
    }
    let valid = [
        jwt("secret_file", SECRET),
        jwt("key_file", &identity.cert_pem),
    ]
    .join("\n");
    let (code, said) = config("check", &valid);
    assert_eq!(code, Some(0), "{said}");
}

#[test]
fn keys_that_cannot_work_are_refused_and_addresses_are_shown_without_secrets() {
    for (auth, expected) in [
        ("chain = ['jwt']", "needs `secret_file`"),
        ("chain = ['http']", "needs the key `auth.http.url`"),
        ("jwt.issuer = 'us'", "needs `secret_file`"),
        ("jwt.algorithms = ['none']", "\"HS256\" or"),
        ("http.url = 'localhost:9000'", "begins with http://"),
        ("http.url = 'http://localhost:99999'", "begins with http://"),
        ("http.url = 'http://me:hidden@localhost/'", "headers_file"),
        (
            "http.rules_url = 'http://localhost/'",
            "`auth.http.rules_for`",
        ),
    ] {
        assert_refused(auth, expected);
    }
    let (_, shown) = config("show", "http.url = 'http://localhost/login?key=hidden'");
    assert!(
        shown.contains("http://localhost/login?...") && !shown.contains("hidden"),
        "{shown}"
    );
}

#[test]
fn keys_of_an_issuer_warn_without_issuer_and_audience() {
    let keys = format!("jwt.key_file = {:?}", file(&Key::ed().pem()));
    for (auth, expected) in [
        (
            format!("jwt.secret_file = {:?}", file(SECRET)),
            [false, false],
        ),
        (format!("{keys}\njwt.issuer = 'us'"), [false, true]),
        (keys, [true, true]),
        (
            "jwt.jwks_url = 'http://localhost/'\njwt.audience = 'a'".into(),
            [true, false],
        ),
    ] {
        let (_, said) = config("check", &auth);
        let warns = |key| said.contains(&format!("auth.jwt.{key} is not set"));
        assert_eq!(
            ["issuer", "audience"].map(warns),
            expected,
            "{auth}: {said}"
        );
    }
}
