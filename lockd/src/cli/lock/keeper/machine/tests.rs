//! Races and rare situations that the random jobs of `properties` do not contain.

use super::HowEnded::{Exited, Killed};
use super::world::{COMMAND, World};
use super::*;
use crate::limits::STOP_CTRL_C_LAPSES_AFTER;

const SECOND: Duration = Duration::from_secs(1);

fn end(world: &mut World, how: HowEnded) {
    world.exit(COMMAND, how);
    world.order(Order::Finish(Leftovers {
        background: None,
        is_scheduled: true,
    }));
    world.wait(SECOND);
}

#[test]
fn an_unreaped_worker_keeps_the_lock_because_its_child_may_be_unlisted() {
    let mut world = World::new(false);
    let (worker, daemon) = (world.fork(COMMAND), world.start_daemon(COMMAND));
    world.process(worker).state = 'Z';
    end(&mut world, Killed(9));
    assert!(!world.is_over());
    // A daemon may never reap a child that it had before `setsid`.
    world.process(worker).parent = daemon;
    world.wait(SECOND);
    assert!(world.is_over());
}

#[test]
fn children_that_proc_hides_keep_the_lock() {
    let mut world = World::new(false);
    world.fork(COMMAND);
    world.signal(Signal::TERM, false);
    end(&mut world, Killed(15));
    world.processes.clear();
    world.handle(Event::Poll);
    assert!(!world.is_over());
}

#[test]
fn a_session_that_the_command_itself_creates_is_awaited() {
    let mut world = World::new(true);
    world.setsid(COMMAND);
    world.fork(COMMAND);
    end(&mut world, Killed(9));
    world.wait(ORPHANS_WAIT_MAX);
    let named = || "4 (job)".to_owned();
    let expected = [
        Report::WaitingForOrphans(named()),
        Report::LeftOrphans(named()),
        Report::JobOver,
    ];
    assert_eq!(world.reports[1..], expected);
}

#[test]
fn a_daemon_that_is_restarted_before_a_signal_to_the_shared_group_is_handled_is_spared() {
    let mut world = World::new(true);
    let daemon = world.start_daemon(COMMAND);
    world.signal(Signal::HUP, false);
    end(&mut world, Killed(1));
    assert!(world.is_over());
    assert!(world.sent.iter().all(|(it, _)| it.session != daemon));
}

#[test]
fn sigint_lapses_only_if_it_was_typed() {
    for typed in [true, false] {
        let mut world = World::new(true);
        world.start_daemon(COMMAND);
        world.wait(SECOND);
        world.signal(Signal::INT, typed);
        world.wait(STOP_CTRL_C_LAPSES_AFTER + SECOND);
        end(&mut world, Exited(0));
        assert_eq!(world.is_over(), typed);
    }
}

#[test]
fn workers_keep_a_lock_that_is_renewed_after_sigterm_and_get_no_second() {
    let mut world = World::new(false);
    world.fork(COMMAND);
    world.order(Order::Terminate);
    world.sent.clear();
    end(&mut world, Killed(15));
    world.wait(ORPHANS_TERMINATE_AFTER);
    assert!(!world.is_over() && world.sent.is_empty());
}

#[test]
fn a_suspended_process_is_continued_after_sigterm() {
    let mut world = World::new(false);
    world.process(COMMAND).state = 'T';
    world.order(Order::TimeOut);
    let sent = Vec::from_iter(world.sent.iter().map(|(_, signal)| *signal));
    assert_eq!(sent, [Signal::TERM, Signal::CONT]);
}

#[test]
fn an_unkillable_process_is_reported_once_after_a_delay() {
    let mut world = World::new(false);
    world.order(Order::Kill);
    for reports in [0, 1, 1] {
        world.handle(Event::KillRefused(world.processes[0].clone()));
        assert_eq!(world.reports.len(), reports);
        world.now += KEEPER_UNKILLABLE_AFTER;
    }
}

#[test]
fn the_session_of_a_lockd_that_dies_before_its_release_expires_after_the_last_daemon() {
    let mut world = World::new(false);
    world.start_daemon(COMMAND);
    end(&mut world, Killed(9));
    assert!(world.is_over());
    world.handle(Event::LockdDied);
    world.wait(SECOND);
    assert!(world.machine.may_expire_session() && world.processes.is_empty());
}

#[test]
fn a_long_list_of_spared_processes_is_abbreviated_and_counts_no_zombie() {
    let mut world = World::new(false);
    let zombie = world.fork(COMMAND);
    world.process(zombie).state = 'Z';
    for _ in 0..LEFT_NOTICE_PROCESSES_MAX + 2 {
        world.fork(COMMAND);
    }
    end(&mut world, Exited(1));
    assert!(matches!(&world.reports[1], Report::Spared(it) if it.ends_with(", and 2 more")));
}
