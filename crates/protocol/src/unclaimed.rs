//! How a broker refuses calls while it has no cluster map, and waits for a member to claim it.

use tonic::Status;
use tonic::metadata::MetadataValue;

const HEADER: &str = "evenkeel-unclaimed";
const OVERDUE: &str = "overdue";

/// `is_overdue` says that the wait is no longer a normal part of a start.
#[must_use]
pub fn refusal(message: String, is_overdue: bool) -> Status {
    let mut status = Status::unavailable(message);
    let value = MetadataValue::from_static(if is_overdue { OVERDUE } else { "starting" });
    status.metadata_mut().insert(HEADER, value);
    status
}

/// Whether this is such a [`refusal`].
#[must_use]
pub fn is_refusal(status: &Status) -> bool {
    status.metadata().contains_key(HEADER)
}

/// Whether it is one that operators should see.
#[must_use]
pub fn is_overdue(status: &Status) -> bool {
    status.metadata().get(HEADER).is_some_and(|value| value == OVERDUE)
}
