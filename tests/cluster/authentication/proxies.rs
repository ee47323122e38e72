//! The proxies that the environment names.

use std::io::{BufRead as _, BufReader, Write as _};
use std::net::{TcpListener, TcpStream};
use std::sync::mpsc;
use std::{io, thread};

use flotte_tests::ports::free_address;
use flotte_tests::{Authority, block_on};
use serde_json::json;

use super::issuer::Key;
use super::*;
use flotte_tests::service::{Service, ok};

/// The user `ann` with the password `secret`.
const CREDENTIALS: &str = "authorization: basic yw5uonnly3jlda==";

/// Starts a proxy that opens tunnels. Returns its address, and the heads of the requests.
fn tunnels() -> (String, mpsc::Receiver<String>) {
    let listener = TcpListener::bind("127.0.0.1:0").expect("a free port");
    let address = listener.local_addr().expect("it is bound").to_string();
    let (sender, heads) = mpsc::channel();
    thread::spawn(move || -> Option<()> {
        let (mut near, _) = listener.accept().ok()?;
        let lines = BufReader::new(&near).lines().map_while(Result::ok);
        let head = Vec::from_iter(lines.take_while(|line| !line.is_empty())).join("\n");
        let mut far = TcpStream::connect(head.split(' ').nth(1)?).ok()?;
        sender.send(head).ok()?;
        near.write_all(b"HTTP/1.1 200 OK\r\n\r\n").ok()?;
        let (mut from, mut to) = (near.try_clone().ok()?, far.try_clone().ok()?);
        thread::spawn(move || io::copy(&mut from, &mut to));
        io::copy(&mut far, &mut near).ok().map(drop)
    });
    (address, heads)
}

/// Starts a node that has this proxy, and expects that it gets the key of the token.
fn logs_in(variable: &str, proxy: &str, jwt: &str, key: &Key) -> flotte_tests::Broker {
    let node = Launch::new("proxied")
        .env(variable, format!("http://ann:secret@{proxy}"))
        .arg("--config")
        .arg(file(&format!("[auth.jwt]\n{jwt}")))
        .start();
    let login = login("any", &key.token("EdDSA", "k"));
    assert_eq!(block_on(code(&node, login)), OK);
    node
}

#[test]
fn a_key_set_with_tls_comes_through_a_tunnel_or_directly_if_the_proxy_fails() {
    let (authority, key) = (Authority::new(), Key::ed());
    let service = Service::start(Some(&authority));
    service.always(ok(json!({"keys": [key.jwk("k")]})));
    let (url, ca) = (service.url("/keys"), authority.path("ca.pem"));
    let jwt = format!("jwks_url = {url:?}\njwks_ca = {ca:?}");
    let (proxy, heads) = tunnels();
    logs_in("HTTPS_PROXY", &proxy, &jwt, &key);
    let head = heads
        .try_recv()
        .expect("the proxy was asked")
        .to_lowercase();
    assert!(
        head.starts_with("connect ") && head.contains(CREDENTIALS),
        "{head}"
    );
    logs_in("https_proxy", &free_address().to_string(), &jwt, &key)
        .wait_logged("reached without the proxy");
}

#[test]
fn a_key_set_without_tls_is_asked_of_the_proxy_by_its_whole_address() {
    let (proxy, key) = (Service::start(None), Key::ed());
    proxy.always(ok(json!({"keys": [key.jwk("k")]})));
    let jwt = "jwks_url = 'http://issuer.invalid/keys'";
    logs_in(
        "http_proxy",
        &proxy.url("").replace("http://", ""),
        jwt,
        &key,
    );
    let head = proxy.requests()[0].head.to_lowercase();
    assert!(
        head.starts_with("get http://issuer.invalid/keys ") && head.contains(CREDENTIALS),
        "{head}"
    );
}

#[test]
fn a_proxy_with_an_https_address_is_used() {
    let (authority, key) = (Authority::new(), Key::ed());
    let proxy = Service::start(Some(&authority));
    proxy.always(ok(json!({"keys": [key.jwk("k")]})));
    let node = Launch::new("proxied")
        .env("HTTP_PROXY", "")
        .env("http_proxy", proxy.url(""))
        .env("SSL_CERT_FILE", authority.path("ca.pem").display())
        .env("FLOTTE_AUTH__JWT__JWKS_URL", "http://issuer.invalid/keys")
        .start();
    assert_eq!(
        block_on(code(&node, login("any", &key.token("EdDSA", "k")))),
        OK
    );
}
