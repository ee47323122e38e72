//! An open journal finds the damage that would stop its next start, and gets rid of it.

use super::super::scrub::scrub;
use super::super::spare::segment_number;
use super::sim::Fate;
use super::*;

/// It has segments of an earlier start, its own, and a spare one.
fn running() -> Rig {
    let mut rig = Rig::open(&SimDisk::new(), small()).unwrap();
    rig.submit(8, Step::Vote(Bytes::from_static(b"me")));
    rig.submit(9, Step::Append(records(1, 8, 600)));
    rig.turn().unwrap();
    let mut rig = Rig::open(&rig.disk.reboot(Fate::AllKept), small()).unwrap();
    rig.submit(9, Step::Append(records(9, 8, 600)));
    rig.turn().unwrap();
    let spare = rig.writer.active.number + 1;
    rig.writer.spares.ensure(spare).unwrap();
    rig
}

fn segments() -> impl Iterator<Item = String> {
    let names = running().disk.names().into_iter();
    names.filter(|name| segment_number(name).is_some())
}

fn repair(mut rig: Rig, what: &str) {
    assert!(
        scrub(&rig.disk, &rig.shared).is_ok(),
        "{what}: reported twice"
    );
    rig.turn().unwrap();
    rig.submit(9, Step::Append(records(17, 1, 10)));
    rig.turn().unwrap();
    let damaged = rig.shared.unrepaired().unwrap_or(0);
    for (group, index) in rig.shared.with_index(|index| index.pinning(damaged + 1)) {
        assert!(index < 17, "{what}: the writer has stayed");
        rig.submit(group.0, Step::Purge(LogPosition { index, term: 1 }));
    }
    rig.turn().unwrap();
    assert_eq!(rig.shared.unrepaired(), None, "{what}");
    let again = Rig::open(&rig.disk.reboot(Fate::AllKept), small()).expect(what);
    assert_eq!(again.world(), rig.world(), "{what}");
}

#[test]
fn each_flipped_bit_that_would_stop_a_start_is_found_and_repaired() {
    for name in segments() {
        for byte in (0..running().disk.bytes(&name).len()).step_by(37) {
            let (rig, what) = (running(), format!("{name}, byte {byte}"));
            rig.disk.flip(&name, byte, (byte % 8) as u32);
            let is_fatal = Rig::open(&rig.disk.reboot(Fate::AllKept), small()).is_err();
            assert_eq!(scrub(&rig.disk, &rig.shared).is_err(), is_fatal, "{what}");
            if is_fatal {
                repair(rig, &what);
            }
        }
    }
}

#[test]
fn a_cut_or_deleted_segment_is_found_and_repaired() {
    for (name, is_cut) in segments().flat_map(|name| [(name.clone(), true), (name, false)]) {
        let rig = running();
        if is_cut {
            rig.disk.open(&name).unwrap().set_len(10).unwrap();
        } else {
            rig.disk.remove(&name).unwrap();
        }
        let error = scrub(&rig.disk, &rig.shared).unwrap_err();
        assert!(error.to_string().contains(&name), "{error}");
        repair(rig, &name);
    }
}

#[test]
fn recycled_segments_raise_no_alarm() {
    let (mut rig, mut dice) = (running(), Dice(3));
    rig.submit(9, Step::Reset);
    for _ in 0..100 {
        rig.work(&mut dice, 5).unwrap();
        assert!(scrub(&rig.disk, &rig.shared).unwrap() > 0);
    }
    assert!(rig.shared.oldest_segment() > Some(5));
}
