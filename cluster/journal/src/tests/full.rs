//! On a full disk, appends are rejected as a whole and purges still work. A disk failure is fatal.

use super::sim::{Fate, Fault, SimDisk};
use super::*;
use crate::Journal;

fn is_full(result: &Result<(), JournalError>) -> bool {
    matches!(result, Err(JournalError::Full { .. }))
}

fn reopened(rig: &Rig) -> World {
    Rig::open(&rig.disk.reboot(Fate::AllLost), small())
        .unwrap()
        .world()
        .clone()
}

/// Fills a disk with capacity for `segments` until an append is rejected. Also returns the expected state of the journal.
fn filled(segments: u64) -> (Rig, World) {
    let disk = SimDisk::new();
    disk.limit(segments * 4096);
    let mut rig = Rig::open(&disk, small()).unwrap();
    for index in 1.. {
        let before = rig.world().clone();
        rig.submit(1, Step::Append(records(index, 1, 500)));
        rig.turn().unwrap();
        if rig.results().last().is_some_and(is_full) {
            assert!(index > 5 * (segments - 1));
            return (rig, before);
        }
    }
    unreachable!("the disk never became full")
}

#[test]
fn full_disk_refuses_appends_and_nothing_of_them_is_visible() {
    let (rig, before) = filled(3);
    assert_eq!(World::of(&rig.shared).unwrap(), before);
    assert_eq!(reopened(&rig), before);
    assert_eq!(rig.shared.stats().refused_full, 1);
}

#[test]
fn full_disk_accepts_votes_and_purges_and_then_recovers() {
    let (mut rig, mut world) = filled(3);
    let last = world.log(1).next() - 1;
    for step in [
        Step::Vote(Bytes::from_static(b"v")),
        Step::Purge(LogPosition {
            index: last - 1,
            term: 1,
        }),
    ] {
        world.apply(1, &step);
        rig.submit(1, step);
        rig.turn().unwrap();
        assert_eq!(rig.results().last(), Some(&Ok(())));
    }
    assert_eq!(World::of(&rig.shared).unwrap(), world);
    for index in last + 1..last + 8 {
        let step = Step::Append(records(index, 1, 500));
        world.apply(1, &step);
        rig.submit(1, step);
        rig.turn().unwrap();
        assert_eq!(rig.results().last(), Some(&Ok(())), "index {index}");
    }
    assert_eq!(World::of(&rig.shared).unwrap(), world);
    assert_eq!(reopened(&rig), world);
}

#[test]
fn full_disk_still_opens_and_can_be_purged() {
    let (rig, world) = filled(3);
    let mut rig = Rig::open(&rig.disk.reboot(Fate::AllLost), small()).unwrap();
    assert_eq!(*rig.world(), world);
    let last = world.log(1).next() - 1;
    rig.submit(
        1,
        Step::Purge(LogPosition {
            index: last,
            term: 1,
        }),
    );
    rig.turn().unwrap();
    rig.submit(1, Step::Append(records(last + 1, 1, 500)));
    rig.turn().unwrap();
    assert_eq!(rig.results(), [Ok(()), Ok(())]);
}

#[test]
fn refused_append_fails_later_appends_of_its_group_only() {
    let (mut rig, mut world) = filled(3);
    let next = world.log(1).next();
    let before = rig.results().len();
    rig.submit(1, Step::Append(records(next + 1, 2, 500)));
    assert!(
        matches!(rig.results().last(), Some(Err(JournalError::Gap { .. }))),
        "the refused append left a gap"
    );
    rig.submit(1, Step::Append(records(next, 2, 500)));
    rig.submit(1, Step::Append(records(next + 2, 1, 1)));
    rig.submit(2, Step::Append(records(1, 1, 8)));
    rig.submit(1, Step::Truncate { from: next - 1 });
    rig.turn().unwrap();
    let results = &rig.results()[before..];
    assert!(is_full(&results[1]) && is_full(&results[2]), "{results:?}");
    assert_eq!(results[3..], [Ok(()), Ok(())]);
    world.apply(2, &Step::Append(records(1, 1, 8)));
    world.apply(1, &Step::Truncate { from: next - 1 });
    assert_eq!(World::of(&rig.shared).unwrap(), world);
    assert_eq!(reopened(&rig), world);
}

#[test]
fn append_longer_than_the_free_space_is_rolled_back_in_all_segments() {
    for segments in 1..5 {
        let disk = SimDisk::new();
        disk.limit(segments * 4096);
        let mut rig = Rig::open(&disk, small()).unwrap();
        rig.submit(2, Step::Append(records(1, 1, 20)));
        rig.submit(1, Step::Append(records(1, 2, 20)));
        let world = rig.world().clone();
        rig.submit(1, Step::Append(records(3, 40, 500)));
        rig.submit(1, Step::Append(records(43, 1, 1)));
        rig.turn().unwrap();
        let results = rig.results();
        assert_eq!(results[..2], [Ok(()), Ok(())]);
        assert!(is_full(&results[2]) && is_full(&results[3]));
        assert_eq!(World::of(&rig.shared).unwrap(), world);
        assert_eq!(reopened(&rig), world);
        let mut after = Rig::open(&rig.disk.reboot(Fate::AllLost), small()).unwrap();
        after.submit(1, Step::Append(records(3, 1, 20)));
        after.turn().unwrap();
        assert_eq!(after.results(), [Ok(())], "{segments} segments");
    }
}

#[test]
fn write_without_space_refuses_the_appends_of_the_batch_and_keeps_the_rest() {
    for after in (0..700).step_by(7) {
        let disk = SimDisk::new();
        let mut rig = Rig::open(&disk, small()).unwrap();
        rig.submit(1, Step::Append(records(1, 2, 20)));
        rig.turn().unwrap();
        let mut world = rig.world().clone();
        disk.fail(Fault::NoSpace(after));
        rig.submit(1, Step::Append(records(3, 1, 200)));
        rig.submit(1, Step::Vote(Bytes::from_static(b"kept")));
        rig.submit(1, Step::Append(records(4, 1, 200)));
        rig.submit(2, Step::Append(records(1, 1, 200)));
        rig.submit(1, Step::Truncate { from: 2 });
        rig.turn().unwrap();
        world.apply(1, &Step::Vote(Bytes::from_static(b"kept")));
        world.apply(1, &Step::Truncate { from: 2 });
        let results = rig.results();
        assert!(
            is_full(&results[1]) && is_full(&results[3]) && is_full(&results[4]),
            "{after}: {results:?}"
        );
        assert_eq!((&results[2], &results[5]), (&Ok(()), &Ok(())));
        assert_eq!(World::of(&rig.shared).unwrap(), world, "{after}");
        assert_eq!(reopened(&rig), world, "{after}");
        let step = Step::Append(records(2, 3, 30));
        world.apply(1, &step);
        rig.submit(1, step);
        rig.turn().unwrap();
        assert_eq!(World::of(&rig.shared).unwrap(), world, "{after}");
        assert_eq!(reopened(&rig), world, "{after}");
    }
}

#[test]
fn a_small_first_segment_that_no_entry_fits_into_is_read_again() {
    let (rig, world) = filled(3);
    let disk = rig.disk.reboot(Fate::AllLost);
    let mut rig = Rig::open(&disk, small()).unwrap();
    disk.limit(100 * 4096);
    rig.submit(1, Step::Append(records(world.log(1).next(), 1, 500)));
    rig.turn().unwrap();
    assert_eq!(rig.results(), [Ok(())]);
    assert_eq!(reopened(&rig), *rig.world());
}

#[test]
fn an_append_refused_in_a_later_segment_leaves_nothing_in_the_first() {
    let mut refused = 0;
    for writes in 0..8 {
        let disk = SimDisk::new();
        let mut rig = Rig::open(&disk, small()).unwrap();
        disk.fail(Fault::NoSpaceLater(writes));
        rig.submit(1, Step::Append(records(1, 8, 500)));
        if let Err(error) = rig.turn() {
            // The fault hit the header of a new segment, which is fatal.
            assert!(error.to_string().contains("prepare a segment"), "{error}");
            continue;
        }
        refused += usize::from(is_full(&rig.results()[0]));
        assert_eq!(reopened(&rig), World::of(&rig.shared).unwrap(), "{writes}");
    }
    assert!(refused >= 2, "a write to each segment has failed");
}

#[test]
fn a_vote_that_could_not_be_written_again_keeps_its_segment() {
    for writes in 0..4 {
        let disk = SimDisk::new();
        let mut rig = Rig::open(&disk, small()).unwrap();
        rig.submit(2, Step::Vote(Bytes::from_static(b"kept")));
        rig.submit(1, Step::Append(records(1, 30, 500)));
        rig.turn().unwrap();
        // The fault hits the first purge, or the copying of the vote after that purge.
        disk.fail(Fault::NoSpaceLater(writes));
        for index in [20, 30] {
            rig.submit(1, Step::Purge(LogPosition { index, term: 1 }));
            rig.turn().unwrap();
        }
        assert_eq!(reopened(&rig), *rig.world(), "{writes}");
    }
}

#[test]
fn append_refused_by_a_write_without_space_never_reappears() {
    let disk = SimDisk::new();
    let mut rig = Rig::open(&disk, small()).unwrap();
    rig.submit(1, Step::Append(records(1, 1, 20)));
    rig.turn().unwrap();
    // Another request is queued each time, so the writer puts no seal over the rejected records.
    for (step, fault) in [
        (records(2, 2, 104), Some(Fault::NoSpace(304))),
        (records(2, 1, 104), None),
    ] {
        let before = World::of(&rig.shared).unwrap();
        let refused = fault.is_some();
        if let Some(fault) = fault {
            disk.fail(fault);
        }
        rig.submit(
            1,
            Step::Append([step, records(4, u64::from(refused), 100)].concat()),
        );
        let batch = rig.shared.take();
        let world = World::of(&rig.shared).unwrap();
        rig.submit(2, Step::Append(Vec::new()));
        rig.writer.turn(batch).unwrap();
        let after = Rig::open(&disk.reboot(Fate::AllKept), small()).unwrap();
        assert_eq!(*after.world(), if refused { before } else { world });
    }
}

#[test]
fn reserved_space_refuses_appends_before_the_disk_is_full() {
    let disk = SimDisk::new();
    disk.limit(10 * 4096);
    let config = JournalConfig {
        min_free_bytes: 6 * 4096,
        ..small()
    };
    let mut rig = Rig::open(&disk, config).unwrap();
    while !rig.results().last().is_some_and(is_full) {
        let next = World::of(&rig.shared).unwrap().log(1).next();
        rig.submit(1, Step::Append(records(next, 1, 500)));
        rig.turn().unwrap();
    }
    assert!(disk.used() <= 4 * 4096);
}

#[test]
fn failed_sync_is_final() {
    for fault in [Fault::Sync, Fault::Write] {
        let disk = SimDisk::new();
        let mut rig = Rig::open(&disk, small()).unwrap();
        rig.submit(1, Step::Append(records(1, 1, 20)));
        rig.turn().unwrap();
        disk.fail(fault);
        rig.submit(1, Step::Append(records(2, 1, 20)));
        rig.submit(2, Step::Vote(Bytes::from_static(b"v")));
        let error = rig.turn().unwrap_err();
        assert!(matches!(error, JournalError::Dead { .. }));
        rig.submit(1, Step::Append(records(3, 1, 20)));
        let dead = Err(error.clone());
        assert_eq!(rig.results(), [Ok(()), dead.clone(), dead.clone(), dead]);
        assert_eq!(World::of(&rig.shared), Err(error.clone()));
        assert_eq!(rig.shared.dead(), Some(error));
    }
}

#[test]
fn lack_of_space_is_reported_before_an_append_fails_and_ends_with_a_purge() {
    let disk = SimDisk::new();
    disk.limit(6 * 4096);
    let journal = Journal::start(Arc::new(disk), small()).unwrap();
    let (group, mut last) = (GroupId(1), 0);
    while journal.has_capacity(200) {
        last += 1;
        let append = journal.append_durably(group, records(last, 1, 200));
        futures::executor::block_on(append).unwrap();
    }
    assert!(last > 40, "{last} entries are less than three segments");
    let boundary = LogPosition {
        index: last,
        term: 1,
    };
    futures::executor::block_on(journal.purge_durably(group, boundary)).unwrap();
    let begin = std::time::Instant::now();
    while !journal.has_capacity(200) {
        assert!(begin.elapsed() < super::sim::LIMIT, "{journal:?}");
        std::thread::sleep(std::time::Duration::from_millis(1));
    }
    let append = journal.append_durably(group, records(last + 1, 10, 200));
    futures::executor::block_on(append).unwrap();
}
