//! The records that one child is to get. They have one writer, so their state is known exactly. They change only at
//! chosen moments of a split, so no later write hides what the split has done to them.

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use bytes::Bytes;
use evenkeel_client::Operation;
use evenkeel_protocol::v1::pools_server::Pools;
use evenkeel_protocol::v1::{Fence, JoinRequest, RaiseFenceRequest};
use evenkeel_protocol::v2::{WriteRequest, WriteResponse};
use tonic::Request;

use super::mirror::{LastChange, Mirror};
use super::user::{Requests, User};
use crate::rng::SeededRng;
use crate::scripted::until;

const POOL: &str = "fences";
/// Each attempt deletes another of so many records, and touches the next.
const RECORDS: usize = 4;
const TTL: Duration = Duration::from_secs(3_600);
/// A partition's clock advances in rounds, so it may count time that passed just before a touch.
const CLOCK_LAG_MAX: Duration = Duration::from_secs(1);

/// After one grant, gateways accept all lower tokens in fences. Each partition has a shard of its own.
pub async fn create_pool(user: &User) -> Result<()> {
    let join = JoinRequest {
        pool: POOL.into(),
        member_id: "owner".into(),
        name: "owner".into(),
        shards: user.shape.final_partitions(),
        timeout_ms: 300_000,
        ..JoinRequest::default()
    };
    until("a grant", async || {
        let assignment = user.gateway.pools().join(Request::new(join.clone())).await?;
        ensure!(!assignment.get_ref().keep.is_empty(), "the only member owns nothing");
        Ok(())
    })
    .await
}

pub struct Model {
    user: User,
    child: u32,
    rng: SeededRng,
    requests: Requests,
    keys: BTreeMap<Bytes, LastChange>,
    /// When the last put or touch with a TTL was sent.
    renewed_at: BTreeMap<Bytes, Duration>,
    /// Each has a client id of its own, so that all can be retried.
    increments: Vec<(WriteRequest, WriteResponse)>,
    /// The fence is raised to this token.
    token: u64,
    rounds: usize,
}

impl Model {
    pub async fn create(user: User, child: u32) -> Result<Self> {
        let mut rng = user.rng(&format!("model {child}"));
        let requests = Requests::new(&mut rng);
        let mut model = Self {
            user,
            child,
            rng,
            requests,
            keys: Default::default(),
            renewed_at: Default::default(),
            increments: Default::default(),
            token: 1,
            rounds: 0,
        };
        for number in 0..RECORDS {
            model.put_or_delete(model.record(number)).await?;
        }
        model.increment().await?;
        Ok(model)
    }

    fn record(&self, number: usize) -> Bytes {
        self.user.key(&format!("record-{}", number % RECORDS), self.child)
    }

    /// Deletes a record, touches one, and increments the counter.
    pub async fn change(&mut self) -> Result<()> {
        self.put_or_delete(self.record(self.rounds)).await?;
        self.rounds += 1;
        let key = self.record(self.rounds);
        self.renewed_at.insert(key.clone(), self.user.now());
        let touched = self.user.write(&self.requests.of(Operation::touch(key.clone()))).await?;
        ensure!(touched.is_some() == self.exists(&key), "a touch of {key:?} has returned {touched:?}");
        self.increment().await
    }

    fn exists(&self, key: &Bytes) -> bool {
        self.keys.get(key).is_some_and(|last| last.version > 0)
    }

    async fn put_or_delete(&mut self, key: Bytes) -> Result<()> {
        let operation = if self.exists(&key) {
            Operation::delete(key.clone())
        } else {
            Operation::put(key.clone(), "", Some(TTL))
        };
        self.renewed_at.insert(key.clone(), self.user.now());
        let request = self.requests.of(operation);
        self.write(key, &request).await.map(drop)
    }

    pub async fn increment(&mut self) -> Result<()> {
        let key = self.user.key("counter", self.child);
        let request = Requests::new(&mut self.rng).of(Operation::increment(key.clone(), 1, None));
        let written = self.write(key, &request).await?;
        let (sum, count) = (written.results[0].value, self.increments.len() as i64 + 1);
        ensure!(sum == Some(count), "increment number {count} has returned {sum:?}");
        self.increments.push((request, written));
        Ok(())
    }

    async fn write(&mut self, key: Bytes, request: &WriteRequest) -> Result<WriteResponse> {
        let written = self.user.write(request).await?.with_context(|| format!("{request:?} is refused"))?;
        let change = LastChange { version: written.results[0].version, position: written.position };
        let last = self.keys.insert(key.clone(), change).unwrap_or_default();
        ensure!(
            change.position > last.position && written.results[0].existed == (last.version > 0),
            "a write of {key:?} has returned {written:?} after {last:?}"
        );
        Ok(written)
    }

    fn fence(&self, token: u64) -> Fence {
        Fence { pool: POOL.into(), shard: self.child - 1, token }
    }

    pub async fn raise_fence(&mut self) -> Result<()> {
        self.token += 1;
        let raise = RaiseFenceRequest { fence: Some(self.fence(self.token)), ..RaiseFenceRequest::default() };
        let pools = self.user.gateway.pools();
        until("a raise", async || Ok(pools.raise_fence(Request::new(raise.clone())).await.map(drop)?)).await
    }

    /// Reads every record, retries every increment, writes with an old token, and then increments.
    pub async fn check(&mut self) -> Result<()> {
        for (key, last) in &self.keys {
            let record = self.user.get(key).await?;
            let read = record
                .as_ref()
                .map(|record| LastChange { version: record.version, position: record.position });
            ensure!(
                read == (last.version > 0).then_some(*last),
                "{key:?} is read as {read:?} after {last:?}"
            );
            if let Some((record, renewed_at)) = record.zip(self.renewed_at.get(key)) {
                let expires_at = self.user.now() + Duration::from_millis(record.expires_in_ms);
                let early = (*renewed_at + TTL).saturating_sub(expires_at);
                ensure!(early <= CLOCK_LAG_MAX, "{key:?} is going to expire {early:?} early");
            }
        }
        for (request, first) in &self.increments {
            let again = self.user.write(request).await?;
            ensure!(
                again
                    .as_ref()
                    .is_some_and(|again| again.position == first.position && again.results == first.results),
                "an increment has returned {first:?}, and its retry {again:?}"
            );
        }
        if self.token > 1 {
            let mut stale = self.requests.of(Operation::delete(self.user.key("fenced", self.child)));
            stale.fence = Some(self.fence(self.token - 1));
            let written = self.user.write(&stale).await?;
            ensure!(written.is_none(), "a stale owner has written after its fence was raised: {written:?}");
            self.user.shared.lock().count("stale owners refused");
        }
        self.increment().await
    }

    /// Says what the mirror has yet to learn.
    pub fn check_mirror(&self, mirror: &Mirror) -> Result<()> {
        for (key, last) in &self.keys {
            let mirrored = mirror.keys.get(key);
            ensure!(mirrored == Some(last), "it has {key:?} as {mirrored:?} after {last:?}");
        }
        Ok(())
    }
}
