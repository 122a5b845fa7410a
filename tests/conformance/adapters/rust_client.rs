//! Lets the conformance suite drive the Rust client. The protocol is in `../README.md`.
#![allow(clippy::unwrap_used, reason = "a malformed request is a fault of the suite")]

use std::collections::{BTreeMap, HashMap};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use evenkeel_client::v1::{Consistency, watch_event};
use evenkeel_client::v2::Record;
use evenkeel_client::{
    Batch, ChangeCursor, Client, ClientError, ClientTls, Expect, FencedClient, JoinOptions, KeyLock,
    ListQuery, Lock, Member, Mirror, Observer, Operation, Options, PoolWatch, RangeQuery, Session, Token,
    Watch, WatchQuery,
};
use futures::FutureExt;
use parking_lot::Mutex;
use serde::Deserialize;
use serde_json::{Value, json};
use tokio::sync::oneshot;

#[derive(Default, Deserialize)]
#[serde(default)]
struct Request {
    id: u64,
    op: String,
    on: String,
    #[serde(rename = "as")]
    creates: String,
    call: u64,
    gateways: Vec<String>,
    token_file: String,
    ca_file: Option<PathBuf>,
    timeout_ms: u64,
    attempt_timeout_ms: Option<u64>,
    fence: Option<String>,
    #[serde(alias = "name", alias = "pool")]
    key: String,
    value: String,
    ttl_ms: Option<u64>,
    wait_ms: Option<u64>,
    keep_ttl: bool,
    if_absent: bool,
    operations: Vec<BTreeMap<String, Request>>,
    prefix: String,
    start: String,
    end: String,
    keys_only: bool,
    stale: bool,
    page_size: u32,
    after: String,
    shards: u32,
}

#[allow(clippy::large_enum_variant, reason = "there are few")]
enum Thing {
    Client,
    Watch(tokio::sync::Mutex<Watch>),
    Observer(tokio::sync::Mutex<Observer>),
    Pools(tokio::sync::Mutex<PoolWatch>),
    Mirror(Mutex<Mirror>),
    Session(Session),
    Lock(Lock),
    KeyLock(KeyLock),
    Member(Member, Arc<Mutex<BTreeMap<u32, u64>>>),
}

#[derive(Clone)]
struct Handle {
    /// The handle of the client that it was made from.
    root: String,
    /// Outlives a lock's release, so that scenarios can attempt late writes.
    client: Client,
    key: String,
    /// `None` once it is closed.
    thing: Option<Arc<Thing>>,
}

enum Failure {
    Client(ClientError),
    Kind(&'static str),
    File(String),
}

impl From<ClientError> for Failure {
    fn from(error: ClientError) -> Self {
        Self::Client(error)
    }
}

#[derive(Default)]
struct Adapter {
    handles: Mutex<HashMap<String, Handle>>,
    /// The root of each pending call. Dropping the sender cancels it.
    calls: Mutex<HashMap<u64, (String, oneshot::Sender<()>)>>,
}

fn main() {
    let (runtime, adapter) = (tokio::runtime::Runtime::new().unwrap(), Arc::new(Adapter::default()));
    for line in std::io::stdin().lines() {
        let (request, adapter): (Request, _) =
            (serde_json::from_str(&line.unwrap()).unwrap(), Arc::clone(&adapter));
        let root = adapter.handles.lock().get(&request.on).map(|handle| handle.root.clone());
        let (cancel, cancelled) = oneshot::channel();
        adapter.calls.lock().insert(request.id, (root.unwrap_or_default(), cancel));
        runtime.spawn(async move {
            let outcome = tokio::select! {
                outcome = Box::pin(adapter.perform(&request)) => outcome,
                _ = cancelled => Err(Failure::Kind("cancelled")),
            };
            adapter.calls.lock().remove(&request.id);
            println!("{}", response(&request, outcome));
        });
    }
}

fn response(request: &Request, outcome: Result<Value, Failure>) -> Value {
    let error = match outcome {
        Ok(value) => return json!({"id": request.id, "ok": value}),
        Err(Failure::Kind(kind)) => json!({"kind": kind}),
        Err(Failure::File(message)) => json!({"kind": "other", "message": message}),
        Err(Failure::Client(error)) => {
            let is_read =
                ["get", "list", "watch", "mirror", "observe", "next"].contains(&request.op.as_str());
            let kind = match &error {
                _ if error.outcome_is_unknown() && !is_read => "unknown",
                _ if error.is_unreachable() => "unavailable",
                ClientError::Refused { .. } => "refused",
                _ => "other",
            };
            let reason = error.refusal().map(|refusal| &refusal.reason);
            json!({"kind": kind, "reason": reason, "message": error.to_string()})
        }
    };
    json!({"id": request.id, "error": error})
}

fn text(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes).into_owned()
}

fn record(record: Record) -> Value {
    let ttl_ms = (record.ttl_ms > 0).then_some(record.ttl_ms);
    json!({"key": text(&record.key), "value": text(&record.value), "ttl_ms": ttl_ms})
}

impl Adapter {
    async fn perform(&self, request: &Request) -> Result<Value, Failure> {
        let (key, op) = (request.key.clone(), request.op.as_str());
        if op == "cancel" {
            self.calls.lock().remove(&request.call);
            return Ok(Value::Null);
        }
        if op == "language" {
            return Ok(json!("rust"));
        }
        if op == "connect" {
            let (root, thing) = (request.creates.clone(), Some(Arc::new(Thing::Client)));
            let client = connect(request)?;
            self.handles.lock().insert(root.clone(), Handle { root, client, key, thing });
            return Ok(Value::Null);
        }
        if op == "close" {
            return self.close(request).await;
        }
        let handle = self.handles.lock()[&request.on].clone();
        if request.creates.is_empty() {
            return call(&handle, request).await;
        }
        let thing = open(&handle.client, request).await?;
        let (client, token) = match &thing {
            Thing::Lock(lock) => (Client::clone(lock), json!(lock.token())),
            Thing::KeyLock(lock) => (Client::clone(lock), json!(lock.token())),
            _ => (handle.client, Value::Null),
        };
        let opened = Handle { root: handle.root, client, key, thing: Some(Arc::new(thing)) };
        self.handles.lock().insert(request.creates.clone(), opened);
        Ok(token)
    }

    async fn close(&self, Request { id, on, .. }: &Request) -> Result<Value, Failure> {
        // A client lives for as long as a call borrows it.
        if self.calls.lock().iter().any(|(other, (root, _))| other != id && root == on) {
            return Err(Failure::Kind("unsupported"));
        }
        let things: Vec<Thing> = (self.handles.lock().iter_mut())
            .filter(|(name, handle)| *name == on || handle.root == *on)
            .filter_map(|(_, handle)| Arc::into_inner(handle.thing.take()?))
            .collect();
        for thing in things {
            match thing {
                Thing::Session(session) => session.close().await?,
                Thing::Lock(lock) => lock.release().await?,
                Thing::KeyLock(lock) => lock.resign().await?,
                Thing::Member(member, _) => member.leave().await?,
                _ => {}
            }
        }
        Ok(Value::Null)
    }
}

fn connect(request: &Request) -> Result<Client, Failure> {
    if request.gateways.is_empty() {
        return Err(Failure::Kind("unsupported"));
    }
    let defaults = Options::new(&request.gateways);
    let client = Client::new(Options {
        token: Some(Token::from_file(&request.token_file).map_err(|error| Failure::File(error.to_string()))?),
        tls: request
            .ca_file
            .as_ref()
            .map(|file| ClientTls::load(file, None))
            .transpose()
            .map_err(|error| Failure::File(error.to_string()))?,
        call_timeout: Duration::from_millis(request.timeout_ms),
        attempt_timeout: request.attempt_timeout_ms.map_or(defaults.attempt_timeout, Duration::from_millis),
        ..defaults
    })?;
    Ok(match &request.fence {
        Some(fence) => Client::clone(&client.fenced(fence.parse().unwrap())),
        None => client,
    })
}

async fn open(client: &Client, request: &Request) -> Result<Thing, Failure> {
    let (key, ttl) = (request.key.clone(), Duration::from_millis(request.ttl_ms.unwrap_or_default()));
    let (wait, late) =
        (request.wait_ms.map_or(Duration::MAX, Duration::from_millis), Failure::Kind("timeout"));
    let mut options = JoinOptions::new(key.clone(), request.shards, "adapter");
    options.timeout = ttl;
    Ok(match request.op.as_str() {
        "watch" => {
            let after: ChangeCursor = request.after.parse().unwrap();
            let query = WatchQuery { prefix: request.prefix.clone().into(), ..WatchQuery::default() };
            let watch = if key.is_empty() {
                client.resume_watch(after, query).await?
            } else {
                client.watch_key(key, after).await?
            };
            Thing::Watch(watch.into())
        }
        "observe" => Thing::Observer(client.observe(key).await?.into()),
        "watch_pool" => Thing::Pools(client.watch_pool(key).await?.into()),
        "mirror" => Thing::Mirror(client.mirror(request.prefix.clone()).await?.into()),
        "session" => Thing::Session(client.session(ttl)),
        "lock" => Thing::Lock(client.lock_within(options, wait).await?.ok_or(late)?),
        "lock_key" => Thing::KeyLock(client.lock_key(key, ttl, wait).await?.ok_or(late)?),
        "campaign" => {
            Thing::KeyLock(client.campaign(key, request.value.clone(), ttl, wait).await?.ok_or(late)?)
        }
        "join" => {
            let owned = Arc::new(Mutex::new(BTreeMap::new()));
            let (loaded, unloaded) = (Arc::clone(&owned), Arc::clone(&owned));
            let load = move |grant: FencedClient| {
                loaded.lock().insert(grant.shard(), grant.token());
                std::future::ready(())
            };
            let unload = move |grant: FencedClient, _| {
                std::future::ready(unloaded.lock().remove(&grant.shard()).is_some())
            };
            Thing::Member(client.join(options, load, unload).await?, owned)
        }
        _ => return Err(Failure::Kind("unsupported")),
    })
}

async fn call(handle: &Handle, request: &Request) -> Result<Value, Failure> {
    let (key, value) = (request.key.clone(), request.value.clone());
    Ok(match (request.op.as_str(), handle.thing.as_deref()) {
        ("lost", None) => json!(true),
        ("lost", Some(Thing::Session(session))) => json!(session.lease_left().is_zero()),
        ("lost", Some(Thing::Lock(lock))) => json!(!lock.is_held()),
        ("lost", Some(Thing::KeyLock(lock))) => json!(lock.lease_left().is_zero()),
        ("put", Some(Thing::Session(session))) => json!(session.put(key, value, None).await.map(drop)?),
        ("delete", Some(Thing::Session(session))) => json!(session.delete(key).await?),
        ("proclaim", Some(Thing::KeyLock(lock))) => json!(lock.proclaim(value).await?),
        ("proclaim", None) => json!(handle.client.update(handle.key.clone(), value).await.map(drop)?),
        ("owned", Some(Thing::Member(_, owned))) => json!(owned.lock().iter().collect::<Vec<_>>()),
        ("next", Some(Thing::Pools(pools))) => json!(pools.lock().await.next().await?.members.len()),
        ("next", None) => return Err(Failure::Kind("closed")),
        ("next", Some(Thing::Observer(observer))) => {
            json!(
                observer
                    .lock()
                    .await
                    .next()
                    .await?
                    .map(|leader| json!({"value": text(&leader.value), "token": leader.token}))
            )
        }
        ("next", Some(Thing::Watch(watch))) => {
            let mut watch = watch.lock().await;
            let change = watch.next_change().await?;
            let (deleted, record) = (change.kind() == watch_event::Kind::Delete, change.record.unwrap());
            let cursor = watch.change_cursor().to_string();
            json!({"key": text(&record.key), "value": text(&record.value), "deleted": deleted, "cursor": cursor})
        }
        ("contents", Some(Thing::Mirror(mirror))) => {
            let mut mirror = mirror.lock();
            mirror.changed().now_or_never().transpose()?;
            mirror.records().iter().map(|record| (text(&record.key), text(&record.value))).collect()
        }
        _ => Box::pin(call_on_records(&handle.client, request)).await?,
    })
}

async fn call_on_records(client: &Client, request: &Request) -> Result<Value, Failure> {
    let (key, value, ttl) =
        (request.key.clone(), request.value.clone(), request.ttl_ms.map(Duration::from_millis));
    match request.op.as_str() {
        "put" if request.keep_ttl => drop(client.update(key, value).await?),
        "put" if request.if_absent => {
            drop(client.write([Operation::put(key, value, ttl).only_if(Expect::Absent)]).await?)
        }
        "put" if ttl.is_some() => drop(client.put_with_ttl(key, value, ttl.unwrap_or_default()).await?),
        "put" => client.put(key, value, None).await.map(drop)?,
        "delete" => client.delete(key, None).await.map(drop)?,
        "touch" if ttl.is_some() => drop(client.set_ttl(key, ttl).await?),
        "touch" => client.touch(key).await?,
        "increment" => return Ok(json!(client.increment(key, 1, None).await?)),
        "get" => {
            let consistency = if request.stale { Consistency::Stale } else { Consistency::Linearizable };
            return Ok(json!(client.get_with_ttl(key, consistency).await?.map(record)));
        }
        "batch" => {
            let batch = request.operations.iter().flatten().fold(Batch::new(), |batch, (kind, given)| {
                let (key, value) = (given.key.clone(), given.value.clone());
                if kind == "get" { batch.get(key) } else { batch.then(Operation::put(key, value, None)) }
            });
            return Ok(client
                .apply(batch)
                .await?
                .results
                .into_iter()
                .map(|result| result.record.map(record))
                .collect());
        }
        "list" => return list(client, request).await,
        _ => return Err(Failure::Kind("unsupported")),
    }
    Ok(Value::Null)
}

async fn list(client: &Client, request: &Request) -> Result<Value, Failure> {
    let list = ListQuery {
        prefix: request.prefix.clone().into(),
        page_size: request.page_size,
        ..ListQuery::default()
    };
    let (start, end) = (request.start.clone().into(), request.end.clone().into());
    let (mut query, mut records) =
        (RangeQuery { start, end, keys_only: request.keys_only, list }, Vec::new());
    loop {
        let page = client.scanning().list_range(query.clone()).await?;
        records.extend(page.records.into_iter().map(record));
        if page.next_page_token.is_empty() {
            return Ok(records.into());
        }
        query.list.page_token = page.next_page_token;
    }
}
