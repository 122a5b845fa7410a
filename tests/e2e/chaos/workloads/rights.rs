//! A token with prefixes can do everything within them, and nothing beyond.

use std::time::Duration;

use evenkeel_client::{Client, ClientError, ListQuery};
use evenkeel_protocol::v1::Consistency;
use tonic::Code;

use crate::chaos::caller::Caller;
use crate::chaos::installation::{TENANT, TENANT_READS, TENANT_WRITES};

const PAUSE_MS: u64 = 300;
const LOCK_TTL: Duration = Duration::from_secs(2);

pub async fn run(caller: Caller) {
    let tenant = Client::new(caller.site.options(TENANT)).unwrap();
    while caller.goes_on_after(PAUSE_MS).await {
        go_beyond(&caller, &tenant).await;
        stay_within(&caller, &tenant).await;
    }
}

async fn stay_within(caller: &Caller, tenant: &Client) -> Option<()> {
    let key = format!("{TENANT_WRITES}{}/", caller.unique());
    caller.answer(tenant.put(key.clone(), "own", None).await)?;
    let page =
        caller.answer(tenant.list(ListQuery { prefix: key.clone().into(), ..ListQuery::default() }).await)?;
    assert_eq!(page.records.len(), 1, "{key} was put: {page:?}");
    let lock = caller.answer(tenant.lock_key(format!("{key}lock"), LOCK_TTL, Duration::ZERO).await)?;
    caller.answer(lock?.release().await)?;
    caller.answer(tenant.delete(key, None).await)?;
    let public = caller.answer(tenant.get(TENANT_READS, Consistency::Linearizable).await)?;
    assert_eq!(public, None, "a write without the right has been applied");
    caller.progressed();
    Some(())
}

async fn go_beyond(caller: &Caller, tenant: &Client) {
    let (what, result) = match rand::random_range(0..3) {
        0 => ("write where it may only read", tenant.put(TENANT_READS, "", None).await.map(drop)),
        1 => ("read another key", tenant.get("another", Consistency::Linearizable).await.map(drop)),
        _ => ("list everything", tenant.list(ListQuery::default()).await.map(drop)),
    };
    let is_denied = |error: &ClientError| error.code() == Some(Code::PermissionDenied);
    let answer = caller.answer_or_refusal(result, is_denied);
    assert!(answer.is_none_or(|result| result.is_err()), "a token with prefixes could {what}");
}
