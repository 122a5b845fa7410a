//! What the users of the two gateways do from the beginning of a run to its end.

use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use anyhow::{Context, Error, Result, ensure};
use evenkeel_client::Operation;
use futures::future::try_join_all;
use parking_lot::Mutex;
use tokio::time::{sleep, timeout};

use super::actions::Actor;
use super::mirror::{Mirror, follow};
use super::model::{self, Model};
use super::replicas;
use super::user::{Requests, User};
use crate::nemesis::GATEWAY;
use crate::scripted::until;

const SHORT_TTL: Duration = Duration::from_secs(1);
/// Records are this old at the first split, so that a touch visibly moves their deadlines.
const WARM_UP: Duration = Duration::from_millis(1_500);
const PARENT_DELAY: Duration = Duration::from_millis(200);

/// Writes the first records. Returns the model of each child.
pub async fn fill(user: &User) -> Result<BTreeMap<u32, Rc<tokio::sync::Mutex<Model>>>> {
    model::create_pool(user).await?;
    let mut requests = Requests::new(&mut user.rng("constants"));
    for partition in 1..=user.shape.final_partitions() {
        let key = user.key("constant", partition);
        let written = user.write(&requests.of(Operation::put(key.clone(), "", None))).await?;
        user.promises.lock().constants.insert(key, written.context("a put is refused")?.position);
    }
    let children = user.shape.partitions + 1..=user.shape.final_partitions();
    let models =
        try_join_all(children.clone().map(|child| Box::pin(Model::create(user.clone(), child)))).await?;
    Ok(children.zip(models.into_iter().map(tokio::sync::Mutex::new).map(Rc::new)).collect())
}

/// Doubles twice, and checks after each time.
pub async fn double_twice(actor: &Actor) -> Result<()> {
    let user = &actor.user;
    let first = Mirror::from_list(user).await?;
    let live = Rc::new(Mutex::new(first.clone()));
    let (watcher, mirror) = (user.clone(), live.clone());
    user.spawn(async move { follow(&watcher, &mirror).await });
    user.spawn(renew(user.clone()));
    sleep(WARM_UP).await;
    let last = user.shape.final_partitions();
    for partitions in [last / 2, last] {
        actor.operator.double_to(partitions).await?;
        for model in actor.models.values() {
            Box::pin(model.lock().await.check()).await?;
        }
        await_mirror(actor, &live).await?;
        Box::pin(replay(actor, first.clone(), partitions)).await?;
        check_registers(user)?;
    }
    user.shared.lock().quiet = true;
    for id in 1..=last {
        until("equal replicas", async || replicas::check_equal(&user.shared.lock(), id, last)).await?;
    }
    until("the mirror to equal a list", async || {
        let listed = Mirror::from_list(user).await?.keys;
        let mut mirrored = live.lock().keys.clone();
        mirrored.retain(|_, change| change.version > 0);
        ensure!(mirrored == listed, "it has {mirrored:?}, and the list {listed:?}");
        Ok(())
    })
    .await?;
    check_registers(user)
}

fn check_registers(user: &User) -> Result<()> {
    user.shared.lock().groups.iter().try_for_each(|group| group.ledger.check()).map_err(Error::msg)
}

async fn await_mirror(actor: &Actor, mirror: &Mutex<Mirror>) -> Result<()> {
    for model in actor.models.values() {
        until("a mirror", async || model.lock().await.check_mirror(&mirror.lock())).await?;
    }
    Ok(())
}

/// Resumes a watch from before all splits, while the last child's leader answers sooner than its parent's.
async fn replay(actor: &Actor, mirror: Mirror, child: u32) -> Result<()> {
    let (user, parent, mirror) = (&actor.user, child / 2, Mutex::new(mirror));
    if user.leader(parent) == user.leader(child) {
        actor.transfer(child, &mut user.rng("replay")).await;
    }
    if let Some(node) = user.leader(parent) {
        actor.stall(GATEWAY.to_owned(), node, PARENT_DELAY);
    }
    let caught_up = async {
        sleep(2 * PARENT_DELAY).await;
        // A watch that has skipped changes shows it at their keys' next event.
        actor.models[&child].lock().await.increment().await?;
        await_mirror(actor, &mirror).await
    };
    tokio::select! {
        failed = follow(user, &mirror) => failed,
        done = caught_up => done,
    }
}

/// Keeps a record alive that moves in both doublings. It expires only if faults keep the touches away.
async fn renew(user: User) -> Result<()> {
    let key = user.key("session", user.shape.final_partitions());
    let mut requests = Requests::new(&mut user.rng("session"));
    loop {
        let mut alive_until = user.now() + SHORT_TTL;
        let put = user.write(&requests.of(Operation::put(key.clone(), "", Some(SHORT_TTL)))).await?;
        let position = put.context("a put is refused")?.position;
        loop {
            user.promises.lock().alive_until.insert((key.clone(), position), alive_until);
            sleep(SHORT_TTL / 3).await;
            let sent = user.now();
            if user.write(&requests.of(Operation::touch(key.clone()))).await?.is_none() {
                break;
            }
            alive_until = sent + SHORT_TTL;
        }
        ensure!(user.now() >= alive_until, "{key:?} has expired before {alive_until:?}");
    }
}

/// Lists in pages, and keeps a mirror that often resumes from its cursor, or begins again from a list.
pub async fn read(user: &User) -> Result<()> {
    let mut rng = user.rng("reader");
    let mirror = Mutex::new(Mirror::from_list(user).await?);
    while !user.is_quiet() {
        timeout(rng.millis(100, 1_500), follow(user, &mirror)).await.unwrap_or(Ok(()))?;
        if rng.percent(25) {
            let listed = Mirror::from_list(user).await?;
            *mirror.lock() = listed;
        }
        user.list(rng.between(15, 60) as i32).await?;
    }
    Ok(())
}
