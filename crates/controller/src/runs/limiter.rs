//! How many partitions of a run are handed over at once.
//!
//! Transfers that are under way together take processors and disks from each other and from clients, and each
//! of them holds its partition's writes back for longer. So a run begins with one at a time, and adds another
//! while freezes stay as short as they were, up to its limit. When freezes grow, it takes one back, and waits
//! longer before it tries again. This is how TCP Vegas finds what a path can carry, with freezes in the place
//! of round trips. A transfer that takes long is only waiting, say for a target that has to catch up, and
//! lets the next one begin, as long as no more than that limit are under way.
//!
//! Nor does a run of many partitions go faster than it has to. It takes from clients only a little at a time,
//! so that they get their answers in between.

use std::ops::ControlFlow;
use std::pin::pin;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::{Semaphore, SemaphorePermit};
use tokio::time::{Instant, sleep_until, timeout};

use crate::runs::plan::{Outcome, PartitionResult};

/// A transfer that takes longer than this is only waiting.
const TURN_MAX: Duration = Duration::from_millis(250);

/// A thousand partitions are home within 10 s, and the rest of that time the processors belong to clients.
const TURN_INTERVAL: Duration = Duration::from_millis(9);
/// A run of this few partitions is not slowed down like that: it disturbs nobody for long.
const TURNS_UNPACED: usize = 16;

/// Freezes longer than the shortest by this factor mean that transfers are in each other's way…
const CROWDED: f64 = 1.5;
/// …and up to this factor, another one may be tried.
const ROOM: f64 = 1.2;
/// Weight of the newest freeze in their average.
const NEWEST: f64 = 0.2;
/// The shortest average so far is raised by this factor with each transfer, since the cluster's load
/// changes.
const FORGET: f64 = 1.002;
/// How many transfers a change gets to show its effect.
const PATIENCE: u32 = 8;
const PATIENCE_MAX: u32 = 256;

/// Hands out turns to a run's transfers.
#[derive(Debug)]
pub struct Turns {
    /// As many permits as transfers that the run may have under way.
    all: Semaphore,
    /// As many permits as the pace allows.
    paced: Semaphore,
    pace: Mutex<Pace>,
    /// The shortest time from one turn to the next, and when the next one is due.
    interval: Duration,
    due: Mutex<Instant>,
}

/// Permission for one attempt to hand a partition over.
#[derive(Debug)]
pub struct Turn<'a> {
    turns: &'a Turns,
    paced: Option<SemaphorePermit<'a>>,
    _one_of_all: Option<SemaphorePermit<'a>>,
}

impl Turns {
    /// For a run of this many partitions, with at most `at_once_max` transfers under way.
    pub fn new(partitions: usize, at_once_max: u32) -> Self {
        let all = Semaphore::new(at_once_max as usize);
        let interval = if partitions > TURNS_UNPACED { TURN_INTERVAL } else { Duration::ZERO };
        let (pace, due) = (Mutex::new(Pace::new(at_once_max)), Mutex::new(Instant::now()));
        Self { all, paced: Semaphore::new(1), pace, interval, due }
    }

    /// Returns the next turn. They are given in the order in which they are requested.
    pub async fn next(&self) -> Turn<'_> {
        // Neither is ever closed.
        let paced = self.paced.acquire().await.ok();
        let one_of_all = self.all.acquire().await.ok();
        sleep_until(self.is_due()).await;
        Turn { turns: self, paced, _one_of_all: one_of_all }
    }

    /// When this turn may begin. That puts off the next one.
    fn is_due(&self) -> Instant {
        let mut due = self.due.lock();
        let at = (*due).max(Instant::now());
        *due = at + self.interval;
        at
    }
}

impl Turn<'_> {
    /// Sees an attempt to its end, which is also the end of the transfer unless that goes on.
    pub async fn take<T>(
        mut self,
        transfer: impl Future<Output = ControlFlow<Outcome, T>>,
    ) -> ControlFlow<Outcome, T> {
        let mut transfer = pin!(transfer);
        let Ok(ended) = timeout(TURN_MAX, &mut transfer).await else {
            self.paced = None;
            return transfer.await;
        };
        if let ControlFlow::Break(Outcome {
            result: PartitionResult::Transferred, frozen_us: Some(us), ..
        }) = ended
        {
            match self.turns.pace.lock().frozen(Duration::from_micros(us)) {
                Step::More => self.turns.paced.add_permits(1),
                Step::Fewer => self.paced.take().into_iter().for_each(SemaphorePermit::forget),
                Step::Stay => {}
            }
        }
        ended
    }
}

/// What to do about the number of transfers at once.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Step {
    More,
    Fewer,
    Stay,
}

/// How many transfers at once do not get in each other's way. Pure.
#[derive(Debug)]
struct Pace {
    at_once: u32,
    at_once_max: u32,
    /// Average of the newest freezes, in seconds, and the shortest that it has been.
    frozen: Option<f64>,
    shortest: f64,
    /// Transfers since the last change, and how many to wait for before there are more at once.
    seen: u32,
    patience: u32,
}

impl Pace {
    /// Begins with one at a time, and goes up to `at_once_max`.
    fn new(at_once_max: u32) -> Self {
        let (frozen, shortest, seen) = (None, f64::INFINITY, 0);
        Self { at_once: 1, at_once_max, frozen, shortest, seen, patience: PATIENCE }
    }

    /// Takes in for how long a transfer has held writes back.
    fn frozen(&mut self, took: Duration) -> Step {
        let took = took.as_secs_f64();
        let average = self.frozen.map_or(took, |before| before + NEWEST * (took - before));
        self.frozen = Some(average);
        self.seen += 1;
        if self.seen < PATIENCE {
            return Step::Stay;
        }
        self.shortest = (self.shortest * FORGET).min(average);
        if average > CROWDED * self.shortest && self.at_once > 1 {
            self.patience = (2 * self.patience).min(PATIENCE_MAX);
            self.at_once -= 1;
            self.seen = 0;
            Step::Fewer
        } else if average <= ROOM * self.shortest
            && self.at_once < self.at_once_max
            && self.seen >= self.patience
        {
            self.at_once += 1;
            self.seen = 0;
            Step::More
        } else {
            Step::Stay
        }
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::sleep;

    use super::*;

    /// How many were under way at once with each of `transfers`. `frozen_ms` gives the length of a freeze for
    /// that number.
    fn run(at_once_max: u32, transfers: u32, frozen_ms: impl Fn(u32) -> u64) -> Vec<u32> {
        let mut pace = Pace::new(at_once_max);
        let mut at_once = 1;
        let mut transfer = |_| {
            let now = at_once;
            match pace.frozen(Duration::from_millis(frozen_ms(at_once))) {
                Step::More => at_once += 1,
                Step::Fewer => at_once -= 1,
                Step::Stay => {}
            }
            now
        };
        (0..transfers).map(&mut transfer).collect()
    }

    #[test]
    fn a_cluster_with_room_gets_as_many_at_once_as_the_run_may() {
        let at_once = run(4, 200, |_| 5);
        assert_eq!((at_once[0], at_once[100], at_once.iter().max()), (1, 4, Some(&4)));
    }

    #[test]
    fn transfers_that_are_in_each_others_way_go_one_after_the_other() {
        let at_once = run(4, 600, |at_once| 5 * u64::from(at_once));
        let alone = at_once.iter().filter(|at_once| **at_once == 1).count();
        assert!(alone > 500, "{alone} of 600");
        assert_eq!(at_once.iter().max(), Some(&2), "it tries again, now and then");
    }

    #[test]
    fn it_stays_where_the_cluster_has_no_more_to_give() {
        // Two at once are free, a third is not.
        let at_once = run(8, 2_000, |at_once| if at_once <= 2 { 5 } else { 12 });
        let two = at_once.iter().filter(|at_once| **at_once == 2).count();
        assert!(two > 1_700, "{two} of 2000");
    }

    /// How long a run of this many transfers takes, if each takes `each`.
    async fn paced(transfers: u32, each: Duration) -> Duration {
        let (turns, began) = (Turns::new(transfers as usize, 1), Instant::now());
        for _ in 0..transfers {
            let _turn = turns.next().await;
            sleep(each).await;
        }
        began.elapsed()
    }

    #[tokio::test(start_paused = true)]
    async fn many_partitions_take_their_time_and_few_do_not() {
        let quick = Duration::from_millis(4);
        assert_eq!(paced(12, quick).await, 12 * quick);
        let thousand = paced(1_000, quick).await;
        assert!(thousand > Duration::from_secs(8) && thousand < Duration::from_secs(10), "{thousand:?}");
        let slow = 2 * TURN_INTERVAL;
        assert_eq!(paced(100, slow).await, 100 * slow, "who is slow anyhow is not held up");
    }

    #[test]
    fn a_run_that_may_move_one_at_a_time_does() {
        assert!(run(1, 100, |_| 5).iter().all(|at_once| *at_once == 1));
    }
}
