//! Planned work in a sound cluster succeeds, fails no request, and leaves every gateway's verdict healthy.
//!
//! A busy machine causes elections and timeouts of its own. So an action is blamed only if it is noticed every time,
//! and nothing is noticed for as long between its attempts. Otherwise it counts as not judged, which the result shows.

use std::time::{Duration, Instant};

use rand::SeedableRng;
use rand::rngs::StdRng;
use tokio::time::sleep;

use crate::chaos::cluster::Cluster;
use crate::chaos::findings::PlannedWork;
use crate::chaos::load::Load;
use crate::chaos::operator::{Action, Operator, Outcome};
use crate::chaos::site::Site;

const ATTEMPTS: u32 = 4;
/// How often an action is taken up again after the machine was too busy to judge it.
const TRIALS: u32 = 3;
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Tries each action. Returns which of them it could judge.
pub async fn check(cluster: &mut Cluster, load: &mut Load, operator: &Operator, seed: u64) -> PlannedWork {
    let (mut random, mut planned_work) = (StdRng::seed_from_u64(seed), PlannedWork::default());
    for action in operator.actions().filter(|action| action.unnoticed) {
        for _ in 0..TRIALS {
            let was_judged = judge(cluster, load, operator, action, &mut random).await;
            planned_work.count(action.name, was_judged);
            if was_judged {
                break;
            }
        }
    }
    planned_work
}

/// Panics if the action is to blame. `false` if the cluster is disturbed without it too, so that nobody can tell.
async fn judge(
    cluster: &mut Cluster,
    load: &mut Load,
    operator: &Operator,
    action: &Action,
    random: &mut StdRng,
) -> bool {
    for _ in 0..ATTEMPTS {
        let (outcome, took) = observe(cluster, load, (action.run)(operator, random)).await;
        let Err(noticed) = outcome else { return true };
        println!("          during {:?}: {noticed}", action.name);
        let idle = async {
            sleep(took).await;
            Ok(())
        };
        if let (Err(noticed), _) = observe(cluster, load, idle).await {
            println!("          too busy to judge {:?}; without any planned work: {noticed}", action.name);
            return false;
        }
    }
    panic!("{:?} has disturbed a sound cluster {ATTEMPTS} times", action.name);
}

/// Does the work once the cluster is sound. Returns what was noticed, and how long the work took.
async fn observe(
    cluster: &mut Cluster,
    load: &mut Load,
    work: impl Future<Output = Outcome>,
) -> (Outcome, Duration) {
    cluster.wait_until_healthy().await;
    load.wait_for_writes().await;
    let (began, failures, mut verdicts) = (Instant::now(), load.failures(), Ok(()));
    let outcome = tokio::select! {
        outcome = work => outcome,
        () = poll_health(&cluster.site, &mut verdicts) => unreachable!(),
    };
    let failed = load.failures();
    let requests = if failed == failures { Ok(()) } else { Err(format!("requests failed: {failed:?}")) };
    (outcome.and(verdicts).and(requests), began.elapsed())
}

/// Never returns. Keeps the first verdict that is not healthy.
async fn poll_health(site: &Site, verdicts: &mut Outcome) {
    loop {
        if verdicts.is_ok() {
            *verdicts = site.healthy_everywhere().await;
        }
        sleep(POLL_INTERVAL).await;
    }
}
