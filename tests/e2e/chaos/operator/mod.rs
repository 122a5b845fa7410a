//! The table of what the operator does through the CLI. Each action repeats on its own, whatever else happens.

mod backups;
mod credentials;
mod doubling;
mod leaders;
mod records;
mod scaling;

use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::Duration;

use evenkeel_harness::wait_until;
use futures::future::LocalBoxFuture;
use parking_lot::Mutex;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use tokio::time::{Instant, sleep};

pub use self::leaders::undrain_all;
use super::selection;
use super::shape::Shape;
use super::site::Site;
use super::threads::Threads;

/// An error is a failure that a fault may explain. Anything else panics.
pub type Outcome = Result<(), String>;

pub struct Action {
    pub name: &'static str,
    pub suits: fn(&Shape) -> bool,
    /// Before each repetition.
    pub pause_ms: Range<u64>,
    /// Whether it is also tried in a sound cluster, where nobody may notice it.
    pub unnoticed: bool,
    pub run: for<'a> fn(&'a Operator, &'a mut StdRng) -> LocalBoxFuture<'a, Outcome>,
}

pub static ACTIONS: &[Action] = &[
    Action {
        name: "drain",
        suits: |shape| shape.replication_factor > 1,
        pause_ms: 1_000..5_000,
        unnoticed: true,
        run: |operator, random| Box::pin(leaders::drain(&operator.site, random)),
    },
    Action {
        name: "rebalance",
        suits: |_| true,
        pause_ms: 500..3_000,
        unnoticed: true,
        run: |operator, random| Box::pin(leaders::rebalance(&operator.site, random)),
    },
    Action {
        name: "grow or shrink",
        suits: |_| true,
        pause_ms: 500..4_000,
        unnoticed: true,
        run: |operator, random| Box::pin(scaling::change(&operator.site, &operator.scaling, random)),
    },
    Action {
        name: selection::DOUBLING,
        suits: Shape::doubles,
        pause_ms: 500..3_000,
        unnoticed: false,
        run: |operator, random| {
            Box::pin(operator.doubling.proceed(&operator.site, operator.stop.load(Relaxed), random))
        },
    },
    Action {
        name: "back up",
        suits: |_| true,
        pause_ms: 4_000..12_000,
        unnoticed: false,
        run: |operator, _| Box::pin(backups::back_up(&operator.site)),
    },
    Action {
        name: "restore a deleted record",
        suits: |_| true,
        pause_ms: 4_000..12_000,
        unnoticed: false,
        run: |operator, random| Box::pin(backups::restore(&operator.site, random)),
    },
    Action {
        name: "co-locate a new prefix",
        suits: |_| true,
        pause_ms: 6_000..15_000,
        unnoticed: false,
        run: |operator, random| Box::pin(records::colocate(&operator.site, random)),
    },
    Action {
        name: "add and revoke a token",
        suits: |_| true,
        pause_ms: 2_000..8_000,
        unnoticed: false,
        run: |operator, random| Box::pin(credentials::rotate_token(&operator.site, random)),
    },
    Action {
        name: "renew a certificate",
        suits: |_| true,
        pause_ms: 2_000..8_000,
        unnoticed: false,
        run: |operator, random| {
            Box::pin(credentials::renew_certificate(&operator.site, &operator.ca, random))
        },
    },
    Action {
        name: "replace the CA",
        suits: |_| true,
        pause_ms: 2_000..15_000,
        unnoticed: false,
        run: |operator, _| Box::pin(credentials::replace_ca(&operator.site, &operator.ca)),
    },
];

pub struct Operator {
    pub site: Site,
    scaling: Mutex<scaling::Progress>,
    doubling: doubling::Doubling,
    ca: credentials::CaRounds,
    stop: AtomicBool,
}

impl Operator {
    /// For a cluster that has no records yet.
    pub async fn new(site: &Site) -> Arc<Self> {
        backups::make_archive(site).await;
        let scaling = Mutex::new(scaling::Progress::new(&site.shape));
        Arc::new(Self {
            site: site.clone(),
            scaling,
            doubling: doubling::Doubling::new(site).await,
            ca: credentials::CaRounds::default(),
            stop: AtomicBool::new(false),
        })
    }

    pub fn actions(&self) -> impl Iterator<Item = &'static Action> {
        ACTIONS.iter().filter(|action| (action.suits)(&self.site.shape) && selection::includes(action.name))
    }

    pub fn start(self: &Arc<Self>, seed: u64) -> Threads {
        let (mut threads, mut random) = (Threads::new(), StdRng::seed_from_u64(seed ^ 0x0be7_a702));
        for action in self.actions() {
            let (operator, random) = (self.clone(), StdRng::from_rng(&mut random));
            threads
                .spawn(action.name, move || Box::pin(async move { operator.repeat(action, random).await }));
        }
        threads
    }

    /// Returns the number of partitions of the doubling that it has begun, if any.
    pub async fn begin_doubling(&self) -> Option<u32> {
        self.doubling.begin(&self.site).await
    }

    /// For a healthy cluster, in which every action must succeed. Returns how often the cluster grew or shrank.
    pub async fn finish(&self, threads: Threads) -> u32 {
        self.stop.store(true, Relaxed);
        threads.join().await;
        self.scaling.lock().changes
    }

    async fn repeat(&self, action: &Action, mut random: StdRng) {
        let mut has_succeeded = false;
        while self.goes_on_after(Duration::from_millis(random.random_range(action.pause_ms.clone()))).await {
            has_succeeded = (action.run)(self, &mut random).await.is_ok();
        }
        if !has_succeeded {
            wait_until(action.name, async || (action.run)(self, &mut random).await).await;
        }
    }

    async fn goes_on_after(&self, pause: Duration) -> bool {
        let end = Instant::now() + pause;
        while Instant::now() < end && !self.stop.load(Relaxed) {
            sleep(Duration::from_millis(50)).await;
        }
        !self.stop.load(Relaxed)
    }
}
