//! `--fence`, and the writes that carry it.

use std::time::Duration;

use bytes::Bytes;
use clap::Args;
use evenkeel_client::v1::{DeleteResponse, PutResponse};
use evenkeel_client::{Client, ClientError, Expect, Fence, Session};
use evenkeel_protocol::v2;

/// `lock` and `pools run` set it for their commands.
pub const FENCE_VARIABLE: &str = "EVENKEEL_FENCE";

#[derive(Args, Debug, Default)]
pub struct FenceArgs {
    /// Only if this grant of a pool or lock has not passed on; `lock` and `pools run` set the variable
    #[arg(long, env = FENCE_VARIABLE, value_name = "POOL/SHARD/TOKEN")]
    fence: Option<Fence>,
}

impl FenceArgs {
    pub fn session(&self, client: &Client, ttl: Duration) -> Session {
        self.fence.clone().map_or_else(|| client.session(ttl), |fence| client.fenced(fence).session(ttl))
    }

    pub async fn write(
        &self,
        client: &Client,
        operations: impl IntoIterator<Item = impl Into<v2::BatchOperation>>,
    ) -> Result<v2::WriteResponse, ClientError> {
        match self.fence.clone() {
            Some(fence) => client.fenced(fence).write(operations).await,
            None => client.write(operations).await,
        }
    }

    pub async fn put(
        &self,
        client: &Client,
        key: Bytes,
        value: Bytes,
        expect: Option<Expect>,
    ) -> Result<PutResponse, ClientError> {
        match (self.fence.clone().map(|fence| client.fenced(fence)), expect) {
            (Some(fenced), Some(expect)) => fenced.put_if(key, value, expect).await,
            (Some(fenced), None) => fenced.put(key, value, None).await,
            (None, Some(expect)) => client.put_if(key, value, expect).await,
            (None, None) => client.put(key, value, None).await,
        }
    }

    pub async fn delete(
        &self,
        client: &Client,
        key: Bytes,
        expect: Option<Expect>,
    ) -> Result<DeleteResponse, ClientError> {
        match (self.fence.clone().map(|fence| client.fenced(fence)), expect) {
            (Some(fenced), Some(expect)) => fenced.delete_if(key, expect).await,
            (Some(fenced), None) => fenced.delete(key, None).await,
            (None, Some(expect)) => client.delete_if(key, expect).await,
            (None, None) => client.delete(key, None).await,
        }
    }
}
