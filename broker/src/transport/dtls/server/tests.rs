//! A server and clients that exchange datagrams in memory.

use proptest::prelude::*;

use super::*;

const HEX: &str = "000102030405060708090a0b0c0d0e0f";
const TIMEOUT: Duration = Duration::from_secs(10);

struct World {
    server: Server,
    now: Instant,
    events: Vec<Event>,
    messages: Vec<Vec<u8>>,
}

struct Device {
    association: Association,
    address: SocketAddr,
    /// What it has not sent yet, and what it has received.
    output: Output,
}

fn keys(text: &str) -> Arc<Keys> {
    Arc::new(Keys::parse(text).unwrap())
}

impl World {
    fn new(pending_max: usize) -> Self {
        let keys = keys(&format!("a:{HEX}\nb:{HEX}{HEX}"));
        Self {
            server: Server::new(keys, pending_max, TIMEOUT).unwrap(),
            now: Instant::now(),
            events: Vec::new(),
            messages: Vec::new(),
        }
    }

    fn device(&self, port: u16, identity: &str, hex: &str) -> Device {
        let key = Key::new(identity, hex).unwrap();
        let mut association = Association::client(key, self.now).unwrap();
        let mut output = Output::default();
        association.handle_time(self.now, &mut output).unwrap();
        Device {
            association,
            address: ([10, 0, 0, 1], port).into(),
            output,
        }
    }

    fn connected(&mut self, port: u16, identity: &str, hex: &str) -> Device {
        let mut device = self.device(port, identity, hex);
        (0..STEPS).for_each(|_| self.round_trip(&mut device));
        assert!(device.output.is_established, "{:?}", self.events);
        device
    }

    /// Returns the answers.
    fn receive(&mut self, datagram: &[u8], from: SocketAddr) -> Vec<Vec<u8>> {
        let mut output = Output::default();
        let server = &mut self.server;
        self.events
            .extend(server.handle_datagram((datagram, from), self.now, &mut output));
        assert!(server.unproven.len().max(server.proven.len()) <= server.pending_max);
        self.messages.extend(output.messages);
        output.datagrams
    }

    fn round_trip(&mut self, device: &mut Device) {
        for datagram in std::mem::take(&mut device.output.datagrams) {
            for answer in self.receive(&datagram, device.address) {
                let (association, output) = (&mut device.association, &mut device.output);
                association.handle_datagram(&answer, output).unwrap();
            }
        }
    }

    /// Whether a message of this device arrives.
    fn hears(&mut self, device: &mut Device) -> bool {
        device.association.send(b"hi", &mut device.output).unwrap();
        self.round_trip(device);
        std::mem::take(&mut self.messages) == [b"hi"]
    }
}

#[test]
fn the_largest_message_crosses_once_in_each_direction() {
    let mut world = World::new(4);
    let mut device = world.connected(1, "a", HEX);
    let (message, mut sent) = (vec![7; MESSAGE_BYTES_MAX], Output::default());
    device.association.send(&message, &mut sent).unwrap();
    for _ in 0..2 {
        world.receive(&sent.datagrams[0], device.address);
    }
    assert!(world.messages == [message.clone()]);
    assert_eq!(world.events, [Event::Dropped]);
    for datagram in world.server.send(&message, device.address).datagrams {
        let (association, output) = (&mut device.association, &mut device.output);
        association.handle_datagram(&datagram, output).unwrap();
    }
    assert!(device.output.messages == [message]);
}

#[test]
fn a_handshake_survives_the_loss_of_every_answer_twice() {
    let mut world = World::new(4);
    let mut device = world.device(1, "a", HEX);
    for step in 0..STEPS {
        for _ in 0..2 {
            let flight = std::mem::take(&mut device.output.datagrams);
            let answers = flight
                .iter()
                .flat_map(|one| world.receive(one, device.address));
            assert_eq!(answers.count(), 1, "step {step}");
            while device.output.datagrams.is_empty() {
                world.now += Duration::from_millis(100);
                let (association, output) = (&mut device.association, &mut device.output);
                association.handle_time(world.now, output).unwrap();
            }
        }
        world.round_trip(&mut device);
    }
    assert!(world.hears(&mut device), "{:?}", world.events);
}

#[test]
fn a_wrong_key_and_an_unknown_identity_are_reported_and_not_answered() {
    for (identity, why) in [("b", "another key"), ("c", "is not in")] {
        let mut world = World::new(4);
        let mut device = world.device(1, identity, HEX);
        (0..STEPS).for_each(|_| world.round_trip(&mut device));
        assert!(!device.output.is_established && device.output.datagrams.is_empty());
        assert!(matches!(&world.events[..], [Event::Refused(text)] if text.contains(why)));
        assert_eq!(world.server.counts(), [0, 0]);
    }
}

#[test]
fn a_forged_address_gets_no_more_bytes_than_were_sent() {
    let mut world = World::new(4);
    let device = world.device(1, "a", HEX);
    let hello = &device.output.datagrams[0];
    let mut received = world.receive(hello, device.address).concat().len();
    // The shortest start of the same hello.
    let (mut short, mut sent) = (hello[..59].to_vec(), hello.len());
    short[11..13].copy_from_slice(&[0, 46]);
    short[22..25].copy_from_slice(&[0, 0, 34]);
    for _ in 0..8 {
        world.now += Duration::from_secs(3);
        received += world.receive(&short, device.address).concat().len();
        sent += short.len();
        assert!(received <= sent, "{received} for {sent}");
    }
    assert_eq!(world.server.counts(), [1, 0]);
    world.server.handle_time(world.now + TIMEOUT);
    assert_eq!(world.server.counts(), [0, 0]);
}

#[test]
fn a_flood_of_hellos_displaces_neither_a_proven_handshake_nor_an_association() {
    let mut world = World::new(4);
    let mut connected = world.connected(1, "a", HEX);
    let mut proven = world.device(2, "a", HEX);
    (1..STEPS).for_each(|_| world.round_trip(&mut proven));
    for port in (1..50).chain([1, 2]) {
        world.now += Duration::from_millis(1);
        let mut forged = world.device(port, "a", HEX);
        world.round_trip(&mut forged);
    }
    world.round_trip(&mut proven);
    assert!(world.hears(&mut connected) && world.hears(&mut proven));
}

#[test]
fn a_hello_that_cannot_go_on_gets_an_alert_and_leaves_no_state() {
    let mut world = World::new(4);
    let mut device = world.device(1, "a", HEX);
    let mut other_suite = device.output.datagrams[0].clone();
    let at = other_suite
        .windows(2)
        .rposition(|pair| pair == [0xc0, 0xa8]);
    other_suite[at.unwrap() + 1] = 0xa4;
    world.round_trip(&mut device);
    for hello in [&other_suite, &device.output.datagrams[0]] {
        let answers = world.receive(hello, ([10, 0, 0, 2], 1).into());
        assert!(
            matches!(answers.concat()[..], [21, .., 2, 40]),
            "{answers:?}"
        );
    }
    assert_eq!(world.server.counts(), [1, 0]);
}

#[test]
fn a_restarted_device_replaces_its_association_and_a_closed_one_ends() {
    let mut world = World::new(4);
    let mut first = world.connected(1, "a", HEX);
    let mut second = world.connected(1, "b", &HEX.repeat(2));
    assert_eq!(world.server.key_at(first.address).unwrap().user(), "b");
    assert!(!world.hears(&mut first) && world.hears(&mut second));
    second.association.close(&mut second.output);
    world.receive(&second.output.datagrams[0], second.address);
    assert_eq!(world.events.last(), Some(&Event::Ended));
    assert_eq!(world.server.counts(), [0, 0]);
}

#[test]
fn only_changed_and_removed_keys_are_revoked() {
    let mut world = World::new(4);
    world.connected(1, "a", HEX);
    let changed = world.connected(2, "b", &HEX.repeat(2));
    let keys = keys(&format!("a:{HEX}\nb:{HEX}"));
    assert_eq!(world.server.handle_keys(&keys), Some(vec![changed.address]));
    assert_eq!(world.server.handle_keys(&keys), None);
    world.connected(3, "b", HEX);
}

#[test]
fn associations_without_a_client_are_bounded_in_number_and_time() {
    let mut world = World::new(2);
    let mut devices = [1, 2, 3].map(|port| world.connected(port, "a", HEX));
    assert!(world.hears(&mut devices[1]));
    let [first, used, silent] = devices.map(|device| device.address);
    let (server, now) = (&mut world.server, world.now);
    assert_eq!(server.poll_unused(now), Some(first));
    assert_eq!(server.poll_unused(now), None);
    server.release(used, now + TIMEOUT / 2);
    assert_eq!(server.poll_unused(now + TIMEOUT), None);
    assert_eq!(server.poll_unused(now + TIMEOUT * 2), Some(used));
    assert_eq!(server.poll_unused(now + TIMEOUT * 2), None);
    assert_eq!(server.poll_unused(now + TIMEOUT * STEPS), Some(silent));
}

proptest! {
    #[test]
    fn damaged_datagrams_neither_end_an_association_nor_pass_as_messages(
        damages in prop::collection::vec(any::<(prop::sample::Index, prop::sample::Index, u8)>(), 1..40),
    ) {
        let mut world = World::new(4);
        let mut device = world.device(1, "a", HEX);
        let mut recorded = Vec::new();
        for step in 0..=STEPS {
            if step == STEPS {
                device.association.send(b"first", &mut device.output).unwrap();
            }
            recorded.extend(device.output.datagrams.clone());
            world.round_trip(&mut device);
        }
        world.messages.clear();
        for (which, at, byte) in damages {
            let mut datagram = which.get(&recorded).clone();
            *at.get_mut(&mut datagram) = byte;
            world.receive(&datagram, device.address);
        }
        prop_assert!(!world.events.contains(&Event::Refused(DtlsError::Panic.to_string())));
        prop_assert!(world.hears(&mut device), "{:?}", world.events);
    }
}
