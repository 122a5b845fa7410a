//! Limits how many tests run clusters at once.

use std::cell::RefCell;
use std::fs::File;
use std::io::Write;
use std::num::NonZero;
use std::sync::{Arc, LazyLock, Weak};
use std::thread::{Thread, available_parallelism};
use std::time::Instant;

use tokio::sync::{OnceCell, Semaphore, SemaphorePermit};

/// Most tests spend their time waiting, so a core serves two. All of them share one disk.
static SLOTS_MAX: LazyLock<u32> =
    LazyLock::new(|| 2 * available_parallelism().map_or(1, NonZero::get).min(4) as u32);
static SLOTS: LazyLock<Semaphore> = LazyLock::new(|| Semaphore::new(*SLOTS_MAX as usize));

/// Names a file that gets a line for each test: how much of the machine it took, in seconds, and its name.
const SLOT_LOG: &str = "EVENKEEL_SLOT_LOG";

type Permit = OnceCell<HeldSlots>;

struct HeldSlots {
    slots: SemaphorePermit<'static>,
    since: Instant,
    test: Thread,
}

impl Drop for HeldSlots {
    fn drop(&mut self) {
        let Some(path) = std::env::var_os(SLOT_LOG) else { return };
        let share = self.slots.num_permits() as f64 / f64::from(*SLOTS_MAX);
        let seconds = share * self.since.elapsed().as_secs_f64();
        let line = format!("{seconds:6.1} {}\n", self.test.name().unwrap_or_default());
        let log = File::options().create(true).append(true).open(path);
        if let Err(error) = log.and_then(|mut log| log.write_all(line.as_bytes())) {
            eprintln!("cannot write to {SLOT_LOG}: {error}");
        }
    }
}

thread_local! {
    /// What the test on this thread holds. Its clusters share that: the queue is fair, so a second request could
    /// wait behind a test that waits for the first to end.
    static HELD: RefCell<Weak<Permit>> = const { RefCell::new(Weak::new()) };
}

/// A test's part of the machine. It is free again once the test has dropped its last one.
pub struct Slot {
    _permit: Arc<Permit>,
}

/// Waits until this test may run clusters. Those that commands start for themselves count, too.
pub async fn slot() -> Slot {
    take(1).await
}

/// Waits until no cluster runs, and keeps other tests from starting one.
pub async fn whole_machine() -> Slot {
    take(*SLOTS_MAX).await
}

async fn take(slots: u32) -> Slot {
    assert!(tokio::task::try_id().is_none(), "start clusters in the test itself, not in a spawned task");
    let permit = HELD.with_borrow(Weak::upgrade).unwrap_or_default();
    HELD.set(Arc::downgrade(&permit));
    let acquire = async || {
        let slots = SLOTS.acquire_many(slots).await.unwrap();
        HeldSlots { slots, since: Instant::now(), test: std::thread::current() }
    };
    let held = permit.get_or_init(acquire).await;
    assert!(held.slots.num_permits() >= slots as usize, "take the whole machine before starting a cluster");
    Slot { _permit: permit }
}
