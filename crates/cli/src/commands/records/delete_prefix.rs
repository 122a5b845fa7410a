//! `evenkeel delete --prefix`: deletes every record under a prefix, one by one.

use bytes::Bytes;
use evenkeel_admin::failure::Failure;
use evenkeel_admin::output::note;
use evenkeel_admin::output::records::readable;
use evenkeel_admin::process::signals::stopped_early;
use evenkeel_admin::window::Window;
use evenkeel_client::{Client, ListQuery, RangeQuery};
use futures::{StreamExt, stream};

use super::pages::Pages;
use crate::commands::confirmation;

/// Deletes in flight.
pub const IN_FLIGHT: usize = 256;
const NOT_ATOMIC: &str =
    "this is not atomic: records are deleted one by one, and some written meanwhile may remain";

/// Deletes the records, and returns how many there were. Asks first, unless `is_confirmed`.
pub async fn delete_prefix(client: &Client, prefix: &Bytes, is_confirmed: bool) -> Result<u64, Failure> {
    let list = ListQuery { prefix: prefix.clone(), ..ListQuery::default() };
    let query = RangeQuery { list, keys_only: true, ..RangeQuery::default() };
    let pages = || Pages::new(client, query.clone(), u64::MAX);
    if is_confirmed {
        note(NOT_ATOMIC);
    } else {
        match pages().count().await? {
            0 => return Ok(0),
            count => confirm(&format!("{} with the prefix {}", counted(count), readable(prefix)))?,
        }
    }
    let (stopped, mut deleted) = (stopped_early()?, 0);
    let (failure, may_resume) = tokio::select! {
        ended = delete_pages(client, pages(), &mut deleted) => match ended {
            Ok(()) => return Ok(deleted),
            Err(failure) => {
                let may_resume = failure.is_transient();
                (failure, may_resume)
            }
        },
        failure = stopped => (failure, true),
    };
    let progress = format!("; deleted at least {}", counted(deleted));
    let advice = match (may_resume, deleted) {
        (true, _) => format!("{progress}; run it again for the rest"),
        // Another run would be refused too.
        (false, 0) => String::new(),
        (false, _) => progress,
    };
    Err(Failure::new(failure.code, failure.message + &advice))
}

/// `1 record`, `2 records`.
pub fn counted(records: u64) -> String {
    format!("{records} record{}", if records == 1 { "" } else { "s" })
}

fn confirm(records: &str) -> Result<(), Failure> {
    if confirmation::ask(&format!("{NOT_ATOMIC}\ndelete {records}?"), "nothing was deleted")? {
        return Ok(());
    }
    Err(Failure::usage(format!(
        "found {records}, but there is no terminal to ask on; add --yes to delete them; {NOT_ATOMIC}"
    )))
}

async fn delete_pages(client: &Client, mut pages: Pages<'_>, deleted: &mut u64) -> Result<(), Failure> {
    let window = &Window::default();
    while let Some(page) = pages.next().await? {
        let deletes = stream::iter(page.records).map(|record| async move {
            let _permit = window.admit(record.key.len()).await;
            client.delete(record.key, None).await
        });
        let mut deletes = deletes.buffer_unordered(IN_FLIGHT);
        while let Some(response) = deletes.next().await {
            *deleted += u64::from(response?.existed);
        }
    }
    Ok(())
}
