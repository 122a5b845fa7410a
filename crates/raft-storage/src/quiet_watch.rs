//! Updates a tokio watch channel without the cost of a notification that nobody receives.

use tokio::sync::watch;

/// Stores the value, and wakes receivers only if there are any.
pub(crate) fn set<T>(channel: &watch::Sender<T>, value: T) {
    channel.send_if_modified(|watched| {
        *watched = value;
        channel.receiver_count() > 0
    });
}
