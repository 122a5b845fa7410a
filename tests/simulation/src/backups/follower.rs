//! Follows the cluster with the backup's own [`Cutter`]. A chain begins at a bare cut, in place of a full backup.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use evenkeel_cluster::chain::{Cutter, Gap, Positions};
use evenkeel_gateway::InProcess;
use evenkeel_protocol::Cursor;
use evenkeel_protocol::v1::WatchRequest;
use evenkeel_protocol::v2::records_server::Records;
use evenkeel_protocol::v2::{CutRequest, WatchResponse};
use futures::StreamExt;
use futures::stream::LocalBoxStream;
use parking_lot::Mutex;
use tokio::time::{sleep, timeout};
use tonic::{Code, Request, Status};
use tonic_types::StatusExt;

use super::history::{Call, Change, History};
use crate::checker::Shared;
use crate::rng::SeededRng;
use crate::scripted::{POLL_INTERVAL, until};

/// Long enough to lose changes.
const DOWNTIME: Duration = Duration::from_secs(5);
const SEGMENT_TIMEOUT: Duration = Duration::from_secs(60);
/// The first cut must be found before the writers stop, if they go on for this long.
const FIRST_CUT_WITHIN: Duration = Duration::from_secs(10);

pub async fn run(
    gateway: &InProcess,
    mut rng: SeededRng,
    shared: &Shared,
    history: &Mutex<History>,
) -> Result<()> {
    let records = gateway.records_v2();
    let (mut cuts, mut segments) = (Vec::new(), Vec::new());
    let mut cut = async || -> Result<Positions> {
        let (positions, call) = until("a cut", async || {
            let sent = history.lock().moment();
            let found = records.cut(Request::new(CutRequest {})).await?.into_inner();
            let positions: Positions =
                found.positions.iter().map(|at| (at.partition_id, at.position)).collect();
            Ok((positions, Call { sent, answered: history.lock().moment() }))
        })
        .await?;
        shared.lock().event("backup cuts", &format!("cut {positions:?}"));
        cuts.push((positions.clone(), call));
        Ok(positions)
    };
    until("a first write", async || {
        ensure!(history.lock().has_writes() || shared.lock().quiet, "none is acknowledged");
        Ok(())
    })
    .await?;
    let mut after = cut().await?;
    let (is_quiet, now) = {
        let checker = shared.lock();
        (checker.quiet, checker.now)
    };
    ensure!(!is_quiet || now < FIRST_CUT_WITHIN, "no cut was found under load");
    let (mut resume_at, down_at) = (after.clone(), 2 + rng.index(6));
    for number in (0..).take_while(|_| !history.lock().is_complete) {
        let mut segment =
            Segment { records: &records, cutter: Cutter::new(resume_at), changes: None, saved: Vec::new() };
        let mut followed = Ok(());
        if number == down_at {
            sleep(DOWNTIME).await;
        } else if rng.percent(50) {
            followed = timeout(rng.millis(50, 500), segment.follow(|_| false)).await.unwrap_or(Ok(()));
        }
        let end = cut().await?;
        // Writes go on beyond the cut.
        sleep(rng.millis(0, 200)).await;
        if !segment.cutter.knows(&end) {
            segment.changes = None;
        }
        followed = followed.and_then(|()| segment.cutter.end_at(end.clone()));
        if followed.is_ok() {
            let reached = timeout(SEGMENT_TIMEOUT, segment.follow(|cutter| cutter.awaited().is_none()));
            followed = reached.await.context("the watch does not reach the cut")?;
        }
        resume_at = match followed {
            Ok(()) => {
                shared.lock().count("segments");
                segments.push((after, end.clone(), segment.saved));
                segment.cutter.positions().clone()
            }
            Err(gap) => {
                ensure!(matches!(gap, Gap::Lost { .. }), "{gap}");
                shared.lock().event("new chains", &gap.to_string());
                end.clone()
            }
        };
        after = end;
    }
    let history = history.lock();
    cuts.iter().try_for_each(|(cut, call)| history.check_cut(cut, *call))?;
    segments.into_iter().try_for_each(|(after, cut, saved)| history.check_segment(&after, &cut, saved))
}

struct Segment<'a, R> {
    records: &'a R,
    cutter: Cutter,
    changes: Option<LocalBoxStream<'static, Result<WatchResponse, Status>>>,
    saved: Vec<Change>,
}

impl<R: Records> Segment<'_, R> {
    /// Saves what the cutter admits, until it is done.
    async fn follow(&mut self, is_done: fn(&Cutter) -> bool) -> Result<(), Gap> {
        while !is_done(&self.cutter) {
            match self.next().await {
                Ok(mut changes) => {
                    self.cutter.admit(&mut changes);
                    let records = changes.events.iter().flat_map(|event| &event.record);
                    self.saved.extend(records.map(|record| (changes.partition_id, record.position)));
                }
                Err(status) => {
                    self.changes = None;
                    match lost_partition(&status) {
                        Some(partition) => self.cutter.lose(partition)?,
                        None => sleep(POLL_INTERVAL).await,
                    }
                }
            }
        }
        Ok(())
    }

    async fn next(&mut self) -> Result<WatchResponse, Status> {
        let changes = match &mut self.changes {
            Some(changes) => changes,
            closed => {
                let after = Cursor { cluster: None, positions: self.cutter.positions().clone() }.after();
                let opened = self
                    .records
                    .watch(Request::new(WatchRequest { after, ..WatchRequest::default() }))
                    .await?;
                closed.insert(opened.into_inner().boxed_local())
            }
        };
        changes.next().await.unwrap_or_else(|| Err(Status::unavailable("the watch has ended")))
    }
}

fn lost_partition(status: &Status) -> Option<u32> {
    let info = status.get_details_error_info().filter(|_| status.code() == Code::OutOfRange)?;
    info.metadata.get("partition_id")?.parse().ok()
}
