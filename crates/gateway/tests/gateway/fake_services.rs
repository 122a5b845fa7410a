//! The gRPC services through which a gateway reads, writes and watches at the fake brokers.

use std::ops::Bound;
use std::pin::Pin;
use std::time::Duration;

use bytes::Bytes;
use evenkeel_protocol::internal::v1::broker_server::Broker;
use evenkeel_protocol::internal::v1::integrity_server::Integrity;
use evenkeel_protocol::internal::v1::{self as pb, step_down_response};
use evenkeel_protocol::v2;
use futures::{Stream, StreamExt};
use tokio::sync::mpsc;
use tokio_util::sync::CancellationToken;
use tonic::{Request, Response, Status, Streaming};

use super::{FakeBroker, Manner, Partition, State};

/// Changes larger than this are announced.
const WATCH_BYTES_MAX: u64 = 512 << 10;

type ServerStream<T> = Pin<Box<dyn Stream<Item = Result<T, Status>> + Send>>;

/// `stream` until the broker's streams break.
fn breakable<T: Send + 'static>(
    stream: impl Stream<Item = Result<T, Status>> + Send + 'static,
    broken: CancellationToken,
) -> ServerStream<T> {
    let failure = futures::stream::once(async { Err(Status::unavailable("connection broke")) });
    Box::pin(stream.take_until(broken.cancelled_owned()).chain(failure))
}

#[tonic::async_trait]
impl Broker for FakeBroker {
    type WriteStream = ServerStream<pb::WriteResultFrame>;
    type ListsStream = ServerStream<pb::MergedPage>;
    type GetsStream = ServerStream<pb::GetResponseFrame>;
    type WatchStream = ServerStream<pb::BrokerWatchResponse>;
    type WatchesStream = ServerStream<pb::TaggedWatchResponse>;
    type WatchStatusStream = ServerStream<pb::BrokerStatus>;

    async fn write(
        &self,
        request: Request<Streaming<pb::WriteFrame>>,
    ) -> Result<Response<Self::WriteStream>, Status> {
        self.cluster.check_alive(self.node)?;
        let (node, cluster) = (self.node, self.cluster.clone());
        let results = request.into_inner().filter_map(move |frame| {
            let results: Vec<pb::WriteResult> = frame
                .map(|frame| frame.writes)
                .unwrap_or_default()
                .iter()
                .filter_map(|write| {
                    let result = cluster.write(node, write)?;
                    Some(pb::WriteResult { tag: write.tag, result: Some(result) })
                })
                .collect();
            async move { (!results.is_empty()).then_some(Ok(pb::WriteResultFrame { results })) }
        });
        let cluster = self.cluster.clone();
        let results = results.flat_map(move |frame: Result<pb::WriteResultFrame, Status>| {
            let time = cluster.state.lock().write_time;
            if time.is_zero() {
                return futures::stream::iter([frame]).boxed();
            }
            let late = move |result| async move {
                tokio::time::sleep(time).await;
                Ok(pb::WriteResultFrame { results: vec![result] })
            };
            futures::stream::iter(frame.unwrap().results).then(late).boxed()
        });
        Ok(Response::new(breakable(results, self.cluster.streams(self.node))))
    }

    async fn get(&self, _: Request<pb::BrokerGetRequest>) -> Result<Response<pb::BrokerGetResponse>, Status> {
        Err(Status::unimplemented("a gateway sends every get on its stream"))
    }

    async fn gets(
        &self,
        request: Request<Streaming<pb::GetFrame>>,
    ) -> Result<Response<Self::GetsStream>, Status> {
        self.cluster.check_alive(self.node)?;
        let (node, cluster) = (self.node, self.cluster.clone());
        let responses = request.into_inner().map(move |frame| {
            let respond = |asked: pb::TaggedGet| pb::TaggedGetResponse {
                tag: asked.tag,
                response: Some(cluster.get(node, &asked.get.unwrap_or_default())),
            };
            Ok(pb::GetResponseFrame { responses: frame?.gets.into_iter().map(respond).collect() })
        });
        Ok(Response::new(breakable(responses, self.cluster.streams(self.node))))
    }

    async fn lists(
        &self,
        request: Request<Streaming<pb::ListFrame>>,
    ) -> Result<Response<Self::ListsStream>, Status> {
        self.cluster.check_alive(self.node)?;
        if !self.cluster.state.lock().accepts_list_streams {
            return Err(Status::unavailable("no stream of lists"));
        }
        let broker = Self { node: self.node, cluster: self.cluster.clone() };
        let count = self.cluster.state.lock().merged_lists.clone();
        Ok(Response::new(crate::fake_lists::serve(broker, request.into_inner(), count)))
    }

    async fn list(
        &self,
        request: Request<pb::BrokerListRequest>,
    ) -> Result<Response<pb::BrokerListResponse>, Status> {
        self.cluster.check_alive(self.node)?;
        let request = request.into_inner();
        let mut hold = None;
        if request.partition_id == 0 {
            let mut state = self.cluster.state.lock();
            *state.looked_up.entry(request.prefix.clone()).or_default() += 1;
            hold = state.list_hold.clone().filter(|(prefix, _)| *prefix == request.prefix);
        }
        if let Some((_, hold)) = hold {
            hold.cancelled().await;
        }
        if let Some(not_leader) = self.cluster.not_leader(self.node, request.partition_id) {
            let result = Some(pb::broker_list_response::Result::NotLeader(not_leader));
            return Ok(Response::new(pb::BrokerListResponse { result }));
        }
        let mut state = self.cluster.state.lock();
        let (id, partition) = (request.partition_id, &state.partitions[request.partition_id as usize]);
        let refused = match &request.keys[..] {
            [] => partition.refuses_range(request.doublings),
            keys => keys.iter().find_map(|key| partition.refuses_key(id, key)),
        };
        if let Some(refused) = refused {
            let result = Some(pb::broker_list_response::Result::Refused(refused));
            return Ok(Response::new(pb::BrokerListResponse { result }));
        }
        let Partition { records, routing, position, .. } = partition;
        let mut rest = records
            .range::<Bytes, _>((Bound::Excluded(&request.after_key), Bound::Unbounded))
            .take_while(|(key, _)| request.before_key.is_empty() || **key < request.before_key)
            .filter(|(key, _)| request.keys.is_empty() && key.starts_with(&request.prefix))
            .filter(|(key, _)| !partition.hides(id, key))
            .map(|(_, record)| record.clone());
        let mut page: Vec<v2::Record> = rest.by_ref().take(request.limit as usize).collect();
        page.extend(request.keys.iter().filter_map(|key| records.get(key).cloned()));
        let page = pb::Page {
            records: page,
            more: rest.next().is_some(),
            routing: routing.clone(),
            position: Some(*position),
            ..Default::default()
        };
        state.listed += page.records.len() as u64;
        let result = Some(pb::broker_list_response::Result::Page(page));
        Ok(Response::new(pb::BrokerListResponse { result }))
    }

    async fn watch(
        &self,
        request: Request<pb::BrokerWatchRequest>,
    ) -> Result<Response<Self::WatchStream>, Status> {
        self.cluster.check_alive(self.node)?;
        if self.cluster.state.lock().nodes[self.node as usize].manner == Manner::Silent {
            std::future::pending::<()>().await;
        }
        let request = request.into_inner();
        self.cluster.state.lock().watched.push(request.clone());
        let bytes_max = request.room_bytes.max(WATCH_BYTES_MAX);
        let (sender, receiver) = mpsc::channel(1);
        let (node, cluster) = (self.node, self.cluster.clone());
        tokio::spawn(async move {
            let mut applied = cluster.applied.subscribe();
            let mut after = request.after_position;
            let mut first = true;
            let mut reported_split = pb::SplitState::default();
            loop {
                applied.borrow_and_update();
                let mut next_bytes = 0;
                let result = {
                    let not_leader = cluster.not_leader(node, request.partition_id);
                    let state = cluster.state.lock();
                    let partition = &state.partitions[request.partition_id as usize];
                    let from = after.unwrap_or(partition.position);
                    if let Some(not_leader) = not_leader {
                        pb::broker_watch_response::Result::NotLeader(not_leader)
                    } else if from + 1 < partition.first_available {
                        pb::broker_watch_response::Result::OutOfRange(pb::OutOfRange {
                            first_available_position: partition.first_available,
                            recoveries: Vec::new(),
                        })
                    } else {
                        let fresh = partition.events.iter().filter(|event| {
                            let record = event.record.as_ref().unwrap();
                            record.position > from && record.key.starts_with(&request.prefix)
                        });
                        let mut events: Vec<_> = fresh.cloned().collect();
                        let mut position = partition.position;
                        let records = events.iter().filter_map(|event| event.record.as_ref());
                        let bytes: u64 = records.clone().map(|record| record.value.len() as u64).sum();
                        if bytes > bytes_max {
                            next_bytes = bytes;
                            position = records.map(|record| record.position).min().unwrap() - 1;
                            events.clear();
                        }
                        after = Some(position);
                        pb::broker_watch_response::Result::Changes(v2::WatchResponse {
                            partition_id: request.partition_id,
                            events,
                            position,
                            ..Default::default()
                        })
                    }
                };
                let (nothing, last) = match &result {
                    pb::broker_watch_response::Result::Changes(changes) if next_bytes == 0 => {
                        (changes.events.is_empty(), false)
                    }
                    _ => (false, true),
                };
                let split = cluster.state.lock().partitions[request.partition_id as usize].split.clone();
                let has_split = !last && split != reported_split;
                if has_split {
                    reported_split.clone_from(&split);
                    let result = Some(pb::broker_watch_response::Result::Split(split));
                    let _ = sender.send(Ok(pb::BrokerWatchResponse { result, next_bytes: 0 })).await;
                }
                if !nothing || first || has_split {
                    first = false;
                    let message = pb::BrokerWatchResponse { result: Some(result), next_bytes };
                    if sender.send(Ok(message)).await.is_err() || last {
                        return;
                    }
                }
                if applied.changed().await.is_err() {
                    return;
                }
            }
        });
        let stream = tokio_stream::wrappers::ReceiverStream::new(receiver);
        Ok(Response::new(breakable(stream, self.cluster.streams(self.node))))
    }

    async fn watches(
        &self,
        request: Request<Streaming<pb::TaggedWatch>>,
    ) -> Result<Response<Self::WatchesStream>, Status> {
        self.cluster.check_alive(self.node)?;
        let broker = Self { node: self.node, cluster: self.cluster.clone() };
        let responses = crate::fake_watches::serve(broker, request.into_inner());
        Ok(Response::new(breakable(responses, self.cluster.streams(self.node))))
    }

    async fn watch_status(
        &self,
        request: Request<pb::WatchStatusRequest>,
    ) -> Result<Response<Self::WatchStatusStream>, Status> {
        self.cluster.check_alive(self.node)?;
        if self.cluster.state.lock().nodes[self.node as usize].manner == Manner::Silent {
            std::future::pending::<()>().await;
        }
        let status = self.cluster.state.lock().nodes[self.node as usize].status.subscribe();
        let probe_timeout = Duration::from_millis(request.into_inner().probe_ms.into());
        if !probe_timeout.is_zero() {
            let take = self.cluster.state.lock().probes_take;
            let probed = async move {
                tokio::time::sleep(take.min(probe_timeout)).await;
                let mut now = status.borrow().clone();
                let followers = now.replicas.iter_mut().flat_map(|replica| &mut replica.followers);
                followers.for_each(|follower| follower.silent = take > probe_timeout);
                Ok(now)
            };
            return Ok(Response::new(Box::pin(futures::stream::once(probed))));
        }
        let stream = futures::stream::unfold((status, true), |(mut status, first)| async move {
            if !first {
                // At least once a second, as a real broker does.
                let _ = tokio::time::timeout(Duration::from_secs(1), status.changed()).await;
            }
            let now = status.borrow_and_update().clone();
            Some((Ok(now), (status, false)))
        });
        Ok(Response::new(breakable(stream, self.cluster.streams(self.node))))
    }

    async fn set_drained(
        &self,
        request: Request<pb::SetDrainedRequest>,
    ) -> Result<Response<pb::SetDrainedResponse>, Status> {
        if !self.cluster.state.lock().hears_of_drains {
            std::future::pending::<()>().await;
        }
        let drained = request.into_inner().drained;
        self.cluster.state.lock().nodes[self.node as usize].drained = drained;
        self.cluster.publish();
        Ok(Response::new(pb::SetDrainedResponse {}))
    }

    async fn set_exporting(
        &self,
        request: Request<pb::SetExportingRequest>,
    ) -> Result<Response<pb::SetExportingResponse>, Status> {
        self.cluster.check_alive(self.node)?;
        let paused = request.into_inner().paused;
        self.cluster.state.lock().nodes[self.node as usize].exporting_paused = paused;
        Ok(Response::new(pb::SetExportingResponse {}))
    }

    async fn last_changes(
        &self,
        request: Request<pb::LastChangesRequest>,
    ) -> Result<Response<pb::LastChangesResponse>, Status> {
        self.cluster.check_alive(self.node)?;
        let pb::LastChangesRequest { partition_ids, hold, release, .. } = request.into_inner();
        let mut state = self.cluster.state.lock();
        let State { cuts, partitions, .. } = &mut *state;
        let held = &mut cuts.holds[self.node as usize];
        let moves = u64::from(cuts.are_busy && *held == 0);
        let changes = partition_ids.into_iter().map(|id| {
            let partition = &mut partitions[id as usize];
            partition.position += moves;
            pb::LastChange {
                position: Some(partition.position),
                applied: partition.position,
                term: partition.term,
            }
        });
        let changes = changes.collect();
        if hold != 0 || release == *held {
            *held = hold;
        }
        cuts.asked += usize::from(hold != 0);
        let cooldown_ms = if self.node == 0 { cuts.cooldown_ms } else { 0 };
        Ok(Response::new(pb::LastChangesResponse { changes, cooldown_ms, ..Default::default() }))
    }

    async fn step_down(
        &self,
        request: Request<pb::StepDownRequest>,
    ) -> Result<Response<pb::StepDownResponse>, Status> {
        self.cluster.check_alive(self.node)?;
        let pb::StepDownRequest { partition_id: id, candidates, .. } = request.get_ref().clone();
        let hold = {
            let mut state = self.cluster.state.lock();
            state.step_downs.push((self.node, request.into_inner()));
            state.step_down_hold.clone()
        };
        if let Some(hold) = hold {
            hold.cancelled().await;
            self.cluster.check_alive(self.node)?;
        }
        // Like a real leader: to the first candidate that is alive.
        let best = {
            let state = self.cluster.state.lock();
            let alive = |node: &u64| state.nodes[*node as usize].manner != Manner::Dead;
            candidates.iter().copied().find(alive)
        };
        let refuses = self.cluster.state.lock().partitions[id as usize].refuses_step_down;
        let result = if self.cluster.not_leader(self.node, id).is_some() {
            step_down_response::Result::NotLeader
        } else if let Some(why) = refuses {
            why
        } else if best == Some(self.node) {
            step_down_response::Result::AlreadyLeader
        } else {
            self.cluster.set_leader(id, best);
            step_down_response::Result::Transferred
        };
        // In the first case nobody writes; in the second, writes wait for something that nobody responds.
        let (frozen_us, idle) = match result {
            step_down_response::Result::TimeoutNowExhausted => (90_000, true),
            step_down_response::Result::PauseFailed => (45_000, false),
            _ => (1_500, false),
        };
        let dead = candidates.into_iter().take_while(|node| Some(*node) != best);
        let unreachable = step_down_response::Result::Unreachable.into();
        Ok(Response::new(pb::StepDownResponse {
            result: result.into(),
            from: Some(self.node),
            to: best,
            term: 0,
            frozen_us,
            freeze_scale: 1,
            idle,
            detail: String::new(),
            phases: Some(pb::TransferPhases {
                probe_us: 300,
                catch_up_us: 0,
                freeze_us: 600,
                election_us: 900,
            }),
            passed_over: dead.map(|node_id| pb::PassedOver { node_id, why: unreachable }).collect(),
        }))
    }
}

#[tonic::async_trait]
impl Integrity for FakeBroker {
    type HashRecordsStream = ServerStream<pb::HashRecordsResponse>;

    async fn checksums(
        &self,
        _: Request<pb::ChecksumsRequest>,
    ) -> Result<Response<pb::ChecksumsResponse>, Status> {
        Err(Status::unimplemented("only brokers ask for checksums"))
    }

    async fn hash_records(
        &self,
        request: Request<pb::HashRecordsRequest>,
    ) -> Result<Response<Self::HashRecordsStream>, Status> {
        let pb::HashRecordsRequest { partition_id, marker } = request.into_inner();
        let cluster = self.cluster.clone();
        let hash =
            cluster.state.lock().hashes[self.node as usize].ok_or(Status::internal("the disk failed"))?;
        if cluster.quarantined().iter().any(|(node, id, _)| (*node, *id) == (self.node, partition_id)) {
            return Err(Status::failed_precondition("quarantined"));
        }
        let hashed = async move {
            let mut applied = cluster.applied.subscribe();
            loop {
                let at = cluster.state.lock().partitions[partition_id as usize].markers.get(&marker).copied();
                if let Some(position) = at {
                    return Ok(pb::HashRecordsResponse { position, hash: Some(hash), ..Default::default() });
                }
                applied.changed().await.unwrap();
            }
        };
        let waiting = futures::stream::iter([Ok(pb::HashRecordsResponse::default())]);
        Ok(Response::new(Box::pin(waiting.chain(futures::stream::once(hashed)))))
    }

    async fn quarantine(
        &self,
        request: Request<pb::QuarantineRequest>,
    ) -> Result<Response<pb::QuarantineResponse>, Status> {
        let pb::QuarantineRequest { partition_id, position } = request.into_inner();
        self.cluster.state.lock().quarantined.push((self.node, partition_id, position));
        Ok(Response::new(pb::QuarantineResponse {}))
    }
}
