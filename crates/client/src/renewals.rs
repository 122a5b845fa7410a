//! Renews or releases a session's records, each on condition that it still has its revision.

use std::collections::BTreeMap;

use evenkeel_protocol::v1::Fence;
use evenkeel_protocol::v3::{Held, SessionRequest};
use futures::{StreamExt, stream};
use tonic::Response;

use crate::call::Core;
use crate::connection::Link;
use crate::error::{ClientError, lacks_method};
use crate::operation::Operation;
use crate::rpc::records_v3;
use crate::scope::Scope;

/// The limit on the keys of one call. Further keys go into another call.
const CALL_BYTES_MAX: usize = 1 << 20;
const CALLS_IN_FLIGHT_MAX: usize = 64;
const BATCH_MAX: usize = 500;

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

/// A record, and the partition that its write has named. Only a gateway before release 0.5.0 needs that.
pub(crate) type Located = (Held, u32);

/// Returns the records that are gone or have changed.
pub(crate) async fn send(
    core: &Core,
    action: Action<'_>,
    records: Vec<Located>,
) -> Result<Vec<Held>, ClientError> {
    let (mut calls, mut bytes) = (BTreeMap::<usize, Vec<Located>>::new(), 0);
    for record in records {
        bytes += record.0.key.len();
        calls.entry(bytes / CALL_BYTES_MAX).or_default().push(record);
    }
    all(calls.into_values().map(|records| call(core, action, records)).collect()).await
}

async fn call(core: &Core, action: Action<'_>, records: Vec<Located>) -> Result<Vec<Held>, ClientError> {
    let request = SessionRequest {
        records: records.iter().map(|(held, _)| held.clone()).collect(),
        fence: action.fence(),
    };
    let attempt = |link: Link, request| async move {
        let response = match action {
            Action::Renew(_) => records_v3(link.channel).renew(request).await,
            Action::Release => records_v3(link.channel).release(request).await,
        };
        match response {
            Err(status) if lacks_method(&status) => Ok(Response::new(None)),
            response => Ok(response?.map(Some)),
        }
    };
    let (name, mut route) = match action {
        Action::Renew(_) => ("renew", core.gateways.for_renewal()),
        Action::Release => ("release", core.gateways.first()),
    };
    if let Some(response) = core.call_until(&mut route, core.deadline(), 0, name, request, attempt).await? {
        let lost = response.lost.iter().filter_map(|index| records.get(*index as usize));
        return Ok(lost.map(|(held, _)| held.clone()).collect());
    }
    let mut partitions = BTreeMap::<u32, Vec<Held>>::new();
    for (held, partition) in records {
        partitions.entry(partition).or_default().push(held);
    }
    let batches = partitions.values().flat_map(|records| records.chunks(BATCH_MAX));
    let batches: Vec<_> = batches.map(|batch| write_batch(core, action, batch.to_vec())).collect();
    all(batches).await
}

/// Repeats a batch without the record that has failed it, until it succeeds.
async fn write_batch(
    core: &Core,
    action: Action<'_>,
    mut batch: Vec<Held>,
) -> Result<Vec<Held>, ClientError> {
    let operation = |Held { key, revision }: &Held| {
        let operation = match action {
            Action::Renew(_) => Operation::touch(key.clone()),
            Action::Release => Operation::delete(key.clone()),
        };
        operation.only_if(revision.unwrap_or_default()).into()
    };
    let (scope, mut lost) =
        (action.fence().into_iter().fold(Scope::default(), Scope::with_fence), Vec::new());
    while !batch.is_empty() {
        let operations = batch.iter().map(operation).collect();
        let Err(error) = scope.write(core, operations).await else { break };
        lost.push(batch.swap_remove(error.failed_operation().filter(|at| *at < batch.len()).ok_or(error)?));
    }
    Ok(lost)
}

/// Lets all calls end, even if one fails.
async fn all(
    calls: Vec<impl Future<Output = Result<Vec<Held>, ClientError>>>,
) -> Result<Vec<Held>, ClientError> {
    let results: Vec<_> = stream::iter(calls).buffer_unordered(CALLS_IN_FLIGHT_MAX).collect().await;
    Ok(results.into_iter().collect::<Result<Vec<_>, _>>()?.concat())
}
