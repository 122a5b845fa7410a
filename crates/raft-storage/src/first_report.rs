//! Waits for a failure, or for damage, that is reported through a watch channel.

use tokio::sync::watch;

/// Resolves once the channel has a value. Never resolves if its sender goes first: nothing can fail any more.
pub(crate) async fn first_report<T: Clone>(mut reported: watch::Receiver<Option<T>>) -> T {
    match reported.wait_for(Option::is_some).await.ok().and_then(|known| known.clone()) {
        Some(known) => known,
        None => std::future::pending().await,
    }
}
