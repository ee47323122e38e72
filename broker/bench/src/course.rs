//! The steps of each scenario, and the turns of two brokers.

use std::time::Duration;

use rand::SeedableRng as _;
use rand::rngs::SmallRng;
use rand::seq::SliceRandom as _;

use crate::arguments::Half;
use crate::engine::{Engine, Extent};
use crate::error::Error;
use crate::load::Load;
use crate::measure::meter::Operation::{Connect, Deliver, Publish, Subscribe};
use crate::peer::{Purpose, Who};
use crate::pool::ClientPool;
use crate::report::Step;
use crate::scenario::Course;
use crate::schedule::{Pace, Schedule};

/// Runs the scenario. Whatever its result, it then removes what the clients left at the brokers.
pub fn run(load: &Load, engines: &mut [Engine<'_>]) -> Result<(), Error> {
    let at_once = match load.course.is_timed() {
        true => engines.len(),
        false => 1,
    };
    for engines in engines.chunks_mut(at_once) {
        let mut result = match load.course {
            Course::Churn | Course::Subscribe | Course::Traffic => in_turns(load, engines),
            Course::Connect => connect_and_stay(&mut engines[0]),
            Course::Idle => idle(&mut engines[0]),
            Course::Retained => retained(&mut engines[0]),
            Course::Offline => offline(&mut engines[0]),
        };
        for engine in engines {
            let mut cleaned = clean_up(engine, &result);
            if matches!(cleaned, Err(Error::Interrupted)) {
                // Only the second Ctrl-C ends the clean-up.
                result = result.and(cleaned);
                engine.pool.hang_up();
                cleaned = clean_up(engine, &result);
            }
            if let Err(error) = cleaned {
                engine.say(format_args!("cannot clean up: {error}"));
            }
        }
        result?;
    }
    Ok(())
}

/// Loads the brokers in turn: first A B, then B A, and so on. The speed of a shared machine varies within seconds, and noise
/// that affects both brokers cancels out in their ratio.
fn in_turns(load: &Load, engines: &mut [Engine<'_>]) -> Result<(), Error> {
    for engine in engines.iter_mut() {
        if load.course != Course::Churn {
            connect(engine, everyone(engine), Pace::Window(load.handshakes))?;
        }
        if load.course == Course::Traffic {
            subscribe(engine)?;
        }
    }
    let turn_max = match engines.len() {
        1 => Duration::MAX,
        _ => load.turn,
    };
    let steps: &[Step] = match load.course {
        Course::Churn => &[Step::of(Connect)],
        Course::Subscribe => &[Step::of(Subscribe)],
        _ => &[Step::of(Publish), Step::of(Deliver)],
    };
    let mut turns: Vec<_> = (engines.iter_mut())
        .map(|engine| (engine, Schedule::new(load.pace).in_bursts(load.burst)))
        .collect();
    for (what, steps, mut left) in [
        ("warming up", &[][..], load.warmup),
        ("measuring", steps, load.duration),
    ] {
        for (engine, _) in turns.iter().filter(|_| !left.is_zero()) {
            engine.say(format_args!("{what} for {} s", left.as_secs_f64()));
        }
        while !left.is_zero() {
            let length = left.min(turn_max);
            left -= length;
            for (engine, schedule) in &mut turns {
                engine.measure(steps, |engine| turn(engine, schedule, length))?;
            }
            turns.reverse();
        }
    }
    Ok(())
}

fn turn(engine: &mut Engine<'_>, schedule: &mut Schedule, length: Duration) -> Result<(), Error> {
    let (load, plan, extent) = (engine.load, engine.plan, Extent::Time(length));
    match (load.course, load.pace) {
        (Course::Churn, _) => engine.request(schedule, extent, |pool, _, due| {
            if pool.busy() >= load.connections_max() {
                return Ok(false);
            }
            pool.open(Who::Subscriber(pool.opened), Purpose::HangUp, due)
        }),
        (Course::Subscribe, _) => engine.request(schedule, extent, |pool, number, due| {
            let filter = (number / u64::from(plan.subscribers)) as u32;
            Ok(pool.subscribe(plan.stream_of(number), filter..filter + 1, due))
        }),
        (_, Pace::Rate(_)) => engine.send(schedule, extent, |pool, number, due| {
            Ok(pool.publish(plan.stream_of(number), due))
        }),
        (_, Pace::Window(_)) => {
            let mut stream = 0;
            engine.send(schedule, extent, |pool, _, due| {
                Ok(refill(pool, &mut stream, due))
            })
        }
    }
}

/// Publishes one message to the next stream that has room in its window.
fn refill(pool: &mut ClientPool<'_>, stream: &mut u32, now: Duration) -> bool {
    for _ in 0..pool.plan.streams {
        let under_way = pool.context.tally.under_way(*stream);
        if pool.load.pace.allows(under_way) && pool.publish(*stream, now) {
            return true;
        }
        *stream = (*stream + 1) % pool.plan.streams;
    }
    false
}

fn connect_and_stay(engine: &mut Engine<'_>) -> Result<(), Error> {
    connect(engine, everyone(engine), engine.load.pace)?;
    wait(engine)?;
    engine.ping()
}

/// The last step checks that every connection still works.
fn idle(engine: &mut Engine<'_>) -> Result<(), Error> {
    let (load, plan) = (engine.load, engine.plan);
    connect(engine, everyone(engine), Pace::Window(load.handshakes))?;
    subscribe(engine)?;
    wait(engine)?;
    engine.say("sending one message to each client");
    engine.measure(&[Step::of(Publish), Step::of(Deliver)], |engine| {
        let extent = Extent::Count(plan.streams.into());
        engine.send(
            &mut Schedule::new(load.pace).in_bursts(load.burst),
            extent,
            |pool, number, due| {
                let has_space = load.pace.allows(pool.context.tally.missing());
                Ok(has_space && pool.publish(plan.stream_of(number), due))
            },
        )
    })
}

fn retained(engine: &mut Engine<'_>) -> Result<(), Error> {
    let setup = Pace::Window(engine.load.handshakes);
    connect(engine, everyone(engine), setup)?;
    store(engine)?;
    engine.say("subscribing to the retained messages");
    engine.measure(&[Step::of(Deliver)], |engine| {
        subscribe_all(engine)?;
        engine.await_deliveries()
    })
}

fn offline(engine: &mut Engine<'_>) -> Result<(), Error> {
    let (load, plan) = (engine.load, engine.plan);
    let setup = Pace::Window(load.handshakes);
    let subscribers: Vec<Who> = (0..plan.subscribers).map(Who::Subscriber).collect();
    if load.only == Some(Half::Drain) {
        for number in 0..load.messages {
            engine.pool.context.tally.send(plan.stream_of(number));
        }
    } else {
        engine.say(format_args!("making {} sessions", plan.subscribers));
        engine.measure(&[Step::of(Subscribe)], |engine| {
            open(engine, &subscribers, Purpose::Subscribe, setup)
        })?;
        connect(engine, publishers(engine), setup)?;
        store(engine)?;
        wait(engine)?;
    }
    if load.only == Some(Half::Fill) {
        return Ok(());
    }
    engine.say(format_args!("{} clients return", plan.subscribers));
    let pace = match load.storm {
        true => Pace::Window(plan.subscribers),
        false => setup,
    };
    engine.measure(&[Step::RETURN, Step::of(Deliver)], |engine| {
        open(engine, &subscribers, Purpose::Stay, pace)?;
        engine.await_deliveries()
    })
}

/// The order is shuffled with a fixed seed, so that it does not bias which thread of the broker serves which client.
fn everyone(engine: &Engine<'_>) -> Vec<Who> {
    let mut clients = publishers(engine);
    clients.extend((0..engine.plan.subscribers).map(Who::Subscriber));
    clients.shuffle(&mut SmallRng::seed_from_u64(1));
    clients
}

fn publishers(engine: &Engine<'_>) -> Vec<Who> {
    (0..engine.plan.publishers).map(Who::Publisher).collect()
}

fn connect(engine: &mut Engine<'_>, clients: Vec<Who>, pace: Pace) -> Result<(), Error> {
    engine.say(format_args!("connecting {} clients", clients.len()));
    engine.measure(&[Step::of(Connect)], |engine| {
        open(engine, &clients, Purpose::Stay, pace)
    })
}

fn open(
    engine: &mut Engine<'_>,
    clients: &[Who],
    purpose: Purpose,
    pace: Pace,
) -> Result<(), Error> {
    let extent = Extent::Count(clients.len() as u64);
    let mut schedule = Schedule::new(pace).in_bursts(engine.load.burst);
    engine.request(&mut schedule, extent, |pool, number, due| {
        pool.open(clients[number as usize], purpose, due)
    })
}

fn subscribe(engine: &mut Engine<'_>) -> Result<(), Error> {
    engine.say("subscribing");
    engine.measure(&[Step::of(Subscribe)], subscribe_all)
}

fn subscribe_all(engine: &mut Engine<'_>) -> Result<(), Error> {
    let plan = engine.plan;
    let mut schedule = Schedule::new(Pace::Window(engine.load.handshakes));
    let extent = Extent::Count(plan.subscribers.into());
    engine.request(&mut schedule, extent, |pool, number, due| {
        Ok(pool.subscribe(number as u32, 0..plan.filters_per_subscriber(), due))
    })
}

fn wait(engine: &mut Engine<'_>) -> Result<(), Error> {
    let length = engine.load.duration;
    if length.is_zero() {
        return Ok(());
    }
    engine.say(format_args!("waiting for {} s", length.as_secs_f64()));
    engine.measure(&[Step::WAIT], |engine| engine.pause(length))
}

/// Publishes the messages that are delivered later. Here the window counts those that are not acknowledged.
fn store(engine: &mut Engine<'_>) -> Result<(), Error> {
    let (load, plan) = (engine.load, engine.plan);
    engine.say(format_args!("publishing {} messages", load.messages));
    engine.measure(&[Step::of(Publish)], |engine| {
        let extent = Extent::Count(load.messages);
        engine.drive(
            &mut Schedule::new(load.pace).in_bursts(load.burst),
            extent,
            |pool, number, due| {
                let stream = plan.stream_of(number);
                Ok(load.pace.allows(pool.unacknowledged_of(stream)) && pool.publish(stream, due))
            },
        )?;
        engine.await_acknowledgements()
    })
}

/// Disconnects all clients, and removes their sessions and retained messages.
fn clean_up(engine: &mut Engine<'_>, result: &Result<(), Error>) -> Result<(), Error> {
    let (load, plan) = (engine.load, engine.plan);
    let setup = Pace::Window(load.handshakes);
    // A failure may have cut off requests. Their answers must not be awaited.
    let left = match result {
        Ok(()) | Err(Error::Interrupted) => engine.leave(),
        Err(_) => Ok(()),
    };
    engine.pool.hang_up();
    left?;
    if load.keep {
        return Ok(());
    }
    let sessions: Vec<Who> = (0..engine.pool.sessions()).map(Who::Subscriber).collect();
    if !sessions.is_empty() {
        engine.say(format_args!("removing {} sessions", sessions.len()));
        open(engine, &sessions, Purpose::Erase, setup)?;
    }
    let topics = match (load.course, engine.pool.context.tally.sent()) {
        (Course::Traffic, 1..) => u64::from(plan.streams) * u64::from(plan.topics_per_stream),
        (_, sent) => sent,
    };
    if load.retain && topics > 0 {
        engine.say(format_args!("removing {topics} retained messages"));
        open(engine, &publishers(engine), Purpose::Stay, setup)?;
        let extent = Extent::Count(topics);
        engine.drive(&mut Schedule::new(setup), extent, |pool, number, due| {
            let (stream, place) = (plan.stream_of(number), number / u64::from(plan.streams));
            Ok(setup.allows(pool.unacknowledged_of(stream)) && pool.erase(stream, place, due))
        })?;
        engine.await_acknowledgements()?;
        engine.leave()?;
    }
    Ok(())
}
