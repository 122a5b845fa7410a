//! Runs in which a backup follows the cluster, through a gateway of its own. One broker is distant from it, and in half
//! of the runs from all others too. Meanwhile leaders are transferred, and brokers crash or are cut off from their peers.
//! In a fifth of the runs the partitions are doubled twice.

mod follower;
mod history;

use std::sync::Arc;
use std::time::Duration;

use anyhow::Result;
use evenkeel_client::Operation;
use evenkeel_gateway::{InProcess, Options};
use evenkeel_protocol::v1::RequestId;
use evenkeel_protocol::v2::WriteRequest;
use evenkeel_protocol::v2::records_server::Records;
use futures::future::{join3, try_join_all};
use parking_lot::Mutex;
use tokio::time::sleep;
use tonic::Request;
use turmoil::Sim;

use self::history::History;
use crate::checker::Shared;
use crate::direct_calls::transfer;
use crate::doublings::operator::Operator;
use crate::machine::{Machine, contacts, name};
use crate::nemesis::{GATEWAY, SYNC_FAST};
use crate::network;
use crate::rng::SeededRng;
use crate::scripted::{self, until};
use crate::shape::Shape;

const FOLLOWER: &str = "follower";
const WRITERS: usize = 4;
const ONE_WAY: Duration = Duration::from_millis(35);
/// Where writers rest, they do so together, for the first of these in each second of these.
const REST_MS: (u128, u128) = (400, 1_500);

/// Runs until the follower has checked its cuts, or something has failed. No fault begins after `length`.
pub fn drive(
    sim: &mut Sim<'_>,
    machines: &[Arc<Machine>],
    shared: &Shared,
    shape: Shape,
    seed: u64,
    length: Duration,
) {
    let (mut rng, history) = (SeededRng::new(seed, "backups"), Arc::<Mutex<History>>::default());
    let (of_writers, written) = (shared.clone(), Arc::clone(&history));
    // Without rests, only holds lead to a cut.
    let rests = rng.percent(50);
    sim.client(GATEWAY, async move { Ok(Box::pin(write(seed, shape, rests, &of_writers, &written)).await?) });
    let of_follower = shared.clone();
    sim.client(FOLLOWER, async move {
        Ok(Box::pin(follower::run(&gateway(shape)?, SeededRng::new(seed, FOLLOWER), &of_follower, &history))
            .await?)
    });
    machines.iter().for_each(|machine| machine.disk.slow_syncs(SYNC_FAST.0, SYNC_FAST.1, seed));
    let peers = |node: usize| (0..machines.len()).filter(move |peer| *peer != node).map(name);
    let (distant, mut far_from) = (rng.index(machines.len()), vec![FOLLOWER.to_owned()]);
    if rng.percent(50) {
        far_from.extend(peers(distant).chain([GATEWAY.to_owned()]));
    }
    far_from.into_iter().for_each(|host| sim.set_link_latency(name(distant), host, ONE_WAY));
    let (mut next_at, mut fault) = (Duration::from_secs(5), None);
    while scripted::step(sim, shared, machines.len()) {
        let now = sim.elapsed();
        shared.lock().check_now();
        shared.lock().quiet = now >= length;
        if now < next_at {
            continue;
        }
        next_at = now + rng.millis(2_500, 5_000);
        match fault.take() {
            Some((node, true)) => sim.bounce(name(node)),
            Some((node, false)) => peers(node).for_each(|peer| sim.repair(name(node), peer)),
            None if now < length => {
                let (node, crashes) = *fault.insert((rng.index(machines.len()), rng.percent(40)));
                if crashes {
                    shared.lock().event("crashes", &format!("broker {node} crashes"));
                    scripted::crash(sim, &machines[node], shared);
                } else {
                    shared
                        .lock()
                        .event("isolated brokers", &format!("broker {node} is cut off from its peers"));
                    peers(node).for_each(|peer| sim.partition(name(node), peer));
                }
            }
            None => {}
        }
    }
}

fn gateway(shape: Shape) -> Result<InProcess> {
    let mut options = Options::default();
    options.cluster.brokers = contacts(shape.brokers);
    Ok(InProcess::start(&options, &network::dialer())?)
}

/// Each writer repeats a write until it is acknowledged, and only then begins the next.
async fn write(
    seed: u64,
    shape: Shape,
    rests: bool,
    shared: &Shared,
    history: &Mutex<History>,
) -> Result<()> {
    let gateway = gateway(shape)?;
    let (records, is_quiet) = (gateway.records_v2(), || shared.lock().quiet);
    let writer = async |number: usize| -> Result<()> {
        let mut rng = SeededRng::new(seed, &format!("writer {number}"));
        while !is_quiet() {
            sleep(rng.millis(1, 10)).await;
            if rests && shared.lock().now.as_millis() % REST_MS.1 < REST_MS.0 {
                continue;
            }
            let request = WriteRequest {
                operations: vec![Operation::put(format!("key-{}", rng.index(64)), "", None).into()],
                request_id: Some(RequestId { client_id: rng.number(), sequence: 1 }),
                fence: None,
            };
            let sent = history.lock().moment();
            let written = until("a write", async || {
                Ok(records.write(Request::new(request.clone())).await?.into_inner())
            })
            .await?;
            history.lock().acknowledge((written.partition_id, written.position), sent);
        }
        Ok(())
    };
    let transfers = async {
        let mut rng = SeededRng::new(seed, "transfers");
        while !is_quiet() {
            sleep(rng.millis(1_000, 4_000)).await;
            transfer(shared, &mut rng, shape.brokers, shape.partitions).await;
        }
    };
    let doublings = async {
        if shape.has_doublings {
            let operator = Operator { routes: gateway.api(), shared: shared.clone() };
            let mut rng = SeededRng::new(seed, "doublings");
            for partitions in [2 * shape.partitions, shape.final_partitions()] {
                sleep(rng.millis(2_000, 5_000)).await;
                Box::pin(operator.double_to(partitions)).await?;
            }
        }
        anyhow::Ok(())
    };
    let writers = try_join_all((0..WRITERS).map(|number| Box::pin(writer(number))));
    let (written, (), doubled) = join3(writers, Box::pin(transfers), doublings).await;
    written.and(doubled)?;
    history.lock().is_complete = true;
    Ok(())
}
