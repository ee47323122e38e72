//! Tests with a shell script in place of a node.

use super::*;

#[test]
fn ready_line_names_every_listener() {
    let found =
        parse_ready("ready mqtt=127.0.0.1:41883 admin=127.0.0.1:48080 unix=unix:/run/f.sock")
            .expect("a ready line");
    assert_eq!(found["mqtt"], SocketAddr::from(([127, 0, 0, 1], 41883)));
    assert_eq!(found.len(), 2);
    let named = parse_ready("ready mqtt=127.0.0.1:4 cluster=node.example:7").expect("a name");
    assert_eq!(named.len(), 1);
    assert!(parse_ready("ready mqtt=127.0.0.1:4 cluster=node").is_none());
    assert!(parse_ready("INFO not ready yet").is_none());
}

/// A stub node: prints a ready line with its MQTT address, and exits with code 0 on SIGTERM.
/// A shell runs its trap only between commands, so no command of the stub may block.
pub(crate) fn stand_in(at_hangup: &str) -> Launch {
    let text = format!(
        "echo starting >&2\ntrap '{at_hangup}' HUP\n\
                for a; do case $p in --mqtt-bind) m=$a;; esac; p=$a; done\n\
                trap 'exit 0' TERM\necho \"ready mqtt=$m admin=127.0.0.1:9\" >&2\n\
                while :; do sleep 0.05; done\n"
    );
    Launch::new("standin")
        .program(Path::new("stand-in"))
        .after_shell(&text)
        .bind("mqtt", ([127, 0, 0, 1], 4321).into())
}

#[test]
fn node_is_started_stopped_killed_and_started_again() {
    let mut node = stand_in("").start();
    assert_eq!((node.mqtt().port(), node.admin().port()), (4321, 9));
    assert_eq!(node.sigterm(), Some(0), "{}", node.log());
    node.restart();
    node.pause();
    node.resume();
    assert!(node.resident_kib() > 0);
    node.kill9();
    assert!(!node.is_started());
    assert!(node.logged("starting"));
}

#[test]
fn run_to_end_returns_the_exit_code() {
    let (code, log) = Launch::new("gone")
        .program(Path::new("/bin/false"))
        .run_to_end(STOP_LIMIT);
    assert_eq!(code, Some(1), "{log}");
}

#[test]
#[should_panic(
    expected = "gone ended before it was ready (exit status: 71): ERROR cannot listen\n"
)]
fn a_failed_start_names_its_error() {
    let script = "echo ERROR cannot listen; echo INFO leaving; exit 71";
    let stub = Launch::new("gone").program(Path::new("stand-in"));
    stub.after_shell(script).start();
}

/// Starts a stub that reacts to SIGHUP with this command, and waits until it has.
fn after_hangup(command: &str) -> Broker {
    let node = stand_in(command).start();
    node.sighup();
    until_blocking(STOP_LIMIT, "the stub reacts", || {
        node.logged_fault().or_else(|| node.unasked_end())
    });
    node
}

#[test]
#[should_panic(expected = "node standin has a panic: thread x panicked at y")]
fn a_panic_of_a_node_that_goes_on_fails_the_test() {
    after_hangup("echo thread x panicked at y");
}

#[test]
#[should_panic(expected = "node standin ended by itself: code Some(0)")]
fn an_exit_that_nobody_waits_for_fails_the_test() {
    after_hangup("exit 0");
}

#[test]
#[should_panic(expected = "node standin ended by itself: code Some(3)")]
fn a_kill_does_not_hide_an_earlier_exit() {
    after_hangup("exit 3").kill9();
}

#[test]
#[should_panic(expected = "node standin crashed")]
fn a_crash_is_no_expected_end() {
    after_hangup("kill -USR1 $$").wait_end(STOP_LIMIT);
}
