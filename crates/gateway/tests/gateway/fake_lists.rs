//! A fake broker's stream of lists, made of its pages for single partitions.

use std::sync::Arc;

use evenkeel_protocol::internal::v1::broker_server::Broker;
use evenkeel_protocol::internal::v1::{self as pb, broker_list_response};
use evenkeel_protocol::v1::PartitionPosition;
use futures::stream::{self, BoxStream};
use futures::{StreamExt, TryStreamExt};
use parking_lot::Mutex;
use tonic::{Request, Status, Streaming};

/// The partitions of each list.
pub type Asked = Arc<Mutex<Vec<Vec<u32>>>>;

pub fn serve(
    broker: impl Broker,
    frames: Streaming<pb::ListFrame>,
    asked: Asked,
) -> BoxStream<'static, Result<pb::MergedPage, Status>> {
    let broker = Arc::new(broker);
    let lists = frames.map_ok(|frame| stream::iter(frame.lists).map(Ok::<_, Status>)).try_flatten();
    let pages = lists.and_then(move |list| {
        asked.lock().push(list.partitions.iter().map(|listed| listed.partition_id).collect());
        merged(Arc::clone(&broker), list)
    });
    pages.boxed()
}

async fn merged(broker: Arc<impl Broker>, list: pb::MergedList) -> Result<pb::MergedPage, Status> {
    let (range, mut page, mut positions) = (list.range.unwrap(), pb::Page::default(), Vec::new());
    for pb::ListedPartition { partition_id, doublings } in list.partitions {
        let ask = Request::new(pb::BrokerListRequest { partition_id, doublings, ..range.clone() });
        if let Some(broker_list_response::Result::Page(part)) = broker.list(ask).await?.into_inner().result
            && let Some(position) = part.position
        {
            positions.push(PartitionPosition { partition_id, position });
            page.records.extend(part.records);
            page.more |= part.more;
            page.routing = part.routing;
        }
    }
    page.records.sort_by(|a, b| a.key.cmp(&b.key));
    page.more |= page.records.len() > range.limit as usize;
    page.records.truncate(range.limit as usize);
    Ok(pb::MergedPage { tag: list.tag, page: Some(page), positions })
}
