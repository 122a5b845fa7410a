//! Renews or releases a session's records, each on condition that it still has its revision.

use std::collections::BTreeMap;

use evenkeel_protocol::v1::Fence;
use evenkeel_protocol::v3::{Held, SessionRequest};
use futures::{StreamExt, stream};

use crate::call::Core;
use crate::connection::Link;
use crate::error::ClientError;
use crate::releases::is_unanswered;
use crate::rpc::records_v3;
use crate::scope::Scope;

/// The limit on the keys of one call. Further keys go into another call.
const CALL_BYTES_MAX: usize = 1 << 20;
const CALLS_IN_FLIGHT_MAX: usize = 64;

#[derive(Clone, Copy, Debug)]
pub(crate) enum Action<'a> {
    /// Carries this scope's fence, so that no record outlives its grant.
    Renew(&'a Scope),
    Release,
}

impl Action<'_> {
    fn fence(self) -> Option<Fence> {
        if let Self::Renew(scope) = self { scope.fence() } else { None }
    }
}

/// Returns the records that are gone or have changed.
pub(crate) async fn send(
    core: &Core,
    action: Action<'_>,
    records: Vec<Held>,
) -> Result<Vec<Held>, ClientError> {
    let mut calls = BTreeMap::<usize, Vec<Held>>::new();
    let mut bytes = 0;
    for record in records {
        bytes += record.key.len();
        calls.entry(bytes / CALL_BYTES_MAX).or_default().push(record);
    }
    all(calls.into_values().map(|records| call(core, action, records)).collect()).await
}

/// Deletes the records. If the cluster does not answer, that goes on in the background.
pub(crate) async fn release(core: &Core, records: Vec<Held>) -> Result<(), ClientError> {
    let released = send(core, Action::Release, records.clone()).await.map(drop);
    if is_unanswered(&released) {
        release_in_background(core, records);
    }
    released
}

pub(crate) fn release_in_background(core: &Core, records: Vec<Held>) {
    core.release_in_background(move |core| {
        let records = records.clone();
        async move { send(&core, Action::Release, records).await.map(drop) }
    });
}

async fn call(core: &Core, action: Action<'_>, records: Vec<Held>) -> Result<Vec<Held>, ClientError> {
    let request = SessionRequest { records: records.clone(), fence: action.fence() };
    let attempt = |link: Link, request| async move {
        match action {
            Action::Renew(_) => records_v3(link.channel).renew(request).await,
            Action::Release => records_v3(link.channel).release(request).await,
        }
    };
    let (name, mut route) = match action {
        Action::Renew(_) => ("renew", core.gateways.for_renewal()),
        Action::Release => ("release", core.gateways.first()),
    };
    let response = core.call_until(&mut route, core.deadline(), 0, name, request, attempt).await?;
    Ok(response.lost.iter().filter_map(|index| records.get(*index as usize)).cloned().collect())
}

/// Lets all calls end, even if one fails.
async fn all(
    calls: Vec<impl Future<Output = Result<Vec<Held>, ClientError>>>,
) -> Result<Vec<Held>, ClientError> {
    let results: Vec<_> = stream::iter(calls).buffer_unordered(CALLS_IN_FLIGHT_MAX).collect().await;
    Ok(results.into_iter().collect::<Result<Vec<_>, _>>()?.concat())
}
